//! Verifies a section in pieces, without keeping it in memory. The driver uses it to check that a table is
//! still intact.
//!
//! Invariant: a section passes exactly if `Section::verify` accepts it as a whole.

use super::error::{Part, TableError};
use super::footer::{Footer, Section};
use super::layout::{Checksum, check_length, verify};

/// The verification of one section.
pub struct SectionCheck {
    part: Part,
    section: Section,
    checksum: Checksum,
    /// The number of verified bytes.
    taken: u64,
}

impl SectionCheck {
    /// Starts the verification of all sections of a table.
    #[must_use]
    pub fn all_of(footer: &Footer) -> [Self; 3] {
        let salt = footer.header.salt;
        let sections =
            [(Part::Sessions, footer.sessions), (Part::Filter, footer.filter), (Part::Index, footer.index)];
        sections.map(|(part, section)| Self {
            part,
            section,
            checksum: Checksum::new(salt, part, section.offset),
            taken: 0,
        })
    }

    /// The file offset and length of the next piece, at most `bytes_max`. `None` after the last one.
    #[must_use]
    pub fn next_piece(&self, bytes_max: usize) -> Option<(u64, usize)> {
        let left = usize::try_from(self.section.padded_length() - self.taken).unwrap_or(usize::MAX);
        (left > 0).then(|| (self.section.offset + self.taken, left.min(bytes_max)))
    }

    /// Processes the piece that [`Self::next_piece`] returned. `wanted` is its length.
    pub fn take(&mut self, wanted: usize, piece: &[u8]) -> Result<(), TableError> {
        check_length(self.part, self.section.offset, wanted as u64, piece)?;
        self.checksum.update(piece);
        self.taken += piece.len() as u64;
        Ok(())
    }

    /// Compares the checksum after the last piece.
    pub fn finish(self) -> Result<(), TableError> {
        let Section { offset, checksum, .. } = self.section;
        let (wanted, taken) = (self.section.padded_length(), self.taken);
        assert!(taken == wanted, "{taken} of {wanted} bytes of the {} were read", self.part);
        verify(self.part, offset, checksum, self.checksum.value())
    }
}
