//! The memory for the things that clients can make a node store, within its plan.

use std::sync::Arc;

use distribkv_base::node_memory::NodeMemory;
use distribkv_env::metrics::{Metric, Readings};

use super::options::EdgeOptions;
use crate::limits::pool::Pool;
use crate::limits::rate_limit::RateLimiters;
use crate::limits::snapshot_turns::SnapshotTurns;

/// The memory of an answer while it is built and encoded, as a multiple of its weight. Short keys take twice
/// their weight in a list, and the encoding is a further copy.
pub(crate) const MEMORY_PER_WEIGHT: usize = 3;
/// The pool of large answers, as a multiple of the largest one. A connection gets three quarters of a pool.
const POOL_PER_ANSWER: usize = MEMORY_PER_WEIGHT * 4 / 3;

/// The memory for the clients of a node. Cloning is cheap: it is a handle.
#[derive(Clone)]
pub struct ClientMemory {
    pub(crate) node_memory: NodeMemory,
    pub(crate) answers: Pool,
    pub(crate) long_calls: Pool,
    /// The part of `long_calls` that waits for keys may take. They allocate from both.
    pub(crate) key_waits: Pool,
    pub(crate) tasks: Pool,
    pub(crate) snapshots: Arc<SnapshotTurns>,
    pub(crate) rate_limiters: Arc<RateLimiters>,
}

impl ClientMemory {
    fn new(answer_bytes: usize, long_call_bytes: usize, node_memory: &NodeMemory) -> Self {
        Self {
            node_memory: node_memory.clone(),
            answers: Pool::new(answer_bytes, node_memory),
            long_calls: Pool::new(long_call_bytes, node_memory),
            // The node must not count the bytes of these two pools twice.
            key_waits: Pool::new(long_call_bytes / 4 * 3, &NodeMemory::default()),
            tasks: Pool::new(node_memory.plan().tasks, &NodeMemory::default()),
            snapshots: Arc::default(),
            rate_limiters: Arc::default(),
        }
    }

    pub fn of_node(node_memory: &NodeMemory) -> Self {
        Self::new(node_memory.plan().large_answers, node_memory.plan().long_calls, node_memory)
    }

    /// The pools of an edge whose limits do not follow from the plan.
    pub fn of_options(EdgeOptions { etcd, .. }: &EdgeOptions, node_memory: &NodeMemory) -> Self {
        Self::new(
            etcd.answer_bytes_max.saturating_mul(POOL_PER_ANSWER),
            etcd.watches.watcher_bytes_max,
            node_memory,
        )
    }

    /// Replaces the limits that follow from the plan, for one of this number of cores.
    pub fn limit(&self, mut options: EdgeOptions, cores: usize) -> EdgeOptions {
        let plan = self.node_memory.plan();
        options.limits.core_bytes_max = plan.in_flight(cores);
        options.etcd.answer_bytes_max = plan.large_answers / POOL_PER_ANSWER;
        let watches = &mut options.etcd.watches;
        watches.watcher_bytes_max = plan.long_calls;
        watches.event_bytes_max = plan.watch_events(cores);
        watches.window_bytes_max = watches.window_bytes_max.min(watches.event_bytes_max / 4);
        watches.cache_bytes_max = watches.cache_bytes_max.min(watches.event_bytes_max / 4);
        options
    }

    /// Adds the pools to a scrape. Only one core may do so, because the values of all cores are added up.
    pub fn measure(&self, readings: &mut Readings) {
        for (name, pool) in [("answers", &self.answers), ("long_calls", &self.long_calls)] {
            readings.add(Metric::ClientMemory, &[name], pool.used() as u64);
            readings.add(Metric::ClientMemoryLimit, &[name], pool.size() as u64);
        }
    }
}

#[cfg(test)]
mod tests {
    use distribkv_base::memory::MemoryPlan;

    use super::*;
    use crate::grpc::method::Services;
    use crate::limits::EdgeLimits;
    use crate::scope::options::EtcdOptions;
    use crate::watch::WatchLimits;

    #[test]
    fn the_limits_follow_from_the_memory() {
        let mebibytes = |memory: u64, cores| {
            let memory = ClientMemory::of_node(&NodeMemory::new(MemoryPlan::new(memory, 0)));
            let EdgeOptions { limits, etcd, .. } = memory.limit(
                EdgeOptions {
                    limits: EdgeLimits::DEFAULT,
                    kv_limits: distribkv_state::kv::Limits::DEFAULT,
                    etcd: EtcdOptions::DEFAULT,
                    services: Services::All,
                },
                cores,
            );
            assert!(limits.is_consistent() && etcd.watches.is_consistent(), "{limits:?}, {etcd:?}");
            let WatchLimits { watcher_bytes_max, event_bytes_max, .. } = etcd.watches;
            [etcd.answer_bytes_max, watcher_bytes_max, limits.core_bytes_max, event_bytes_max]
                .map(|b| b >> 20)
        };
        assert_eq!(mebibytes(256 << 20, 4), [16, 32, 32, 8]);
        assert_eq!(mebibytes(4 << 30, 4), [256, 512, 128, 64]);
        assert_eq!(mebibytes(u64::MAX, 256), [1024, 2048, 256, 256]);
    }
}
