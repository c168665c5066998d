//! The memtable: changes since the last table, found by hash and iterated in order.
//!
//! ```text
//!  order: sorted   key (32 bytes) ─► cell id ───┐
//!  index: hashed   32 bits of the hash ─► id ───┼─► cell: key │ value │ create, mod, version, digest
//!                                               ┘            (32)  (32)   (8 each)   └► the value's bytes
//! ```
//!
//! Point lookups use the hash index and cost three dependent memory accesses: index, cell, value. Each is
//! likely a cache miss. The ordered tree would add one more for each of its levels, so it serves only range
//! iteration and changes only when a key is inserted or removed. To overlap the cache misses of several keys,
//! callers prefetch them together with [`Memtable::warm`]. With 100,000 keys of 256 bytes, a node under full
//! load spends a tenth of its time in such misses, and a fifth without the prefetch.
//!
//! One million random keys of 16 bytes with values of 256 bytes take about 1.6 times their own size,
//! including the unused capacity of tree and index and the allocator's rounding.
//!
//! The hash function has a random seed, so that clients cannot choose colliding keys. It is a fast function
//! that would reveal the seed through its outputs, but these never leave the memtable. The index is never
//! iterated, so the results of commands do not depend on the seed.
//!
//! Keys that never change and arrive in order can be [appended](Memtable::append) to a sorted vector instead,
//! which needs neither index nor tree.
//!
//! Invariants:
//! - Order, index and the cells in use contain the same keys, each once. No appended key is among them.
//! - `memory_bytes` is the sum over all keys after every operation.
//!
//! The memtable knows nothing about the layers below. The caller decides whether a delete needs a tombstone.

mod slab;
mod entry;
mod key;

use std::collections::{BTreeMap, btree_map};
use std::hash::BuildHasher;
use std::hint::black_box;
use std::ops::Bound;

use distribkv_base::ids::Revision;
use foldhash::quality::RandomState;
use hashbrown::HashTable;

pub(crate) use self::entry::{Entry, EntryView};
pub(crate) use self::key::Key;
use self::slab::{CellId, Slab};
use crate::engine::prefetch::{prefetch, prefetch_for_drop};
use crate::engine::table::Tuple;

/// The memory per key in tree, index and cell. Tree and index are assumed to be two thirds full.
const KEY_BYTES: usize =
    (size_of::<Key>() + size_of::<CellId>() + size_of::<IndexEntry>()) * 3 / 2 + size_of::<Cell>();
/// The keys that are prefetched together: about as many cache misses as a CPU core handles in parallel.
pub(crate) const WARM_KEYS: usize = 16;

/// A sorted map from keys to entries and tombstones.
#[derive(Default)]
pub(crate) struct Memtable {
    order: BTreeMap<Key, CellId>,
    index: HashTable<IndexEntry>,
    cells: Slab<Cell>,
    /// In ascending order.
    appended: Slab<Cell>,
    hasher: RandomState,
    memory_bytes: usize,
}

/// An element of the hash index.
#[derive(Clone, Copy)]
struct IndexEntry {
    hash: u32,
    cell: CellId,
}

/// A key with its entry or tombstone.
struct Cell {
    key: Key,
    record: Record,
}

impl Cell {
    fn pair(&self) -> (&[u8], &Record) {
        (self.key.as_slice(), &self.record)
    }
}

/// Whether the lower layers matter for a key without an entry in the memtable.
pub(crate) enum Below {
    /// The memtable does not contain the key, so a lower layer may have its entry.
    Visible,
    /// The memtable has a tombstone for the key, which hides the lower layers.
    Hidden,
}

/// The state of a key in a memtable.
pub(crate) enum Record {
    /// The key exists.
    Live(Entry),
    /// The key was deleted. This hides its entries in lower layers.
    Tombstone,
}

impl Memtable {
    /// Looks up a key; `None` if the memtable has neither an entry nor a tombstone for it.
    pub(crate) fn get(&self, key: &[u8]) -> Option<&Record> {
        self.find(key, self.hash(key)).map(|cell| &self.cells.get(cell).record)
    }

