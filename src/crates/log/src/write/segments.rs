//! The segments of a running lane, and the released files that are kept for reuse.
//!
//! Invariants:
//! - Segments are released oldest first, and never while they are read.
//! - Only files written by this process are reused, so that no delayed write of a killed process can hit
//!   them. Damaged files are not reused: their bad blocks would remain and look like new damage, even where
//!   the new segment holds no data yet.
//! - The number of released files kept for reuse is at most half the number of segments, and one if disk
//!   space is short. Otherwise an idle lane keeps none.
//!
//! Pure: segment maintenance creates, renames and removes the files.

use std::collections::{BTreeMap, BTreeSet};

use crate::format::batch::SegmentId;
use crate::metadata::manifest::{Mark, SegmentMeta};
use crate::read::index::LaneIndex;
use crate::recovery::damaged_segments::{DamageNews, DamagedSegments};

/// The segments in the manifest, the current one and the spare included.
pub(crate) struct Segments {
    known: BTreeMap<SegmentId, Segment>,
    damaged: DamagedSegments,
    /// Released files kept for reuse, oldest first, with their sizes.
    recyclable: Vec<(SegmentId, u64)>,
    /// Whether the disk has space to keep more than one of them.
    has_free_space: bool,
    /// Whether the lane has not written for a while.
    is_idle: bool,
}

#[derive(Clone, Copy, Debug)]
struct Segment {
    salt: u64,
    bytes: u64,
    /// Its last batch, once another segment is written to.
    end: Option<Mark>,
    readers: u32,
    /// Whether this process wrote it.
    is_ours: bool,
}

impl Segments {
    /// The segments after recovery: those with an end were written by an earlier process.
    pub(crate) fn recovered(
        segments: &[SegmentMeta],
        ends: &BTreeMap<SegmentId, Mark>,
        damaged: BTreeSet<SegmentId>,
        has_loss: bool,
    ) -> Self {
        let known = segments.iter().map(|meta| {
            let end = ends.get(&meta.id).copied();
            let is_ours = end.is_none();
            (meta.id, Segment { salt: meta.salt, bytes: meta.bytes, end, readers: 0, is_ours })
        });
        Self {
            known: known.collect(),
            damaged: DamagedSegments::new(damaged, has_loss),
            recyclable: Vec::new(),
            has_free_space: true,
            is_idle: false,
        }
    }

    /// Number of segments.
    pub(crate) fn len(&self) -> usize {
        self.known.len()
    }

