//! Detects that another core of this node has stopped.
//!
//! Such a node is a bad leader, also for the groups of its other cores: a call may arrive on any link, and
//! its answer leaves through any core. So the other cores transfer their leaderships, and only vote. They
//! also send no signs of life, so that the peers wake the sleeping groups of the stalled core.
//!
//! Each core publishes the time of its next turn, and reads those of the others at its own ticks. So the
//! detection wakes no core.
//!
//! ```text
//!  healthy ── a turn is overdue by T / 2 ──► suspected ── the same turn, T / 2 later ──► stalled
//! ```
//!
//! The second step keeps a suspension of the whole process, or a jump of the clock, from counting as a
//! stall. A saturated core is not stalled, because it still takes its turns.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use distribkv_base::ids::CoreId;
use distribkv_env::Instant;

/// The time of the next turn of each core of a node. No other memory depends on these values, so relaxed
/// ordering is sufficient.
#[derive(Clone, Debug, Default)]
pub struct NextTurns(Arc<[NextTurn]>);

/// Its own cache line, because only one core writes it.
#[derive(Debug)]
#[repr(align(64))]
struct NextTurn(AtomicU64);

impl NextTurns {
    /// The times of cores that have not started yet.
    #[must_use]
    pub fn new(cores: u32) -> Self {
        Self((0..cores).map(|_| NextTurn(AtomicU64::new(Instant::MAX.0))).collect())
    }

    /// The core whose turn is due first, and that time.
    fn earliest_besides(&self, own: CoreId) -> Option<(Instant, CoreId)> {
        let others = self.0.iter().zip((0..).map(CoreId)).filter(|(_, core)| *core != own);
        others.map(|(next, core)| (Instant(next.0.load(Ordering::Relaxed)), core)).min()
    }
}

/// One core's view of the others.
pub(super) struct StallWatch {
    own: CoreId,
    next_turns: NextTurns,
    suspicion: Option<Suspicion>,
}

#[derive(Clone, Copy)]
struct Suspicion {
    due_at: Instant,
    since: Instant,
}

impl StallWatch {
    pub(super) fn new(own: CoreId, next_turns: NextTurns) -> Self {
        Self { own, next_turns, suspicion: None }
    }

    /// Publishes the latest time of this core's next turn.
    pub(super) fn publish(&self, due_at: Instant) {
        if let Some(NextTurn(own)) = self.next_turns.0.get(self.own.0 as usize) {
            own.store(due_at.0, Ordering::Relaxed);
        }
    }

    /// Whether the last check has found an overdue turn.
    pub(super) fn suspects(&self) -> bool {
        self.suspicion.is_some()
    }

    /// Returns a core that has been stalled for an election timeout.
    pub(super) fn check(&mut self, now: Instant, election: Duration) -> Option<CoreId> {
        let before = self.suspicion.take();
        let (due_at, core) = self.next_turns.earliest_besides(self.own)?;
        if now.since(due_at) < election / 2 {
            return None;
        }
        let suspicion = before.filter(|it| it.due_at == due_at).unwrap_or(Suspicion { due_at, since: now });
        self.suspicion = Some(suspicion);
        (now.since(suspicion.since) >= election / 2).then_some(core)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ELECTION: Duration = Duration::from_secs(1);

    fn at(ms: u64) -> Instant {
        Instant(ms * 1000)
    }

    fn two_cores() -> [StallWatch; 2] {
        let next_turns = NextTurns::new(2);
        [0, 1].map(|core| StallWatch::new(CoreId(core), next_turns.clone()))
    }

    #[test]
    fn a_core_is_stalled_from_an_election_timeout_after_its_turn_was_due_until_that_turn() {
        let [mut own, other] = two_cores();
        assert_eq!(own.check(at(5000), ELECTION), None, "the other core has not started");
        other.publish(at(6000));
        let stalled_at = (6000..9000).step_by(100).find(|ms| own.check(at(*ms), ELECTION).is_some());
        assert_eq!(stalled_at, Some(7000));
        other.publish(at(7200));
        assert_eq!((own.check(at(7100), ELECTION), own.suspects()), (None, false));
    }

    #[test]
    fn suspensions_of_the_process_are_no_stall() {
        let [mut own, other] = two_cores();
        for ms in [0, 60_000, 120_000] {
            other.publish(at(ms + 100));
            assert_eq!(own.check(at(ms + 60_000), ELECTION), None);
        }
    }
}
