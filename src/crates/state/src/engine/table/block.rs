//! A block of a table: consecutive entries that are read and verified together.
//!
//! A block is verified once, when it is decoded. Lookups in a decoded block need no further checks.
//!
//! Each key has a tag, which is one byte of its hash. If the block is not in a CPU cache, a binary search
//! over the keys costs one or two cache misses per step, but the tags of 64 entries fit into one cache line.
//!
//! Invariants:
//! - A decoded [`Block`] has at least one entry, its keys are strictly ascending, all lengths are within the
//!   block, and each entry has the tag of its key.

use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use distribkv_base::codec::Sink;
use distribkv_base::ids::Revision;

use super::error::{Part, TableError, TableErrorKind};
use super::layout::{
    BLOCK_BYTES_MAX, BLOCK_HEADER_BYTES, ENTRY_BYTES_MAX, ENTRY_HEADER_BYTES, PAGE_BYTES, check_length,
    checksum, key_hash, padded, u32_at, u64_at, verify_leading_checksum,
};
use super::tuple::{Data, REFERENCE_BYTES, Tuple, TupleValue, VALUE_ID_LIMIT, ValueRef};
use crate::engine::deadlines::NEVER;
use crate::engine::prefetch::prefetch;

/// The minimum size of a block: one page.
pub(super) const BLOCK_BYTES_MIN: u64 = PAGE_BYTES as u64;

/// Set in the value length of an entry that has a [`ValueRef`] in place of its value.
const SEPARATE_BIT: u32 = 1 << 31;
/// Set in the value length of an entry whose value is followed by a deadline.
const DEADLINE_BIT: u32 = 1 << 30;
const DEADLINE_BYTES: usize = 8;

/// The location of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlockHandle {
    /// The salt of the table.
    pub table: u64,
    /// The file offset. In a run it is a multiple of the page size.
    pub offset: u64,
    /// The length in bytes. In a run it is a multiple of the page size.
    pub length: u32,
}

/// A verified block, or a verified value of a value file. A clone is another reference to it.
#[derive(Clone, Debug)]
pub struct Block(Rc<Inner>);

#[derive(Debug)]
struct Inner {
    handle: BlockHandle,
    bytes: Bytes,
    /// The offset of each entry.
    starts: Box<[u32]>,
    /// The tag of each entry's key.
    tags: Box<[u8]>,
}

/// An entry in a block, as it is stored. [`Tuple`] also decodes references to values, and deadlines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryRef<'a> {
    pub key: &'a [u8],
    pub value: &'a [u8],
    /// The revision that created it.
    pub create_revision: Revision,
    /// The revision that changed it last.
    pub mod_revision: Revision,
    /// The number of changes since the key's creation, starting at 1.
    pub version: u64,
    /// The entry's share of the state's digest.
    pub digest: u64,
}

impl EntryRef<'_> {
    /// Whether the stored digest matches the key and the value. Readers of untrusted tables check it.
    #[must_use]
    pub fn has_its_digest(&self) -> bool {
        Tuple::from(*self).has_its_digest()
    }
}

impl Tuple<'_> {
    /// The encoded length.
    pub(super) fn encoded_len(&self) -> usize {
        let of_deadline = if self.deadline == NEVER { 0 } else { DEADLINE_BYTES };
        ENTRY_HEADER_BYTES
            + self.key.len()
            + self.value.inline().map_or(REFERENCE_BYTES, <[u8]>::len)
            + of_deadline
    }

    /// Appends it to a block.
    pub(super) fn put(&self, block: &mut Vec<u8>) {
        let length = self.encoded_len();
        assert!(length <= ENTRY_BYTES_MAX, "an entry of {length} bytes is too large for a table");
        block.reserve(length);
        block.count(self.key.len());
        let of_value = self.value.inline().map_or(SEPARATE_BIT as usize | REFERENCE_BYTES, <[u8]>::len);
        block.count(if self.deadline == NEVER { of_value } else { of_value | DEADLINE_BIT as usize });
        block.u64(self.create_revision.0);
        block.u64(self.mod_revision.0);
        block.u64(self.version);
        block.u64(self.digest);
        block.put(self.key);
        match &self.value {
            TupleValue::Inline(value) => block.put(value),
            TupleValue::Separate(reference) => reference.put(block),
        }
        if self.deadline != NEVER {
            block.u64(self.deadline);
        }
    }
}

