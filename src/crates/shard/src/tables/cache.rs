//! The block cache of a core: verified blocks of tables in memory. A request pins the blocks that it needs
//! until it is served.
//!
//! Eviction uses the clock algorithm: a block that was used since the hand last passed it is kept for another
//! round. This costs one flag per use, and a single scan does not evict the blocks that are read repeatedly.
//!
//! Every change to a key of a newly installed table would have to wait for the disk if none of its blocks
//! were cached. So blocks of a table are inserted while the table is still being written
//! (`BlockCache::insert_prefetched`).
//!
//! Invariants:
//! - The cached blocks take at most `bytes_max` bytes, except for a single larger block.
//! - Every block was verified before it was inserted.
//!
//! Each core has one cache, shared by its replicas. It does not read files.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use distribkv_env::metrics::{Metric, Readings};
use distribkv_state::engine::BlockSource;
use distribkv_state::engine::table::{Block, BlockHandle};

/// The block cache of a core.
pub struct BlockCache {
    blocks: BTreeMap<BlockHandle, Cached>,
    /// Every cached block once, in the order in which the clock hand passes them. Handles of removed blocks
    /// may remain.
    order: VecDeque<BlockHandle>,
    bytes: usize,
    bytes_max: usize,
    hits: u64,
    misses: u64,
}

struct Cached {
    block: Block,
    was_used: bool,
}

/// A block cache shared by replicas.
pub type SharedCache = Rc<RefCell<BlockCache>>;

impl BlockCache {
    pub fn new(bytes_max: usize) -> SharedCache {
        let (blocks, order) = (BTreeMap::new(), VecDeque::new());
        Rc::new(RefCell::new(Self { blocks, order, bytes: 0, bytes_max, hits: 0, misses: 0 }))
    }

    /// Inserts a block, and evicts others if the cache is full.
    pub fn insert(&mut self, block: Block) {
        self.add(block, false);
    }

    /// Inserts a block of a table that is not installed yet. It counts as used, so it survives the first pass
    /// of the clock hand.
    pub(crate) fn insert_prefetched(&mut self, block: Block) {
        self.add(block, true);
    }

    fn add(&mut self, block: Block, was_used: bool) {
        let (handle, bytes) = (block.handle(), block.memory_bytes());
        if self.blocks.insert(handle, Cached { block, was_used }).is_none() {
            self.order.push_back(handle);
            self.bytes += bytes;
        }
        while self.bytes > self.bytes_max && self.order.len() > 1 {
            self.advance_hand();
        }
        let (order, blocks) = (self.order.len(), self.blocks.len());
        assert!(order >= blocks, "{blocks} blocks are cached, but only {order} can be evicted");
    }

    /// Whether `bytes` more fit without an eviction.
    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        self.bytes.saturating_add(bytes) <= self.bytes_max
    }

    /// Returns a cached block without marking it as used.
    pub(crate) fn peek(&self, handle: &BlockHandle) -> Option<Block> {
        self.blocks.get(handle).map(|cached| cached.block.clone())
    }

    /// Removes the blocks of a table that was replaced.
    pub fn remove_table(&mut self, salt: u64) {
        while self.remove_some(salt, usize::MAX) {}
    }

    /// Removes up to `count` blocks of a table that was replaced. Returns whether more may remain.
    pub(crate) fn remove_some(&mut self, salt: u64, count: usize) -> bool {
        let (first, last) = (
            BlockHandle { table: salt, offset: 0, length: 0 },
            BlockHandle { table: salt, offset: u64::MAX, length: u32::MAX },
        );
        let of_table = self.blocks.range(first..=last).map(|(handle, _)| *handle);
        let removed: Vec<BlockHandle> = of_table.take(count).collect();
        for handle in &removed {
            self.remove(handle);
        }
        let has_more = removed.len() == count;
        if !has_more {
            self.order.retain(|handle| handle.table != salt);
        }
        has_more
    }

    /// Adds the metrics of this cache to a scrape.
    pub(crate) fn measure(&self, readings: &mut Readings) {
        readings.add(Metric::CacheBytes, &[], self.bytes as u64);
        readings.add(Metric::CacheLimitBytes, &[], self.bytes_max as u64);
        readings.add(Metric::CacheHits, &[], self.hits);
        readings.add(Metric::CacheMisses, &[], self.misses);
    }

    fn get(&mut self, handle: &BlockHandle) -> Option<Block> {
        let Some(cached) = self.blocks.get_mut(handle) else {
            self.misses += 1;
            return None;
        };
        self.hits += 1;
        cached.was_used = true;
        Some(cached.block.clone())
    }

    /// Moves the clock hand past one block: evicts it, or keeps it for another round if it was used.
    fn advance_hand(&mut self) {
        let Some(handle) = self.order.pop_front() else { return };
        let was_used = self.blocks.get_mut(&handle).is_some_and(|block| std::mem::take(&mut block.was_used));
        if was_used {
            self.order.push_back(handle);
        } else {
            self.remove(&handle);
        }
    }

    fn remove(&mut self, handle: &BlockHandle) {
        if let Some(cached) = self.blocks.remove(handle) {
            let bytes = cached.block.memory_bytes();
            assert!(self.bytes >= bytes, "removed a block of {bytes} bytes, only {} are cached", self.bytes);
            self.bytes -= bytes;
        }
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
}

