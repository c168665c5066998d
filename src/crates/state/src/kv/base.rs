//! The table entries that one command or query needs, copied from their blocks.
//!
//! # Why a base is never stale
//!
//! A [`Base`] contains entries of the immutable runs, which this module calls the table. But every applied
//! entry may hide more of the table's keys, and installing a new table changes the entries. A base therefore
//! records the table and the applied index that it was made for, and [`apply`](super::KvState::apply)
//! and [`query`](super::KvState::query) assert that both still match. The driver resolves when all
//! blocks are cached and uses the base before anything else changes the state. Blocks that were loaded for an
//! older state stay in the driver's cache. If their table was replaced, their
//! [`BlockHandle`] does not match the new one.
//!
//! Invariant: a base pins at most about twice the bytes that it uses, because its values become part of
//! answers that may wait for slow clients.
//!
//! [`resolve`](super::resolve) makes bases, [`store`](super::store) reads them.

use std::ops::Bound;

use bytes::Bytes;
use distribkv_base::ids::Index;

use super::layers::LayerItem;
use super::query::ReadOutcomes;
use crate::engine::heads::Head;
use crate::engine::memtable::EntryView;
use crate::engine::table::{Block, BlockHandle, Data, TableIndex, Tuple};

/// A longer block has a large value inline.
pub(super) const BLOCK_BYTES_MAX: usize = 32 << 10;

/// The table entries that a command or a query needs.
#[derive(Clone, Debug, Default)]
pub struct Base {
    /// The salt of the newest run and the applied index that it is valid for; `None` for a state without a
    /// table.
    made_for: Option<(u64, Index)>,
    /// The resolved keys in order; `None` if the table does not contain the key.
    keys: Vec<(Bytes, Option<TableEntry>)>,
    run: Span,
    /// For a batch of Gets, its whole answer in place of the entries.
    pub(super) outcomes: Option<ReadOutcomes>,
    /// Set if the only operation that runs is a Txn, which the resolver has decided.
    pub(super) decision: Option<Decision>,
    /// Keys with their values after the first Append of that Txn.
    successors: Vec<(Bytes, Bytes)>,
}

/// What a Txn will do.
#[derive(Clone, Copy, Debug)]
pub(super) struct Decision {
    pub(super) all_hold: bool,
    /// The bytes of stored values that it copies into the memtable.
    pub(super) copied_bytes: usize,
}

/// The entries in a key range of the table that no memtable hides, in order.
#[derive(Clone, Debug, Default)]
pub(super) struct Span {
    entries: Vec<TableEntry>,
    /// The exclusive end of the range if it is shorter than the scan's range.
    until: Option<Bytes>,
    /// The tombstones in the range, which were left out.
    pub(super) tombstones: usize,
}

/// An entry copied from its block or from its head.
#[derive(Clone, Debug)]
pub(super) struct TableEntry {
    key: Bytes,
    /// `None` until it is [loaded](Self::load).
    value: Option<Bytes>,
    pub(super) head: Head,
}

impl Base {
    /// A base without entries for a state with this table and applied index.
    pub(super) fn new(table: Option<&TableIndex>, applied: Index) -> Self {
        Self { made_for: made_for(table, applied), ..Self::default() }
    }

    /// Adds the table's entry for a key, or `None` if the table does not contain it. Keys must ascend.
    pub(super) fn push(&mut self, key: Bytes, found: Option<TableEntry>) {
        self.keys.push((key, found));
    }

    /// Like [`Self::push`], for all keys at once.
    pub(super) fn with_keys(self, keys: Vec<(Bytes, Option<TableEntry>)>) -> Self {
        Self { keys, ..self }
    }

    /// Replaces entries by those of another base, which has loaded their values.
    pub(super) fn with_entries_of(mut self, other: Self) -> Self {
        for loaded in other.keys.into_iter().filter_map(|(_, found)| found) {
            if let Some(entry) = self.entry_mut(&loaded.key) {
                *entry = loaded;
            }
        }
        Self { decision: other.decision, successors: other.successors, ..self }
    }

    /// Sets the value of a key after an Append. Its present value is the start of the same buffer.
    pub(super) fn set_successor(&mut self, key: &Bytes, successor: &Bytes) {
        if let Some(entry) = self.entry_mut(key) {
            entry.value = Some(successor.slice(..entry.value_bytes()));
            self.successors.push((key.clone(), successor.clone()));
        }
    }

    pub(super) fn successor(&self, key: &[u8]) -> Option<&Bytes> {
        self.successors.iter().find(|(of, _)| of == key).map(|(_, successor)| successor)
    }

    /// Sets the entries for a scan.
    pub(super) fn set_run(&mut self, run: Span) {
        self.run = run;
    }

    /// Panics unless it was made for a state with this table and applied index.
    pub(super) fn assert_made_for(&self, table: Option<&TableIndex>, applied: Index) {
        let wanted = made_for(table, applied);
        assert!(self.made_for == wanted, "a base made for {:?} is used at {wanted:?}", self.made_for);
    }

    /// The entries of the resolved keys that exist.
    pub(super) fn entries(&self) -> impl Iterator<Item = &TableEntry> {
        self.keys.iter().filter_map(|(_, found)| found.as_ref())
    }

