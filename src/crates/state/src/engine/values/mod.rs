//! Value files: large values are written once, and runs refer to them by id.
//!
//! A value file is a [table](super::table) without a filter. It covers a range of ids; the ranges of a group
//! do not overlap.
//!
//! ```text
//! entry    key: the id, big-endian │ value: an LZ4 block, or the value itself if that is not longer │
//!          version: the value's length │ digest: the value's hash
//! trailer  131: u8 │ first id: u64 │ end of the ids: u64 │ total length of the values: u64
//! ```
//!
//! Ids are local to a replica and enter no digest. They increase with every flush, so old values gather in
//! old files.
//!
//! Only a full merge decides which values are dead: see [`LiveValues`]. A collection then copies the live
//! records of some neighbouring files into one. Ids stay, so no run and no cache entry changes.

mod collection;
mod live;
mod writer;

use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use distribkv_base::codec::{DecodeError, Reader};

pub(super) use self::collection::Collection;
pub use self::live::{Live, LiveValues};
pub use self::writer::Separation;
pub(crate) use self::writer::Separator;
use super::digest;
use super::run::invalid_trailer;
use super::table::{
    Block, BlockHandle, ENTRY_BYTES_MAX, EntryRef, Part, TableError, TableErrorKind, TableIndex,
    VALUE_ID_LIMIT, ValueRef,
};

/// The first byte of the trailer.
const FORMAT: u8 = 131;

/// An open value file.
pub struct ValueTable {
    index: Rc<TableIndex>,
    ids: Range<u64>,
    raw_bytes: u64,
}

impl ValueTable {
    /// Opens a value file. `pages` are those of its trailer.
    pub fn open(index: TableIndex, pages: &Bytes) -> Result<Self, TableError> {
        let decoded = decode_trailer(index.verify_sessions(pages)?);
        let (ids, raw_bytes) = decoded.map_err(|error| invalid_trailer(&index, error))?;
        let bounds = [("the first id", ids.start, ids.end), ("the end of the ids", ids.end, VALUE_ID_LIMIT)];
        if let Some((what, value, bound)) = bounds.into_iter().find(|(_, value, bound)| value > bound) {
            let kind = TableErrorKind::Bound { what, value, bound };
            return Err(Part::Sessions.wrong(index.footer().sessions.offset, kind));
        }
        Ok(Self { index: Rc::new(index), ids, raw_bytes })
    }

    #[must_use]
    pub fn index(&self) -> &Rc<TableIndex> {
        &self.index
    }

    /// The ids that it covers. Not all of them have a value.
    #[must_use]
    pub fn ids(&self) -> Range<u64> {
        self.ids.clone()
    }

    /// The number of its values, and their total length before compression.
    #[must_use]
    pub fn content(&self) -> Live {
        Live { values: self.index.meta().sums.keys, bytes: self.raw_bytes }
    }

    /// The block that has the value with this id, if the file has it.
    #[must_use]
    pub fn block_of(&self, id: u64) -> Option<BlockHandle> {
        self.index.block_for(&id.to_be_bytes()).map(|number| self.index.handle(number))
    }

    /// The ids that the block with this number covers.
    #[must_use]
    pub fn ids_of_block(&self, number: usize) -> Range<u64> {
        let start = |number: usize| {
            let (key, mut id) = (self.index.first_key(number), [0; 8]);
            for (byte, of_key) in id.iter_mut().zip(key) {
                *byte = *of_key;
            }
            u64::from_be_bytes(id).max(self.ids.start)
        };
        start(number)..if number + 1 < self.index.blocks() { start(number + 1) } else { self.ids.end }
    }

    /// The error for a value that this file should have.
    #[must_use]
    pub fn missing(&self, id: u64) -> TableError {
        let kind = TableErrorKind::Mismatch { what: "the id of a value", wanted: id, found: 0 };
        Part::Index.wrong(self.index.footer().index.offset, kind)
    }

    /// Decompresses a value of a block of this file, and verifies it against its handle.
    pub fn value(&self, block: &Block, handle: BlockHandle) -> Result<Block, TableError> {
        let id = handle.value_id().expect("the handle is that of a value");
        let entry = block.get(&id.to_be_bytes()).ok_or_else(|| self.missing(id))?;
        let value =
            decompress(&entry, handle).map_err(|kind| Part::Block.wrong(block.handle().offset, kind))?;
        Ok(Block::of_value(handle, value))
    }
}

/// The handle by which runs refer to an entry of a value file; `None` if it is malformed.
#[must_use]
pub fn handle_of(entry: &EntryRef<'_>) -> Option<BlockHandle> {
    let id = u64::from_be_bytes(entry.key.try_into().ok()?);
    let length = u32::try_from(entry.version).ok()?;
    let is_valid = id < VALUE_ID_LIMIT && length as usize <= ENTRY_BYTES_MAX;
    is_valid.then(|| ValueRef { id, length, hash: entry.digest, prefix: [0; 8] }.handle())
}

fn decompress(entry: &EntryRef<'_>, handle: BlockHandle) -> Result<Bytes, TableErrorKind> {
    let length = handle.length as usize;
    let value = if entry.value.len() < length {
        lz4_flex::block::decompress(entry.value, length).unwrap_or_default()
    } else {
        entry.value.to_vec()
    };
    if value.len() != length {
        return Err(TableErrorKind::Length { wanted: length as u64, found: value.len() as u64 });
    }
    match digest::of_value(&value) {
        computed if computed == handle.table => Ok(value.into()),
        computed => Err(TableErrorKind::Checksum { stored: handle.table, computed }),
    }
}

fn decode_trailer(trailer: Bytes) -> Result<(Range<u64>, u64), DecodeError> {
    let mut reader = Reader::new(trailer);
    let tag = reader.u8()?;
    if tag != FORMAT {
        return Err(DecodeError::Unknown { what: "format of a value file", tag });
    }
    let decoded = (reader.u64()?..reader.u64()?, reader.u64()?);
    reader.end().map(|()| decoded)
}
