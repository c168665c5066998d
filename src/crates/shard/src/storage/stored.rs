//! The state of a group with its files: their sizes, and the tables.

use std::rc::Rc;

use distribkv_base::ids::Index;
use distribkv_env::Env;
use distribkv_state::engine::Frozen;
use distribkv_state::engine::table::TableIndex;
use distribkv_state::machine::Machine;

use crate::runner_config::Snapshots;
use crate::storage::files::{GroupFiles, SharedTable, TableReadError, ValueFile};
use crate::storage::space::table_bytes_of;

pub(crate) struct Stored<'a, E: Env> {
    pub(super) state: &'a dyn Machine,
    pub(super) files: &'a GroupFiles<E>,
}

impl<E: Env> Stored<'_, E> {
    /// The indexes of the runs, newest first.
    pub(super) fn tables(&self) -> impl Iterator<Item = &Rc<TableIndex>> {
        self.state.runs().iter().map(|run| run.index())
    }

    /// The last entry that the table includes; 0 without a table.
    pub(crate) fn table_end(&self) -> Index {
        self.state.table().map_or(Index(0), |table| table.meta().applied)
    }

    /// The approximate size of the changes that no table contains.
    pub(crate) fn unmerged_bytes(&self) -> u64 {
        (self.state.memtable_bytes() + self.state.frozen_bytes()) as u64
    }

    /// The approximate size of the changes in spills.
    pub(super) fn spilled_bytes(&self) -> u64 {
        self.state.spills().iter().map(|spill| spill.stored_bytes()).sum()
    }

    /// The length of all files.
    pub(crate) fn table_bytes(&self) -> u64 {
        self.files.iter().map(|file| file.named().bytes).sum()
    }

    /// The length of the runs' files.
    pub(super) fn run_bytes(&self) -> u64 {
        self.tables().map(|run| run.footer().file_length).sum()
    }

    /// The approximate size of a run with the whole state, with the values that it separates.
    pub(crate) fn full_run_bytes(&self) -> u64 {
        let sums = self.state.runs().first().map(|newest| newest.state_sums()).unwrap_or_default();
        table_bytes_of(sums.keys, sums.bytes).min(self.run_bytes())
    }

    /// The space that merges and collections of this group may need beside its files.
    pub(crate) fn reserve_bytes(&self, settings: &Snapshots) -> u64 {
        let has_values = !self.files.values().is_empty();
        self.run_bytes() + if has_values { settings.value_file_bytes_max() } else { 0 }
    }

    /// The approximate size of the files of the next flush.
    pub(crate) fn flush_bytes(&self, settings: &Snapshots) -> u64 {
        let changes = self.state.frozen().map_or(self.state.memtable_bytes(), Frozen::memory_bytes) as u64;
        let changes = changes + self.spilled_bytes();
        let sums = self.state.frozen().map(|frozen| frozen.meta().sums);
        let whole = sums.map_or(table_bytes_of(self.state.entries(), self.state.bytes()), |sums| {
            table_bytes_of(sums.keys, sums.bytes)
        });
        let runs: u64 = self.state.runs().iter().map(|run| run.stored_bytes()).sum();
        if runs <= settings.small_runs_bytes_max() {
            whole.min(table_bytes_of(0, changes + runs))
        } else {
            table_bytes_of(0, changes)
        }
    }

    /// The memory of the memtables, the event window, the leases, the answers and the indexes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let runs = self.state.runs().iter().chain(self.state.spills()).map(|run| run.memory_bytes());
        let values = self.files.values().iter().map(|values| values.table.index().memory_bytes());
        let history = self.state.view_bytes() + self.state.window_bytes().0;
        let held = self.state.lease_bytes() + self.state.answer_bytes() + self.state.stored_answer_bytes();
        self.unmerged_bytes() as usize + history + held + runs.chain(values).sum::<usize>()
    }

    /// The runs, newest first. The last one is full.
    pub(crate) fn runs(&self) -> impl Iterator<Item = SharedTable<E>> {
        self.tables().map(|index| self.with_file(index))
    }

    pub(super) fn spills(&self) -> impl Iterator<Item = SharedTable<E>> {
        self.state.spills().iter().map(|spill| self.with_file(spill.index()))
    }

    fn with_file(&self, index: &Rc<TableIndex>) -> SharedTable<E> {
        SharedTable {
            file: Rc::clone(self.files.run(index.salt()).expect("each run has its file")),
            index: Rc::clone(index),
        }
    }

    /// The run or the value file with this salt.
    pub(crate) fn table(&self, salt: u64) -> Option<SharedTable<E>> {
        let values =
            || self.files.values().iter().find(|values| values.file.salt() == salt).map(ValueFile::shared);
        self.runs().find(|run| run.file.salt() == salt).or_else(values)
    }

    /// The error if a page of a run's mapped index is lost.
    pub(crate) fn lost_index(&self) -> Option<TableReadError> {
        let lost = self.state.runs().iter().chain(self.state.spills()).find(|run| run.index().is_lost())?;
        Some(self.files.run(lost.index().salt())?.lost())
    }
}
