//! Where the next batch is written: the current segment, and the spare that follows it.
//!
//! Invariants:
//! - A batch never overwrites a block that holds another batch of the segment.
//! - There is at most one spare.
//! - If the disk is full, batches are still written while they fit into the current segment.

use std::rc::Rc;

use distribkv_env::Env;

use super::active_segment::ActiveSegment;
use crate::format::batch::SegmentId;
use crate::format::segment::SEGMENT_DATA_AT;

/// Whether the disk has space for another segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Space {
    /// No shortage is known.
    #[default]
    Enough,
    /// The disk is full. Batches are still written while they fit into the existing segments.
    Short,
}

/// The end of the log on disk.
pub(crate) struct WritePosition<E: Env> {
    current: Rc<ActiveSegment<E>>,
    offset: u64,
    spare: Option<ActiveSegment<E>>,
    /// Whether the next batch does not fit into the current segment.
    needs_spare: bool,
    /// Whether the file of the next spare exists and has its space allocated.
    has_spare_file: bool,
    space: Space,
}

impl<E: Env> WritePosition<E> {
    /// Continues at an offset of a segment.
    pub(crate) fn new(current: ActiveSegment<E>, offset: u64) -> Self {
        let current = Rc::new(current);
        Self { current, offset, spare: None, needs_spare: false, has_spare_file: false, space: Space::Enough }
    }

    /// The segment that the next batch is written to.
    pub(crate) fn segment(&self) -> &Rc<ActiveSegment<E>> {
        &self.current
    }

    /// The offset of the next batch.
    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }

    /// Whether a batch of this size fits into the current segment.
    pub(crate) fn fits(&self, len: usize) -> bool {
        self.offset + len as u64 <= self.current.bytes()
    }

    /// Whether the current segment is empty, and a batch of this size does not fit into it.
    pub(crate) fn is_too_short(&self, len: usize) -> bool {
        self.offset == SEGMENT_DATA_AT && !self.fits(len)
    }

    /// Makes the spare the current segment. Returns the id of the previous one, or `None` if there is no
    /// spare yet.
    pub(crate) fn switch_to_spare(&mut self) -> Option<SegmentId> {
        self.needs_spare = true;
        let spare = self.spare.take()?;
        let ended = self.current.place().segment;
        self.current = Rc::new(spare);
        self.offset = SEGMENT_DATA_AT;
        self.needs_spare = false;
        Some(ended)
    }

    /// Moves past a batch that was written at `offset` and ends at `end`.
    pub(crate) fn advance(&mut self, offset: u64, end: u64) {
        let bytes = self.current.bytes();
        assert_eq!(self.offset, offset, "only one batch is in flight at a time");
        assert!(end <= bytes, "a batch ends at byte {end} of a segment of {bytes} bytes");
        self.offset = end;
    }

    /// Moves back by a block, so that the next batch overwrites it: a planted bug.
    pub(crate) fn step_back(&mut self) {
        self.offset -= distribkv_env::BLOCK_BYTES as u64;
    }

    /// Bytes left in the current segment after `queued` bytes, if the disk has no space for another
    /// segment.
    pub(crate) fn left_bytes(&self, queued: usize) -> Option<u64> {
        self.is_in_last().then(|| self.current.bytes().saturating_sub(self.offset + queued as u64))
    }

    /// Whether the next batch does not fit into the current segment and the disk has no space for another.
    pub(crate) fn waits_for_room(&self) -> bool {
        self.needs_spare && self.is_in_last()
    }

    /// Whether the disk has no space for a segment after the current one.
    fn is_in_last(&self) -> bool {
        self.spare.is_none() && self.space == Space::Short
    }

    /// Whether a spare has to be made. A lane that is closing needs none unless the writer waits for it.
    pub(crate) fn wants_spare(&self, is_closing: bool) -> bool {
        self.spare.is_none() && (self.needs_spare || !is_closing)
    }

    /// Whether the spare is urgent: the writer waits for it, or changes are refused until there is one.
    pub(crate) fn is_spare_urgent(&self) -> bool {
        self.needs_spare || self.space == Space::Short
    }

    /// Adds the spare, which is part of the log from now on.
    pub(crate) fn set_spare(&mut self, spare: ActiveSegment<E>) {
        assert!(self.spare.is_none(), "there is at most one spare");
        self.spare = Some(spare);
        self.has_spare_file = false;
    }

    /// Records whether the file of the next spare exists.
    pub(crate) fn note_spare_file(&mut self, exists: bool) {
        self.has_spare_file = exists;
    }

    /// Whether the next segment has its disk space already.
    pub(crate) fn has_next_space(&self) -> bool {
        self.spare.is_some() || self.has_spare_file
    }

    /// Whether the disk has space for the next segment.
    pub(crate) fn space(&self) -> Space {
        self.space
    }

    /// Records that the disk is full.
    pub(crate) fn begin_shortage(&mut self) {
        self.space = Space::Short;
    }

    /// Ends a shortage after a successful manifest write. If a spare is missing too, only its preallocation
    /// proves that there is space again.
    pub(crate) fn end_shortage(&mut self, is_closing: bool) {
        if self.spare.is_some() || is_closing {
            self.space = Space::Enough;
        }
    }
}
