//! The reports of a replica to all cores of its node: its leader, its lag, and the end of a term.

use std::sync::Arc;
use std::time::Duration;

use distribkv_base::ids::{Index, ShardId, Term};
use distribkv_cluster::place::GroupKind;
use distribkv_env::Instant;
use distribkv_raft::{Message, Raft, Role, Standing};

use crate::calls::directory::{LeaderUpdate, ShardLeader};
use crate::calls::term_end::Arrivals;
use crate::replica::lag::Lag;
use crate::replica::throttle::{INTERVAL, LAG_MAX};
use crate::route::parcel::{ApplyLag, Parcel};
use crate::turn::{Notice, Turn};

/// The last reports of a replica, and the input for the next ones.
#[derive(Default)]
pub(crate) struct Reporter {
    pub(crate) lag: Lag,
    arrivals: Arrivals,
    leader: ShardLeader,
    is_lagging: bool,
    /// The additional groups are read on every node. The follower of a hashed shard only forwards calls.
    is_read_on_followers: bool,
    /// When the leader was last told that this replica cannot keep up.
    lag_sent_at: Instant,
}

impl Reporter {
    pub(crate) fn new(group: GroupKind) -> Self {
        Self { is_read_on_followers: group != GroupKind::Hashed, ..Self::default() }
    }

    pub(crate) fn is_serving(&self) -> bool {
        self.leader.is_serving
    }

    /// The last term that has ended with a transfer of leadership.
    pub(crate) fn handed_over(&self) -> Term {
        self.arrivals.handed_over
    }

    /// Inspects the message of a peer.
    pub(crate) fn observe(&mut self, message: &Message) {
        self.lag.observe(&message.body);
        self.arrivals.observe(message);
    }

    /// Reports a change of the leader, and returns whether there is one. Reports the end of a term as well.
    pub(crate) fn leadership(&mut self, shard: ShardId, raft: &Raft, turn: &mut Turn<'_>) -> bool {
        if let Some(end) = self.arrivals.note(shard, raft, turn.now) {
            turn.out.notices.push(Notice::TermEnd(Arc::new(end)));
        }
        let is_serving = raft.contact_ticks().is_some_and(|ticks| ticks <= turn.config.times.election_ticks);
        let known = ShardLeader { leader: raft.leader(), term: raft.term(), is_serving };
        let has_changed = std::mem::replace(&mut self.leader, known) != known;
        if has_changed {
            turn.out.news.push(LeaderUpdate { shard, known });
        }
        has_changed
    }

    /// Reports whether clients depend on this replica although it cannot serve them. `applied` is `None`
    /// while the state must not be read.
    pub(crate) fn lag(&mut self, shard: ShardId, applied: Option<Index>, raft: &Raft, turn: &mut Turn<'_>) {
        self.lag.note_committed(raft.commit());
        if let Some(applied) = applied {
            self.lag.note_applied(applied, raft);
        }
        let is_behind = applied.is_none_or(|applied| self.lag.check(applied, turn.now))
            || matches!(raft.standing(), Standing::Forgetful { .. })
            || self.lag.is_filling(raft);
        let applied_with_leader = if raft.leader().is_some() { applied } else { None };
        let is_catching_up = self.lag.is_catching_up(applied_with_leader, turn.now);
        if !is_catching_up && let Some(lag) = applied.and_then(|applied| self.lag.delay(applied)) {
            self.send_lag(shard, lag, raft, turn);
        }
        let is_needed = self.is_read_on_followers || raft.role() == Role::Leader;
        let is_lagging = is_behind && is_needed;
        if std::mem::replace(&mut self.is_lagging, is_lagging) != is_lagging {
            turn.out.notices.push(Notice::Lag { shard, is_lagging });
        }
    }

    /// Whether clients read this replica, although placement gives its member no vote in the group.
    fn serves_without_vote(&self, raft: &Raft, turn: &Turn<'_>) -> bool {
        let catalog = turn.config.members.get();
        self.is_read_on_followers
            && !self.lag.is_filling(raft)
            && catalog.placement().is_some()
            && catalog.full_members().any(|node| node == raft.id())
    }

    /// Asks the leader to slow the writers, if this follower is late, is not recovering, and votes or serves.
    fn send_lag(&mut self, shard: ShardId, lag: Duration, raft: &Raft, turn: &mut Turn<'_>) {
        let is_due = lag > LAG_MAX
            && turn.now.since(self.lag_sent_at) >= INTERVAL
            && raft.standing() == Standing::Whole
            && (raft.is_voter() || self.serves_without_vote(raft, turn));
        if is_due && let Some(leader) = raft.leader().filter(|leader| *leader != raft.id()) {
            self.lag_sent_at = turn.now;
            turn.out.parcels.push((leader, Parcel::ApplyLag(ApplyLag { shard, from: raft.id(), lag })));
        }
    }
}