impl Block {
    /// The length of the block that starts with these bytes, for a reader without the index. It is wrong for
    /// the last block of a value file, and means nothing until the block is decoded.
    #[must_use]
    pub fn stated_length(start: &[u8], is_packed: bool) -> Option<u32> {
        let used = u64::from(u32_at(start.get(..BLOCK_HEADER_BYTES)?, 12));
        let length = if is_packed { used } else { padded(used) };
        u32::try_from(length.min(BLOCK_BYTES_MAX)).ok()
    }

    /// Verifies and decodes a block.
    pub fn decode(handle: BlockHandle, bytes: Bytes) -> Result<Self, TableError> {
        let wrong = |kind| Part::Block.wrong(handle.offset, kind);
        check_length(Part::Block, handle.offset, u64::from(handle.length), &bytes)?;
        if bytes.len() < BLOCK_HEADER_BYTES {
            let (wanted, found) = (BLOCK_BYTES_MIN, bytes.len() as u64);
            return Err(wrong(TableErrorKind::Length { wanted, found }));
        }
        verify_leading_checksum(handle.table, Part::Block, handle.offset, &bytes)?;
        let (entries, used) = (u32_at(&bytes, 8), u32_at(&bytes, 12));
        let bound = |what, value: u32, bound: usize| {
            let bound = bound as u64;
            let is_within = (1..=bound).contains(&u64::from(value));
            if is_within { Ok(()) } else { Err(TableErrorKind::Bound { what, value: value.into(), bound }) }
        };
        bound("the number of used bytes", used, bytes.len()).map_err(wrong)?;
        bound("the number of entries", entries, used as usize / ENTRY_HEADER_BYTES).map_err(wrong)?;
        let (starts, tags) = decode_entries(handle.table, &bytes[..used as usize], entries).map_err(wrong)?;
        assert_eq!(starts.len(), tags.len(), "the entries and tags of the block at {} differ", handle.offset);
        Ok(Self(Rc::new(Inner { handle, bytes, starts: starts.into(), tags: tags.into() })))
    }

    /// Wraps a value that matches its handle. The result has no entries.
    pub(crate) fn of_value(handle: BlockHandle, bytes: Bytes) -> Self {
        Self(Rc::new(Inner { handle, bytes, starts: Box::default(), tags: Box::default() }))
    }

    /// The value, if this block was requested by the [handle of a value](ValueRef::handle).
    #[must_use]
    pub fn value(&self) -> &Bytes {
        &self.0.bytes
    }

    /// The location of the block.
    #[must_use]
    pub fn handle(&self) -> BlockHandle {
        self.0.handle
    }

