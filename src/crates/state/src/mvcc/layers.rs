//! The layers that hold the internal entries. The topmost layer with a key or its tombstone decides.
//!
//! ```text
//!  active memory   changes since the last freeze
//!  frozen memory   earlier changes, while they are merged
//!  recent table    changes since the full table, in a large keyspace
//!  full table      everything older
//! ```

use std::rc::Rc;

use distribkv_base::ids::Revision;

use super::entries::{KINDS, Version, marker};
use super::table::Table;
use super::tally::Tally;
use crate::engine::memtable::{Entry, Memtable, Record};
use crate::engine::table::EntryRef;
use crate::engine::{Retired, Sums};

/// All layers.
#[derive(Default)]
pub(super) struct Layers {
    pub(super) active: Memory,
    pub(super) frozen: Option<Rc<Memory>>,
    /// At most two, topmost first.
    pub(super) tables: Vec<Rc<Table>>,
    /// The revision of the newest change. It is ahead of the state's while an entry is written in steps.
    pub(super) newest: Revision,
    /// The sub-revision in the key of that change.
    pub(super) newest_sub: u32,
}

impl Layers {
    /// The layers in memory, topmost first.
    pub(super) fn memories(&self) -> impl Iterator<Item = &Memory> {
        std::iter::once(&self.active).chain(self.frozen.as_deref())
    }

    /// Whether a page of a mapped index is lost, so that earlier reads may be wrong.
    pub(super) fn is_lost(&self) -> bool {
        self.tables.iter().any(|table| table.index.is_lost())
    }
}

/// A layer in memory. Each kind of entry has its own memtable, so that the history does not slow down the
/// lookups of current entries.
#[derive(Default)]
pub(super) struct Memory {
    memtables: [Memtable; KINDS],
    pub(super) tally: Tally,
}

impl Memory {
    /// The memtable for an internal key.
    pub(super) fn of(&self, key: &[u8]) -> &Memtable {
        &self.memtables[usize::from(key[0])]
    }

    pub(super) fn of_mut(&mut self, key: &[u8]) -> &mut Memtable {
        &mut self.memtables[usize::from(key[0])]
    }

    /// Stores an entry, which shares the value. Returns its totals.
    pub(super) fn set(&mut self, key: &[u8], version: &Version) -> Sums {
        let entry = version.entry(key);
        self.of_mut(key).set(key, Record::Live(Entry::shared(&entry, version.data.clone())));
        entry.sums()
    }

    /// The entries and tombstones of all kinds from a key on.
    pub(super) fn iter_from<'a>(&'a self, start: &'a [u8]) -> impl Iterator<Item = EntryRef<'a>> {
        let rest = move |memtable: &'a Memtable| memtable.iter_from(start);
        self.memtables.iter().flat_map(rest).map(|(key, record)| entry_of(key, record))
    }

    /// The number of entries and tombstones.
    pub(super) fn entries(&self) -> u64 {
        self.memtables.iter().map(|memtable| memtable.len() as u64).sum()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.memtables.iter().map(Memtable::memory_bytes).sum::<usize>() + self.tally.memory_bytes()
    }
}

/// Converts layers so that they can be dropped in steps.
pub(super) fn retire(memories: impl IntoIterator<Item = Memory>) -> Retired {
    let (memtables, tallies): (Vec<_>, Vec<_>) =
        memories.into_iter().map(|memory| (memory.memtables, memory.tally)).unzip();
    Retired::of(memtables.into_iter().flatten().map(Rc::new))
        .with(tallies.into_iter().flat_map(Tally::into_drops))
}

/// A record in the form that tables have. A tombstone has no digest yet.
pub(super) fn entry_of<'a>(key: &'a [u8], record: &'a Record) -> EntryRef<'a> {
    record.view().map_or(marker(key, Revision(0)), |view| EntryRef {
        key,
        value: view.value(),
        create_revision: view.create_revision,
        mod_revision: view.mod_revision,
        version: view.version,
        digest: view.digest,
    })
}