    /// Like [`Self::get`], with the stored key. It also finds appended keys.
    pub(crate) fn get_key_value(&self, key: &[u8]) -> Option<(&[u8], &Record)> {
        match self.find(key, self.hash(key)) {
            Some(cell) => Some(self.cells.get(cell).pair()),
            None => self.appended_from(key).next().filter(|(own, _)| *own == key),
        }
    }

    /// The number of entries and tombstones.
    pub(crate) fn len(&self) -> usize {
        self.index.len() + self.appended.len()
    }

    /// Changes the entry of a key, or inserts the entry that `make` creates.
    pub(crate) fn change_or_make<T>(
        &mut self,
        key: &[u8],
        change: impl FnOnce(&mut Entry) -> T,
        make: impl FnOnce(Below) -> (Entry, T),
    ) -> T {
        let hash = self.hash(key);
        let Some(cell) = self.find(key, hash) else {
            let (entry, made) = make(Below::Visible);
            self.insert(key, hash, Record::Live(entry));
            return made;
        };
        match &mut self.cells.get_mut(cell).record {
            Record::Live(entry) => changed(entry, change, &mut self.memory_bytes),
            record @ Record::Tombstone => {
                let (entry, made) = make(Below::Hidden);
                *record = Record::Live(entry);
                self.memory_bytes += record.memory_bytes();
                made
            }
        }
    }

    /// Changes the entry of a key; `None` if the memtable has none.
    #[cfg(debug_assertions)]
    pub(crate) fn change<T>(&mut self, key: &[u8], change: impl FnOnce(&mut Entry) -> T) -> Option<T> {
        let cell = self.find(key, self.hash(key))?;
        match &mut self.cells.get_mut(cell).record {
            Record::Live(entry) => Some(changed(entry, change, &mut self.memory_bytes)),
            Record::Tombstone => None,
        }
    }

    /// Inserts or replaces the entry or tombstone of a key.
    pub(crate) fn set(&mut self, key: &[u8], record: Record) {
        let hash = self.hash(key);
        match self.find(key, hash) {
            Some(cell) => {
                let old = &mut self.cells.get_mut(cell).record;
                self.memory_bytes = self.memory_bytes - old.memory_bytes() + record.memory_bytes();
                *old = record;
            }
            None => self.insert(key, hash, record),
        }
    }

    /// Adds a new key that is never changed or removed. This is faster than [`Self::set`] if the key is above
    /// all appended ones. Only [`Self::get_key_value`] and [`Self::iter_from`] are sure to find it.
    pub(crate) fn append(&mut self, key: &[u8], record: Record) {
        if self.appended.last().is_some_and(|last| last.key.as_slice() >= key) {
            debug_assert!(self.get_key_value(key).is_none(), "a key is appended twice");
            return self.set(key, record);
        }
        self.memory_bytes += size_of::<Cell>() + Key::shared_bytes(key) + record.memory_bytes();
        self.appended.insert(Cell { key: Key::new(key), record });
    }

    /// Removes a key together with its entry or tombstone.
    pub(crate) fn forget(&mut self, key: &[u8]) {
        let hash = self.hash(key);
        let is_match =
            |indexed: &IndexEntry| indexed.hash == hash && self.cells.get(indexed.cell).key.as_slice() == key;
        let Ok(indexed) = self.index.find_entry(spread(hash), is_match) else { return };
        let (IndexEntry { cell, .. }, _) = indexed.remove();
        let ordered = self.order.remove(key);
        assert!(ordered == Some(cell), "key {key:?}: the index has {cell:?}, the tree {ordered:?}");
        let empty = Cell { key: Key::new(b""), record: Record::Tombstone };
        let bytes = key_memory_bytes(key) + self.cells.take(cell, empty).record.memory_bytes();
        assert!(self.memory_bytes >= bytes, "{bytes} bytes removed of {}", self.memory_bytes);
        self.memory_bytes -= bytes;
        assert!(self.len() > 0 || self.memory_bytes == 0, "{} bytes without keys", self.memory_bytes);
    }

