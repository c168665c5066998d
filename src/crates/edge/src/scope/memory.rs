//! Divides the memory of a node among the things that clients can make it store.
//!
//! | use | part of the memory | shared by |
//! |---|---|---|
//! | large answers of the etcd API | 1/4, at most 4 GiB | the node |
//! | long-lived calls and watchers | 1/8, at most 2 GiB | the node |
//! | sorting for an etcd snapshot | 1/64, at most 64 MiB | one of six turns |
//! | bytes in flight | 1/8; 32 to 256 MiB for each core | a core |
//! | events for watchers | 1/16; 8 to 256 MiB for each core | a core |
//!
//! These are limits: nothing is allocated in advance. One core serves a connection, so the first two are not
//! divided among the cores. A single client could use only a small part of them otherwise.

use std::sync::Arc;

use distribkv_env::metrics::{Metric, Readings};

use super::options::{EdgeOptions, EtcdOptions};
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
const LONG_CALLS_BYTES_MAX: usize = 2 << 30;
const CORE_BYTES_MIN: usize = 32 << 20;
const EVENT_BYTES_MIN: usize = 8 << 20;

/// The memory for the clients of a node. Cloning is cheap: it is a handle.
#[derive(Clone)]
pub struct ClientMemory {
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
    /// The limits of a node that may use `memory_bytes`.
    pub fn of_node(memory_bytes: u64, cores: usize) -> Self {
        let memory = usize::try_from(memory_bytes).unwrap_or(usize::MAX);
        Self {
            answers: Pool::new((memory / 4).min(EtcdOptions::DEFAULT.answer_bytes_max * POOL_PER_ANSWER)),
            long_calls: Pool::new((memory / 8).min(LONG_CALLS_BYTES_MAX)),
            snapshots: Arc::default(),
            rate_limiters: Arc::default(),
            core_bytes: (memory / 8 / cores).clamp(CORE_BYTES_MIN, EdgeLimits::DEFAULT.core_bytes_max),
            event_bytes: (memory / 16 / cores).clamp(EVENT_BYTES_MIN, WatchLimits::DEFAULT.event_bytes_max),
        }
    }

    /// The limits of an edge that belongs to no node.
    pub(crate) fn of_options(EdgeOptions { limits, etcd, .. }: &EdgeOptions) -> Self {
        Self {
            answers: Pool::new(etcd.answer_bytes_max.saturating_mul(POOL_PER_ANSWER)),
            long_calls: Pool::new(etcd.watches.watcher_bytes_max),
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

    #[test]
    fn the_limits_follow_from_the_memory() {
        let mebibytes = |memory: u64, cores| {
            let EdgeOptions { limits, etcd, .. } = ClientMemory::of_node(memory, cores).limit(EdgeOptions {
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
