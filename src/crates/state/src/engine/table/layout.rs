//! Helpers shared by the parts of a table: pages, numbers at fixed offsets, checksums.

use xxhash_rust::xxh3::{Xxh3, xxh3_64_with_seed};
use xxhash_rust::xxh64::xxh64;

use super::error::{Part, TableError, TableErrorKind};

/// The page size. Every part of a table starts on a page boundary and fills its last page.
pub const PAGE_BYTES: usize = 4096;
/// The page size as a file offset.
pub(super) const PAGE: u64 = PAGE_BYTES as u64;
/// The format of a table whose values are inline and whose blocks are whole pages.
pub(super) const FORMAT: u32 = 1;
/// The format of a value file, and in the footer of a run that refers to values.
pub(super) const FORMAT_WITH_VALUES: u32 = 2;
/// The target size of a block in a value file. A read of one value takes its whole block.
pub(super) const VALUE_BLOCK_TARGET_BYTES: usize = 8 << 10;
/// The target size of a block. Only a block with a single large entry exceeds it.
pub(super) const BLOCK_TARGET_BYTES: usize = 16 << 10;
/// The size of a block's header.
pub(super) const BLOCK_HEADER_BYTES: usize = 16;
/// The size of an entry's header.
pub(super) const ENTRY_HEADER_BYTES: usize = 40;
/// The size of an index entry's header.
pub(super) const INDEX_ENTRY_HEADER_BYTES: usize = 16;
/// The maximum size of an entry with its key and value: 64 MiB. The configured limits must not allow more.
pub const ENTRY_BYTES_MAX: usize = 64 << 20;
/// The maximum size of a block. It limits the allocation for a corrupt length.
pub(super) const BLOCK_BYTES_MAX: u64 = (ENTRY_BYTES_MAX + PAGE_BYTES) as u64;

const _: () = assert!(BLOCK_TARGET_BYTES.is_multiple_of(PAGE_BYTES) && BLOCK_TARGET_BYTES < ENTRY_BYTES_MAX);
const _: () = assert!(BLOCK_BYTES_MAX < u32::MAX as u64, "the length of a block is a u32");

/// Rounds a length up to whole pages. Saturates at a value beyond any file size.
pub(super) fn padded(length: u64) -> u64 {
    length.checked_next_multiple_of(PAGE).unwrap_or(u64::MAX)
}

/// The seed for the checksum of a part. It binds the part to one file and one offset.
fn seed(salt: u64, part: Part, offset: u64) -> u64 {
    let mut bytes = [0; 24];
    for (place, number) in bytes.as_chunks_mut().0.iter_mut().zip([salt, part as u64, offset]) {
        *place = number.to_le_bytes();
    }
    xxh64(&bytes, 0)
}

/// The checksum of a part that begins at `offset`. For blocks, header and footer, `bytes` must not include
/// the first eight bytes, which store the checksum.
pub fn checksum(salt: u64, part: Part, offset: u64, bytes: &[u8]) -> u64 {
    xxh3_64_with_seed(bytes, seed(salt, part, offset))
}

/// The hash of a key in a table. It determines the key's bits in the filter and its tag in a block.
pub(super) fn key_hash(salt: u64, key: &[u8]) -> u64 {
    xxh3_64_with_seed(key, salt)
}

/// An incremental [`checksum`].
pub(super) struct Checksum(Xxh3);

impl Checksum {
    pub(super) fn new(salt: u64, part: Part, offset: u64) -> Self {
        Self(Xxh3::with_seed(seed(salt, part, offset)))
    }

    pub(super) fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    pub(super) fn value(&self) -> u64 {
        self.0.digest()
    }
}

/// Verifies a part that starts with the checksum of its remaining bytes.
pub(super) fn verify_leading_checksum(
    salt: u64,
    part: Part,
    offset: u64,
    bytes: &[u8],
) -> Result<(), TableError> {
    assert!(bytes.len() >= 8, "a part of {} bytes has no checksum", bytes.len());
    verify(part, offset, u64_at(bytes, 0), checksum(salt, part, offset, &bytes[8..]))
}

/// Compares a stored checksum with the computed one.
pub(super) fn verify(part: Part, offset: u64, stored: u64, computed: u64) -> Result<(), TableError> {
    if stored != computed {
        return Err(part.wrong(offset, TableErrorKind::Checksum { stored, computed }));
    }
    Ok(())
}

/// Returns an error if a number differs from the expected one.
pub(super) fn check_equal(
    part: Part,
    offset: u64,
    what: &'static str,
    wanted: u64,
    found: u64,
) -> Result<(), TableError> {
    if wanted != found {
        return Err(part.wrong(offset, TableErrorKind::Mismatch { what, wanted, found }));
    }
    Ok(())
}

/// Returns an error unless `bytes` has the expected length.
pub(super) fn check_length(part: Part, offset: u64, wanted: u64, bytes: &[u8]) -> Result<(), TableError> {
    let found = bytes.len() as u64;
    if wanted != found {
        return Err(part.wrong(offset, TableErrorKind::Length { wanted, found }));
    }
    Ok(())
}

/// Reads a `u32` at offset `at`. The caller must have checked the length.
pub(crate) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let four = bytes[at..at + 4].try_into().expect("the slice has four bytes");
    u32::from_le_bytes(four)
}

/// Reads a `u64` at offset `at`. The caller must have checked the length.
pub(crate) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    let eight = bytes[at..at + 8].try_into().expect("the slice has eight bytes");
    u64::from_le_bytes(eight)
}
