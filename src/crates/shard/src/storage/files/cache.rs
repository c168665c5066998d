//! The cache of a core: verified blocks of runs, and uncompressed values. A request pins what it needs until
//! it is served.
//!
//! Heads outrank blocks, and blocks outrank values, because each serves more keys for its size. All enter
//! the cache while they are written, so that it is warm when their files are installed.
//!
//! Invariants:
//! - The content takes at most `bytes_max` bytes.
//! - Every block and value was verified before it was inserted.
//! - A value is returned only for a reference with its hash. Ids are reused after a peer's snapshot is
//!   installed.
//!
//! Each core has one cache, shared by its replicas. It does not read files.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use distribkv_base::ids::ShardId;
use distribkv_base::node_memory::{HeapPressure, NodeMemory};
use distribkv_base::planted::{Planted, PlantedBug};
use distribkv_env::metrics::{Metric, Readings};
use distribkv_state::engine::table::{Block, BlockHandle};
use distribkv_state::engine::{BlockSource, SharedHeads};
use distribkv_state::kv::Steps;

use crate::storage::files::clock_map::ClockMap;
use crate::storage::files::heads::Heads;

/// Values keep this fraction of the cache, even if blocks have to be evicted for it.
const VALUES_SHARE_MIN: usize = 8;
/// Blocks of the history are prefetched while all blocks take less than this fraction.
const HISTORY_SHARE_MAX: usize = 16;
/// The most bytes by which one call lowers the limit, so that the core is not blocked.
const SHRINK_BYTES_MAX: usize = 16 << 20;
/// Further loads that no lookup has followed were in vain, and must not hide later hits.
const UNUSED_LOADS_MAX: u64 = 16_384;

/// The cache of a core.
pub struct BlockCache {
    blocks: ClockMap<BlockHandle>,
    /// By group and id.
    values: ClockMap<(ShardId, u64)>,
    pub(crate) heads: Heads,
    bytes_max: usize,
    /// Whether it has room for all files of the core.
    pub(crate) fits_all: bool,
    /// While it is full, a new value evicts one but does not enter. An unread answer may pin the evicted
    /// one, and the heap would grow by up to the size of the cache.
    pub(crate) node_memory: NodeMemory,
    /// Those of blocks, and those of values.
    lookups: [Lookups; 2],
    pub(crate) planted: Planted,
}

/// A request searches again after each load, so its lookups count only when they are final.
#[derive(Default)]
struct Lookups {
    hits: u64,
    loads: u64,
    /// The loads whose lookups are still to be counted. These are no hits.
    unused: u64,
}

/// The place of a handle's kind among the [`Lookups`].
fn kind_of(handle: &BlockHandle) -> usize {
    handle.value_id().is_some().into()
}

/// A cache shared by replicas.
pub type SharedCache = Rc<RefCell<BlockCache>>;

impl BlockCache {
    pub fn new(bytes_max: usize) -> SharedCache {
        let (blocks, values) = (ClockMap::new(), ClockMap::new());
        let (heads, node_memory, lookups, planted) = Default::default();
        let cache = Self { blocks, values, heads, bytes_max, fits_all: true, node_memory, lookups, planted };
        Rc::new(RefCell::new(cache))
    }

    /// Inserts a block or a value of a group, and evicts others if the cache is full.
    pub fn insert(&mut self, shard: ShardId, block: Block) {
        match block.handle().value_id() {
            Some(_) if self.node_memory.is(HeapPressure::Full) => _ = self.values.evict(),
            Some(id) => self.values.insert((shard, id), block, false),
            None => self.blocks.insert(block.handle(), block, false),
        }
        self.evict();
    }

    /// Inserts a block of a run that is not installed yet.
    pub(crate) fn insert_prefetched(&mut self, block: Block) {
        self.blocks.insert(block.handle(), block, true);
        self.evict();
    }

    /// See [`Heads::add`]. Blocks and values make room.
    pub(crate) fn add_heads(&mut self, salt: u64, number: usize, block: Option<&Block>) -> bool {
        let has_heads = self.heads.add(salt, number, block, self.planted);
        self.evict();
        has_heads
    }

