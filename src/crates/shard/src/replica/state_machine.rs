//! The state machine of one replica: the state, the file of the table below its memtable, and the cache of
//! that file's blocks.
//!
//! It reads no file itself. If an operation needs blocks of the table that are not in memory, it returns
//! their handles, and the caller repeats the operation when they are loaded.
//!
//! Invariant: no result is returned that depends on a lost page of the table's mapped index.

use std::rc::Rc;

use bytes::Bytes;
use distribkv_base::ids::{Index, Revision, Term};
use distribkv_env::Env;
use distribkv_state::engine::table::{Block, BlockHandle};
use distribkv_state::engine::{Frozen, Retired};
use distribkv_state::kv::{self, Applied, Command, Query, QueryAnswer, Refusal, Resolved, ScanRun};
use distribkv_state::machine::State;
use distribkv_state::mvcc::{self, Progress, QueryRun};

use crate::snapshot::table_sizes::TableSizes;
use crate::tables::cache::{CachedBlocks, Pinned, SharedCache};
use crate::tables::{OpenTable, SharedTable, TableFile, TableReadError};

/// The state of a shard on this node.
pub(crate) struct StateMachine<E: Env> {
    state: State,
    /// The files of the state's tables, newest first.
    files: Vec<Rc<TableFile<E>>>,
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
    pub(crate) fn new(state: State, files: Vec<Rc<TableFile<E>>>, cache: SharedCache) -> Self {
        Self { state, files, cache }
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

    /// The length of the tables' files.
    pub(crate) fn table_bytes(&self) -> u64 {
        self.state.tables().map(|table| table.footer().file_length).sum()
    }

    /// The sizes of the tables' entries.
    pub(crate) fn table_sizes(&self) -> TableSizes {
        let bytes = || self.state.tables().map(|table| table.meta().sums.bytes);
        let (held, full) = (bytes().sum::<u64>(), bytes().last().unwrap_or(0));
        TableSizes { full, recent: held - full, obsolete: held.saturating_sub(self.state.bytes()) }
    }

    /// The files of the tables, newest first. The last one is full.
    pub(crate) fn files(&self) -> &[Rc<TableFile<E>>] {
        &self.files
    }

    /// The same files with their indexes.
    pub(crate) fn tables(&self) -> impl Iterator<Item = SharedTable<E>> {
        let tables = self.files.iter().cloned().zip(self.state.tables().cloned());
        tables.map(|(file, index)| SharedTable { file, index })
    }

    /// The error if a page of a table's mapped index is lost.
    pub(crate) fn lost_index(&self) -> Option<TableReadError> {
        self.state.tables().position(|table| table.is_lost()).map(|number| self.files[number].lost())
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
            Resolved::Done(base) => Outcome::Done(self.kv_mut().apply(index, command, &base)),
        })
    }

    /// Finds the entries of the table that a command needs.
    fn resolve(&self, command: &Command, pinned: &Pinned) -> Result<Resolved, IndexLost> {
        let resolved = self.kv().resolve(command, &mut CachedBlocks { cache: &self.cache, pinned });
        self.intact(resolved)
    }

    /// Answers a query. `run` is the progress of a scan, which later attempts continue.
    pub(crate) fn query(
        &self,
        query: &Query,
        run: &mut ScanRun,
        pinned: &Pinned,
    ) -> Result<Outcome<QueryResult>, IndexLost> {
        let at_hand = &mut CachedBlocks { cache: &self.cache, pinned };
        let resolved = self.kv().resolve_query(query, run, at_hand);
        match self.intact(resolved)? {
            Resolved::Missing(handles) => Ok(Outcome::Missing(handles)),
            Resolved::Done(base) => self.intact(Outcome::Done(self.kv().query(query, &base))),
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
        let progress = state.apply(index, command, &mut CachedBlocks { cache: &self.cache, pinned });
        self.intact(progress)
    }

    /// Takes one step of a query of the etcd keyspace.
    pub(crate) fn query_ordered(
        &self,
        query: &mvcc::Query,
        run: &mut QueryRun,
        pinned: &Pinned,
    ) -> Result<Progress<OrderedResult>, IndexLost> {
        self.intact(self.mvcc().query(query, run, &mut CachedBlocks { cache: &self.cache, pinned }))
    }

    /// The uncached blocks that an encoded command is likely to need. `None`: it is not a command.
    pub(crate) fn missing_blocks(&self, data: Bytes, pinned: &Pinned) -> Option<Vec<BlockHandle>> {
        let source = &mut CachedBlocks { cache: &self.cache, pinned };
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

    /// Caches loaded blocks, unless they are of a replaced table.
    pub(crate) fn cache_blocks(&self, blocks: &[Block]) {
        let is_current = |block: &&Block| self.files.iter().any(|file| file.salt() == block.handle().table);
        for block in blocks.iter().filter(is_current) {
            self.cache.borrow_mut().insert(block.clone());
        }
    }

    /// Freezes the changes for the next table, without a copy.
    pub(crate) fn freeze(&mut self, applied_term: Term, membership: Bytes, is_recent: bool) -> Frozen {
        match &mut self.state {
            State::Mvcc(state) if is_recent => state.freeze_recent(applied_term, membership),
            state => state.freeze(applied_term, membership),
        }
    }

    /// Whether the frozen changes become a recent table.
    pub(crate) fn is_frozen_recent(&self) -> bool {
        matches!(&self.state, State::Mvcc(state) if state.is_frozen_recent())
    }

    /// Replaces the frozen changes by the table that contains them. The replaced memtable is returned, to be
    /// freed in steps.
    pub(crate) fn install_table(&mut self, table: OpenTable<E>) -> Retired {
        let base = self.files.pop().filter(|_| self.is_frozen_recent());
        self.files = [Rc::new(table.file)].into_iter().chain(base).collect();
        self.state.install_table(table.index)
    }

    /// Replaces the state by that of another node's table. The old state is returned, to be freed in steps.
    pub(crate) fn replace(&mut self, file: TableFile<E>, state: State) -> Retired {
        let before = std::mem::replace(&mut self.state, state);
        for table in std::mem::replace(&mut self.files, vec![Rc::new(file)]) {
            self.cache.borrow_mut().remove_table(table.salt());
        }
        before.retire()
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