    /// Iterates over the keys between two bounds in either direction.
    pub(crate) fn range(
        &self,
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> impl DoubleEndedIterator<Item = (&[u8], &Record)> {
        let cells = (!is_empty(start, end)).then(|| self.order.range::<[u8], _>((start, end)));
        cells.into_iter().flatten().map(|(key, cell)| (key.as_slice(), &self.cells.get(*cell).record))
    }

    /// Iterates over the keys from `start` on. The iterator does not borrow `start`.
    pub(crate) fn iter_from<'a>(
        &'a self,
        start: &[u8],
    ) -> impl Iterator<Item = (&'a [u8], &'a Record)> + use<'a> {
        let cells = self.order.range::<[u8], _>((Bound::Included(start), Bound::Unbounded));
        let mut ordered = cells.map(|(key, cell)| (key.as_slice(), &self.cells.get(*cell).record)).peekable();
        let mut appended = self.appended_from(start).peekable();
        std::iter::from_fn(move || {
            let Some((bound, _)) = appended.peek() else { return ordered.next() };
            ordered.next_if(|(key, _)| key < bound).or_else(|| appended.next())
        })
    }

    fn appended_from<'a>(&'a self, start: &[u8]) -> impl Iterator<Item = (&'a [u8], &'a Record)> + use<'a> {
        self.appended.iter_from(&|cell| cell.key.as_slice() < start).map(Cell::pair)
    }

    /// Prefetches the data of keys that will be read or changed soon. Several keys are loaded at a time, so
    /// that their cache misses overlap.
    pub(crate) fn warm<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        let mut keys = keys.fuse();
        loop {
            // Each step runs for all keys before the next one starts. Within a step no load depends on
            // another, and the loop bodies are short enough that the next loads fit into the CPU's reorder
            // window.
            let mut hashes = [0; WARM_KEYS];
            let mut count = 0;
            for key in keys.by_ref().take(WARM_KEYS) {
                hashes[count] = self.hash(key);
                count += 1;
            }
            let mut cells = [None; WARM_KEYS];
            for (cell, hash) in cells.iter_mut().zip(&hashes[..count]) {
                let indexed = self.index.find(spread(*hash), |indexed| indexed.hash == *hash);
                *cell = indexed.map(|indexed| indexed.cell);
            }
            let cells = cells.iter().flatten().map(|cell| self.cells.get(*cell));
            let fetched = cells.clone().map(|cell| cell.key.as_slice().len() + cell.record.length());
            black_box(fetched.sum::<usize>());
            for cell in cells {
                cell.record.warm_value();
            }
            if count < WARM_KEYS {
                return;
            }
        }
    }

    /// The approximate memory use.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Converts it so that a large memtable can be dropped in steps.
    pub(crate) fn into_retired(self) -> RetiredMemtable {
        RetiredMemtable { order: self.order.into_iter(), cells: self.cells, appended: self.appended }
    }

    fn hash(&self, key: &[u8]) -> u32 {
        // The index needs 32 bits. All bits of the hash have the same quality.
        (self.hasher.hash_one(key) >> u32::BITS) as u32
    }

    fn find(&self, key: &[u8], hash: u32) -> Option<CellId> {
        let is_match =
            |indexed: &IndexEntry| indexed.hash == hash && self.cells.get(indexed.cell).key.as_slice() == key;
        self.index.find(spread(hash), is_match).map(|indexed| indexed.cell)
    }

    /// Inserts a key that the memtable does not contain.
    fn insert(&mut self, key: &[u8], hash: u32, record: Record) {
        self.memory_bytes += key_memory_bytes(key) + record.memory_bytes();
        let key = Key::new(key);
        let cell = self.cells.insert(Cell { key: key.clone(), record });
        self.index.insert_unique(spread(hash), IndexEntry { hash, cell }, |indexed| spread(indexed.hash));
        let replaced = self.order.insert(key, cell);
        assert!(replaced.is_none(), "the key of {cell:?} already had {replaced:?}");
    }
}

