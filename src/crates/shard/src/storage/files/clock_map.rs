//! A map of cached blocks that evicts by the clock algorithm: a block that was used since the hand last
//! passed it is kept for another round. This costs one flag per use, and a single scan does not evict the
//! blocks that are read repeatedly. The hand moves in the order of the keys, so no second structure is
//! needed.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};

use distribkv_state::engine::table::Block;

/// The memory of an entry in the tree.
const ENTRY_BYTES: usize = 64;
/// The most used blocks that the hand passes for one eviction.
const PASSED_MAX: usize = 64;

/// Blocks by key, with their total size.
pub(super) struct ClockMap<K> {
    /// Each block, and whether it was used.
    blocks: BTreeMap<K, (Block, bool)>,
    /// The last key that the hand has passed.
    hand: Option<K>,
    bytes: usize,
    pub(super) hits: u64,
    pub(super) misses: u64,
}

impl<K: Ord + Copy> ClockMap<K> {
    pub(super) fn new() -> Self {
        Self { blocks: BTreeMap::new(), hand: None, bytes: 0, hits: 0, misses: 0 }
    }

    /// The memory that a block takes in the map.
    pub(super) fn cost(block: &Block) -> usize {
        ENTRY_BYTES + block.memory_bytes()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn insert(&mut self, key: K, block: Block, was_used: bool) {
        self.bytes += Self::cost(&block);
        self.bytes -= self.blocks.insert(key, (block, was_used)).map_or(0, |(old, _)| Self::cost(&old));
    }

    /// Returns a block that `is_wanted`, and marks it as used.
    pub(super) fn get(&mut self, key: &K, is_wanted: impl FnOnce(&Block) -> bool) -> Option<Block> {
        let Some((block, was_used)) = self.blocks.get_mut(key).filter(|(block, _)| is_wanted(block)) else {
            self.misses += 1;
            return None;
        };
        (self.hits, *was_used) = (self.hits + 1, true);
        Some(block.clone())
    }

    /// Returns a block without marking it as used.
    pub(super) fn peek(&self, key: &K) -> Option<&Block> {
        self.blocks.get(key).map(|(block, _)| block)
    }

    pub(super) fn remove(&mut self, key: &K) {
        self.bytes -= self.blocks.remove(key).map_or(0, |(block, _)| Self::cost(&block));
    }

    /// Visits up to `count` keys of a range, and removes those that are not kept. Returns the last visited
    /// key if more may follow.
    pub(super) fn sweep(
        &mut self,
        keys: impl RangeBounds<K>,
        count: usize,
        is_kept: impl Fn(&K) -> bool,
    ) -> Option<K> {
        let visited: Vec<K> = self.blocks.range(keys).take(count).map(|(key, _)| *key).collect();
        for key in visited.iter().filter(|key| !is_kept(key)) {
            self.remove(key);
        }
        if visited.len() == count { visited.last().copied() } else { None }
    }

    /// Evicts one block. Returns false if there is none.
    pub(super) fn evict(&mut self) -> bool {
        let mut passed = 0;
        while !self.blocks.is_empty() {
            let after = (self.hand.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
            let unused = self.blocks.range_mut(after).find_map(|(key, (_, was_used))| {
                passed += 1;
                (!std::mem::take(was_used) || passed > PASSED_MAX).then_some(*key)
            });
            self.hand = unused;
            if let Some(key) = unused {
                self.remove(&key);
                return true;
            }
        }
        false
    }
}
