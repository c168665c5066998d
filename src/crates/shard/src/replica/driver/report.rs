//! The status and the metrics of a replica.

use distribkv_env::Env;
use distribkv_env::metrics::{Metric, Totals};
use distribkv_raft::{self as raft, Standing};

use super::Replica;
use crate::status::{self, Damages, ReplicaStatus};
use crate::storage::transfer::progress::FetchProgress;

impl<E: Env> Replica<E> {
    /// The damage since the start.
    pub(crate) fn damages(&self) -> Damages {
        self.repair.damages()
    }

    /// The status of the replica. `fetch` is the progress of a table that is being fetched for it.
    pub(crate) fn report(&self, fetch: Option<FetchProgress>) -> ReplicaStatus {
        let (raft, state) = (&self.raft, self.service.state());
        let is_whole = raft.standing() == Standing::Whole;
        let is_state_damaged = self.repair.is_state_damaged();
        let commit_index = self.applying.committed();
        ReplicaStatus {
            shard: self.shard,
            role: status::Role::of(raft.role(), is_whole && !is_state_damaged),
            leader: raft.leader(),
            term: raft.term(),
            last_index: raft.last_index(),
            commit_index,
            commit_term: raft.term_at(commit_index),
            durable_index: raft.persisted_index(),
            snapshot_index: self.storage.with(state).table_end(),
            applied_index: state.applied(),
            revision: state.revision(),
            keys: state.keys(),
            bytes: state.bytes() + state.lease_bytes() as u64,
            state_digest: state.digest(),
            lane: self.lane,
            is_whole,
            is_learner: !raft.is_voter(),
            configuration: raft.configuration().clone(),
            is_state_damaged,
            snapshot_bytes_written: self.storage.merges().flushed_bytes(),
            fetch,
            damages: self.repair.damages(),
        }
    }

    /// Whether it began without a vote, and has not caught up since the start.
    pub(crate) fn is_filling(&self) -> bool {
        self.reporter.lag.is_filling(&self.raft)
    }

    /// Whether a peer has offered it a table that it needs.
    pub(crate) fn awaits_table(&self) -> bool {
        self.raft.awaits_table()
    }

    /// Adds the counters of this replica to a scrape. Returns its followers, if it leads.
    pub(crate) fn measure(&self, totals: &mut Totals) -> Vec<raft::Peer> {
        self.counters.measure(&self.raft, totals);
        self.service.measure_keys(totals);
        self.storage.measure(self.service.state(), totals);
        totals.add(Metric::ProposalsFailed, self.proposals.failed());
        totals.add(Metric::ReplicasFilling, self.is_filling());
        totals.add(Metric::ReplicasAsleep, self.is_asleep());
        totals.add(Metric::WritesThrottled, self.throttle.delayed);
        self.raft.peers()
    }
}
