//! Chooses the flushes that a core runs together. Pure.
//!
//! One busy group can make a thousand others flush a few keys each, because they share its log and its
//! memory. Such *early* flushes mostly wait for the disk. So many of them run in one round, and share the
//! writes of the manifest.
//!
//! Invariant: rounds for full memtables alternate with those that a lane or a caller waits for. So writes
//! wait for at most one of the latter, and the log is released under any load.

use std::cmp::Reverse;

use crate::storage::flush_schedule::Urgency;

/// The most flushes of a round.
const FLUSHES_MAX: usize = 32;
/// The early flushes that join a round have at most this fraction of a full memtable, each and together.
const SMALL_DIVISOR: usize = 16;
const ROUND_DIVISOR: usize = 4;

#[derive(Clone, Copy, Debug)]
pub(super) struct DueFlush {
    /// The position of its group.
    pub(super) group: usize,
    pub(super) urgency: Urgency,
    /// The size of the memtable.
    pub(super) bytes: usize,
    /// Writes will soon wait for it.
    pub(super) is_full: bool,
    /// It is needed by other groups, or by a backup of many.
    pub(super) is_early: bool,
}

/// The most urgent flush, followed by small early ones. `follows_full`: the last round had a full memtable.
pub(super) fn next_round(mut due: Vec<DueFlush>, follows_full: bool, full_bytes: usize) -> Vec<DueFlush> {
    due.sort_by_key(|it| {
        Reverse((it.urgency == Urgency::Continued, it.is_full && !follows_full, it.urgency, it.group))
    });
    // A round for memory frees as much as it can.
    if let [DueFlush { is_full: true, .. }, others @ ..] = &mut due[..] {
        others.sort_by_key(|it| Reverse(it.bytes));
    }
    let mut due = due.into_iter();
    let mut round = Vec::from_iter(due.next());
    let mut room = full_bytes / ROUND_DIVISOR;
    for flush in due {
        if flush.is_early && flush.bytes <= room.min(full_bytes / SMALL_DIVISOR) && round.len() < FLUSHES_MAX
        {
            room -= flush.bytes;
            round.push(flush);
        }
    }
    round
}

#[cfg(test)]
mod tests {
    use super::*;

    const FULL: DueFlush =
        DueFlush { group: 0, urgency: Urgency::Changes(1600), bytes: 1600, is_full: true, is_early: false };

    /// The groups of the next round, if a thousand memtables of this size pin a segment beside a full one.
    fn round(bytes: usize, follows_full: bool) -> Vec<usize> {
        let early =
            |group| DueFlush { group, urgency: Urgency::Segment, bytes, is_full: false, is_early: true };
        let due = (1..=1000).map(early).chain([FULL]).collect();
        next_round(due, follows_full, FULL.bytes).iter().map(|it| it.group).collect()
    }

    #[test]
    fn a_full_memtable_and_the_lane_take_turns() {
        assert_eq!(round(101, false), [0]);
        assert_eq!(round(101, true), [1000]);
    }

    #[test]
    fn small_flushes_join_a_round_within_its_limits() {
        assert_eq!(round(100, false), [0, 1000, 999, 998, 997]);
        assert_eq!(round(1, true).len(), FLUSHES_MAX);
    }
}
