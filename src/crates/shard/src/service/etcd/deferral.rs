//! Spares a follower without readers the heartbeats that only announce a commit.
//!
//! Each of them would wake its core. It learns the commit index from the next append or regular heartbeat
//! instead. The follower asks for that.
//!
//! A read ends the deferral. Until the leader can have answered, stale reads wait for the entries that the
//! follower had then. So their results are as new as without a deferral.

use std::time::Duration;

use distribkv_base::ids::Index;
use distribkv_cluster::hint::{Hint, HintKind};
use distribkv_env::Instant;
use distribkv_raft::Role;

use crate::route::parcel::Parcel;
use crate::service::caller::Context;

/// A deferral begins after this time and this number of entries without a read. A watch reads more often.
const UNREAD_TIME_MIN: Duration = Duration::from_secs(2);
const UNREAD_ENTRIES_MIN: u64 = 32;

#[derive(Default)]
pub(super) struct Deferral {
    /// The last read, and the end of the log at that time.
    read_at: Instant,
    read_index: Index,
    /// The last request to the leader, which lasts for an election timeout.
    asked_at: Option<Instant>,
    /// After a deferral: the entry that stale reads wait for, and until when they do.
    awaited: (Index, Instant),
}

impl Deferral {
    /// Begins or renews a deferral if that is due.
    pub(super) fn advance(&mut self, cx: &mut Context<'_, '_>) {
        let (last, now) = (cx.raft.last_index(), cx.turn.now);
        let is_due = cx.raft.role() == Role::Follower
            && last > cx.raft.commit()
            && last.0 >= self.read_index.0 + UNREAD_ENTRIES_MIN
            && now.since(self.read_at) >= UNREAD_TIME_MIN
            && self.asked_at.is_none_or(|at| now.since(at) >= cx.turn.config.times.election() / 2);
        if is_due && send(HintKind::DeferCommits, cx) {
            self.asked_at = Some(now);
        }
    }

    /// Records a read. Returns the last entry that a stale one has to wait for.
    pub(super) fn read(&mut self, cx: &mut Context<'_, '_>) -> Index {
        let (last, now) = (cx.raft.last_index(), cx.turn.now);
        (self.read_at, self.read_index) = (now, last);
        let was_deferred =
            self.asked_at.take().is_some_and(|at| now.since(at) < 2 * cx.turn.config.times.election());
        if was_deferred && send(HintKind::AnnounceCommits, cx) {
            self.awaited = (last, now + cx.turn.config.times.heartbeat());
        }
        if now < self.awaited.1 { self.awaited.0 } else { Index(0) }
    }
}

/// Returns whether the replica follows a leader.
fn send(kind: HintKind, cx: &mut Context<'_, '_>) -> bool {
    let (shard, from) = (cx.shard, cx.raft.id());
    let Some(leader) = cx.raft.leader().filter(|leader| *leader != from) else { return false };
    cx.turn.out.parcels.push((leader, Parcel::Hint(Hint { shard, from, kind })));
    true
}
