//! The damaged segments of a lane.
//!
//! Invariants:
//! - A segment whose damage made a shard lose data is kept until every shard has repaired its loss. It is
//!   not counted, because the shards report the loss.
//! - Every other damaged segment is counted once when it is found, and once when it is released.

use std::collections::BTreeSet;

use crate::format::batch::SegmentId;

/// Result of reporting a damaged segment to the lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DamageNews {
    /// The segment was not known to be damaged. It counts as damaged until it is released.
    New,
    /// The segment was already reported.
    Known,
    /// Nothing to count: recovery found this damage and its shards report the loss, or the segment is gone.
    Elsewhere,
}

/// The known damaged segments.
#[derive(Debug, Default)]
pub(crate) struct DamagedSegments {
    /// Those that recovery found.
    recovered: BTreeSet<SegmentId>,
    /// Those that made no shard lose data.
    counted: BTreeSet<SegmentId>,
    found: u64,
    ended: u64,
}

impl DamagedSegments {
    /// Starts with the segments that recovery found damaged, and whether a shard has lost data.
    pub(crate) fn new(recovered: BTreeSet<SegmentId>, has_loss: bool) -> Self {
        let counted = if has_loss { BTreeSet::new() } else { recovered.clone() };
        Self { found: counted.len() as u64, recovered, counted, ended: 0 }
    }

    /// Records damage that was found while the lane runs.
    pub(crate) fn note(&mut self, segment: SegmentId) -> DamageNews {
        if self.counted.contains(&segment) {
            DamageNews::Known
        } else if self.recovered.contains(&segment) {
            DamageNews::Elsewhere
        } else {
            self.counted.insert(segment);
            self.found += 1;
            DamageNews::New
        }
    }

    /// Whether the segment is known to be damaged.
    pub(crate) fn contains(&self, segment: SegmentId) -> bool {
        self.counted.contains(&segment) || self.recovered.contains(&segment)
    }

    /// Whether recovery found a damaged segment that still exists.
    pub(crate) fn has_recovered(&self) -> bool {
        !self.recovered.is_empty()
    }

    /// Whether recovery found this segment damaged.
    pub(crate) fn is_recovered(&self, segment: SegmentId) -> bool {
        self.recovered.contains(&segment)
    }

    /// The counted segments in order.
    pub(crate) fn counted(&self) -> impl DoubleEndedIterator<Item = SegmentId> + '_ {
        self.counted.iter().copied()
    }

    /// Number of damaged segments that still exist.
    pub(crate) fn len(&self) -> usize {
        self.recovered.union(&self.counted).count()
    }

    /// Number of counted segments since the start.
    pub(crate) fn found(&self) -> u64 {
        self.found
    }

    /// How many of them have been released.
    pub(crate) fn ended(&self) -> u64 {
        self.ended
    }

    /// Removes a released segment. Returns whether it was damaged.
    pub(crate) fn release(&mut self, segment: SegmentId) -> bool {
        let was_recovered = self.recovered.remove(&segment);
        let was_counted = self.counted.remove(&segment);
        self.ended += u64::from(was_counted);
        let (found, ended) = (self.found, self.ended);
        assert!(ended <= found, "{ended} of {found} damaged segments are released");
        was_recovered || was_counted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_that_cost_a_shard_data_is_kept_and_not_counted() {
        let mut damaged = DamagedSegments::new(BTreeSet::from([SegmentId(1)]), true);
        assert_eq!(damaged.note(SegmentId(1)), DamageNews::Elsewhere);
        assert_eq!(damaged.note(SegmentId(2)), DamageNews::New);
        assert_eq!(damaged.note(SegmentId(2)), DamageNews::Known);
        assert_eq!((damaged.len(), damaged.found(), damaged.ended()), (2, 1, 0));
        assert!(damaged.release(SegmentId(1)) && damaged.release(SegmentId(2)));
        assert!(!damaged.release(SegmentId(3)));
        assert_eq!((damaged.len(), damaged.found(), damaged.ended()), (0, 1, 1));
    }

    #[test]
    fn harmless_damage_is_counted_from_the_start() {
        let damaged = DamagedSegments::new(BTreeSet::from([SegmentId(1)]), false);
        assert!(damaged.is_recovered(SegmentId(1)));
        assert_eq!((damaged.len(), damaged.found()), (1, 1));
    }
}