    fn evict(&mut self) {
        while self.blocks.bytes() + self.values.bytes() > self.limit() {
            let takes_value = self.values.bytes() > self.limit() / VALUES_SHARE_MIN;
            if takes_value || !self.blocks.evict() {
                self.values.evict();
            }
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.blocks.bytes() + self.values.bytes() + self.heads.bytes()
    }

    /// The bytes that the heads leave to blocks and values.
    pub(crate) fn limit(&self) -> usize {
        self.bytes_max.saturating_sub(self.heads.bytes())
    }

    /// Moves the limit towards `bytes_max`. The heads get their share of `for_heads`.
    pub(crate) fn resize(&mut self, bytes_max: usize, for_heads: usize) {
        self.heads.resize(for_heads);
        self.bytes_max = bytes_max.max(self.bytes().saturating_sub(SHRINK_BYTES_MAX));
        self.evict();
    }

    /// Whether a block or a value fits without evicting another of its kind.
    pub(crate) fn has_room(&self, block: &Block) -> bool {
        let is_value = block.handle().value_id().is_some();
        let values = if is_value {
            self.values.bytes()
        } else {
            self.values.bytes().min(self.limit() / VALUES_SHARE_MIN)
        };
        self.blocks.bytes() + values + ClockMap::<BlockHandle>::cost(block) <= self.limit()
    }

    /// Whether a block that may never be read fits without evicting anything, now or soon.
    pub(crate) fn has_room_for_history(&self, handle: &BlockHandle) -> bool {
        self.blocks.bytes() < self.bytes_max / HISTORY_SHARE_MAX
            && self.bytes() + 2 * handle.length as usize <= self.bytes_max
    }

    /// Returns a cached block without marking it as used.
    pub(crate) fn peek(&self, handle: &BlockHandle) -> Option<Block> {
        self.blocks.peek(handle).cloned()
    }

    /// Whether a block is cached, and a request has needed it.
    pub(crate) fn was_read(&self, handle: &BlockHandle) -> bool {
        self.blocks.was_read(handle)
    }

    /// Counts a miss: a request had to load this block or value.
    pub(crate) fn count_load(&mut self, handle: &BlockHandle) {
        let lookups = &mut self.lookups[kind_of(handle)];
        lookups.loads += 1;
        lookups.unused = (lookups.unused + 1).min(UNUSED_LOADS_MAX);
    }

    /// Removes the blocks of a run that was replaced.
    pub fn remove_table(&mut self, salt: u64) {
        self.remove_some(salt, usize::MAX);
    }

    /// Removes the heads and up to `count` blocks of a replaced run. Returns whether more may remain.
    pub(crate) fn remove_some(&mut self, salt: u64, count: usize) -> bool {
        self.heads.remove(salt);
        let [first, last] = [0, u64::MAX].map(|offset| BlockHandle { table: salt, offset, length: 0 });
        self.blocks.sweep(first..=last, count, |_| false).is_some()
    }

    /// Removes a value that is unlikely to be read again.
    pub(crate) fn release(&mut self, shard: ShardId, handle: &BlockHandle) {
        if let Some(id) = handle.value_id() {
            self.values.remove(&(shard, id));
        }
    }

    /// Visits up to `count` values of a group from an id on, and removes those that are not live. Returns the
    /// id to continue at.
    pub(crate) fn sweep_values(
        &mut self,
        shard: ShardId,
        first: u64,
        count: usize,
        is_live: impl Fn(u64) -> bool,
    ) -> Option<u64> {
        let is_kept = |(_, id): &(ShardId, u64)| {
            is_live(*id) || self.planted.is(PlantedBug::CachedValueKeptAfterInstall)
        };
        self.values.sweep((shard, first)..=(shard, u64::MAX), count, is_kept).map(|(_, last)| last + 1)
    }

    /// Adds the metrics of this cache to a scrape.
    pub(crate) fn measure(&self, readings: &mut Readings) {
        let [blocks, values] = &self.lookups;
        readings.add(Metric::HeadBytes, &[], self.heads.bytes() as u64);
        readings.add(Metric::CacheBytes, &[], (self.blocks.bytes() + self.values.bytes()) as u64);
        readings.add(Metric::CacheLimitBytes, &[], self.limit() as u64);
        readings.add(Metric::CacheHits, &[], blocks.hits);
        readings.add(Metric::CacheMisses, &[], blocks.loads);
        readings.add(Metric::ValueCacheBytes, &[], self.values.bytes() as u64);
        readings.add(Metric::ValueCacheHits, &[], values.hits);
        readings.add(Metric::ValueCacheMisses, &[], values.loads);
    }

    fn get(&mut self, shard: ShardId, handle: &BlockHandle) -> Option<Block> {
        let Some(id) = handle.value_id() else { return self.blocks.get(handle, |_| true) };
        let trusts_id = self.planted.is(PlantedBug::CachedValueKeptAfterInstall);
        self.values.get(&(shard, id), |value| trusts_id || value.handle() == *handle)
    }
}

/// The blocks that were loaded for one request. They stay available until it is served, even if the cache
/// evicts them.
#[derive(Default)]
pub struct Pinned(BTreeMap<BlockHandle, Block>);

impl Pinned {
    pub fn add(&mut self, blocks: &[Block]) {
        self.0.extend(blocks.iter().map(|block| (block.handle(), block.clone())));
    }

