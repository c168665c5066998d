//! The memory that a node uses for its data: memtables, event windows, indexes and caches.
//!
//! One core owns the etcd keyspace, so cores do not get equal parts. Each takes what the others leave, and is
//! only guaranteed an equal part. Its cache gets what remains after its other uses. The cores publish their
//! use several times a second, so the limit can be exceeded by the growth in that time.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use distribkv_base::ids::CoreId;

/// The budget of a node, shared by its cores.
#[derive(Clone, Debug)]
pub struct MemoryBudget {
    bytes: usize,
    /// The use of each core.
    used: Arc<[AtomicUsize]>,
}

impl MemoryBudget {
    /// The budget of a node that may use this much memory in all. It is half of it: the rest is for requests,
    /// logs and the allocator.
    #[must_use]
    pub fn of_node(memory_bytes: u64, cores: u32) -> Self {
        let bytes = usize::try_from(memory_bytes / 2).unwrap_or(usize::MAX);
        Self { bytes, used: (0..cores).map(|_| AtomicUsize::new(0)).collect() }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Publishes the use of a core. Returns the most that it may use.
    pub(crate) fn claim(&self, core: CoreId, used: usize) -> usize {
        self.used[core.0 as usize].store(used, Ordering::Relaxed);
        let total: usize = self.used.iter().map(|used| used.load(Ordering::Relaxed)).sum();
        self.bytes.saturating_sub(total.saturating_sub(used)).max(self.bytes / self.used.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_core_takes_what_the_others_leave_and_gives_back_their_equal_part() {
        let budget = MemoryBudget::of_node(2000, 2);
        assert_eq!(budget.claim(CoreId(1), 100), 1000);
        assert_eq!(budget.claim(CoreId(0), 900), 900);
        assert_eq!(budget.claim(CoreId(1), 400), 500);
        assert_eq!(budget.claim(CoreId(0), 900), 600);
    }
}
