//! The memory plan: every limit that follows from the memory of a node. Pure.
//!
//! The limits for data and for clients add up to more than that memory, because few loads reach them all. If
//! one does, the heap exceeds [`MemoryPlan::heap_short`], and the caches give way.

/// A core with data gets at least this much for its cache, its bulk deletes and its log's queue.
pub const CACHE_BYTES_MIN: usize = 8 << 20;
pub const BULK_BYTES_MIN: usize = 2 << 20;
pub const LOG_QUEUE_BYTES_MIN: usize = 8 << 20;
/// Every core gets at least this much for its bytes in flight, and for the events of its watchers.
pub const IN_FLIGHT_BYTES_MIN: usize = 32 << 20;
pub const EVENT_BYTES_MIN: usize = 8 << 20;
/// Every keyspace gets at least this much for its leases.
pub const LEASE_BYTES_MIN: usize = 32 << 10;

/// The limits of a node, in bytes. Nothing is allocated in advance.
#[derive(Clone, Copy, Debug)]
pub struct MemoryPlan {
    /// The budget for data. The caches get what its other uses leave.
    pub data: usize,
    /// Memtables are flushed at this sum. Applying waits at `unflushed`, which includes the frozen ones.
    pub memtables: usize,
    pub unflushed: usize,
    /// The changes that a busy shard gathers before a flush.
    pub busy_memtable: usize,
    pub bulk_deletes: usize,
    pub recent_entries: usize,
    /// The unwritten entries of followers.
    pub log_queues: usize,
    pub leases: usize,
    pub waits_for_keys: usize,
    pub stored_answers: usize,
    /// The most that the caches leave to unread answers. These may share one value, and then take far less.
    pub unread_answers: usize,
    /// The indexes of small blocks. Larger shards write large blocks.
    pub small_indexes: usize,
    /// For one core: its event windows, and the views of its pinned readers.
    pub event_windows: usize,
    pub views: usize,
    /// The cache of a restore that replays a log.
    pub replay_cache: usize,

    /// One core serves a connection, so these two pools are not divided among the cores.
    pub large_answers: usize,
    pub long_calls: usize,
    pub in_flight: usize,
    pub watch_events: usize,
    /// The number of connections. An idle one with TLS takes about a quarter of its part.
    pub connections: usize,

    /// Whether kept memory and huge pages could take the process beyond its memory.
    pub is_small: bool,
    /// The heap above which the caches shrink, and the one above which it is almost full.
    pub heap_short: usize,
    pub heap_full: usize,
    /// The resident memory above which kept memory is returned.
    pub resident: usize,
    pub prefaulted: usize,
}

impl MemoryPlan {
    /// The plan of a node that may use `memory_bytes` in all, and asks to prefault `heap_ready_bytes`.
    #[must_use]
    pub fn new(memory_bytes: u64, heap_ready_bytes: u64) -> Self {
        let memory = usize::try_from(memory_bytes).unwrap_or(usize::MAX);
        // The other half is for requests, logs and the allocator.
        let data = memory / 2;
        let is_small = heap_ready_bytes == 0 && memory < 1 << 30;
        let heap_short = memory / 8 * if is_small { 5 } else { 6 };
        Self {
            data,
            memtables: data / 4,
            unflushed: data.max(96 << 20),
            busy_memtable: memory / 128,
            bulk_deletes: data / 8,
            recent_entries: data / 8,
            log_queues: data / 8,
            leases: data / 2,
            waits_for_keys: data / 8,
            stored_answers: data / 8,
            unread_answers: data / 4,
            small_indexes: data / 8,
            event_windows: data / 8,
            views: (data / 2).max(128 << 20),
            replay_cache: (memory / 4).min(1 << 30),

            large_answers: (memory / 4).min(4 << 30),
            long_calls: (memory / 8).min(2 << 30),
            in_flight: memory / 8,
            watch_events: memory / 16,
            connections: memory / (64 << 10),

            is_small,
            heap_short,
            // The minimums allow a heap of this size, whatever the memory.
            heap_full: (heap_short + memory / 8).max(192 << 20),
            resident: memory / 4 * 3,
            prefaulted: (memory / 8).min(heap_ready_bytes as usize),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_caches_of_a_small_node_shrink_earlier() {
        let heap_mib = |memory_mib: u64, ready_mib: u64| {
            let plan = MemoryPlan::new(memory_mib << 20, ready_mib << 20);
            [plan.heap_short, plan.heap_full, plan.prefaulted].map(|bytes| bytes >> 20)
        };
        assert_eq!(heap_mib(64, 0), [40, 192, 0]);
        assert_eq!(heap_mib(512, 0), [320, 384, 0]);
        assert_eq!(heap_mib(512, 100), [384, 448, 64]);
        assert_eq!(heap_mib(1024, 0), [768, 896, 0]);
    }
}
