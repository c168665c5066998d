//! An open table: its footer, index and filter. Blocks are read separately.
//!
//! Index and filter may be memory-mapped from a file, and a page of the mapping can become unreadable at any
//! time. A lost page of the filter then reads as [`LOST_FILTER_BYTE`], which passes every key and is
//! therefore safe. A lost page of the index reads as zeros and yields wrong results. [`TableIndex::is_lost`]
//! is set before a lost page can be read, so the caller must check it after each lookup and before using the
//! result.
//!
//! Invariants:
//! - The blocks in the index are adjacent and fill the file between the header and the sessions. Their keys
//!   are strictly ascending.
//! - There are no false negatives: a key in the table is in the block that [`TableIndex::locate`] returns.

use std::hint::black_box;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering, fence};

use bytes::Bytes;

use super::block::BlockHandle;
use super::error::{Part, TableError, TableErrorKind};
use super::filter;
use super::footer::{Footer, TableMeta};
use super::layout::{BLOCK_BYTES_MAX, INDEX_ENTRY_HEADER_BYTES, PAGE, check_equal, key_hash, u32_at, u64_at};

/// The content of a lost page of the filter.
pub const LOST_FILTER_BYTE: u8 = 0xFF;

/// An open table.
#[derive(Debug)]
pub struct TableIndex {
    footer: Footer,
    /// The encoded index.
    index: Bytes,
    /// The offset in `index` of each block's entry.
    starts: Vec<usize>,
    filter: Bytes,
    lost: Arc<AtomicBool>,
}

/// The result of looking up a key in a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// The key is not in the table.
    Absent,
    /// The key is in this block, or not in the table.
    Block(BlockHandle),
}

impl TableIndex {
    /// Opens a table from its footer and the pages of its index and filter.
    pub fn open(footer: Footer, index: &Bytes, filter: &Bytes) -> Result<Self, TableError> {
        Self::open_mapped(footer, index, filter, Arc::default())
    }

    /// Like [`Self::open`] for memory-mapped pages. `lost` is set when one of them becomes unreadable.
    pub fn open_mapped(
        footer: Footer,
        index: &Bytes,
        filter: &Bytes,
        lost: Arc<AtomicBool>,
    ) -> Result<Self, TableError> {
        let salt = footer.header.salt;
        let index = footer.index.verify(salt, Part::Index, index)?;
        let filter = footer.filter.verify(salt, Part::Filter, filter)?;
        let starts = decode_starts(&footer, &index)?;
        Ok(Self { footer, index, starts, filter, lost })
    }

    /// Whether a page of the index or the filter was lost. See the module documentation.
    #[must_use]
    #[inline]
    pub fn is_lost(&self) -> bool {
        // The fence orders the caller's earlier reads of the mapping before this load of the flag.
        fence(Ordering::Acquire);
        self.lost.load(Ordering::Acquire)
    }

    /// The last page of the file.
    #[must_use]
    pub fn footer(&self) -> &Footer {
        &self.footer
    }

    /// Metadata of the state in the table.
    #[must_use]
    pub fn meta(&self) -> &TableMeta {
        &self.footer.meta
    }

    /// The salt, which identifies the table.
    #[must_use]
    pub fn salt(&self) -> u64 {
        self.footer.header.salt
    }

    /// Verifies the pages of the sessions section and returns its content for
    /// [`KvState::from_table`](crate::kv::KvState::from_table).
    pub fn verify_sessions(&self, padded: &Bytes) -> Result<Bytes, TableError> {
        self.footer.sessions.verify(self.salt(), Part::Sessions, padded)
    }

    /// Looks up the block of a key, using the filter and the index.
    #[must_use]
    pub fn locate(&self, key: &[u8]) -> Place {
        if !self.may_contain(key) {
            return Place::Absent;
        }
        self.block_for(key).map_or(Place::Absent, |at| Place::Block(self.handle(at)))
    }

    /// Whether the table may contain a key, according to the filter.
    #[must_use]
    pub fn may_contain(&self, key: &[u8]) -> bool {
        filter::may_contain(&self.filter, self.salt(), key)
    }

