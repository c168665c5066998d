//! The memory that a node may need with its settings.

use distribkv_base::memory::{self, MemoryPlan};
use distribkv_cluster::config::Settings;

/// The memory of an idle process.
const PROCESS_BYTES: u64 = 32 << 20;
/// The read batches of each further lane.
const LANE_BYTES: u64 = 16 << 20;
const RECENT_BYTES: u64 = memory::RECENT_BYTES_MIN as u64;
pub(super) const CACHE_BYTES_MIN: u64 = memory::CACHE_BYTES_MIN as u64;
const IN_FLIGHT_BYTES: u64 = memory::IN_FLIGHT_BYTES_MIN as u64;

/// The number of a node's replicas: its hashed shards, the etcd keyspace and the system group.
pub(super) fn replicas(settings: &Settings) -> u64 {
    u64::from(settings.cluster.shards) + 2
}

/// The number of a node's cores whose lane has groups, and so tables, segments and a block cache in use.
/// Each created keyspace may add one.
#[must_use]
pub fn cores_with_lanes(settings: &Settings, cores: u64) -> u64 {
    cores.min(u64::from(settings.cluster.shards) + 1).max(1)
}

/// The memory that a node may use under load if it has plenty: the changes of its replicas up to the
/// limit at which writes are refused, the frozen changes that are being written to tables, cached blocks,
/// and data in flight. Memory that is prefaulted at the start is used for these. This does not include a
/// follower that falls behind its leader, which may have twice the changes (see
/// [`distribkv_cluster::config::Node`]), and the allocator's overhead for separate size classes.
///
/// A cache without a fixed size counts with 128 MiB for each core. It grows beyond that only into the free
/// part of the node's memory budget, and shrinks if the changes need the budget. The larger memtables of busy
/// groups do not count either, because that budget limits them.
#[must_use]
pub fn memory_bytes_max(settings: &Settings, cores: u64) -> u64 {
    let node = &settings.node;
    let shards = replicas(settings);
    let changes = node.snapshot_bytes_max.saturating_mul(2);
    let lanes = cores_with_lanes(settings, cores);
    let tables = node.snapshots_at_once_max.min(lanes);
    let of_shards = (changes + RECENT_BYTES).saturating_mul(shards).saturating_add(changes * tables);
    let of_cores = node
        .nominal_cache_bytes()
        .saturating_mul(lanes)
        .saturating_add(IN_FLIGHT_BYTES.saturating_mul(cores));
    PROCESS_BYTES.saturating_add(of_shards).saturating_add(of_cores)
}

/// The memory that a node may use under load if it has `memory_bytes`: the sum of the limits in its plan,
/// with the smallest caches. A node with plenty stays at [`memory_bytes_max`].
pub(super) fn needed_bytes(settings: &Settings, cores: u64, memory_bytes: u64) -> u64 {
    let (node, lanes) = (&settings.node, cores_with_lanes(settings, cores));
    let plan = MemoryPlan::new(memory_bytes, node.heap_ready_bytes);
    let core = plan.core(lanes as usize, lanes as usize, node.snapshot_bytes_max as usize);
    // With less, a single group could not reach the limits of its settings.
    let changes =
        (plan.changes(node.snapshot_bytes_max as usize, false) as u64).max(4 * node.snapshot_bytes_max);
    let of_lane =
        node.block_cache_bytes.max(core.cache_min as u64).saturating_add(core.recent_entries as u64);
    let in_flight = plan.in_flight(cores.max(1) as usize) as u64 * cores;
    let of_node = PROCESS_BYTES + LANE_BYTES * (lanes - 1) + changes + in_flight;
    of_lane.saturating_mul(lanes).saturating_add(of_node).min(memory_bytes_max(settings, cores))
}

/// A memory of at least `memory_bytes` that holds [`needed_bytes`] with an eighth to spare, rounded up to
/// 256 MiB. The need grows with the memory, so the need of a node that is too small is not enough.
pub(super) fn enough_bytes(settings: &Settings, cores: u64, memory_bytes: u64) -> u64 {
    // The bound keeps absurd settings from overflowing.
    let needed = needed_bytes(settings, cores, memory_bytes).min(1 << 50);
    let enough = (needed + needed / 7).next_multiple_of(256 << 20);
    if enough <= memory_bytes { memory_bytes } else { enough_bytes(settings, cores, enough) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_is_too_small_learns_a_size_that_fits() {
        let mib = |cores, memory: u64| enough_bytes(&Settings::default(), cores, memory << 20) >> 20;
        assert_eq!([mib(1, 64), mib(2, 64), mib(2, 256), mib(2, 600)], [256, 512, 512, 768]);
        assert_eq!([mib(2, 512), mib(2, 2000)], [512, 2000], "these hold their rounded need");
    }

    #[test]
    fn a_small_node_needs_less_until_its_cores_reach_their_minimums() {
        let mib = |cores, memory: u64| needed_bytes(&Settings::default(), cores, memory << 20) >> 20;
        assert_eq!([mib(1, 256), mib(1, 512), mib(2, 512), mib(4, 1024)], [216, 392, 416, 816]);
        assert_eq!([mib(2, 256), mib(4, 512)], [272, 528], "these do not fit");
        assert_eq!(mib(1, 65_536), memory_bytes_max(&Settings::default(), 1) >> 20);
    }

    #[test]
    fn memory_grows_with_shards_and_cores() {
        let settings = Settings::default();
        let mib = |cores| memory_bytes_max(&settings, cores) >> 20;
        assert_eq!(mib(1), 32 + 10 * (64 + 8) + 64 + 160);
        assert_eq!(mib(2), 32 + 10 * (64 + 8) + 2 * (64 + 160));
        let of_cores = 9 * 128 + 16 * 32;
        assert_eq!(
            mib(16),
            32 + 10 * (64 + 8) + 4 * 64 + of_cores,
            "four cores write tables at once, nine have groups"
        );
    }
}