/// Prefetches the next [`WARM_KEYS`] records with their values. Their order in memory is unrelated to that of
/// their keys.
pub(crate) fn warm_records<'a>(records: impl Iterator<Item = &'a Record>) {
    let mut batch = [&Record::Tombstone; WARM_KEYS];
    for (place, record) in batch.iter_mut().zip(records) {
        *place = record;
    }
    black_box(batch.iter().map(|record| record.length()).sum::<usize>());
    for record in batch {
        record.warm_value();
    }
}

/// The remaining content of a memtable that is being dropped.
pub(crate) struct RetiredMemtable {
    order: btree_map::IntoIter<Key, CellId>,
    cells: Slab<Cell>,
    appended: Slab<Cell>,
}

impl RetiredMemtable {
    /// Drops up to `count` keys. Returns whether any are left.
    pub(crate) fn drop_some(&mut self, count: usize) -> bool {
        self.order.by_ref().take(count).for_each(drop);
        let dropped = self.cells.iter().rev().chain(self.appended.iter().rev()).take(count);
        for value in dropped.filter_map(|cell| cell.record.view()?.value) {
            prefetch_for_drop(value);
        }
        let has_cells = self.cells.drop_some(count) || self.appended.drop_some(count);
        has_cells || self.order.len() > 0
    }
}

/// Extends a hash to 64 bits. The hash table uses bits from both ends.
fn spread(hash: u32) -> u64 {
    u64::from(hash) << u32::BITS | u64::from(hash)
}

/// Changes an entry and updates the memtable's memory use.
fn changed<T>(entry: &mut Entry, change: impl FnOnce(&mut Entry) -> T, memory_bytes: &mut usize) -> T {
    let before = entry.memory_bytes();
    let changed = change(entry);
    *memory_bytes = *memory_bytes - before + entry.memory_bytes();
    changed
}

/// Whether a range is empty. `BTreeMap::range` panics if its start is above its end.
fn is_empty(start: Bound<&[u8]>, end: Bound<&[u8]>) -> bool {
    match (start, end) {
        (Bound::Unbounded, _) | (_, Bound::Unbounded) => false,
        (Bound::Included(start), Bound::Included(end)) => start > end,
        (Bound::Included(start) | Bound::Excluded(start), Bound::Included(end) | Bound::Excluded(end)) => {
            start >= end
        }
    }
}

/// The memory of a key without its value.
fn key_memory_bytes(key: &[u8]) -> usize {
    KEY_BYTES + Key::shared_bytes(key)
}

impl Record {
    /// The entry or tombstone as a run has it. A tombstone has no digest yet.
    pub(crate) fn tuple<'a>(&'a self, key: &'a [u8]) -> Tuple<'a> {
        match self {
            Self::Live(entry) => entry.tuple(key),
            Self::Tombstone => Tuple::marker(key, Revision(0)),
        }
    }

    /// The entry; `None` for a tombstone.
    pub(crate) fn view(&self) -> Option<EntryView<'_>> {
        match self {
            Self::Live(entry) => Some(entry.view()),
            Self::Tombstone => None,
        }
    }

    fn memory_bytes(&self) -> usize {
        match self {
            Self::Live(entry) => entry.memory_bytes(),
            Self::Tombstone => 0,
        }
    }

    /// Prefetches the value and its reference count.
    fn warm_value(&self) {
        if let Some(value) = self.view().and_then(|view| view.value) {
            black_box(value.is_unique());
            prefetch(value);
        }
    }

    /// The length of the value, or 0.
    fn length(&self) -> usize {
        self.view().map_or(0, |view| view.value_bytes)
    }
}

