//! Suspends the balancing of an etcd keyspace whose leader was moved on request, because etcd has none.
//!
//! The replica that has handed over asks each later leader to stay, about once a second. It still votes and
//! campaigns, so a hold costs no availability. The hold ends when this replica or the preferred one leads, or
//! when its process ends: the maintenance that it was drained for is then over.

use std::time::Duration;

use distribkv_base::ids::NodeId;
use distribkv_env::Instant;
use distribkv_raft::Raft;

const ASK_EVERY: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct LeadershipHold {
    /// During a hold: the time of the next request.
    ask_at: Option<Instant>,
    is_due: bool,
}

impl LeadershipHold {
    pub(super) fn begin(&mut self, now: Instant) {
        self.ask_at = Some(now);
    }

    pub(super) fn is_active(&self) -> bool {
        self.ask_at.is_some()
    }

    pub(super) fn tick(&mut self, raft: &Raft, now: Instant, preferred: impl FnOnce() -> NodeId) {
        let Some(ask_at) = self.ask_at else { return };
        if raft.leader().is_some_and(|leader| leader == raft.id() || leader == preferred()) {
            *self = Self::default();
        } else if now >= ask_at {
            *self = Self { ask_at: Some(now + ASK_EVERY), is_due: true };
        }
    }

    /// A due request waits for a message of the leader. So it travels with the first reply after a partition.
    pub(super) fn received_from(&mut self, sender: NodeId, raft: &mut Raft) {
        if self.is_due && raft.leader() == Some(sender) {
            self.is_due = false;
            raft.ask_leader_to_stay();
        }
    }
}
