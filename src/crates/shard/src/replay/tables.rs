//! The state of a replay with its tables: flushes, merges, heads and reads.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use distribkv_base::ids::Term;
use distribkv_state::engine::table::{Block, BlockHandle, Part, TableError, TableErrorKind, TableIndex};
use distribkv_state::engine::values::{Separation, ValueTable};
use distribkv_state::engine::{Frozen, Merge, MergeStep, RUNS_MAX, Run};
use distribkv_state::kv;
use distribkv_state::machine::{GroupState, Kind, Machine};
use futures_util::future::try_join_all;

use super::files::{ReplayFault, ReplayFiles, ReplayLimits};
use crate::runner_config::Snapshots;
use crate::storage::files::cache::{BlockCache, CachedBlocks, Pinned, SharedCache};
use crate::storage::files::cache_fill::{CacheFill, Owner};
use crate::storage::merge_policy::runs_to_merge;

/// The bytes of entries that are merged before the output is written.
const STEP_BYTES: usize = 1 << 20;
/// The size of a read in order, unless a block is longer.
const READ_AHEAD_BYTES: u64 = 512 << 10;
/// The most concurrent reads.
const READS_MAX: usize = 64;
/// With this number of value files, further values stay in the runs, because each file may be open.
const VALUE_FILES_MAX: usize = 3072;
/// The heads of the first runs are read once lookups have missed this fraction of their blocks.
const MISSED_SHARE: u64 = 8;

pub struct ReplayTables<F> {
    pub state: GroupState,
    pub files: F,
    /// The blocks that cannot be read. Merges skip them.
    pub damaged: BTreeSet<BlockHandle>,
    pub(super) config: kv::Config,
    pub(super) cache: SharedCache,
    /// In the order of their ids.
    values: Vec<Rc<ValueTable>>,
    limits: ReplayLimits,
    /// The number of missed heads from which the runs are read for them.
    misses_max: u64,
    /// By salt: the offset and the bytes of the last read in order.
    read_ahead: RefCell<BTreeMap<u64, (u64, Bytes)>>,
}

impl<F: ReplayFiles> ReplayTables<F> {
    pub(super) fn new(
        config: kv::Config,
        state: GroupState,
        mut values: Vec<Rc<ValueTable>>,
        files: F,
        limits: ReplayLimits,
    ) -> Self {
        values.sort_by_key(|file| (file.ids().start, file.ids().end));
        let cache = BlockCache::new(limits.cache_bytes_max);
        cache.borrow_mut().fits_all = false;
        cache.borrow_mut().resize(limits.cache_bytes_max, limits.cache_bytes_max);
        let misses_max = state.tables().map(|run| run.blocks() as u64).sum::<u64>() / MISSED_SHARE;
        let (damaged, read_ahead) = Default::default();
        Self { state, files, damaged, config, cache, values, limits, misses_max, read_ahead }
    }

    /// The value files, in the order of their ids.
    pub fn values(&self) -> &[Rc<ValueTable>] {
        &self.values
    }

    /// Reads a block of a run or a value file, and those that follow it. `None`: it is damaged.
    pub async fn next_block(&self, handle: BlockHandle) -> Result<Option<Block>, F::Error> {
        let BlockHandle { table: salt, offset, length } = handle;
        if self.damaged.contains(&handle) {
            return Ok(None);
        }
        let buffered = self.read_ahead.borrow().get(&salt).and_then(|(start, bytes)| {
            let start = usize::try_from(offset.checked_sub(*start)?).ok()?;
            Some(bytes.slice_ref(bytes.get(start..)?.get(..length as usize)?))
        });
        if let Some(bytes) = buffered {
            return self.decode(handle, bytes).map(Some);
        }
        let mut indexes = self.runs().map(|run| run.index()).chain(self.values.iter().map(|it| it.index()));
        let index = indexes.find(|index| index.salt() == salt).expect("a merge reads only the group's files");
        // A longer read may fail for a damaged block.
        let ahead = if self.damaged.is_empty() { READ_AHEAD_BYTES } else { 0 };
        let wanted = ahead.min(index.footer().sessions.offset.saturating_sub(offset)).max(length.into());
        let bytes = self.files.read(salt, offset, wanted as usize).await?;
        let mut read_ahead = self.read_ahead.borrow_mut();
        read_ahead.retain(|salt, _| self.runs().any(|run| run.index().salt() == *salt));
        read_ahead.insert(salt, (offset, bytes.clone()));
        self.decode(handle, bytes.slice(..length as usize)).map(Some)
    }