    /// The entry of a resolved key that exists.
    pub(super) fn entry(&self, key: &[u8]) -> Option<&TableEntry> {
        let at = self.keys.binary_search_by(|(of, _)| of[..].cmp(key)).ok()?;
        self.keys[at].1.as_ref()
    }

    pub(super) fn entry_mut(&mut self, key: &[u8]) -> Option<&mut TableEntry> {
        let at = self.keys.binary_search_by(|(of, _)| of[..].cmp(key)).ok()?;
        self.keys[at].1.as_mut()
    }

    /// The table's entry for a key. The outer `None` means that the key was not resolved.
    pub(super) fn resolved(&self, key: &[u8]) -> Option<Option<EntryView<'_>>> {
        let at = self.keys.binary_search_by(|(of, _)| of[..].cmp(key)).ok()?;
        Some(self.keys[at].1.as_ref().map(TableEntry::view))
    }

    /// The exclusive upper bound of the page if the run ended before the scan's end.
    pub(super) fn run_until(&self) -> Option<&Bytes> {
        self.run.until.as_ref()
    }

    /// The number of the table's tombstones that a scan has left out.
    pub(super) fn run_tombstones(&self) -> usize {
        self.run.tombstones
    }

    /// The entries collected for a scan, between two bounds.
    pub(super) fn run_entries<'a>(
        &'a self,
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> impl DoubleEndedIterator<Item = LayerItem<'a>> {
        let entries = &self.run.entries;
        let from = entries.partition_point(|entry| match start {
            Bound::Included(start) => entry.key < start,
            Bound::Excluded(start) => entry.key <= start,
            Bound::Unbounded => false,
        });
        let to = entries.partition_point(|entry| match end {
            Bound::Included(end) => entry.key <= end,
            Bound::Excluded(end) => entry.key < end,
            Bound::Unbounded => true,
        });
        entries[from..to.max(from)].iter().map(|entry| (&entry.key[..], Some(entry.view())))
    }
}

/// The table and the applied index that a base is valid for.
fn made_for(table: Option<&TableIndex>, applied: Index) -> Option<(u64, Index)> {
    table.map(|table| (table.salt(), applied))
}

impl Span {
    /// The number of entries.
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn entries_mut(&mut self) -> &mut [TableEntry] {
        &mut self.entries
    }

    /// Adds the next entry.
    pub(super) fn push(&mut self, entry: TableEntry) {
        self.entries.push(entry);
    }

    /// Ends the run before a key that the scan's range still contains.
    pub(super) fn end_before(&mut self, key: &[u8]) {
        self.until = Some(Bytes::copy_from_slice(key));
    }
}

/// The needed part of a table entry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Needed {
    /// The whole entry.
    Whole,
    /// Everything except the value. It can still be loaded, for example if a condition fails.
    Head,
}

impl TableEntry {
    /// Copies the needed part of an entry from its block. A separate value has to be [loaded](Self::load).
    pub(super) fn new(key: Bytes, block: &Block, tuple: &Tuple<'_>, needed: Needed) -> Self {
        let mut entry = Self::of_head(key, Head::of(tuple, block.handle()));
        if needed == Needed::Whole
            && let Data::Inline(value) = block.detached(tuple.value)
        {
            entry.value = Some(value);
        }
        entry
    }

    pub(super) fn of_head(key: Bytes, head: Head) -> Self {
        Self { key, value: None, head }
    }

    /// An entry that does not pin its block. A large value has to be [loaded](Self::load).
    pub(super) fn of_large_block(key: Bytes, block: &Block, tuple: &Tuple<'_>) -> Self {
        let needed = if tuple.value.length() >= BLOCK_BYTES_MAX / 2 { Needed::Head } else { Needed::Whole };
        Self::new(key, block, tuple, needed)
    }

    pub(super) fn value_bytes(&self) -> usize {
        self.head.value_bytes
    }

    pub(super) fn key(&self) -> &[u8] {
        &self.key
    }

    /// The handle of the value, if it is separate.
    pub(super) fn handle(&self) -> Option<BlockHandle> {
        Some(self.head.handle).filter(|handle| handle.value_id().is_some())
    }

    /// The handle that [`Self::load`] needs.
    pub(super) fn missing(&self) -> Option<BlockHandle> {
        self.value.is_none().then_some(self.head.handle)
    }

    /// Takes the value from `get`, unless the entry has it. Returns its handle if it is not available.
    pub(super) fn load(&mut self, get: impl FnOnce(BlockHandle) -> Option<Block>) -> Result<(), BlockHandle> {
        let Some(handle) = self.missing() else { return Ok(()) };
        let block = get(handle).ok_or(handle)?;
        if handle.value_id().is_some() {
            self.value = Some(block.value().clone());
        } else {
            // Only a lost index yields a block without the key, and the driver checks for that.
            let tuple = block.tuple(block.position(&self.key).ok_or(handle)?);
            *self = Self::new(self.key.clone(), &block, &tuple, Needed::Whole);
        }
        Ok(())
    }

    pub(super) fn view(&self) -> EntryView<'_> {
        let Head { value_bytes, create_revision, mod_revision, version, digest, deadline, .. } = self.head;
        let value = self.value.as_ref();
        EntryView { value, value_bytes, create_revision, mod_revision, version, digest, deadline }
    }
}
