//! The state machine of one replica: the state, the files below its memtables, and the cache of their
//! content.
//!
//! It reads no file itself. If an operation needs blocks of the table that are not in memory, it returns
//! their handles, and the caller repeats the operation when they are loaded.
//!
//! Invariant: no result is returned that depends on a lost page of the table's mapped index.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use distribkv_base::ids::{Index, Revision, ShardId, Term};
use distribkv_env::{Env, Instant};
use distribkv_state::engine::table::{Block, BlockHandle};
use distribkv_state::engine::{Frozen, Retired};
use distribkv_state::kv::{self, Applied, Command, Query, QueryAnswer, Refusal, Resolved, ScanRun};
use distribkv_state::machine::State;
use distribkv_state::mvcc::{self, Progress, QueryRun};

use crate::runner_config::Snapshots;
use crate::storage::files::GroupFiles;
use crate::storage::files::OpenSnapshot;
use crate::storage::files::SharedTable;
use crate::storage::files::TableReadError;
use crate::storage::files::ValueFile;
use crate::storage::files::cache::{CachedBlocks, Pinned, SharedCache};
use crate::storage::files::view_files::ViewFiles;
use crate::storage::space::table_bytes_of;

/// The state of a shard on this node.
pub(crate) struct StateMachine<E: Env> {
    shard: ShardId,
    state: State,
    files: GroupFiles<E>,
    views: ViewFiles<E>,
    cache: SharedCache,
}

/// A page of the mapped table index is lost, so the result may be wrong and must not be used.
pub(crate) struct IndexLost;

/// The answer to a query, with the revision of the state.
type QueryResult = Result<(Revision, QueryAnswer), Refusal>;
type OrderedResult = Result<(Revision, mvcc::Answer), mvcc::Refusal>;

/// The result of an operation that may need blocks of the table.
pub(crate) enum Outcome<T> {
    Done(T),
    /// These blocks have to be loaded first.
    Missing(Vec<BlockHandle>),
}

impl<E: Env> StateMachine<E> {
    pub(crate) fn new(shard: ShardId, state: State, files: GroupFiles<E>, cache: SharedCache) -> Self {
        Self { shard, state, files, views: ViewFiles::default(), cache }
    }

    pub(crate) fn state(&self) -> &State {
        &self.state
    }

    /// The state of a hashed shard or of the system group. Panics for the etcd keyspace.
    fn kv(&self) -> &kv::State {
        let State::Kv(state) = &self.state else { panic!("a native request reached the etcd keyspace") };
        state
    }

    fn kv_mut(&mut self) -> &mut kv::State {
        let State::Kv(state) = &mut self.state else { panic!("a native entry reached the etcd keyspace") };
        state
    }

    /// The state of the etcd keyspace. Panics for another group.
    pub(crate) fn mvcc(&self) -> &mvcc::State {
        let State::Mvcc(state) = &self.state else { panic!("this is not the etcd keyspace") };
        state
    }

    /// Whether this is the etcd keyspace.
    pub(crate) fn is_ordered(&self) -> bool {
        matches!(self.state, State::Mvcc(_))
    }

    pub(crate) fn cache(&self) -> &SharedCache {
        &self.cache
    }

    /// The last applied entry.
    pub(crate) fn applied(&self) -> Index {
        self.state.applied()
    }

    /// The last entry that the table includes; 0 without a table.
    pub(crate) fn table_end(&self) -> Index {
        self.state.table().map_or(Index(0), |table| table.meta().applied)
    }

    /// The approximate size of the changes that no table contains.
    pub(crate) fn unmerged_bytes(&self) -> u64 {
        (self.state.memtable_bytes() + self.state.frozen_bytes()) as u64
    }

    /// The length of all files.
    pub(crate) fn table_bytes(&self) -> u64 {
        self.files.iter().map(|file| file.named().bytes).sum()
    }

    /// The length of the runs' files.
    fn run_bytes(&self) -> u64 {
        self.state.tables().map(|run| run.footer().file_length).sum()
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
        let entries = if let State::Mvcc(state) = &self.state { state.entries() } else { self.state.keys() };
        let sums = self.state.frozen().map(|frozen| frozen.meta().sums);
        let whole = sums.map_or(table_bytes_of(entries, self.state.bytes()), |sums| {
            table_bytes_of(sums.keys, sums.bytes)
        });
        let runs: u64 = self.state.runs().iter().map(|run| run.stored_bytes()).sum();
        if runs <= settings.small_runs_bytes_max() {
            whole.min(table_bytes_of(0, changes + runs))
        } else {
            table_bytes_of(0, changes)
        }
    }

    /// The size of the event window.
    pub(crate) fn window_bytes(&self) -> usize {
        if let State::Mvcc(state) = &self.state { state.window_bytes().0 } else { 0 }
    }

