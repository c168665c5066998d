//! Little-endian fields of fixed width, used by all formats of the log.
//!
//! Invariants:
//! - Decoding never panics.
//! - Encoding panics if the buffer is too small, which is a bug of the caller.
//!
//! Pure. Fields, checksums and versions are defined by the formats.

use distribkv_env::BLOCK_BYTES;

/// Rounds up to whole blocks.
#[must_use]
pub const fn block_padded(bytes: usize) -> usize {
    bytes.next_multiple_of(BLOCK_BYTES)
}

/// Writes `value` at offset `at`.
pub fn put_u32(out: &mut [u8], at: usize, value: u32) {
    out[at..at + 4].copy_from_slice(&value.to_le_bytes());
}

/// Writes `value` at offset `at`.
pub fn put_u64(out: &mut [u8], at: usize, value: u64) {
    out[at..at + 8].copy_from_slice(&value.to_le_bytes());
}

/// A cursor over encoded bytes.
#[derive(Clone, Copy, Debug)]
pub struct Source<'a> {
    rest: &'a [u8],
}

impl<'a> Source<'a> {
    /// Starts at the first byte.
    #[must_use]
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    /// Whether all bytes were read.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Number of bytes left.
    #[must_use]
    pub fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// Takes the next `len` bytes; `None` if fewer are left.
    pub fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.rest.split_at_checked(len)?;
        self.rest = rest;
        Some(taken)
    }

    /// Decodes the next four bytes.
    pub fn u32(&mut self) -> Option<u32> {
        let bytes = self.take(4)?;
        Some(u32::from_le_bytes(bytes.try_into().ok()?))
    }

    /// Decodes the next eight bytes.
    pub fn u64(&mut self) -> Option<u64> {
        let bytes = self.take(8)?;
        Some(u64::from_le_bytes(bytes.try_into().ok()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_round_trip_and_the_end_is_detected() {
        let mut bytes = [0; 12];
        put_u32(&mut bytes, 0, 0xA1B2_C3D4);
        put_u64(&mut bytes, 4, u64::MAX - 1);
        let mut source = Source::new(&bytes);
        assert_eq!((source.u32(), source.u64()), (Some(0xA1B2_C3D4), Some(u64::MAX - 1)));
        assert!(source.is_empty() && source.u32().is_none() && source.take(1).is_none());
    }
}
