//! The counters that replicas and table operations keep for the metrics.

use std::cell::Cell;
use std::time::Duration;

use distribkv_base::ids::{Index, Term};
use distribkv_env::metrics::{Histogram, Metric, Readings, Totals};
use distribkv_raft::{Raft, Role};

/// The Raft counters of one replica.
pub(crate) struct RaftCounters {
    leaders: Terms,
    elections: Terms,
    committed: Advance,
    applied: Advance,
}

/// Counts distinct terms.
#[derive(Default)]
struct Terms {
    count: u64,
    last: Term,
}

impl Terms {
    fn add(&mut self, term: Term) {
        self.count += u64::from(std::mem::replace(&mut self.last, term) != term);
    }
}

/// How far an index has advanced since the start. A repair may set the index back, but not this counter.
struct Advance {
    start: Index,
    furthest: Cell<u64>,
}

impl Advance {
    fn read(&self, index: Index) -> u64 {
        self.furthest.set(self.furthest.get().max(index.0.saturating_sub(self.start.0)));
        self.furthest.get()
    }
}

impl RaftCounters {
    pub(crate) fn new(raft: &Raft) -> Self {
        // Entries that a start replays count for both, so that no more are applied than committed.
        let [committed, applied] =
            [(); 2].map(|()| Advance { start: raft.applied_index(), furthest: Cell::new(0) });
        Self { leaders: Terms::default(), elections: Terms::default(), committed, applied }
    }

    /// Has to be called when the term or the leader has changed.
    pub(crate) fn note_leadership(&mut self, raft: &Raft) {
        if raft.leader().is_some() {
            self.leaders.add(raft.term());
        }
        if matches!(raft.role(), Role::Candidate | Role::Leader) {
            self.elections.add(raft.term());
        }
    }

    pub(crate) fn measure(&self, raft: &Raft, totals: &mut Totals) {
        let (commit, applied, leads) = (raft.commit(), raft.applied_index(), raft.role() == Role::Leader);
        totals.add(Metric::GroupsLed, leads);
        totals.add(Metric::LeaderChanges, self.leaders.count);
        totals.add(Metric::Elections, self.elections.count);
        totals.add(Metric::ProposalsCommitted, self.committed.read(commit));
        totals.add(Metric::ProposalsApplied, self.applied.read(applied));
        totals.add(
            Metric::ProposalsPending,
            if leads { raft.last_index().0.saturating_sub(commit.0) } else { 0 },
        );
        totals.add(Metric::ApplyLag, commit.0.saturating_sub(applied.0));
    }
}

/// The table operations of one core.
#[derive(Default)]
pub(crate) struct TableCounters {
    writes: Histogram,
    written_bytes: u64,
    failed_writes: u64,
    fetches: u64,
    failed_fetches: u64,
}

impl TableCounters {
    pub(crate) fn written(&mut self, bytes: u64, took: Duration) {
        self.writes.record(took, 1);
        self.written_bytes += bytes;
    }

    pub(crate) fn write_failed(&mut self) {
        self.failed_writes += 1;
    }

    pub(crate) fn fetch_ended(&mut self, is_installed: bool) {
        self.fetches += u64::from(is_installed);
        self.failed_fetches += u64::from(!is_installed);
    }

    pub(crate) fn measure(&self, readings: &mut Readings) {
        readings.add_histogram(Metric::TableWriteSeconds, &[], &self.writes);
        readings.add(Metric::TableWrittenBytes, &[], self.written_bytes);
        readings.add(Metric::TableWriteFailures, &[], self.failed_writes);
        readings.add(Metric::TableFetches, &[], self.fetches);
        readings.add(Metric::TableFetchFailures, &[], self.failed_fetches);
    }
}
