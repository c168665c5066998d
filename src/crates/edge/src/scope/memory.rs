//! The memory for the things that clients can make a node store, within its [`MemoryPlan`].

use std::sync::Arc;

use distribkv_base::heap::HeapGauge;
use distribkv_base::memory::{EVENT_BYTES_MIN, IN_FLIGHT_BYTES_MIN, MemoryPlan};
use distribkv_env::metrics::{Metric, Readings};

use super::options::EdgeOptions;
use crate::limits::EdgeLimits;
use crate::limits::pool::Pool;
use crate::limits::rate_limit::RateLimiters;
use crate::limits::snapshot_turns::SnapshotTurns;
use crate::watch::WatchLimits;

/// The memory of an answer while it is built and encoded, as a multiple of its weight. Short keys take twice
/// their weight in a list, and the encoding is a further copy.
pub(crate) const MEMORY_PER_WEIGHT: usize = 3;
/// The pool of large answers, as a multiple of the largest one. A connection gets three quarters of a pool.
const POOL_PER_ANSWER: usize = MEMORY_PER_WEIGHT * 4 / 3;

/// The memory for the clients of a node. Cloning is cheap: it is a handle.
#[derive(Clone)]
pub struct ClientMemory {
    pub(crate) heap: HeapGauge,
    pub(crate) answers: Pool,
    pub(crate) long_calls: Pool,
    pub(crate) snapshots: Arc<SnapshotTurns>,
    pub(crate) rate_limiters: Arc<RateLimiters>,
    /// The bytes in flight of each core.
    core_bytes: usize,
    /// The events of each core.
    event_bytes: usize,
}

impl ClientMemory {
    pub fn of_node(plan: &MemoryPlan, cores: usize, heap: &HeapGauge) -> Self {
        Self {
            heap: heap.clone(),
            answers: Pool::new(plan.large_answers, heap),
            long_calls: Pool::new(plan.long_calls, heap),
            snapshots: Arc::default(),
            rate_limiters: Arc::default(),
            core_bytes: (plan.in_flight / cores)
                .clamp(IN_FLIGHT_BYTES_MIN, EdgeLimits::DEFAULT.core_bytes_max),
            event_bytes: (plan.watch_events / cores)
                .clamp(EVENT_BYTES_MIN, WatchLimits::DEFAULT.event_bytes_max),
        }
    }

    /// The limits of an edge that has no plan.
    pub fn of_options(EdgeOptions { limits, etcd, .. }: &EdgeOptions, heap: &HeapGauge) -> Self {
        Self {
            heap: heap.clone(),
            answers: Pool::new(etcd.answer_bytes_max.saturating_mul(POOL_PER_ANSWER), heap),
            long_calls: Pool::new(etcd.watches.watcher_bytes_max, heap),
            snapshots: Arc::default(),
            rate_limiters: Arc::default(),
            core_bytes: limits.core_bytes_max,
            event_bytes: etcd.watches.event_bytes_max,
        }
    }

    /// Replaces the limits that follow from the memory.
    pub fn limit(&self, mut options: EdgeOptions) -> EdgeOptions {
        options.limits.core_bytes_max = self.core_bytes;
        options.etcd.answer_bytes_max = self.answers.size() / POOL_PER_ANSWER;
        let watches = &mut options.etcd.watches;
        watches.watcher_bytes_max = self.long_calls.size();
        watches.event_bytes_max = self.event_bytes;
        watches.window_bytes_max = watches.window_bytes_max.min(self.event_bytes / 4);
        watches.cache_bytes_max = watches.cache_bytes_max.min(self.event_bytes / 4);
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
    use super::*;
    use crate::grpc::method::Services;
    use crate::scope::options::EtcdOptions;

    #[test]
    fn the_limits_follow_from_the_memory() {
        let mebibytes = |memory: u64, cores| {
            let memory = ClientMemory::of_node(&MemoryPlan::new(memory, 0), cores, &HeapGauge::default());
            let EdgeOptions { limits, etcd, .. } = memory.limit(EdgeOptions {
                limits: EdgeLimits::DEFAULT,
                kv_limits: distribkv_state::kv::Limits::DEFAULT,
                etcd: EtcdOptions::DEFAULT,
                services: Services::All,
            });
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