    /// Prefetches the filter for several keys.
    pub(crate) fn warm<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        let hashes: Vec<u64> = keys.map(|key| key_hash(self.salt(), key)).collect();
        filter::warm(&self.filter, &hashes);
    }

    /// The number of blocks.
    #[must_use]
    pub fn blocks(&self) -> usize {
        self.starts.len()
    }

    /// The handle of a block, by its number from 0.
    #[must_use]
    pub fn handle(&self, block: usize) -> BlockHandle {
        let start = self.starts[block];
        let (offset, length) = (u64_at(&self.index, start), u32_at(&self.index, start + 8));
        BlockHandle { table: self.salt(), offset, length }
    }

    /// The number of the block that contains a file offset. Returns the first or the last block for offsets
    /// before or after all blocks, and `None` if there are no blocks.
    #[must_use]
    pub fn block_at(&self, offset: u64) -> Option<usize> {
        let (mut low, mut high) = (0, self.blocks());
        while low < high {
            let middle = low + (high - low) / 2;
            if self.handle(middle).offset <= offset {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        (self.blocks() > 0).then(|| low.saturating_sub(1))
    }

    /// The number of the block whose key range contains `key`; `None` if there are no blocks.
    #[must_use]
    pub fn block_for(&self, key: &[u8]) -> Option<usize> {
        let (mut low, mut high) = (0, self.blocks());
        while low < high {
            let middle = low + (high - low) / 2;
            if self.first_key(middle) <= key {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low.checked_sub(1)
    }

    /// Like [`Self::block_for`] for many keys. Their searches advance together, so that cache misses overlap.
    pub(crate) fn blocks_for<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) -> Vec<Option<usize>> {
        let mut searches: Vec<_> = keys.map(|key| (key, 0)).collect();
        // Each result is among this number of counts of blocks, from that of its search on.
        let mut size = self.blocks() + 1;
        while size > 1 {
            let half = size / 2;
            for (_, count) in &searches {
                black_box(self.first_key(count + half - 1).last().copied());
            }
            for (key, count) in &mut searches {
                *count += half * usize::from(self.first_key(*count + half - 1) <= *key);
            }
            size -= half;
        }
        searches.into_iter().map(|(_, count)| count.checked_sub(1)).collect()
    }

    /// The lower bound of a block's keys. It is above all keys of the previous block.
    #[inline]
    pub fn first_key(&self, block: usize) -> &[u8] {
        key_at(&self.index, self.starts[block])
    }

    /// The approximate memory use.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.index.len() + self.filter.len() + size_of_val(&self.starts[..])
    }
}

/// The key of the index entry at `start`, which must have been validated.
fn key_at(index: &[u8], start: usize) -> &[u8] {
    &index[start + INDEX_ENTRY_HEADER_BYTES..][..u32_at(index, start + 12) as usize]
}

/// Validates the index and returns the offset of each entry in it. Entries must be complete and in key order,
/// and their blocks adjacent.
fn decode_starts(footer: &Footer, index: &[u8]) -> Result<Vec<usize>, TableError> {
    let wrong = |kind| Part::Index.wrong(footer.index.offset, kind);
    let count = usize::try_from(footer.blocks).ok();
    let count = count.filter(|count| *count <= index.len() / INDEX_ENTRY_HEADER_BYTES);
    let count = count.expect("the footer's count was checked against the length of the index");
    let mut starts: Vec<usize> = Vec::with_capacity(count);
    let (mut at, mut offset) = (0_usize, PAGE);
    for number in 0..footer.blocks {
        let left = index.len() - at;
        let has_header = left >= INDEX_ENTRY_HEADER_BYTES;
        let key_length = if has_header { u32_at(index, at + 12) as usize } else { 0 };
        let wanted = INDEX_ENTRY_HEADER_BYTES.saturating_add(key_length);
        if wanted > left {
            return Err(wrong(TableErrorKind::Length { wanted: wanted as u64, found: left as u64 }));
        }
        check_equal(Part::Index, footer.index.offset, "the offset of a block", offset, u64_at(index, at))?;
        offset = offset.saturating_add(block_length(u32_at(index, at + 8), footer).map_err(wrong)?);
        let is_in_order = match starts.last() {
            None => key_length == 0,
            Some(last) => key_at(index, *last) < key_at(index, at),
        };
        if !is_in_order {
            return Err(wrong(TableErrorKind::Order { at: number }));
        }
        starts.push(at);
        at += wanted;
    }
    check_equal(Part::Index, footer.index.offset, "the end of the blocks", footer.sessions.offset, offset)?;
    check_equal(Part::Index, footer.index.offset, "the length of the index", footer.index.length, at as u64)?;
    Ok(starts)
}

/// Validates the length of a block.
fn block_length(length: u32, footer: &Footer) -> Result<u64, TableErrorKind> {
    let length = u64::from(length);
    if length == 0 || length > BLOCK_BYTES_MAX {
        return Err(TableErrorKind::Bound {
            what: "the length of a block",
            value: length,
            bound: BLOCK_BYTES_MAX,
        });
    }
    match length % PAGE {
        0 => Ok(length),
        _ if footer.is_packed() => Ok(length),
        found => Err(TableErrorKind::Mismatch { what: "a block's length modulo 4096", wanted: 0, found }),
    }
}