    /// Releases the values that an operation has consumed. Returns their size.
    #[doc(hidden)]
    pub fn release_consumed(&mut self, steps: &mut Steps) -> usize {
        if !steps.take_stepped() {
            return 0;
        }
        let consumed = self.0.keys().filter(|handle| !Steps::outlasts_step(handle));
        let bytes = consumed.map(|handle| handle.length as usize).sum();
        self.0.retain(|handle, _| Steps::outlasts_step(handle));
        bytes
    }
}

/// The blocks available to the state machine for one request: its pinned blocks, then the cache.
pub struct CachedBlocks<'a> {
    shard: ShardId,
    cache: &'a SharedCache,
    pinned: &'a Pinned,
    /// The blocks and the values that it has returned.
    found: [u64; 2],
}

impl<'a> CachedBlocks<'a> {
    pub fn new(shard: ShardId, cache: &'a SharedCache, pinned: &'a Pinned) -> Self {
        Self { shard, cache, pinned, found: [0; 2] }
    }

    /// Counts its lookups in the metrics. The caller will not repeat them.
    pub(crate) fn count(self) {
        for (lookups, found) in self.cache.borrow_mut().lookups.iter_mut().zip(self.found) {
            let loaded = found.min(lookups.unused);
            lookups.unused -= loaded;
            lookups.hits += found - loaded;
        }
    }
}

