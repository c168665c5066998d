//! Decides when a full merge is cheaper than skipping deleted keys in scans. Pure.
//!
//! The head of a queue is a long row of tombstones, although they are a small part of the shard. The merge is
//! due when the cost of the skips reaches its estimated cost. So a single scan never causes a merge of a
//! large shard.

use std::time::Duration;

use distribkv_env::Instant;

/// A merge rewrites this many bytes in the time that a scan needs to skip an entry.
const BYTES_PER_SKIP: u64 = 128;
/// The cost of a flush and a merge of any size, in skipped entries.
const SKIPS_MIN: u64 = 20_000;
/// The highest mean rate at which these merges rewrite the runs of one group.
const BYTES_PER_S_MAX: u64 = 16 << 20;
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// The runs of a group.
#[derive(Clone, Copy)]
pub(super) struct Runs {
    /// The salt of the full run, which each full merge changes.
    pub(super) full: u64,
    pub(super) entries: u64,
    pub(super) bytes: u64,
}

/// The entries that scans have skipped since the last full merge.
#[derive(Default)]
pub(super) struct SkippedKeys {
    full: u64,
    count: u64,
    rests_until: Instant,
}

impl SkippedKeys {
    /// Counts further entries. Returns whether a full merge should be requested now.
    pub(super) fn add(&mut self, skipped: u64, runs: Runs, now: Instant) -> bool {
        if std::mem::replace(&mut self.full, runs.full) != runs.full {
            self.count = 0;
        }
        self.count += skipped;
        if self.count < SKIPS_MIN + runs.entries + runs.bytes / BYTES_PER_SKIP || now < self.rests_until {
            return false;
        }
        self.count = 0;
        self.rests_until = now + PAUSE_MIN.max(Duration::from_secs(runs.bytes / BYTES_PER_S_MAX));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUNS: Runs = Runs { full: 1, entries: 500_000, bytes: 160 << 20 };

    /// The times of the requests, if a scan skips 25,000 entries every 10 ms for 25 s.
    fn request_times_ms(runs_at: impl Fn(u64) -> Runs) -> Vec<u64> {
        let mut skipped = SkippedKeys::default();
        (10..25_000).step_by(10).filter(|ms| skipped.add(25_000, runs_at(*ms), Instant(ms * 1000))).collect()
    }

    #[test]
    fn a_merge_is_requested_when_the_skips_cost_as_much_and_at_a_limited_rate() {
        assert_eq!(request_times_ms(|_| RUNS), [740, 10_740, 20_740]);
    }

    #[test]
    fn other_full_merges_make_it_unnecessary() {
        assert_eq!(request_times_ms(|ms| Runs { full: ms / 500, ..RUNS }), [0_u64; 0]);
    }
}