    /// The memory of the memtables, the event window and the indexes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let runs = self.state.runs().iter().map(|run| run.memory_bytes());
        let values = self.files.values().iter().map(|values| values.table.index().memory_bytes());
        let views = self.view_bytes();
        self.unmerged_bytes() as usize + views + self.window_bytes() + runs.chain(values).sum::<usize>()
    }

    /// Sets the limit of the event window, if there is one.
    pub(crate) fn resize_window(&mut self, bytes_max: usize) {
        if let State::Mvcc(state) = &mut self.state {
            state.resize_window(bytes_max);
        }
        self.release_values();
    }

    pub(crate) fn files(&self) -> &GroupFiles<E> {
        &self.files
    }

    pub(crate) fn views(&self) -> &ViewFiles<E> {
        &self.views
    }

    /// The memory that only views keep.
    fn view_bytes(&self) -> usize {
        if let State::Mvcc(state) = &self.state { state.view_bytes() } else { 0 }
    }

    /// The length of the files that only views keep.
    pub(crate) fn pinned_bytes(&self) -> u64 {
        let files = self.views.iter().flat_map(GroupFiles::iter);
        let mut lengths: BTreeMap<_, _> = files.map(|file| (file.salt(), file.named().bytes)).collect();
        for current in self.files.iter() {
            lengths.remove(&current.salt());
        }
        lengths.values().sum()
    }

    /// See [`ViewFiles::release`].
    pub(crate) fn release_views(&mut self, bytes_max: usize, now: Instant) -> Vec<(Retired, bool)> {
        let State::Mvcc(state) = &mut self.state else { return Vec::new() };
        self.views.release(state, bytes_max, now)
    }

    /// The runs, newest first. The last one is full.
    pub(crate) fn runs(&self) -> impl Iterator<Item = SharedTable<E>> {
        self.state.tables().map(|index| SharedTable {
            file: Rc::clone(self.files.run(index.salt()).expect("each run has its file")),
            index: Rc::clone(index),
        })
    }

    /// The run or the value file with this salt.
    pub(crate) fn table(&self, salt: u64) -> Option<SharedTable<E>> {
        let values =
            || self.files.values().iter().find(|values| values.file.salt() == salt).map(ValueFile::shared);
        self.runs().find(|run| run.file.salt() == salt).or_else(values)
    }

    /// The error if a page of a run's mapped index is lost.
    pub(crate) fn lost_index(&self) -> Option<TableReadError> {
        Some(self.files.run(self.state.tables().find(|table| table.is_lost())?.salt())?.lost())
    }

    fn is_index_lost(&self) -> bool {
        self.state.tables().any(|table| table.is_lost())
    }

    fn intact<T>(&self, result: T) -> Result<T, IndexLost> {
        if self.is_index_lost() { Err(IndexLost) } else { Ok(result) }
    }

    /// Applies a plain Put of a key that is in the memtable, which needs no table. Returns `None`, without
    /// effect, if it is not.
    pub(crate) fn overwrite(&mut self, index: Index, key: &[u8], value: &[u8]) -> Option<Applied> {
        self.kv_mut().overwrite(index, key, value)
    }

    /// Applies an entry without a command.
    pub(crate) fn apply_noop(&mut self, index: Index) {
        self.state.apply_noop(index);
    }

    /// Applies a command.
    pub(crate) fn apply(
        &mut self,
        index: Index,
        command: &Command,
        pinned: &Pinned,
    ) -> Result<Outcome<Result<Applied, Refusal>>, IndexLost> {
        Ok(match self.resolve(command, pinned)? {
            Resolved::Missing(handles) => Outcome::Missing(handles),
            Resolved::Done(base) => {
                let outcome = self.kv_mut().apply(index, command, &base);
                self.release_values();
                Outcome::Done(outcome)
            }
        })
    }

    /// Finds the entries of the table that a command needs.
    fn resolve(&self, command: &Command, pinned: &Pinned) -> Result<Resolved, IndexLost> {
        let resolved =
            self.kv().resolve(command, &mut CachedBlocks { shard: self.shard, cache: &self.cache, pinned });
        self.intact(resolved)
    }

    /// Answers a query. `run` is the progress of a scan, which later attempts continue.
    pub(crate) fn query(
        &self,
        query: &Query,
        run: &mut ScanRun,
        pinned: &Pinned,
    ) -> Result<Outcome<QueryResult>, IndexLost> {
        let at_hand = &mut CachedBlocks { shard: self.shard, cache: &self.cache, pinned };
        let resolved = self.kv().resolve_query(query, run, at_hand);
        match self.intact(resolved)? {
            Resolved::Missing(handles) => Ok(Outcome::Missing(handles)),
            Resolved::Done(base) => self.intact(Outcome::Done(self.kv().query(query, &base))),
        }
    }

    /// Evicts the values that writes have replaced.
    fn release_values(&mut self) {
        self.state.take_released().for_each(|handle| self.cache.borrow_mut().release(self.shard, &handle));
    }

    /// Sets whether a caller waits for the answer of the next entry.
    pub(crate) fn set_has_caller(&mut self, has_caller: bool) {
        if let State::Mvcc(state) = &mut self.state {
            state.set_has_caller(has_caller);
        }
    }

    /// Takes one step of a command of the etcd keyspace.
    pub(crate) fn apply_ordered(
        &mut self,
        index: Index,
        command: &mvcc::Command,
        pinned: &Pinned,
    ) -> Result<Progress<Result<mvcc::Answer, mvcc::Refusal>>, IndexLost> {
        self.intact(())?;
        let State::Mvcc(state) = &mut self.state else { panic!("this is not the etcd keyspace") };
        let progress =
            state.apply(index, command, &mut CachedBlocks { shard: self.shard, cache: &self.cache, pinned });
        self.release_values();
        self.intact(progress)
    }

    /// Takes one step of a query of the etcd keyspace.
    pub(crate) fn query_ordered(
        &self,
        query: &mvcc::Query,
        run: &mut QueryRun,
        pinned: &Pinned,
    ) -> Result<Progress<OrderedResult>, IndexLost> {
        let mut progress = self.mvcc().query(
            query,
            run,
            &mut CachedBlocks { shard: self.shard, cache: &self.cache, pinned },
        );
        if let Progress::Done(Ok((_, mvcc::Answer::Summary { stored_bytes, .. }))) = &mut progress {
            // The state knows only its runs.
            *stored_bytes += self.table_bytes() - self.run_bytes();
        }
        self.intact(progress)
    }

    /// The uncached blocks that an encoded command is likely to need. `None`: it is not a command.
    pub(crate) fn missing_blocks(&self, data: Bytes, pinned: &Pinned) -> Option<Vec<BlockHandle>> {
        let source = &mut CachedBlocks { shard: self.shard, cache: &self.cache, pinned };
        let handles = match &self.state {
            State::Kv(state) => match state.resolve(&Command::decode(data).ok()?, source) {
                Resolved::Missing(handles) => handles,
                Resolved::Done(_) => Vec::new(),
            },
            State::Mvcc(state) => state.prefetch(&mvcc::Command::decode(data).ok()?, source),
        };
        Some(self.intact(handles).unwrap_or_default())
    }

    /// Prefetches keys into the CPU cache.
    pub(crate) fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a [u8]> + Clone) {
        if let State::Kv(state) = &self.state {
            state.warm(keys);
        }
    }

    /// Caches loaded blocks, unless no reader uses their run. Values that a scan has loaded only fill free
    /// space.
    pub(crate) fn cache_blocks(&self, blocks: &[Block], is_scan: bool) {
        let mut cache = self.cache.borrow_mut();
        for block in blocks {
            let is_wanted = match block.handle().value_id() {
                Some(_) => !is_scan || cache.has_room(block),
                None => {
                    self.views.iter().chain([&self.files]).any(|it| it.run(block.handle().table).is_some())
                }
            };
            if is_wanted {
                cache.insert(self.shard, block.clone());
            }
        }
    }

    /// Freezes the changes for the next flush, without a copy. If it `is_full`, it takes all runs.
    pub(crate) fn freeze(&mut self, applied_term: Term, membership: Bytes, is_full: bool) -> Frozen {
        if is_full {
            self.state.freeze(applied_term, membership)
        } else {
            self.state.freeze_flush(applied_term, membership)
        }
    }

    /// Replaces the files with the salts `inputs` by the output of their merge. A run contains `merged`, or
    /// else the frozen changes. The replaced memtable is returned, to be freed in steps.
    pub(crate) fn install(
        &mut self,
        inputs: &[u64],
        merged: Option<&Frozen>,
        mut output: OpenSnapshot<E>,
    ) -> Retired {
        let (file, index) = output.runs.pop().map(|run| (run.file, run.index)).unzip();
        let before = self.files.clone();
        self.files.edit(inputs, file, output.values);
        match (index, merged) {
            (Some(index), None) => {
                let retired = self.state.install_table(index);
                if let State::Mvcc(state) = &self.state {
                    self.views.flushed(state, before);
                }
                return retired;
            }
            (Some(index), Some(merged)) => self.state.install_merged(merged, index),
            (None, _) => {}
        }
        Retired::default()
    }

    /// Replaces the state by that of another node's snapshot. The old state is returned, to be freed in
    /// steps.
    pub(crate) fn replace(&mut self, files: GroupFiles<E>, state: State) -> Retired {
        (self.files, self.views) = (files, ViewFiles::default());
        std::mem::replace(&mut self.state, state).retire()
    }

    /// Records that all entries of the log at the start of the process are applied.
    pub(crate) fn restarted(&mut self) {
        if let State::Kv(state) = &mut self.state {
            state.restarted();
        }
    }

    /// Corrupts the state in memory, as a hardware fault would. For tests.
    #[cfg(debug_assertions)]
    pub(crate) fn corrupt(&mut self) {
        self.state.corrupt();
    }
}
