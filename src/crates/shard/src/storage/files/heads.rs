//! The [heads](distribkv_state::engine::RunHeads) of a core's runs. They take their memory from the cache.
//!
//! Heads are added while they take less than two thirds of it. The cache shrinks whenever the memtables grow,
//! and heads are slow to read again. So they are dropped only above seven eighths.

use std::collections::BTreeMap;

use distribkv_base::planted::Planted;
use distribkv_state::engine::SharedHeads;
use distribkv_state::engine::table::Block;

#[derive(Default)]
pub(crate) struct Heads {
    /// By salt, including the runs that are being written.
    runs: BTreeMap<u64, SharedHeads>,
    bytes: usize,
    /// The size from which none are added.
    bytes_max: usize,
    /// Whether some were dropped since the reader's last check.
    pub(crate) were_dropped: bool,
    /// The lookups since the start that needed the disk for lack of a head.
    pub(crate) misses: u64,
}

impl Heads {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The bytes that can still be added.
    pub(crate) fn room(&self) -> usize {
        self.bytes_max.saturating_sub(self.bytes)
    }

    pub(crate) fn of_run(&self, salt: u64) -> Option<SharedHeads> {
        self.runs.get(&salt).cloned()
    }

    /// The number of the block that a run continues with.
    pub(crate) fn next_block(&self, salt: u64) -> usize {
        self.runs.get(&salt).map_or(0, |run| run.borrow().blocks())
    }

    /// Adds the block with this number, if it is the next one of its run and there is room. `None` skips it.
    /// Returns whether it has heads now.
    pub(crate) fn add(&mut self, salt: u64, number: usize, block: Option<&Block>, planted: Planted) -> bool {
        if self.room() == 0 || number != self.next_block(salt) {
            return false;
        }
        let mut run = self.runs.entry(salt).or_default().borrow_mut();
        let before = run.memory_bytes();
        let has_heads = block.is_some_and(|block| run.push(block, planted));
        if block.is_none() {
            run.skip();
        }
        self.bytes += run.memory_bytes() - before;
        has_heads
    }

    pub(super) fn remove(&mut self, salt: u64) {
        self.bytes -= self.runs.remove(&salt).map_or(0, |run| run.borrow().memory_bytes());
    }

    /// Follows the size of the cache. The largest run gives way first, because most of the tuples that newer
    /// ones hide are there.
    pub(super) fn resize(&mut self, cache_bytes: usize) {
        self.bytes_max = cache_bytes / 3 * 2;
        let kept_max = cache_bytes / 8 * 7;
        while self.bytes > kept_max
            && let Some(largest) = self.runs.values().max_by_key(|run| run.borrow().memory_bytes())
        {
            let mut largest = largest.borrow_mut();
            let of_others = self.bytes - largest.memory_bytes();
            largest.truncate(kept_max.saturating_sub(of_others));
            self.bytes = of_others + largest.memory_bytes();
            self.were_dropped = true;
        }
    }
}
