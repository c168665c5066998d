//! The pieces that a value must contain: its last put and the appends after it, as a few checksums.

use std::collections::VecDeque;
use std::ops::Range;

use crate::audit::event::Piece;
use crate::audit::mark::Placed;
use crate::audit::violation::ViolationKind;
use crate::workload::random::mix;

/// Spans that are kept for one key. The pieces of older ones are checked only by versions and lengths.
const SPANS_MAX: usize = 64;

/// Spans of adjacent pieces, by ascending offset. Appends with an unknown outcome lie between them.
#[derive(Default)]
pub struct Pieces(VecDeque<(Range<u64>, Checksum)>);

#[derive(Default)]
struct Checksum {
    of_marks: u64,
    of_offsets: u64,
}

impl Checksum {
    fn add(&mut self, Placed { mark, offset }: Placed) {
        self.of_marks = self.of_marks.wrapping_add(mix(mark));
        self.of_offsets = self.of_offsets.wrapping_add(mix(mix(mark) ^ offset));
    }
}

impl Pieces {
    /// Adds the last piece of a value of this length. If it overlaps earlier ones, it replaces them all.
    pub fn add(&mut self, piece: &Piece, length: u64) {
        let offset = length.saturating_sub(piece.size.into());
        if self.0.back().is_some_and(|(span, _)| span.end > offset) {
            self.0.clear();
        }
        let adjacent = self.0.back().is_some_and(|(span, _)| span.end == offset);
        let last = if adjacent { self.0.pop_back() } else { None };
        let (span, mut checksum) = last.unwrap_or((offset..offset, Checksum::default()));
        checksum.add(Placed { mark: piece.mark, offset });
        if self.0.len() == SPANS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((span.start..length, checksum));
    }

    /// Compares the pieces with all marks of the value.
    pub fn check(&self, marks: &[Placed]) -> Result<(), ViolationKind> {
        let index_of = |offset| marks.partition_point(|placed| placed.offset < offset);
        for (span, expected) in &self.0 {
            let mut found = Checksum::default();
            for placed in &marks[index_of(span.start)..index_of(span.end)] {
                found.add(*placed);
            }
            if found.of_marks != expected.of_marks {
                return Err(ViolationKind::LostWrite);
            }
            if found.of_offsets != expected.of_offsets {
                return Err(ViolationKind::AppendsReordered);
            }
        }
        Ok(())
    }
}