const _: () = assert!(size_of::<Cell>() == 96 && size_of::<IndexEntry>() == 8);

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use distribkv_base::ids::Revision;

    use super::*;

    /// A few hundred keys, some of them too long for inline storage, are inserted and removed repeatedly.
    #[test]
    fn order_index_and_cells_have_the_same_keys() {
        let (mut memtable, mut model) = (Memtable::default(), BTreeMap::new());
        let mut random = 1_u64;
        for step in 1..20_000 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let number = (random >> 33) % 700;
            let key = format!("{number:0width$}", width = if number.is_multiple_of(5) { 40 } else { 5 });
            let (key, value) = (key.into_bytes(), vec![b'v'; (random >> 50) as usize % 300]);
            match (random >> 45) % 4 {
                0 => {
                    memtable.forget(&key);
                    model.remove(&key);
                }
                1 => {
                    memtable.set(&key, Record::Tombstone);
                    model.insert(key, None);
                }
                _ => {
                    let change = |entry: &mut Entry| entry.replace(&key, &value, Revision(step));
                    let make = |_: Below| (Entry::put(&key, &value, None, Revision(step)), ());
                    memtable.change_or_make(&key, change, make);
                    model.insert(key, Some(value));
                }
            }
            if step.is_multiple_of(500) {
                memtable.warm(model.keys().map(|key| &key[..]));
                assert_same(&memtable, &model);
            }
        }
        model.keys().for_each(|key| memtable.forget(key));
        assert_eq!(memtable.memory_bytes(), 0, "no key is left");
        assert!(!memtable.into_retired().drop_some(usize::MAX));
    }

    /// The appended keys fill several chunks. Each odd key arrives too late for them.
    #[test]
    fn appended_keys_are_found_among_the_others() {
        let mut memtable = Memtable::default();
        let key_of = |number: usize| format!("{number:040}").into_bytes();
        let numbers = (2..2400).step_by(2).chain((1..2400).step_by(6)).collect::<Vec<_>>();
        for key in numbers.iter().copied().map(key_of) {
            memtable.append(&key, Record::Live(Entry::put(&key, b"value", None, Revision(1))));
        }
        assert_eq!((memtable.appended.len(), memtable.len()), (1199, numbers.len()));
        let appended_bytes = size_of::<Cell>() + Key::shared_bytes(&key_of(0));
        let bytes = 1199 * appended_bytes + 400 * key_memory_bytes(&key_of(0)) + 5 * numbers.len();
        assert_eq!(memtable.memory_bytes(), bytes);

        let model: BTreeSet<_> = numbers.into_iter().map(key_of).collect();
        for start in (0..2402).map(key_of) {
            let found = memtable.get_key_value(&start).map(|(key, _)| key);
            assert_eq!(found, model.get(&start).map(Vec::as_slice));
            let later = memtable.iter_from(&start).map(|(key, _)| key);
            assert!(later.take(20).eq(model.range(start.clone()..).take(20)), "from {start:?}");
        }
        let mut retired = memtable.into_retired();
        let steps =
            std::iter::repeat_with(|| retired.drop_some(100)).take_while(|has_more| *has_more).count();
        assert!(steps >= 12 && retired.appended.len() == 0, "{steps} steps");
    }

    fn assert_same(memtable: &Memtable, model: &BTreeMap<Vec<u8>, Option<Vec<u8>>>) {
        let view = |record: &Record| record.view().map(|view| view.value().to_vec());
        let all = memtable.range(Bound::Unbounded, Bound::Unbounded);
        let found: Vec<_> = all.map(|(key, record)| (key.to_vec(), view(record))).collect();
        assert!(found.iter().map(|(key, value)| (key, value)).eq(model), "range iteration");
        assert!(model.iter().all(|(key, value)| memtable.get(key).map(view).as_ref() == Some(value)));
        assert!(memtable.get(b"absent").is_none());
        let of_model = |(key, value): (&Vec<u8>, &Option<Vec<u8>>)| {
            key_memory_bytes(key) + value.as_ref().map_or(0, Vec::len)
        };
        assert_eq!(memtable.memory_bytes(), model.iter().map(of_model).sum::<usize>());
    }
}
