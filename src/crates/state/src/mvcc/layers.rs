//! The layers that hold the internal entries. The topmost layer with a key or its tombstone decides.
//!
//! ```text
//!  active memory   changes since the last freeze
//!  frozen memory   earlier changes, while they are flushed
//!  runs            everything older, newest first
//! ```

use std::rc::Rc;

use distribkv_base::ids::Revision;

use super::entries::{KINDS, Version};
use super::tally::Tally;
use crate::engine::memtable::{Entry, Memtable, Record};
use crate::engine::{Retired, Run, Sums};

/// All layers.
#[derive(Default)]
pub(super) struct Layers {
    pub(super) active: Memory,
    pub(super) frozen: Option<Rc<Memory>>,
    /// Newest first.
    pub(super) runs: Vec<Rc<Run>>,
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
        self.runs.iter().any(|run| run.index.is_lost())
    }
}

/// A layer in memory. Each kind of entry has its own memtable, so that the history does not slow down the
/// lookups of current entries.
#[derive(Default)]
pub(super) struct Memory {
    pub(super) memtables: [Memtable; KINDS],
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

    /// Stores an entry, which shares the value. `hash` is that of the value. Returns the entry's totals.
    pub(super) fn set(&mut self, key: &[u8], version: &Version, hash: u64) -> Sums {
        let row = version.row(key, hash);
        self.of_mut(key).set(key, Record::Live(Entry::shared(&row, version.data.clone())));
        row.sums()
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