    /// Total size of the segment files in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.known.values().map(|segment| segment.bytes).sum()
    }

    /// The damaged segments.
    pub(crate) fn damaged(&self) -> &DamagedSegments {
        &self.damaged
    }

    /// Adds a new segment.
    pub(crate) fn add(&mut self, id: SegmentId, salt: u64, bytes: u64) {
        self.known.insert(id, Segment { salt, bytes, end: None, readers: 0, is_ours: true });
    }

    /// Ends a segment with its last batch.
    pub(crate) fn end(&mut self, id: SegmentId, end: Mark) {
        self.known.get_mut(&id).expect("the lane's segments include the current one").end = Some(end);
    }

    /// The ends of the segments written by this process. Recovery has recorded those of earlier processes.
    pub(crate) fn own_ends(&self) -> impl Iterator<Item = (SegmentId, Mark)> + '_ {
        let own = self.known.iter().filter(|(_, segment)| segment.is_ours);
        own.filter_map(|(id, segment)| Some((*id, segment.end?)))
    }

    /// The segments that have ended and have no known damage, oldest first.
    pub(crate) fn ended(&self) -> impl Iterator<Item = (SegmentMeta, Mark)> + '_ {
        self.known.iter().filter(|(id, _)| !self.damaged.contains(**id)).filter_map(|(id, segment)| {
            let &Segment { salt, bytes, end, .. } = segment;
            Some((SegmentMeta { id: *id, salt, bytes, end }, end?))
        })
    }

    /// The oldest segment.
    pub(crate) fn oldest(&self) -> Option<SegmentId> {
        self.known.keys().next().copied()
    }

    /// The oldest segment and its end, if it has ended, has no readers and holds no entry in use.
    pub(crate) fn oldest_unneeded(&self, index: &LaneIndex, is_repairing: bool) -> Option<(SegmentId, Mark)> {
        let (&id, segment) = self.known.first_key_value()?;
        let end = segment.end?;
        if self.damaged.is_recovered(id) && is_repairing {
            return None;
        }
        (segment.readers == 0 && !index.needs_entries_of(id)).then_some((id, end))
    }

    /// The newest segment that has to be released: a damaged one that has ended, or the oldest one if there
    /// are more than `segments_max`.
    pub(crate) fn overdue(&self, segments_max: usize) -> Option<SegmentId> {
        let has_ended = |id: &SegmentId| self.known.get(id).is_some_and(|segment| segment.end.is_some());
        let damaged = self.damaged.counted().rfind(has_ended);
        if self.known.len() > segments_max { damaged.max(self.oldest()) } else { damaged }
    }

    /// Records damage that was found while the lane runs.
    pub(crate) fn note_damage(&mut self, id: SegmentId) -> DamageNews {
        if self.known.contains_key(&id) { self.damaged.note(id) } else { DamageNews::Elsewhere }
    }

    /// The salt of a segment; `None` if it was released.
    pub(crate) fn salt(&self, id: SegmentId) -> Option<u64> {
        self.known.get(&id).map(|segment| segment.salt)
    }

    /// Keeps a segment from being released until [`Self::unpin`].
    pub(crate) fn pin(&mut self, id: SegmentId) {
        if let Some(segment) = self.known.get_mut(&id) {
            segment.readers += 1;
        }
    }

    /// Ends a [`Self::pin`].
    pub(crate) fn unpin(&mut self, id: SegmentId) {
        if let Some(segment) = self.known.get_mut(&id) {
            assert!(segment.readers > 0, "segment {id} has no readers");
            segment.readers -= 1;
        }
    }

    /// Removes a released segment. Returns whether its file is kept for reuse.
    pub(crate) fn release(&mut self, id: SegmentId) -> bool {
        let is_damaged = self.damaged.release(id);
        let Some(segment) = self.known.remove(&id) else { return false };
        let is_kept = segment.is_ours && !is_damaged && self.recyclable.len() < self.recyclable_max();
        if is_kept {
            self.recyclable.push((id, segment.bytes));
        }
        is_kept
    }

    /// Takes a released file for reuse, and its size.
    pub(crate) fn take_recyclable(&mut self) -> Option<(SegmentId, u64)> {
        self.recyclable.pop()
    }

    /// Whether more released files are kept than allowed.
    pub(crate) fn has_surplus(&self) -> bool {
        self.recyclable.len() > self.recyclable_max()
    }

    /// Takes the oldest released file, to remove it.
    pub(crate) fn take_surplus(&mut self) -> SegmentId {
        self.recyclable.remove(0).0
    }

    /// Records whether the disk has space to keep more than one released file. Returns whether that
    /// changed.
    pub(crate) fn note_free_space(&mut self, is_enough: bool) -> bool {
        std::mem::replace(&mut self.has_free_space, is_enough) != is_enough
    }

    /// Records whether the lane is idle. Returns whether that leaves a file to remove.
    pub(crate) fn note_idle(&mut self, is_idle: bool) -> bool {
        self.is_idle = is_idle;
        is_idle && self.has_surplus()
    }

    /// Number of released files to keep for reuse. The tables of a lane's shards are written at about the
    /// same time and then release several segments at once. Without reuse, most of those files would soon
    /// be preallocated again.
    fn recyclable_max(&self) -> usize {
        match (self.has_free_space, self.is_idle) {
            (false, _) => 1,
            (true, true) => 0,
            (true, false) => self.known.len().div_ceil(2),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Segments 1 to 4: the first was written by an earlier process, the last is the current one.
    fn segments(damaged: &[u64]) -> Segments {
        let meta = |id| SegmentMeta { id: SegmentId(id), salt: id, bytes: 8192, end: None };
        let ends = BTreeMap::from([(SegmentId(1), Mark::default())]);
        let damaged = damaged.iter().map(|id| SegmentId(*id)).collect();
        let mut segments = Segments::recovered(&[1, 2].map(meta), &ends, damaged, true);
        [3, 4].into_iter().for_each(|id| segments.add(SegmentId(id), id, 8192));
        [2, 3].into_iter().for_each(|id| segments.end(SegmentId(id), Mark::default()));
        segments
    }

    #[test]
    fn a_segment_is_released_when_nothing_needs_it() {
        let (mut segments, index) = (segments(&[1]), LaneIndex::default());
        let oldest = |segments: &Segments, is_repairing| {
            segments.oldest_unneeded(&index, is_repairing).map(|(id, _)| id.0)
        };
        assert_eq!(oldest(&segments, true), None, "a shard still has to repair its loss");
        assert_eq!(oldest(&segments, false), Some(1));
        segments.pin(SegmentId(1));
        assert_eq!(oldest(&segments, false), None, "it is read");
        segments.unpin(SegmentId(1));
        for id in 1..=3 {
            assert_eq!(oldest(&segments, false), Some(id));
            segments.release(SegmentId(id));
        }
        assert_eq!(oldest(&segments, false), None, "the current segment has no end");
    }

    #[test]
    fn only_intact_files_of_this_process_are_reused() {
        let mut segments = segments(&[]);
        assert!(!segments.release(SegmentId(1)));
        assert_eq!(segments.note_damage(SegmentId(2)), DamageNews::New);
        assert_eq!(segments.overdue(usize::MAX), Some(SegmentId(2)));
        assert!(!segments.release(SegmentId(2)));
        assert!(segments.release(SegmentId(3)));
        assert_eq!(segments.take_recyclable(), Some((SegmentId(3), 8192)));
    }
}