    /// Fails if the mapped index of a run could not be read, so that results may be wrong.
    pub fn check_indexes(&self) -> Result<(), F::Error> {
        let lost = self.runs().map(|run| run.index()).find(|index| index.is_lost());
        lost.map_or(Ok(()), |index| Err(self.files.explain(ReplayFault::IndexLost(index.salt()))))
    }

    /// Replaces the state by that of a merge of all runs, without the entries whose values have these ids.
    pub async fn rewrite(&mut self, frozen: Frozen, lost_ids: &[Range<u64>]) -> Result<(), F::Error> {
        let salt = self.files.new_salt();
        let mut merge = Merge::new(frozen.clone(), None, salt);
        merge.skip_values(lost_ids.to_vec());
        let (index, trailer) = self.write(merge, salt).await?;
        let kind = if let GroupState::Kv(_) = self.state { Kind::Kv } else { Kind::Mvcc };
        let state = GroupState::new(kind, self.config).with_any_run(index, &trailer);
        self.state = state.map_err(|source| self.files.explain(ReplayFault::Table(salt, source)))?;
        self.release(&frozen);
        Ok(())
    }

    pub(super) fn blocks<'a>(&'a self, pinned: &'a Pinned) -> CachedBlocks<'a> {
        CachedBlocks::new(self.config.shard, &self.cache, pinned)
    }

    pub(super) fn is_memtable_full(&self) -> bool {
        self.state.memtable_bytes() as u64 > self.limits.memtable_bytes_max
    }

    pub(super) fn spills(&self) -> &[Rc<Run>] {
        if let GroupState::Mvcc(state) = &self.state { Machine::spills(&**state) } else { &[] }
    }

    fn runs(&self) -> impl Iterator<Item = &Rc<Run>> {
        self.spills().iter().chain(self.state.runs())
    }

    /// Reads and caches blocks and values. Returns them in the same order.
    pub(super) async fn load(&self, handles: &[BlockHandle]) -> Result<Vec<Block>, F::Error> {
        let mut blocks = Vec::with_capacity(handles.len());
        for some in handles.chunks(READS_MAX) {
            blocks.extend(try_join_all(some.iter().map(|handle| self.load_one(*handle))).await?);
        }
        for block in &blocks {
            self.cache.borrow_mut().insert(self.config.shard, block.clone());
        }
        Ok(blocks)
    }

    async fn load_one(&self, handle: BlockHandle) -> Result<Block, F::Error> {
        let Some(id) = handle.value_id() else { return self.read(handle).await };
        let damaged = |salt, source| self.files.explain(ReplayFault::Table(salt, source));
        let file = self.values.get(self.values.partition_point(|file| file.ids().end <= id));
        let Some((file, block)) = file.and_then(|file| Some((file, file.block_of(id)?))) else {
            let kind = TableErrorKind::Mismatch { what: "the id of a value", wanted: id, found: 0 };
            let run = self.runs().next().expect("only entries of runs refer to values");
            return Err(damaged(run.index().salt(), TableError { part: Part::Block, offset: 0, kind }));
        };
        file.value(&self.read(block).await?, handle).map_err(|source| damaged(block.table, source))
    }

    async fn read(&self, handle: BlockHandle) -> Result<Block, F::Error> {
        self.decode(handle, self.files.read(handle.table, handle.offset, handle.length as usize).await?)
    }

    fn decode(&self, handle: BlockHandle, bytes: Bytes) -> Result<Block, F::Error> {
        let damaged = |source| self.files.explain(ReplayFault::Table(handle.table, source));
        Block::decode(handle, bytes).map_err(damaged)
    }

    /// Reads the first runs in order for their heads, once that is cheaper than further misses. Later runs
    /// get theirs while they are written.
    pub(super) async fn read_heads_if_due(&mut self) -> Result<(), F::Error> {
        if self.cache.borrow().heads.misses <= self.misses_max {
            return Ok(());
        }
        self.misses_max = u64::MAX;
        for run in self.state.tables() {
            let first = self.cache.borrow().heads.next_block(run.salt());
            for number in first..run.blocks() {
                if self.cache.borrow().heads.room() == 0 {
                    return Ok(());
                }
                let block = self.next_block(run.handle(number)).await?;
                self.cache.borrow_mut().add_heads(run.salt(), number, block.as_ref());
            }
        }
        Ok(())
    }

