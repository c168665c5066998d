//! The memory plan: every limit that follows from the memory of a node. Pure.
//!
//! The limits for data and for clients add up to more than that memory, because few loads reach them all. The
//! [node](crate::node_memory) counts both, and the caches give way before their sum reaches
//! [`MemoryPlan::heap_short`].

/// This many cores get the full minimum of memory and disk space for their groups. More cores divide the sum.
pub const FULL_SHARES: u32 = 8;
/// A core with data gets at least this much for its cache, its recent entries and its event windows.
pub const CACHE_BYTES_MIN: usize = 8 << 20;
pub const RECENT_BYTES_MIN: usize = 8 << 20;
pub const WINDOW_BYTES_MIN: usize = 16 << 20;
/// Every core gets at least this much for its bytes in flight.
pub const IN_FLIGHT_BYTES_MIN: usize = 32 << 20;
/// Every keyspace gets at least this much for its leases.
pub const LEASE_BYTES_MIN: usize = 32 << 10;

/// The limits of a node, in bytes. Nothing is allocated in advance.
#[derive(Clone, Copy, Debug)]
pub struct MemoryPlan {
    /// The budget for data. The caches get what its other uses leave.
    pub data: usize,
    /// The changes that a busy shard gathers before a flush.
    pub busy_memtable: usize,
    pub leases: usize,
    pub waits_for_keys: usize,
    pub stored_answers: usize,
    /// The most that the caches leave to unread answers. These may share one value, and then take far less.
    pub unread_answers: usize,
    /// The indexes of small blocks. Larger shards write large blocks.
    pub small_indexes: usize,
    /// The cache of a restore that replays a log.
    pub replay_cache: usize,

    /// One core serves a connection, so these three pools are not divided among the cores.
    pub large_answers: usize,
    pub long_calls: usize,
    /// The tasks of other calls need no room in their pool until clients take this much.
    pub tasks: usize,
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

/// The limits of one core with groups, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct CorePlan {
    pub bulk_deletes: usize,
    pub recent_entries: usize,
    /// The unwritten entries of followers.
    pub log_queue: usize,
    pub windows_min: usize,
    pub windows_max: usize,
    /// The views of pinned readers.
    pub views: usize,
    pub cache_min: usize,
}

impl Default for MemoryPlan {
    /// For a component that runs without a node. Its settings limit all but the waits.
    fn default() -> Self {
        Self { waits_for_keys: 64 << 20, ..Self::new(1 << 50, 0) }
    }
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
            busy_memtable: memory / 128,
            leases: data / 2,
            waits_for_keys: data / 8,
            stored_answers: data / 8,
            unread_answers: data / 4,
            small_indexes: data / 8,
            replay_cache: (memory / 4).min(1 << 30),

            large_answers: (memory / 4).min(4 << 30),
            long_calls: (memory / 8).min(2 << 30),
            tasks: memory / 8,
            connections: memory / (64 << 10),

            is_small,
            heap_short,
            // The minimums allow a heap of this size, whatever the memory.
            heap_full: (heap_short + memory / 8).max(192 << 20),
            resident: memory / 4 * 3,
            prefaulted: (memory / 8).min(heap_ready_bytes as usize),
        }
    }

    /// The limit of the changes that no table contains, if a group flushes at `memtable_bytes`. Many shards
    /// fill the queues and read caches of the lanes while they catch up, so a small node leaves room for
    /// those.
    #[must_use]
    pub fn changes(&self, memtable_bytes: usize, has_many_shards: bool) -> usize {
        let bytes = self.data.max(memtable_bytes.saturating_mul(4).min(96 << 20));
        if has_many_shards { bytes.saturating_sub(64 << 20).max(bytes.min(48 << 20)) } else { bytes }
    }

    /// The bytes in flight of each core.
    #[must_use]
    pub fn in_flight(&self, cores: usize) -> usize {
        (self.data / 4 / cores).clamp(IN_FLIGHT_BYTES_MIN, 256 << 20)
    }

    /// The events for the watchers of each core.
    #[must_use]
    pub fn watch_events(&self, cores: usize) -> usize {
        (self.data / 8 / cores).clamp(8 << 20, 256 << 20)
    }

    /// The limits of each of the `cores` with groups, of which `busy_cores` have data.
    #[must_use]
    pub fn core(&self, cores: usize, busy_cores: usize, memtable_bytes: usize) -> CorePlan {
        let full = FULL_SHARES as usize;
        let scaled = |bytes: usize| if busy_cores > full { bytes.div_ceil(busy_cores) * full } else { bytes };
        let eighth = self.data / 8;
        CorePlan {
            bulk_deletes: (eighth / cores).max(scaled(2 << 20)),
            recent_entries: (eighth / cores).max(scaled(RECENT_BYTES_MIN)),
            log_queue: (eighth / cores).max(8 << 20),
            // Small settings keep the windows small, so that values are collected with little data.
            windows_min: scaled(WINDOW_BYTES_MIN.min(memtable_bytes)),
            windows_max: scaled(eighth),
            views: scaled((self.data / 2).max(128 << 20)),
            cache_min: scaled(CACHE_BYTES_MIN),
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

    #[test]
    fn a_small_node_has_room_for_three_memtables_unless_its_logs_need_it() {
        let mib = |memory_mib: u64, has_many_shards| {
            MemoryPlan::new(memory_mib << 20, 0).changes(32 << 20, has_many_shards) >> 20
        };
        assert_eq!([64, 256, 4096].map(|memory| mib(memory, false)), [96, 128, 2048]);
        assert_eq!([64, 256, 4096].map(|memory| mib(memory, true)), [48, 64, 1984]);
    }

    #[test]
    fn more_than_eight_busy_cores_divide_the_memory_of_eight() {
        let sums = |memory_mib: u64, busy: usize| {
            let it = MemoryPlan::new(memory_mib << 20, 0).core(busy, busy, 32 << 20);
            [it.bulk_deletes, it.recent_entries, it.windows_min, it.cache_min, it.windows_max, it.views]
                .map(|bytes| (bytes * busy + (1 << 19)) >> 20)
        };
        assert_eq!(sums(512, 1), [32, 32, 16, 8, 32, 128]);
        assert_eq!(sums(512, 8), [32, 64, 128, 64, 256, 1024]);
        assert_eq!(sums(4096, 8), [256, 256, 128, 64, 2048, 8192]);
        for memory_mib in [128, 512, 4096, 65_536] {
            for busy in 9..=64 {
                assert_eq!(sums(memory_mib, busy), sums(memory_mib, 8), "{memory_mib} MiB, {busy} cores");
            }
        }
    }
}
