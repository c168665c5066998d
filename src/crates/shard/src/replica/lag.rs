//! Detects that the state of a replica is too far behind to serve reads, for health checks.
//!
//! The local commit index is not enough: it stands still while the replica fetches a table or cannot write
//! its log. So the indexes in the leader's messages count too, and those that reads wait for.

use std::time::Duration;

use distribkv_base::ids::Index;
use distribkv_env::Instant;
use distribkv_raft::{Body, Raft, Standing};

use super::throttle::LAG_MAX;

/// The longest time that a healthy replica takes to apply an entry that it knows to be committed.
const DELAY_MAX: Duration = Duration::from_secs(2);

/// The interval in which the backlog of a replica that catches up has to shrink.
const CATCH_UP_INTERVAL: Duration = Duration::from_secs(1);

/// The progress of a replica after its start, an outage or a transfer.
#[derive(Clone, Copy)]
struct CatchUp {
    /// The committed entries that were not applied at the last sample, and its time.
    backlog: u64,
    sampled_at: Instant,
}

/// The distance between the committed entries and the state of a replica.
#[derive(Default)]
pub(crate) struct Lag {
    /// The highest index that is known to be committed.
    committed: Index,
    /// The last entry that only a table of the leader can provide.
    offered: Index,
    /// The entry whose delay is being measured, and since when.
    measured: Option<(Index, Instant)>,
    /// Whether the last measured entry was late.
    is_late: bool,
    /// The delay of the last measured entry.
    delay: Duration,
    catch_up: Option<CatchUp>,
    /// Whether the state has been current since the start.
    was_current: bool,
    /// Whether the replica has been without a vote since the start. A promotion needs only a complete log.
    was_learner: bool,
    /// Whether it has been a whole voter at any time since the start.
    pub(crate) was_voter: bool,
}

impl Lag {
    /// Notes the committed index or the table that a leader's message names.
    pub(crate) fn observe(&mut self, message: &Body) {
        match *message {
            Body::Append { commit, .. } => self.note_committed(commit),
            Body::Snapshot { index, .. } => self.offered = self.offered.max(index),
            _ => {}
        }
    }

    /// Notes that an entry is committed.
    pub(crate) fn note_committed(&mut self, index: Index) {
        self.committed = self.committed.max(index);
    }

    /// Notes whether the replica has applied all entries that it knows of, and one of its leader's term.
    pub(crate) fn note_applied(&mut self, applied: Index, raft: &Raft) {
        self.was_learner |= !raft.is_voter();
        self.was_voter = self.was_voter || (raft.is_voter() && raft.standing() == Standing::Whole);
        let is_of_leader = || raft.leader().is_some() && raft.term_at(applied) == Some(raft.term());
        self.was_current =
            self.was_current || (applied >= self.committed.max(self.offered) && is_of_leader());
    }

    /// Whether the replica began as a learner, and its state may still lack most of the data.
    pub(crate) fn is_filling(&self, raft: &Raft) -> bool {
        !self.was_current && (self.was_learner || !raft.is_voter())
    }

    /// Whether a former learner still applies the entries that it got after its copy. As a leader, it would
    /// answer nothing meanwhile.
    pub(crate) fn has_first_backlog(&self) -> bool {
        self.was_learner && self.was_voter && !self.was_current && self.delay > LAG_MAX
    }

    /// Whether the replica needs a table or applies entries late. After a late entry, this holds until one is
    /// applied in time or none is left.
    pub(crate) fn check(&mut self, applied: Index, now: Instant) -> bool {
        if let Some((index, since)) = self.measured {
            let is_overdue = now.since(since) >= DELAY_MAX;
            self.is_late = is_overdue || (self.is_late && applied < index);
            self.delay = if applied < index { self.delay.max(now.since(since)) } else { now.since(since) };
            if applied >= index {
                self.measured = None;
            }
        }
        if applied >= self.committed {
            (self.is_late, self.delay) = (false, Duration::ZERO);
        } else if self.measured.is_none() {
            self.measured = Some((self.committed, now));
        }
        self.is_late || applied < self.offered
    }

    /// Whether the replica works off the backlog of an outage, so that its delay is no reason to slow the
    /// writers. That ends when the backlog stops shrinking: afterwards it may shrink only because they are
    /// slowed. `applied` is `None` while it cannot follow a leader.
    pub(crate) fn is_catching_up(&mut self, applied: Option<Index>, now: Instant) -> bool {
        let Some(applied) = applied.filter(|applied| *applied >= self.offered) else {
            self.catch_up = Some(CatchUp { backlog: u64::MAX, sampled_at: now });
            return true;
        };
        if let Some(last) = self.catch_up.filter(|last| now.since(last.sampled_at) >= CATCH_UP_INTERVAL) {
            let backlog = self.committed.0.saturating_sub(applied.0);
            let is_gaining = self.delay > LAG_MAX && backlog < last.backlog;
            self.catch_up = is_gaining.then_some(CatchUp { backlog, sampled_at: now });
        }
        self.catch_up.is_some()
    }

    /// How long entries take to be applied, as of the last check. `None` while the replica needs a table.
    pub(crate) fn delay(&self, applied: Index) -> Option<Duration> {
        (applied >= self.offered).then_some(self.delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_voter_has_a_backlog_until_it_has_applied_its_log() {
        let mut lag = Lag { was_learner: true, committed: Index(1000), ..Lag::default() };
        lag.check(Index(0), Instant(0));
        lag.check(Index(100), Instant(500_000));
        assert!(!lag.has_first_backlog(), "a slow learner has to get its vote");
        lag.was_voter = true;
        assert!(lag.has_first_backlog());
        lag.check(Index(1000), Instant(600_000));
        assert!(!lag.has_first_backlog());
    }

    #[test]
    fn a_replica_catches_up_after_an_outage_as_long_as_its_backlog_shrinks() {
        let mut lag = Lag::default();
        assert!(lag.is_catching_up(None, Instant(0)));
        let mut at = |ms: u64, applied, committed| {
            lag.note_committed(Index(committed));
            lag.check(Index(applied), Instant(ms * 1000));
            lag.is_catching_up(Some(Index(applied)), Instant(ms * 1000))
        };
        assert!(at(100, 0, 1000) && at(1000, 300, 1100) && at(2000, 600, 1200));
        assert!(!at(3000, 650, 1300), "the backlog grows");
        assert!(!at(4000, 1000, 1400), "the throttle has to stay until the replica is in time");
    }
}
