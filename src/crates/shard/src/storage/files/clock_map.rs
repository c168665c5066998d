//! A map of cached blocks that evicts by the clock algorithm: a block that was used since the hand last
//! passed it is kept for another round. This costs one flag per use, and a single scan does not evict the
//! blocks that are read repeatedly. The hand moves in the order of the keys. Lookups use hash maps, because
//! each level of a tree would cost a cache miss.

use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher as _, Hash};
use std::ops::{Bound, RangeBounds};

use distribkv_state::engine::table::Block;
use foldhash::quality::FixedState;

/// The memory of an entry in the tree and the map.
const ENTRY_BYTES: usize = 112;
/// The number of hash maps. A single one would block the core while it grows.
const PARTS: usize = 64;
/// The most used blocks that the hand passes for one eviction.
const PASSED_MAX: usize = 64;

/// Blocks by key, with their total size.
pub(super) struct ClockMap<K> {
    parts: Vec<HashMap<K, Cached, FixedState>>,
    keys: BTreeSet<K>,
    /// The last key that the hand has passed.
    hand: Option<K>,
    bytes: usize,
}

struct Cached {
    block: Block,
    /// Since the hand last passed it.
    was_used: bool,
    /// Whether a request has ever needed it.
    was_read: bool,
}

impl<K: Ord + Copy + Hash> ClockMap<K> {
    pub(super) fn new() -> Self {
        let parts = (0..PARTS).map(|_| HashMap::default()).collect();
        Self { parts, keys: BTreeSet::new(), hand: None, bytes: 0 }
    }

    /// The memory that a block takes in the map.
    pub(super) fn cost(block: &Block) -> usize {
        ENTRY_BYTES + block.memory_bytes()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// A block that `is_prefetched` counts as used, so it survives the first pass of the hand.
    pub(super) fn insert(&mut self, key: K, block: Block, is_prefetched: bool) {
        self.bytes += Self::cost(&block);
        self.keys.insert(key);
        let cached = Cached { block, was_used: is_prefetched, was_read: !is_prefetched };
        self.bytes -= self.parts[part_of(&key)].insert(key, cached).map_or(0, |old| Self::cost(&old.block));
    }

    /// Returns a block that `is_wanted`, and marks it as used.
    pub(super) fn get(&mut self, key: &K, is_wanted: impl FnOnce(&Block) -> bool) -> Option<Block> {
        let cached = self.parts[part_of(key)].get_mut(key).filter(|cached| is_wanted(&cached.block))?;
        (cached.was_used, cached.was_read) = (true, true);
        Some(cached.block.clone())
    }

    /// Returns a block without marking it as used.
    pub(super) fn peek(&self, key: &K) -> Option<&Block> {
        self.parts[part_of(key)].get(key).map(|cached| &cached.block)
    }

    pub(super) fn was_read(&self, key: &K) -> bool {
        self.parts[part_of(key)].get(key).is_some_and(|cached| cached.was_read)
    }

    pub(super) fn remove(&mut self, key: &K) {
        if let Some(Cached { block, .. }) = self.parts[part_of(key)].remove(key) {
            self.keys.remove(key);
            self.bytes -= Self::cost(&block);
        }
    }

    /// Visits up to `count` keys of a range, and removes those that are not kept. Returns the last visited
    /// key if more may follow.
    pub(super) fn sweep(
        &mut self,
        keys: impl RangeBounds<K>,
        count: usize,
        is_kept: impl Fn(&K) -> bool,
    ) -> Option<K> {
        let visited: Vec<K> = self.keys.range(keys).take(count).copied().collect();
        for key in visited.iter().filter(|key| !is_kept(key)) {
            self.remove(key);
        }
        if visited.len() == count { visited.last().copied() } else { None }
    }

    /// Evicts one block. Returns false if there is none.
    pub(super) fn evict(&mut self) -> bool {
        let mut passed = 0;
        while !self.keys.is_empty() {
            let after = (self.hand.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
            let unused = self.keys.range(after).copied().find(|key| {
                let Cached { was_used, .. } =
                    self.parts[part_of(key)].get_mut(key).expect("each key has a block");
                passed += 1;
                !std::mem::take(was_used) || passed > PASSED_MAX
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

/// A map uses the lowest and the highest bits of the hash.
fn part_of(key: &impl Hash) -> usize {
    (FixedState::default().hash_one(key) >> 32) as usize % PARTS
}
