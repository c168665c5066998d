//! The layers of a state. The topmost one with a key or its tombstone decides.
//!
//! ```text
//!  active memory   changes since the last freeze
//!  frozen memory   earlier changes, while they are flushed
//!  spills          earlier changes that no flush has taken yet, newest first
//!  runs            everything older, newest first
//! ```
//!
//! A flush needs the state between two entries. If one entry outgrows the memory, the memtables are written
//! to a *spill* instead: a run in a temporary file. Readers treat it as any run. For everything else it is a
//! part of the memtables: it drops no history, separates no value, and the next flush merges it. After a
//! crash, the log restores its changes.

use std::rc::Rc;

use distribkv_base::ids::ShardId;
use distribkv_base::planted::Planted;

use super::frozen::{Frozen, FrozenContent, Retired};
use super::run::Run;
use super::table::{TableIndex, TableMeta};

/// This number of spills of a similar size are merged, so that their number is logarithmic.
const SPILL_FANOUT: usize = if cfg!(test) { 3 } else { 12 };

/// The memtables of one layer.
pub(crate) trait MemoryLayer: Default {
    /// Hands its content over, to be dropped in steps.
    fn retire(self, retired: &mut Retired);
}

/// The memtables and the runs of a state.
#[derive(Default)]
pub(crate) struct Layers<M> {
    pub(crate) active: M,
    pub(crate) frozen: Option<Rc<M>>,
    /// Newest first. The spills are the first ones.
    pub(crate) runs: Vec<Rc<Run>>,
    /// For each spill: how often its entries were merged. The levels ascend.
    spill_levels: Vec<usize>,
    /// The input of the flush, until its run is installed.
    flush: Option<Frozen>,
}

impl<M: MemoryLayer> Layers<M> {
    /// The layers of a state that is opened: a run above older ones.
    pub(crate) fn of_runs(newest: Run, older: &[Rc<Run>]) -> Self {
        Self { runs: [Rc::new(newest)].into_iter().chain(older.iter().cloned()).collect(), ..Self::default() }
    }

    pub(crate) fn spills(&self) -> &[Rc<Run>] {
        &self.runs[..self.spill_levels.len()]
    }

    /// The runs below the spills.
    pub(crate) fn durable_runs(&self) -> &[Rc<Run>] {
        &self.runs[self.spill_levels.len()..]
    }

    /// The layers in memory, topmost first.
    pub(crate) fn memories(&self) -> impl DoubleEndedIterator<Item = &M> {
        std::iter::once(&self.active).chain(self.frozen.as_deref())
    }

    /// Whether a page of a mapped index is lost, so that earlier reads may be wrong.
    pub(crate) fn is_lost(&self) -> bool {
        self.runs.iter().any(|run| run.index.is_lost())
    }

    /// Freezes the active memory for a merge with the spills and this number of the newest other runs.
    /// `content` adds the rest of the state to it.
    pub(crate) fn freeze<C: FrozenContent + 'static>(
        &mut self,
        shard: ShardId,
        planted: Planted,
        meta: TableMeta,
        inputs: usize,
        content: impl FnOnce(Rc<M>) -> C,
    ) -> Frozen {
        let content = Rc::new(content(self.freeze_memory(&meta)));
        let flush = Frozen::new(shard, planted, meta, content, &self.runs, self.spill_levels.len() + inputs);
        self.flush.insert(flush).clone()
    }

    /// Freezes the active memory for a spill. Its inputs are the lowest levels, as far as they are full.
    pub(crate) fn freeze_spill<C: FrozenContent + 'static>(
        &mut self,
        shard: ShardId,
        planted: Planted,
        meta: TableMeta,
        content: impl FnOnce(Rc<M>) -> C,
    ) -> Frozen {
        let levels = self.spill_levels.chunks(SPILL_FANOUT - 1).enumerate();
        let full = levels.take_while(|(level, spills)| **spills == [*level; SPILL_FANOUT - 1]).count();
        let content = Rc::new(content(self.freeze_memory(&meta)));
        let spill = Frozen::new(shard, planted, meta, content, &self.runs, full * (SPILL_FANOUT - 1));
        self.flush.insert(spill.into_spill()).clone()
    }

    fn freeze_memory(&mut self, meta: &TableMeta) -> Rc<M> {
        assert!(self.flush.is_none(), "freeze at {}: the last frozen state is not installed", meta.applied);
        Rc::clone(self.frozen.insert(Rc::new(std::mem::take(&mut self.active))))
    }

    /// The frozen state that no run contains yet.
    pub(crate) fn flush(&self) -> Option<&Frozen> {
        self.flush.as_ref()
    }

    /// Installs the run of the flush or spill. Returns the layers that had the frozen state before.
    pub(crate) fn install_flush(&mut self, table: TableIndex) -> Self {
        let Some(flush) = self.flush.take() else { panic!("a table is installed, nothing is frozen") };
        let before = Self { frozen: self.frozen.take(), runs: self.runs.clone(), ..Self::default() };
        self.install_merged(&flush, table);
        if flush.is_spill() {
            let inputs = flush.inputs().len();
            self.spill_levels.splice(..inputs, [inputs / (SPILL_FANOUT - 1)]);
        } else {
            self.spill_levels.clear();
        }
        before
    }

    /// Replaces the inputs of a merge by its output.
    pub(crate) fn install_merged(&mut self, merged: &Frozen, table: TableIndex) {
        merged.install(&mut self.runs, table);
    }

    /// Returns the memtables, to be dropped in steps. A merge and all clones of its [`Frozen`] must be
    /// dropped before. Otherwise the last of them drops the frozen memtables at once.
    pub(crate) fn retire(self) -> Retired {
        drop(self.flush);
        let mut retired = Retired::default();
        for memory in self.frozen.and_then(Rc::into_inner).into_iter().chain([self.active]) {
            memory.retire(&mut retired);
        }
        retired
    }
}
