//! The progress of a table that is fetched from a peer, for the status and for log lines.
//!
//! The log gets a line for every tenth of a large table, and at least one every few seconds.
//!
//! The progress is owned by the task that fetches, on the core of the shard. This module reads no clock.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use distribkv_env::Instant;

/// The least size of a table whose progress is logged by tenths.
const LARGE_BYTES: u64 = 64 << 20;

/// The longest time between two log lines about a fetch.
const LOG_EVERY: Duration = Duration::from_secs(5);

/// The progress of a fetch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FetchProgress {
    /// Bytes fetched so far. Seven eighths of them count on arrival, and the rest once they are verified.
    pub bytes_done: u64,
    /// The length of the table.
    pub bytes_total: u64,
}

/// The progress, written by the fetching task and read by its runner. `None`: no peer has answered yet.
pub(crate) type SharedProgress = Rc<Cell<Option<FetchProgress>>>;

impl FetchProgress {
    fn tenths(self) -> u128 {
        u128::from(self.bytes_done) * 10 / u128::from(self.bytes_total.max(1))
    }
}

/// Decides when to log the progress.
pub(crate) struct Milestones {
    tenths: u128,
    logged_at: Instant,
}

impl Milestones {
    /// Creates the value for a fetch that starts, or resumes, at this point.
    pub(crate) fn new(from: FetchProgress, now: Instant) -> Self {
        Self { tenths: from.tenths(), logged_at: now }
    }

    /// Whether to log this progress.
    pub(crate) fn is_due(&mut self, progress: FetchProgress, now: Instant) -> bool {
        let is_further = progress.bytes_total >= LARGE_BYTES && progress.tenths() > self.tenths;
        let is_due = is_further || now.since(self.logged_at) >= LOG_EVERY;
        if is_due {
            *self = Self::new(progress, now);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The steps, of a thousand, at which the fetch of a table is logged. Each takes `step`.
    fn logged_steps(bytes_total: u64, step: Duration) -> Vec<u64> {
        let at = |done: u64| FetchProgress { bytes_done: bytes_total * done / 1000, bytes_total };
        let mut now = Instant(7);
        let mut milestones = Milestones::new(at(0), now);
        let is_logged = |done: &u64| {
            now = now + step;
            milestones.is_due(at(*done), now)
        };
        (1..=1000).filter(is_logged).collect()
    }

    #[test]
    fn the_progress_of_a_large_table_is_logged_by_tenths() {
        let tenths: Vec<u64> = (1..=10).map(|tenth| tenth * 100).collect();
        assert_eq!(logged_steps(1000 << 20, Duration::from_millis(1)), tenths);
    }

    #[test]
    fn a_slow_fetch_is_logged_at_intervals() {
        let every_200 = [200, 400, 600, 800, 1000];
        assert_eq!(logged_steps(1 << 20, Duration::from_millis(25)), every_200);
        assert!(
            logged_steps(1 << 20, Duration::from_millis(1)).is_empty(),
            "a small table is fetched at once"
        );
        assert_eq!(logged_steps(u64::MAX / 1000, Duration::from_secs(5)).len(), 1000);
    }

    #[test]
    fn a_resumed_fetch_logs_only_new_tenths() {
        let at = |done: u64| FetchProgress { bytes_done: done << 20, bytes_total: 100 << 20 };
        let mut milestones = Milestones::new(at(35), Instant(0));
        assert!(!milestones.is_due(at(36), Instant(1)));
        assert!(milestones.is_due(at(40), Instant(2)));
    }
}