    /// Writes the memtable to a run, or within an entry to a spill.
    pub(super) async fn flush(&mut self, term: Term) -> Result<(), F::Error> {
        if !self.state.is_applying() && self.spills().is_empty() {
            self.merge_if_due().await?;
        }
        let (frozen, salt) = (self.state.freeze_flush(term, Bytes::new()), self.files.new_salt());
        let inputs: Vec<_> = frozen.inputs().iter().map(|run| run.index().salt()).collect();
        let (first_id, entries) = (self.values.last().map_or(0, |file| file.ids().end), frozen.entries());
        let separates = !frozen.is_spill() && self.values.len() < VALUE_FILES_MAX;
        let mut merge = Merge::new(frozen, None, salt);
        if separates {
            let (value_bytes_min, ids) = (self.limits.value_bytes_min, first_id..first_id + entries);
            let file_bytes_max = Snapshots::default().value_file_bytes_max();
            merge.separate(Separation { value_bytes_min, file_bytes_max, ids });
        }
        let (index, _) = self.write(merge, salt).await?;
        drop(self.state.install_table(index));
        for salt in inputs {
            self.release_run(salt);
        }
        // A log of bulk deletes has a spill before each flush.
        if !self.state.is_applying() && self.state.runs().len() >= RUNS_MAX {
            self.merge_if_due().await?;
        }
        Ok(())
    }

    async fn merge_if_due(&mut self) -> Result<(), F::Error> {
        let sizes: Vec<_> = self.state.runs().iter().map(|run| run.stored_bytes()).collect();
        let Some(count) = runs_to_merge(&sizes, sizes.len()) else { return Ok(()) };
        let newest = Rc::clone(self.state.runs()[0].index());
        let section = &newest.footer().sessions;
        let trailer =
            self.files.read(newest.salt(), section.offset, section.padded_length() as usize).await?;
        let frozen = self.state.freeze_runs(0..count, &trailer);
        let frozen =
            frozen.map_err(|source| self.files.explain(ReplayFault::Table(newest.salt(), source)))?;
        let salt = self.files.new_salt();
        let (index, _) = self.write(Merge::new(frozen.clone(), None, salt), salt).await?;
        self.state.install_merged(&frozen, index);
        self.release(&frozen);
        Ok(())
    }

    fn release(&mut self, merged: &Frozen) {
        for run in merged.inputs() {
            self.release_run(run.index().salt());
        }
    }

    fn release_run(&mut self, salt: u64) {
        self.cache.borrow_mut().remove_table(salt);
        self.files.release(salt);
    }

    /// Runs the merge for the run with this salt. Adds its value files, and returns its index and trailer.
    async fn write(&mut self, mut merge: Merge, salt: u64) -> Result<(TableIndex, Bytes), F::Error> {
        let owner = match self.state {
            GroupState::Kv(_) => Owner::ShardFollower { uses_values: false },
            GroupState::Mvcc(_) => Owner::Keyspace,
        };
        let fill = CacheFill::new(Rc::clone(&self.cache), self.state.tables().cloned(), owner);
        loop {
            match merge.step(STEP_BYTES).map_err(|source| self.files.explain(ReplayFault::Merge(source)))? {
                MergeStep::Again => {}
                MergeStep::Block(handle) => match self.next_block(handle).await? {
                    Some(block) => merge.feed(block),
                    None => merge.skip_block(),
                },
                MergeStep::Output => self.write_output(&mut merge, salt, &fill).await?,
                MergeStep::Done => break,
            }
        }
        self.check_indexes()?;
        let mut run = None;
        for (index, trailer) in self.files.open_written().await? {
            let own = index.salt();
            if own == salt {
                run = Some((index, trailer));
                continue;
            }
            let file = ValueTable::open(index, &trailer);
            self.values.push(Rc::new(file.map_err(|it| self.files.explain(ReplayFault::Table(own, it)))?));
        }
        Ok(run.expect("the merge has written its run"))
    }

    async fn write_output(&mut self, merge: &mut Merge, salt: u64, fill: &CacheFill) -> Result<(), F::Error> {
        drop(merge.take_separated());
        while let Some(output) = merge.take_chunk() {
            if output.salt == salt {
                fill.take(&output.chunk);
            }
            self.files.write(&output, output.salt == salt).await?;
        }
        Ok(())
    }
}
