//! The one count of the memory that a node has in use, and the pressure on its heap.
//!
//! Each user of memory holds a [`MemoryClaim`], and compares the sum of its [`Use`] with the node's
//! [`MemoryPlan`]. The caches get the rest. The allocator and small buffers claim nothing, so a thread of the
//! server also measures the heap. The simulator invents that measurement.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering::Relaxed};

use crate::memory::MemoryPlan;

/// At each measurement of the heap, the caches regain this fraction of its room.
const REGROWTH_DIVISOR: usize = 16;

/// A sum of the node, in bytes unless it is a number.
#[derive(Clone, Copy, Debug)]
pub enum Use {
    /// All that the cores keep for their groups. The next seven are parts of it.
    Data,
    /// The bytes by which the caches can shrink.
    Caches,
    /// Memtables, frozen ones, and the reservations of heavy entries.
    Changes,
    /// The same without the part that each group may always use.
    ExcessChanges,
    Memtables,
    Leases,
    Waits,
    /// The stored answers beyond the shares of their shards.
    ExcessAnswers,
    /// Bytes in flight, large answers and long-lived calls.
    Clients,
    /// Answers that are not encoded yet. They keep their values even if the cache evicts them.
    UnreadAnswers,
    /// The number of groups that have excess changes and cannot flush.
    StuckGroups,
    CoresWithData,
}

/// Each level also has the effects of the lower ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeapPressure {
    Normal,
    /// The caches shrink, and followers drop their unapplied entries.
    Short,
    /// A burst has outrun the caches. They take no further value, long unread answers are dropped, and a
    /// created keyspace that holds much gets nothing more.
    Full,
}

/// Cloning is cheap: it is a handle.
#[derive(Clone, Debug, Default)]
pub struct NodeMemory(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    plan: MemoryPlan,
    sums: [Sum; Use::CoresWithData as usize + 1],
    pressure: AtomicU8,
    /// The part of the budget for data that the rest of the heap needs.
    withheld: AtomicUsize,
    keyspaces: AtomicUsize,
}

/// It has its own cache line, because all cores write some sums, and read others for each entry.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Sum(AtomicUsize);

impl NodeMemory {
    #[must_use]
    pub fn new(plan: MemoryPlan) -> Self {
        Self(Arc::new(Shared { plan, ..Shared::default() }))
    }

    #[must_use]
    pub fn plan(&self) -> &MemoryPlan {
        &self.0.plan
    }

    /// The number of created keyspaces, which the size of an empty node depends on.
    #[must_use]
    pub fn keyspaces(&self) -> &AtomicUsize {
        &self.0.keyspaces
    }

    /// An empty claim.
    #[must_use]
    pub fn claim(&self, kind: Use) -> MemoryClaim {
        MemoryClaim { node_memory: self.clone(), kind, amount: Cell::new(0) }
    }

    #[inline]
    #[must_use]
    pub fn sum(&self, kind: Use) -> usize {
        self.0.sums[kind as usize].0.load(Relaxed)
    }

    /// The budget for data, without the part that clients and the rest of the heap need.
    #[must_use]
    pub fn data_bytes_max(&self) -> usize {
        let MemoryPlan { data, heap_short, unread_answers, .. } = self.0.plan;
        let unread = self.sum(Use::UnreadAnswers).min(unread_answers);
        let of_clients = self.sum(Use::Clients).saturating_sub(heap_short - data);
        // The measured heap includes both.
        data.saturating_sub(self.0.withheld.load(Relaxed).max(unread + of_clients))
    }

    /// Whether the pressure has at least this level.
    #[inline]
    #[must_use]
    pub fn is(&self, level: HeapPressure) -> bool {
        self.0.pressure.load(Relaxed) >= level as u8
    }

    /// Sets the pressure of a heap of this size. The caches shrink by its excess, or grow back into its room.
    pub fn follow_heap(&self, heap_bytes: usize) {
        let MemoryPlan { data, heap_short, heap_full, .. } = self.0.plan;
        let before = self.0.withheld.load(Relaxed);
        let withheld = if heap_bytes > heap_short {
            before.max(data.saturating_sub(self.sum(Use::Data)) + heap_bytes - heap_short)
        } else {
            before.saturating_sub((heap_short - heap_bytes) / REGROWTH_DIVISOR)
        };
        let level = match withheld {
            0 => HeapPressure::Normal,
            _ if heap_bytes > heap_full => HeapPressure::Full,
            _ => HeapPressure::Short,
        };
        self.0.withheld.store(withheld.min(data), Relaxed);
        self.0.pressure.store(level as u8, Relaxed);
    }

    /// Reports sizes of the heap until the pressure has this level. For tests.
    pub fn simulate(&self, level: HeapPressure) {
        match level {
            HeapPressure::Normal => {
                while self.is(HeapPressure::Short) {
                    self.follow_heap(0);
                }
            }
            HeapPressure::Short => self.follow_heap(self.0.plan.heap_short + 1),
            HeapPressure::Full => self.follow_heap(self.0.plan.heap_full + 1),
        }
    }
}

/// One summand of a [`Use`], until this value is dropped.
#[derive(Debug)]
pub struct MemoryClaim {
    node_memory: NodeMemory,
    kind: Use,
    amount: Cell<usize>,
}

impl MemoryClaim {
    #[inline]
    pub fn get(&self) -> usize {
        self.amount.get()
    }

    /// All cores write the sum, so a hot path rounds the amount.
    #[inline]
    pub fn set(&self, amount: usize) {
        let before = self.amount.replace(amount);
        if amount != before {
            self.node_memory.0.sums[self.kind as usize].0.fetch_add(amount.wrapping_sub(before), Relaxed);
        }
    }

    pub fn of_others(&self) -> usize {
        self.node_memory.sum(self.kind) - self.get()
    }

    #[inline]
    pub fn node_memory(&self) -> &NodeMemory {
        &self.node_memory
    }
}

impl Drop for MemoryClaim {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_and_unread_answers_shrink_the_budget_for_data() {
        let node_memory = NodeMemory::new(MemoryPlan::new(2000, 0));
        let cases =
            [(0, 100, 900), (0, 5000, 750), (250, 0, 1000), (400, 100, 750), (5000, 0, 0), (0, 0, 1000)];
        for (client_bytes, unread_bytes, expected) in cases {
            let (clients, unread) = (node_memory.claim(Use::Clients), node_memory.claim(Use::UnreadAnswers));
            clients.set(client_bytes);
            unread.set(unread_bytes);
            assert_eq!(node_memory.data_bytes_max(), expected);
        }
    }

    #[test]
    fn the_budget_shrinks_by_the_excess_of_the_heap_and_grows_back() {
        let node_memory = NodeMemory::new(MemoryPlan::new(2000, 0));
        let data = node_memory.claim(Use::Data);
        data.set(800);
        let follow = |heap_bytes| {
            node_memory.follow_heap(heap_bytes);
            (
                node_memory.data_bytes_max(),
                [HeapPressure::Short, HeapPressure::Full].map(|level| node_memory.is(level)),
            )
        };
        assert_eq!(follow(1250), (1000, [false, false]));
        assert_eq!(follow(1350), (700, [true, false]));
        assert_eq!(follow(1350), (700, [true, false]));
        assert_eq!(follow(1090), (710, [true, false]));
        assert_eq!(follow(node_memory.plan().heap_full + 1), (0, [true, true]));
        assert_eq!(follow(0), (78, [true, false]));
    }
}