    /// The number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.starts.len()
    }

    /// Whether it is a value: a block of a table has at least one entry.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.starts.is_empty()
    }

    /// The approximate memory use, for the limit of the block cache.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let beside = size_of_val(&*self.0.starts) + size_of_val(&*self.0.tags);
        // Allocators have four size classes for each power of two.
        let class = (self.0.bytes.len().next_power_of_two() / 8).max(1);
        size_of::<Inner>() + self.0.bytes.len().next_multiple_of(class) + beside
    }

    /// Looks up a key.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<EntryRef<'_>> {
        let tag = tag_of(self.0.handle.table, key);
        let tagged = self.0.tags.iter().enumerate().filter(|(_, found)| **found == tag);
        tagged.map(|(at, _)| self.entry(at)).find(|entry| entry.key == key)
    }

    /// The number of a key's entry.
    pub(crate) fn position(&self, key: &[u8]) -> Option<usize> {
        let tag = tag_of(self.0.handle.table, key);
        self.0.tags.iter().enumerate().position(|(at, found)| *found == tag && self.key(at) == key)
    }

    /// Prefetches the entries of several keys, each in its block.
    pub(crate) fn warm<'a>(lookups: impl Iterator<Item = (&'a Self, &'a [u8])> + Clone) {
        for (Self(block), _) in lookups.clone() {
            prefetch(&block.tags);
            prefetch(&block.starts);
        }
        let mut entries = Vec::with_capacity(lookups.size_hint().0);
        for (Self(block), key) in lookups {
            let tag = tag_of(block.handle.table, key);
            let Some(at) = block.tags.iter().position(|found| *found == tag) else { continue };
            let end = block.starts.get(at + 1).map_or(block.bytes.len(), |next| *next as usize);
            entries.push(&block.bytes[block.starts[at] as usize..end]);
        }
        for entry in entries {
            prefetch(entry);
        }
    }

    /// Iterates over all entries in either direction.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = EntryRef<'_>> {
        self.range(0..self.len())
    }

    /// Iterates over the entries from `key` on, inclusive.
    pub fn iter_from<'a>(&'a self, key: &[u8]) -> impl DoubleEndedIterator<Item = EntryRef<'a>> + use<'a> {
        self.range(self.lower_bound(key)..self.len())
    }

    /// Iterates over the entries below `key`. A backward scan takes them from the end.
    pub fn iter_below<'a>(&'a self, key: &[u8]) -> impl DoubleEndedIterator<Item = EntryRef<'a>> + use<'a> {
        self.range(0..self.lower_bound(key))
    }

    /// The entry with this number, starting at 0.
    #[must_use]
    pub fn entry(&self, at: usize) -> EntryRef<'_> {
        let start = self.0.starts[at] as usize;
        let bytes = &self.0.bytes[..];
        let key_at = start + ENTRY_HEADER_BYTES;
        let value_at = key_at + u32_at(bytes, start) as usize;
        let end = value_at + (u32_at(bytes, start + 4) & !(SEPARATE_BIT | DEADLINE_BIT)) as usize;
        EntryRef {
            key: &bytes[key_at..value_at],
            value: &bytes[value_at..end],
            create_revision: Revision(u64_at(bytes, start + 8)),
            mod_revision: Revision(u64_at(bytes, start + 16)),
            version: u64_at(bytes, start + 24),
            digest: u64_at(bytes, start + 32),
        }
    }

    /// The same with its reference and its deadline, if it has them.
    #[must_use]
    pub fn tuple(&self, at: usize) -> Tuple<'_> {
        let entry = self.entry(at);
        let start = self.0.starts[at] as usize;
        let flags = u32_at(&self.0.bytes, start + 4);
        let mut tuple = Tuple::from(entry);
        if flags & SEPARATE_BIT != 0 {
            tuple.value = TupleValue::Separate(ValueRef::decode(entry.value));
        }
        if flags & DEADLINE_BIT != 0 {
            tuple.deadline =
                u64_at(&self.0.bytes, start + ENTRY_HEADER_BYTES + entry.key.len() + entry.value.len());
        }
        tuple
    }

    /// Iterates over all entries.
    pub fn tuples(&self) -> impl Iterator<Item = Tuple<'_>> {
        (0..self.len()).map(|at| self.tuple(at))
    }

    /// The mod revision of the entry with this number.
    pub(crate) fn mod_revision(&self, at: usize) -> Revision {
        Revision(u64_at(&self.0.bytes, self.0.starts[at] as usize + 16))
    }

    /// The key of the entry with this number.
    pub(crate) fn key(&self, at: usize) -> &[u8] {
        let entry = &self.0.bytes[self.0.starts[at] as usize..];
        &entry[ENTRY_HEADER_BYTES..][..u32_at(entry, 0) as usize]
    }

    /// The number of the first entry whose key is not below `key`.
    pub(crate) fn lower_bound(&self, key: &[u8]) -> usize {
        let (mut low, mut high) = (0, self.len());
        while low < high {
            let middle = low + (high - low) / 2;
            if self.key(middle) < key {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    /// Returns a value of this block without the entry's lifetime. If the value makes up at least half of the
    /// block, it is a slice of the block, otherwise a copy. It therefore pins at most about twice its own
    /// length.
    pub(crate) fn detached(&self, value: TupleValue<'_>) -> Data {
        match value {
            TupleValue::Separate(reference) => Data::Separate(reference),
            TupleValue::Inline(value) if value.len() >= self.0.bytes.len() / 2 => {
                Data::Inline(self.0.bytes.slice_ref(value))
            }
            TupleValue::Inline(value) => Data::Inline(Bytes::copy_from_slice(value)),
        }
    }

    fn range(&self, places: Range<usize>) -> impl DoubleEndedIterator<Item = EntryRef<'_>> {
        places.map(|at| self.entry(at))
    }
}

/// The tag of a key. It depends on the table's salt, so that clients cannot choose keys with equal tags.
fn tag_of(table: u64, key: &[u8]) -> u8 {
    (key_hash(table, key) & 0xff) as u8
}

/// Validates the entries of a block. Returns the offset and the tag of each.
fn decode_entries(table: u64, used: &[u8], entries: u32) -> Result<(Vec<u32>, Vec<u8>), TableErrorKind> {
    let mut starts = Vec::with_capacity(entries as usize);
    let mut tags = Vec::with_capacity(entries as usize);
    let mut at = BLOCK_HEADER_BYTES;
    let mut last: Option<&[u8]> = None;
    for number in 0..u64::from(entries) {
        let left = used.len().saturating_sub(at);
        if left < ENTRY_HEADER_BYTES {
            let (wanted, found) = (ENTRY_HEADER_BYTES as u64, left as u64);
            return Err(TableErrorKind::Length { wanted, found });
        }
        let (key_length, value_length) = (u32_at(used, at), u32_at(used, at + 4));
        let of_deadline = if value_length & DEADLINE_BIT == 0 { 0 } else { DEADLINE_BYTES };
        let value_length = value_length & !DEADLINE_BIT;
        let is_separate = value_length == SEPARATE_BIT | REFERENCE_BYTES as u32;
        let value_length = if is_separate { REFERENCE_BYTES as u32 } else { value_length };
        let wanted =
            (ENTRY_HEADER_BYTES + of_deadline) as u64 + u64::from(key_length) + u64::from(value_length);
        if wanted > left as u64 {
            return Err(TableErrorKind::Length { wanted, found: left as u64 });
        }
        let key = &used[at + ENTRY_HEADER_BYTES..][..key_length as usize];
        if last.is_some_and(|last| last >= key) {
            return Err(TableErrorKind::Order { at: number });
        }
        let create = u64_at(used, at + 8);
        let modified = u64_at(used, at + 16);
        let version = u64_at(used, at + 24);
        if create > modified {
            return Err(TableErrorKind::Bound { what: "a create revision", value: create, bound: modified });
        }
        if version == 0 {
            return Err(TableErrorKind::Mismatch { what: "a version", wanted: 1, found: 0 });
        }
        if is_separate {
            check_reference(&ValueRef::decode(&used[at + ENTRY_HEADER_BYTES + key.len()..]))?;
        }
        starts.push(u32::try_from(at).expect("the offset is below a length that is a u32"));
        tags.push(tag_of(table, key));
        last = Some(key);
        at += wanted as usize;
    }
    match used.len() - at {
        0 => Ok((starts, tags)),
        trailing => Err(TableErrorKind::Bound {
            what: "the number of unused bytes",
            value: trailing as u64,
            bound: 0,
        }),
    }
}

/// Checks the bounds of a reference.
fn check_reference(reference: &ValueRef) -> Result<(), TableErrorKind> {
    let bounds = [
        ("the id of a value", reference.id, VALUE_ID_LIMIT - 1),
        ("the length of a value", reference.length.into(), ENTRY_BYTES_MAX as u64),
    ];
    let exceeded = bounds.into_iter().find(|(_, value, bound)| value > bound);
    exceeded.map_or(Ok(()), |(what, value, bound)| Err(TableErrorKind::Bound { what, value, bound }))
}

/// Writes the header of a block that will be written to `offset`. The bytes after `used` are padding.
pub(super) fn seal(block: &mut [u8], used: usize, entries: u32, salt: u64, offset: u64) {
    assert!(entries > 0, "the block at {offset} has no entries");
    let used = u32::try_from(used).expect("`ENTRY_BYTES_MAX` limits the length of a block");
    block[8..12].copy_from_slice(&entries.to_le_bytes());
    block[12..16].copy_from_slice(&used.to_le_bytes());
    let own = checksum(salt, Part::Block, offset, &block[8..]);
    block[..8].copy_from_slice(&own.to_le_bytes());
}
