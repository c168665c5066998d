//! A driver for tests. Its tables are in memory, and it caches nothing.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use distribkv_base::ids::{Revision, ShardId, Term};
use distribkv_base::planted::Planted;

use crate::Config;
use crate::engine::table::{BlockHandle, TableIndex};
pub(super) use crate::engine::test_files::Loaded;
use crate::engine::test_files::TestFiles;
use crate::engine::values::ValueTable;
use crate::engine::{Frozen, RUNS_MAX};
use crate::limits::Limits;
use crate::mvcc::*;

pub(super) struct Replica {
    pub(super) state: MvccState,
    pub(super) config: Config,
    pub(super) files: TestFiles,
    /// The value files of each view.
    views: BTreeMap<Revision, Vec<Rc<ValueTable>>>,
    /// The number of loaded values.
    pub(super) value_loads: usize,
    /// The number of loaded blocks.
    pub(super) loads: usize,
    /// The number of calls that used up their budget.
    pub(super) pauses: usize,
}

impl Replica {
    pub(super) fn new(planted: Planted) -> Self {
        let config = Config { shard: ShardId(8), limits: Limits::DEFAULT, planted };
        Self {
            state: MvccState::new(config),
            config,
            files: TestFiles::default(),
            views: BTreeMap::new(),
            value_loads: 0,
            loads: 0,
            pauses: 0,
        }
    }

    /// Returns the result of an operation, or prepares its next call.
    fn handle<T>(&mut self, progress: Progress<T>, view: Option<Revision>, loaded: &mut Loaded) -> Option<T> {
        loaded.0.clear();
        match progress {
            Progress::Done(done) => return Some(done),
            Progress::Again => self.pauses += 1,
            Progress::Missing(handles) => {
                assert!(!handles.is_empty());
                self.loads += handles.len();
                self.value_loads += handles.iter().filter_map(BlockHandle::value_id).count();
                let values = view.map_or(&self.files.values, |view| &self.views[&view]);
                loaded.0.extend(handles.iter().map(|handle| self.files.load_from(values, *handle)));
            }
        }
        None
    }

    pub(super) fn step(&mut self, command: &Command, loaded: &mut Loaded) -> Option<Result<Answer, Refusal>> {
        let progress = self.state.apply(self.state.applied().next(), command, loaded);
        self.handle(progress, None, loaded)
    }

    pub(super) fn step_query(
        &mut self,
        query: &Query,
        run: &mut QueryRun,
        loaded: &mut Loaded,
    ) -> Option<Result<(Revision, Answer), Refusal>> {
        let progress = self.state.query(query, run, loaded);
        self.handle(progress, run.view(), loaded)
    }

    /// Releases the views without a reader, or else `all`.
    pub(super) fn release_views(&mut self, all: bool) {
        for (view, is_pinned) in self.state.views().collect::<Vec<_>>() {
            if all || !is_pinned {
                drop(self.state.release_view(view));
                self.views.remove(&view);
            }
        }
    }

    pub(super) fn apply(&mut self, command: &Command) -> Result<Answer, Refusal> {
        let loaded = &mut Loaded::default();
        (0..100_000).find_map(|_| self.step(command, loaded)).expect("the command advances")
    }

    pub(super) fn query(&mut self, query: &Query) -> Result<Answer, Refusal> {
        let (run, loaded) = (&mut QueryRun::default(), &mut Loaded::default());
        let outcome = (0..100_000).find_map(|_| self.step_query(query, run, loaded));
        outcome.expect("the query advances").map(|(_, answer)| answer)
    }

    /// Writes a table without a block. Returns its salt.
    pub(super) fn write(&mut self, frozen: Frozen, skipped: Option<BlockHandle>) -> u64 {
        let salt = self.files.write(frozen, skipped);
        let (index, _) = self.open(salt);
        for block in (0..index.blocks()).map(|number| self.files.load(index.handle(number))) {
            assert!(block.tuples().all(|tuple| describe_tuple(&tuple).is_some()));
        }
        salt
    }

    /// The index and the trailer of a table.
    pub(super) fn open(&self, salt: u64) -> (TableIndex, Bytes) {
        self.files.open(salt)
    }

    /// Replaces the state by that of a full table.
    pub(super) fn load(&mut self, salt: u64) {
        let (index, trailer) = self.open(salt);
        self.state = MvccState::from_table(self.config, index, &trailer).expect("the table is intact");
    }

    /// Opens the state from its tables again.
    pub(super) fn reopen(&mut self) {
        let runs = self.state.runs().iter().rev().map(|run| self.open(run.index().salt()));
        let with = |state: MvccState, (index, trailer)| {
            state.with_recent(index, &trailer).expect("the table is intact")
        };
        self.state = runs.fold(MvccState::new(self.config), with);
    }

    /// Merges and installs the frozen state, if there is one.
    pub(super) fn install(&mut self) {
        let Some(frozen) = self.state.frozen().cloned() else { return };
        self.release_views(false);
        let before = self.files.values.clone();
        let salt = self.write(frozen, None);
        let mut retired = self.state.install_table(self.open(salt).0);
        while retired.drop_some(7) {}
        if let Some((view, _)) = self.state.views().last() {
            self.views.entry(view).or_insert(before);
        }
        self.collect();
    }

    /// Collects the values that the last merge has found to be dead.
    fn collect(&mut self) {
        if let Some(mut live_values) = self.files.live_values.take() {
            self.state.mark_window(&mut live_values);
            self.files.collect(live_values, 3);
        }
    }

    /// Freezes the changes for a run above the others.
    pub(super) fn freeze_flush(&mut self) {
        self.install();
        if self.state.runs().len() == RUNS_MAX {
            self.merge_runs(0..RUNS_MAX);
        }
        if self.state.table().is_none_or(|newest| newest.meta().applied < self.state.applied()) {
            self.state.freeze_with(0, Term(1), Bytes::new());
        }
    }

    pub(super) fn freeze_spill(&mut self) {
        self.install();
        self.state.freeze_spill(Term(1), Bytes::new());
    }

    /// Merges runs, unless a frozen state has some of them.
    pub(super) fn merge_runs(&mut self, inputs: std::ops::Range<usize>) {
        // A full merge starts with all runs: newer ones may refer to values that it does not see.
        let is_partial_below = inputs.start > 0 && inputs.end == self.state.runs().len();
        if inputs.is_empty()
            || is_partial_below
            || self
                .state
                .frozen()
                .is_some_and(|frozen| frozen.is_full() || frozen.inputs().len() > self.state.spills().len())
        {
            return;
        }
        let runs = &self.state.runs()[inputs.start..];
        let frozen = self
            .state
            .freeze_runs(runs, inputs.len(), &self.open(runs[0].index().salt()).1)
            .expect("it is intact");
        let salt = self.write(frozen.clone(), None);
        self.state.install_merged(&frozen, self.open(salt).0);
        self.collect();
    }

    pub(super) fn freeze(&mut self, is_full: bool) -> Frozen {
        self.install();
        let freeze = if is_full { MvccState::freeze } else { MvccState::freeze_recent };
        freeze(&mut self.state, Term(1), Bytes::new())
    }

    pub(super) fn merge(&mut self, is_full: bool) {
        self.freeze(is_full);
        self.install();
    }
}