impl BlockSource for CachedBlocks<'_> {
    fn block(&mut self, handle: &BlockHandle) -> Option<Block> {
        let pinned = self.pinned.0.get(handle).cloned();
        let block = pinned.or_else(|| self.cache.borrow_mut().get(self.shard, handle))?;
        self.found[kind_of(handle)] += 1;
        Some(block)
    }

    fn heads(&self, salt: u64) -> Option<SharedHeads> {
        self.cache.borrow().heads.of_run(salt)
    }

    fn search_restarted(&mut self) {
        self.found = [0; 2];
    }

    fn head_missed(&mut self) {
        self.cache.borrow_mut().heads.misses += 1;
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use distribkv_base::ids::{Index, ShardId, Term};
    use distribkv_state::engine::table::TableIndex;
    use distribkv_state::engine::values::Separation;
    use distribkv_state::engine::{Merge, MergeStep, NoBlocks};
    use distribkv_state::kv::{Command, Config, KvState, Limits, Previous, Resolved, Write};

    use super::*;

    const SHARD: ShardId = ShardId(0);

    /// A merge of `count` keys with values of 20,000 bytes.
    fn merge(salt: u64, count: u64, byte: u8) -> Merge {
        let mut state = KvState::new(Config::new(ShardId(0), Limits::DEFAULT));
        for at in 1..=count {
            let (key, value) = (Bytes::from(format!("{at:04}")), Bytes::from(vec![byte; 20_000]));
            let write = Write::Put { key, value, if_mod_revision: None, return_previous: Previous::Omit };
            let command = Command::Write { id: None, write };
            let Resolved::Done(base) = state.resolve(&command, &mut NoBlocks) else { panic!("no table yet") };
            assert!(state.apply(Index(at), &command, &base).is_ok());
        }
        Merge::new(state.freeze(Term(1), Bytes::new()), None, salt)
    }

    /// The values of `count` keys, with the ids from 0 on.
    fn values(count: u64, byte: u8) -> Vec<Block> {
        let mut merge = merge(1, count, byte);
        merge.separate(Separation { value_bytes_min: 1, file_bytes_max: u64::MAX, ids: 0..count });
        while merge.step(1 << 30) != Ok(MergeStep::Done) {
            while merge.take_chunk().is_some() {}
        }
        merge.take_separated()
    }

    /// The blocks of a table with `count` keys, one key per block.
    fn blocks(salt: u64, count: u64) -> Vec<Block> {
        let mut merge = merge(salt, count, 0);
        let mut file = Vec::new();
        loop {
            match merge.step(1 << 20).expect("there is no table to merge with") {
                MergeStep::Done => break,
                MergeStep::Again | MergeStep::Block(_) => {}
                MergeStep::Output => {
                    while let Some(chunk) = merge.take_output() {
                        file.extend(chunk.bytes);
                    }
                }
            }
        }
        let footer = merge.footer().expect("the merge is done").clone();
        let part = |offset: u64, len: u64| Bytes::copy_from_slice(&file[offset as usize..][..len as usize]);
        let section =
            |section: &distribkv_state::engine::table::Section| part(section.offset, section.padded_length());
        let index = TableIndex::open(footer.clone(), &section(&footer.index), &section(&footer.filter));
        let index = index.expect("the table was just written");
        let handles = (0..index.blocks()).map(|at| index.handle(at));
        handles
            .map(|handle| Block::decode(handle, part(handle.offset, u64::from(handle.length))))
            .collect::<Result<_, _>>()
            .expect("the table was just written")
    }

    #[test]
    fn used_blocks_stay_and_others_are_evicted() {
        let blocks = blocks(7, 8);
        let bytes = ClockMap::<u8>::cost(&blocks[0]);
        let cache = BlockCache::new(4 * bytes + bytes / 2);
        let pinned = Pinned::default();
        for block in &blocks {
            cache.borrow_mut().insert(SHARD, block.clone());
            let mut source = CachedBlocks::new(SHARD, &cache, &pinned);
            assert!(source.block(&blocks[0].handle()).is_some(), "the first block is used repeatedly");
            assert!(cache.borrow().bytes() <= 4 * bytes + bytes / 2, "{} bytes", cache.borrow().bytes());
        }
        assert_eq!(cache.borrow().bytes(), 4 * bytes);
        cache.borrow_mut().remove_table(7);

        assert_eq!(cache.borrow().bytes(), 0);
    }

    #[test]
    fn pinned_blocks_are_available_without_the_cache() {
        let blocks = blocks(9, 2);
        let cache = BlockCache::new(1);
        let mut pinned = Pinned::default();
        pinned.add(&blocks);
        let mut source = CachedBlocks::new(SHARD, &cache, &pinned);
        assert!(blocks.iter().all(|block| source.block(&block.handle()).is_some()));
    }

    #[test]
    fn heads_stop_at_their_share_and_give_way_to_a_smaller_cache() {
        let (blocks, cache) = (blocks(7, 200), BlockCache::new(0));
        let mut cache = cache.borrow_mut();
        cache.resize(3000, 3000);
        assert!(!cache.add_heads(7, 1, Some(&blocks[1])), "they have no gaps");
        let added = (0..200).filter(|at| cache.add_heads(7, *at, Some(&blocks[*at]))).count();
        assert!((30..100).contains(&added) && cache.bytes() >= 2000, "{added} blocks");
        cache.resize(1000, 1000);
        assert!(cache.bytes() <= 875 && (1..added).contains(&cache.heads.next_block(7)));
        cache.remove_table(7);
        assert_eq!(cache.bytes(), 0);
    }

    #[test]
    fn blocks_outrank_values() {
        let (blocks, values) = (blocks(7, 14), values(40, 1));
        let cache = BlockCache::new(18 * ClockMap::<u8>::cost(&blocks[0]));
        let mut cache = cache.borrow_mut();
        blocks.iter().chain(&values).for_each(|block| cache.insert(SHARD, block.clone()));
        assert!(blocks.iter().all(|block| cache.get(SHARD, &block.handle()).is_some()));
        assert_eq!(values.iter().filter_map(|value| cache.get(SHARD, &value.handle())).count(), 4);
    }

    #[test]
    fn values_only_leave_while_the_heap_is_full() {
        let (blocks, values) = (blocks(7, 1), values(2, 1));
        let cache = BlockCache::new(1 << 20);
        let mut cache = cache.borrow_mut();
        cache.insert(SHARD, values[0].clone());
        for is_full in [true, false] {
            cache.node_memory.simulate(if is_full { HeapPressure::Full } else { HeapPressure::Short });
            let found = [&blocks[0], &values[1]].map(|block| {
                cache.insert(SHARD, block.clone());
                cache.get(SHARD, &block.handle()).is_some()
            });
            assert_eq!(found, [true, !is_full]);
            assert!(cache.get(SHARD, &values[0].handle()).is_none());
        }
    }

    #[test]
    fn a_value_is_found_only_for_its_group_and_its_hash() {
        let (old, new, cache) = (values(1, 1).remove(0), values(1, 2).remove(0), BlockCache::new(1 << 20));
        let mut cache = cache.borrow_mut();
        cache.insert(SHARD, old.clone());
        assert_eq!(old.handle().value_id(), new.handle().value_id());
        assert!(cache.get(SHARD, &new.handle()).is_none() && cache.get(ShardId(1), &old.handle()).is_none());
        assert!(cache.get(SHARD, &old.handle()).is_some());
        assert_eq!(cache.sweep_values(SHARD, 0, 10, |_| false), None);
        assert_eq!(cache.bytes(), 0);
    }
}
