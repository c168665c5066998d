//! The replica of a shard that not all nodes hold: its announcement, and its departure.

use distribkv_base::ids::ShardId;
use distribkv_cluster::members::placement::{Fault, LedShard};
use distribkv_cluster::place::GroupKind;
use distribkv_env::Env;

use super::Replica;
use crate::calls::directory::{LeaderUpdate, ShardLeader};
use crate::runner_config::Config;
use crate::turn::{Notice, Turn};

impl<E: Env> Replica<E> {
    /// Whether it has had a vote since the start.
    pub(crate) fn was_voter(&self) -> bool {
        self.reporter.lag.was_voter
    }

    pub(crate) fn id(&self) -> distribkv_raft::ReplicaId {
        self.raft.replica_id()
    }

    /// Its announcement, if it leads a native shard with a quorum.
    pub(crate) fn led_shard(&self) -> Option<LedShard> {
        let term = self.led_term?;
        (self.service.kind() == GroupKind::Hashed && self.reporter.is_serving()).then(|| LedShard {
            shard: self.shard,
            term,
            is_handed_over: self.reporter.handed_over().next() == term,
            bytes: self.storage.with(self.service.state()).table_bytes(),
        })
    }

    /// Its verdicts, if it leads.
    pub(crate) fn faults(&self) -> &[Fault] {
        &self.followers.faults
    }

    /// The revision on which it has settled, if it leads a moving shard.
    pub(crate) fn settled_move(&self, config: &Config) -> Option<(ShardId, u64)> {
        let is_moving = self.led_term.is_some() && config.members.get().is_moving(self.shard);
        Some((self.shard, is_moving.then(|| self.raft.settled_revision())??))
    }

    /// Its applied index, if it has not caught up while a move brings it here, or brings its vote.
    pub(crate) fn lagging_arrival(&self, config: &Config) -> Option<u64> {
        if self.raft.is_voter() {
            return None;
        }
        let catalog = config.members.get();
        if catalog.placement().is_none() || catalog.row(self.shard).arriving().all(|it| it != config.node()) {
            return None;
        }
        let applied = self.service.state().applied().min(self.raft.persisted_index());
        let lags = applied.0 == 0 || applied < self.raft.last_index() || self.raft.awaits_table();
        (lags || self.raft.leader().is_none()).then_some(applied.0)
    }

    /// Whether a caller waits for an entry that this replica can apply without its group. That ends with the
    /// caller's deadline.
    pub(crate) fn owes_answers(&self) -> bool {
        self.proposals.has_caller_until(self.raft.commit()) && !self.is_state_damaged()
    }

    /// Ends all calls, and withdraws its reports to the cores. It must not be driven afterwards.
    pub(crate) fn dismiss(&mut self, turn: &mut Turn<'_>) {
        self.calls(turn).end_all();
        turn.out.news.push(LeaderUpdate { shard: self.shard, known: ShardLeader::default() });
        turn.out.notices.push(Notice::Lag { shard: self.shard, is_lagging: false });
    }
}
