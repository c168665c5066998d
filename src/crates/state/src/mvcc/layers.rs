//! The [layers](crate::engine::layers) that hold the internal entries.

use super::entries::{KINDS, Version};
use super::tally::Tally;
use crate::engine::layers::MemoryLayer;
use crate::engine::memtable::{Entry, Memtable, Record};
use crate::engine::{Retired, Sums};

pub(super) type Layers = crate::engine::layers::Layers<Memory>;

/// A layer in memory. Each kind of entry has its own memtable, so that the history does not slow down the
/// lookups of current entries.
#[derive(Default)]
pub(super) struct Memory {
    pub(super) memtables: [Memtable; KINDS],
    pub(super) tally: Tally,
    /// The approximate part of its memory that revokes, deletes of several keys and kept values have added.
    pub(super) bulk_bytes: usize,
}

impl Memory {
    /// The memtable for an internal key.
    pub(super) fn of(&self, key: &[u8]) -> &Memtable {
        &self.memtables[usize::from(key[0])]
    }

    pub(super) fn of_mut(&mut self, key: &[u8]) -> &mut Memtable {
        &mut self.memtables[usize::from(key[0])]
    }

    /// Stores an entry, which shares the value. `hash` is that of the value. Returns the entry's totals.
    pub(super) fn set(&mut self, key: &[u8], version: &Version, hash: u64) -> Sums {
        let (record, sums) = record_of(key, version, hash);
        self.of_mut(key).set(key, record);
        sums
    }

    /// Like [`Self::set`] for a change or a history entry that is likely to be above the appended ones.
    pub(super) fn append(&mut self, key: &[u8], version: &Version, hash: u64) -> Sums {
        let (record, sums) = record_of(key, version, hash);
        self.of_mut(key).append(key, record);
        sums
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.memtables.iter().map(Memtable::memory_bytes).sum::<usize>() + self.tally.memory_bytes()
    }
}

fn record_of(key: &[u8], version: &Version, hash: u64) -> (Record, Sums) {
    let tuple = version.tuple(key, hash);
    (Record::Live(Entry::shared(&tuple, version.data.clone())), tuple.sums())
}

impl MemoryLayer for Memory {
    fn retire(self, retired: &mut Retired) {
        for memtable in self.memtables {
            retired.add(memtable);
        }
        retired.add_other(self.tally.into_drops());
    }
}
