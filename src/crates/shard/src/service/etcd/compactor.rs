//! Automatic compaction: decides up to which revision the history is discarded.
//!
//! Every replica samples its revision, so that a new leader continues without a pause. Samples are not
//! stored: after a restart, the whole retention passes before this replica compacts again.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use distribkv_base::ids::Revision;
use distribkv_env::Instant;

use crate::route::etcd::HISTORY_KEPT_FOR;
use crate::runner_config::AutoCompaction;

/// The interval of compactions by revisions.
const REVISIONS_EVERY: Duration = Duration::from_secs(10);
/// The number of compactions by age within the retention. It also bounds the samples.
const STEPS: u32 = 10;

/// The schedule of automatic compactions.
pub(super) struct Compactor {
    mode: AutoCompaction,
    check_at: Instant,
    samples: VecDeque<Sample>,
    /// The revisions that exports are reading, each with the end of its protection.
    kept: BTreeMap<Revision, Instant>,
}

struct Sample {
    at: Instant,
    revision: Revision,
}

impl Compactor {
    pub(super) fn new(mode: AutoCompaction, now: Instant) -> Self {
        Self { mode, check_at: now, samples: VecDeque::new(), kept: BTreeMap::new() }
    }

    /// Returns whether the mode has changed.
    pub(super) fn set_mode(&mut self, mode: AutoCompaction, now: Instant) -> bool {
        let has_changed = std::mem::replace(&mut self.mode, mode) != mode;
        if has_changed {
            self.check_at = now;
            self.samples.clear();
        }
        has_changed
    }

    /// The next check, if there is history that it may have to discard.
    pub(super) fn idle_until(&self, revision: Revision, compacted: Revision) -> Instant {
        let has_history = match self.mode {
            AutoCompaction::Off => false,
            AutoCompaction::Revisions(kept) => revision.0.saturating_sub(kept) > compacted.0,
            AutoCompaction::Periodic(_) => revision > compacted,
        };
        if has_history { self.check_at } else { Instant::MAX }
    }

    /// Keeps a revision readable for [`HISTORY_KEPT_FOR`].
    pub(super) fn keep(&mut self, revision: Revision, now: Instant) {
        self.kept.retain(|_, until| *until > now);
        self.kept.insert(revision, now + HISTORY_KEPT_FOR);
    }

    /// Returns the revision to compact, if a compaction is due.
    pub(super) fn due(&mut self, revision: Revision, now: Instant) -> Option<Revision> {
        let scheduled = self.scheduled(revision, now)?;
        let oldest_kept = self.kept.iter().find(|(_, until)| **until > now);
        Some(oldest_kept.map_or(scheduled, |(kept, _)| scheduled.min(*kept)))
    }

    fn scheduled(&mut self, revision: Revision, now: Instant) -> Option<Revision> {
        if now < self.check_at {
            return None;
        }
        match self.mode {
            AutoCompaction::Off => None,
            AutoCompaction::Revisions(kept) => {
                self.check_at = now + REVISIONS_EVERY;
                revision.0.checked_sub(kept).map(Revision)
            }
            AutoCompaction::Periodic(retention) => {
                self.check_at = now + retention / STEPS;
                self.samples.push_back(Sample { at: now, revision });
                let old = self.samples.partition_point(|sample| now.since(sample.at) >= retention);
                self.samples.drain(..old).next_back().map(|sample| sample.revision)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The compactions with their times, for one revision a second.
    fn compactions(mode: AutoCompaction, seconds: u64) -> Vec<(u64, u64)> {
        let mut compactor = Compactor::new(mode, Instant(0));
        let mut due = |second| compactor.due(Revision(1 + second), Instant(0) + Duration::from_secs(second));
        (0..=seconds).filter_map(|second| Some((second, due(second)?.0))).collect()
    }

    #[test]
    fn a_kept_revision_limits_compactions_for_a_time() {
        let mut compactor = Compactor::new(AutoCompaction::Revisions(1), Instant(0));
        compactor.keep(Revision(5), Instant(0));
        assert_eq!(compactor.due(Revision(50), Instant(0)), Some(Revision(5)));
        assert_eq!(compactor.due(Revision(50), Instant(0) + HISTORY_KEPT_FOR), Some(Revision(49)));
    }

    #[test]
    fn each_mode_keeps_its_retention() {
        let minute = AutoCompaction::Periodic(Duration::from_secs(60));
        assert_eq!(compactions(minute, 72), [(60, 1), (66, 7), (72, 13)]);
        assert_eq!(compactions(AutoCompaction::Revisions(15), 30), [(20, 6), (30, 16)]);
        assert_eq!(compactions(AutoCompaction::Off, 1000), []);
    }
}