/// The blocks available to the state machine for one request: its pinned blocks, then the cache.
pub struct CachedBlocks<'a> {
    pub cache: &'a SharedCache,
    pub pinned: &'a Pinned,
}

impl BlockSource for CachedBlocks<'_> {
    fn block(&mut self, handle: &BlockHandle) -> Option<Block> {
        self.pinned.0.get(handle).cloned().or_else(|| self.cache.borrow_mut().get(handle))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use distribkv_base::ids::{Index, ShardId, Term};
    use distribkv_state::engine::table::TableIndex;
    use distribkv_state::engine::{Merge, MergeStep, NoBlocks};
    use distribkv_state::kv::{Command, Config, Limits, Previous, Resolved, State, Write};

    use super::*;

    /// The blocks of a table with `count` keys, one key per block.
    fn blocks(salt: u64, count: u64) -> Vec<Block> {
        let mut state = State::new(Config::new(ShardId(0), Limits::DEFAULT));
        for at in 1..=count {
            let (key, value) = (Bytes::from(format!("{at:04}")), Bytes::from(vec![0; 20_000]));
            let write = Write::Put { key, value, if_mod_revision: None, return_previous: Previous::Omit };
            let command = Command::Write { id: None, write };
            let Resolved::Done(base) = state.resolve(&command, &mut NoBlocks) else { panic!("no table yet") };
            assert!(state.apply(Index(at), &command, &base).is_ok());
        }
        let mut merge = Merge::new(state.freeze(Term(1), Bytes::new()), None, salt);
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
        let bytes = blocks[0].memory_bytes();
        let cache = BlockCache::new(4 * bytes + bytes / 2);
        let pinned = Pinned::default();
        for block in &blocks {
            cache.borrow_mut().insert(block.clone());
            let mut source = CachedBlocks { cache: &cache, pinned: &pinned };
            assert!(source.block(&blocks[0].handle()).is_some(), "the first block is used repeatedly");
            assert!(cache.borrow().bytes <= 4 * bytes + bytes / 2, "{} bytes", cache.borrow().bytes);
        }
        assert_eq!(cache.borrow().blocks.len(), 4);
        cache.borrow_mut().remove_table(7);
        assert!(cache.borrow().blocks.is_empty() && cache.borrow().order.is_empty());
        assert_eq!(cache.borrow().bytes, 0);
    }

    #[test]
    fn pinned_blocks_are_available_without_the_cache() {
        let blocks = blocks(9, 2);
        let cache = BlockCache::new(1);
        let mut pinned = Pinned::default();
        pinned.add(&blocks);
        let mut source = CachedBlocks { cache: &cache, pinned: &pinned };
        assert!(blocks.iter().all(|block| source.block(&block.handle()).is_some()));
    }
}
