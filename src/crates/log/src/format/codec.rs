//! Writes little-endian fields of fixed width, for all formats of the log. Pure.
//!
//! Writing panics if the buffer is too small, which is a bug of the caller.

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
