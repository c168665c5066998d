//! The table format: an immutable, sorted, checksummed file. [Runs](super::Run) and
//! [value files](super::values) have it.
//!
//! Later versions must read formats 1 and 2. This module does no IO. A [`TableWriter`] converts
//! sorted entries to pages, which the driver writes. [`Header`], [`Footer`], [`TableIndex`] and [`Block`]
//! decode bytes that the driver has read.
//!
//! # File format
//!
//! The file consists of pages of 4096 bytes, as direct IO requires. Numbers are little-endian with fixed
//! widths. Unused bytes of a page are zero and covered by its checksum.
//!
//! ```text
//!  page 0        blocks in key order, one or more pages each      each section starts on a page  last page
//! ┌────────┬─────────┬─────────┬───── … ─────┬─────────┬──────────┬────────┬───────┬────────┐
//! │ header │ block 0 │ block 1 │             │ block n │ sessions │ filter │ index │ footer │
//! └────────┴─────────┴─────────┴───── … ─────┴─────────┴──────────┴────────┴───────┴────────┘
//!
//! header, one page
//!   0  checksum: u64, of bytes 8 to 4096     16  format: u32, 1 or 2  24  salt: u64, unique to the table
//!   8  magic: u64                            20  shard: u32           32  zeros
//!
//! block, as many pages as it needs: 4 to 16 KiB of entries, or one larger entry
//!   0  checksum: u64, of all its pages from byte 8 on
//!   8  entries: u32, at least 1
//!  12  used: u32, the bytes from its start to the end of its last entry
//!  16  entry, entry, … , zeros
//!
//! entry
//!   0  key length: u32          8  create revision: u64         24  version: u64      40  key, value
//!   4  value length: u32       16  mod revision: u64            32  digest: u64
//!
//! sessions: see the codec of sessions
//!
//! filter: lines of 64 bytes, see `filter`
//!
//! index: for each block
//!   0  offset: u64              8  length: u32, in bytes        12  key length: u32   16  key
//!      the key is the shortest one above all keys of the previous block and not above any key of this one;
//!      the key of the first block is empty
//!
//! footer, one page
//!   0  checksum: u64, of bytes 8 to 4096     40  applied index: u64     96  number of blocks: u64
//!   8  magic: u64                            48  its term: u64         104  sessions: section
//!  16  format: u32, 1 or 2                   56  revision: u64         128  filter: section
//!  20  shard: u32                            64  keys: u64             152  index: section
//!  24  salt: u64                             72  bytes: u64            176  membership length: u32
//!  32  length of the file: u64               80  digest of keys: u64   180  membership, zeros
//!                                            88  digest: u64, of the state
//! section
//!   0  offset: u64              8  length: u64, without padding              16  checksum: u64, with padding
//! ```
//!
//! The digest of an entry is its share of the state's digest. Overwriting a key therefore does not require
//! hashing its old value. The membership is opaque to this module.
//!
//! # Format 2
//!
//! - A run may refer to values. The length of such a value is 2^31 + 28, and its bytes are `id: u64 │
//!   length: u32 │ hash: u64 │ its first 8 bytes`. Only the footer of such a run has format 2, because the
//!   header is written before that is known.
//! - A value file has no filter, and blocks of 8 KiB of which only the last is padded.
//!
//! In a finalized cluster, an entry of either format may expire. Its value length then has the bit 2^30, and
//! `deadline: u64` follows its value.
//!
//! # Checksums
//!
//! Checksums are XXH3-64, seeded with a hash of the salt, the kind of part and the file offset. Intact bytes
//! in the wrong place therefore fail verification: a misdirected write, a block of a deleted file in reused
//! disk space, or a block of another shard. The checksums of sessions, filter and index are in the footer,
//! which is read first. Each block contains its own checksum, because it is read alone.
//!
//! # Crash safety
//!
//! A table is written to a file that the manifest does not reference. The file and its directory are synced,
//! and the file is read back and verified. Only then does the manifest reference it. After a crash, a partial
//! or missing file is therefore never used. A referenced table is immutable. The old table and the log
//! entries that the new one replaces are deleted after the manifest references the new one.
//!
//! Invariants:
//! - Keys are strictly ascending through the whole file. A tombstone has the revisions 0.
//! - The sections are adjacent and fill the file. Decoding a [`Footer`] checks this against the file length,
//!   so a corrupt length cannot cause an allocation larger than the file.
//! - Decoding any input returns a value or a [`TableError`] and never panics.
//!
//! Keys are not compressed and share no prefixes, so that a block can be verified and searched as it is.

mod block;
mod check;
mod error;
mod filter;
mod footer;
mod index;
mod layout;
mod tuple;
mod writer;

#[cfg(test)]
mod tests;

pub use block::{Block, BlockHandle, EntryRef};
pub use check::SectionCheck;
pub use error::{Part, TableError, TableErrorKind};
pub use footer::{Footer, Header, MEMBERSHIP_BYTES_MAX, Section, TableMeta};
pub use index::{LOST_FILTER_BYTE, Place, TableIndex};
pub use layout::{ENTRY_BYTES_MAX, PAGE_BYTES, checksum};
pub(super) use layout::{u32_at, u64_at};
pub(crate) use tuple::{Data, VALUE_ID_LIMIT};
pub use tuple::{REFERENCE_BYTES, Tuple, TupleValue, ValueRef};
pub use writer::{CHUNK_BYTES, Chunk, INDEX_SHARE, TableId, TableWriter};
