//! Divides a core's part of the [memory budget](MemoryBudget) between its event window and its cache.

use std::time::Duration;

use distribkv_env::{Env, Instant};
use distribkv_state::mvcc::WINDOW_BYTES_MIN;

use super::shards::Shards;
use crate::route::place::GroupKind;
use crate::runner_config::Config;
use crate::storage::files::cache::SharedCache;
use crate::storage::memory::MemoryBudget;

/// The time whose events the window should cover.
const WINDOW_TIME: Duration = Duration::from_secs(1);
/// The window takes at most this fraction of the budget.
const WINDOW_SHARE_MAX: usize = 8;
/// The window on a disk that is short of space, because its events keep their previous values on disk.
const WINDOW_BYTES_IF_SHORT: usize = 1 << 20;
/// Views may take this much even on a small node.
const VIEW_BYTES_MIN: usize = 128 << 20;
/// The cache has at least this size, even if memtables and indexes take the whole budget.
const CACHE_BYTES_MIN: usize = 8 << 20;

/// The memory of one core.
pub(super) struct CoreMemory {
    cache: SharedCache,
    /// `None`: cache and window have fixed sizes.
    budget: Option<MemoryBudget>,
    /// The size of the cache if the settings fix it.
    cache_bytes: Option<usize>,
    /// When the write rate was last sampled, and the size of all events up to then.
    sample: (Instant, u64),
    /// The size of the events in the last [`WINDOW_TIME`].
    recent_bytes: usize,
}

impl CoreMemory {
    pub(super) fn new(cache: SharedCache, now: Instant) -> Self {
        Self { cache, budget: None, cache_bytes: None, sample: (now, 0), recent_bytes: 0 }
    }

    pub(super) fn set_budget(&mut self, budget: MemoryBudget, cache_bytes: Option<usize>) {
        (self.budget, self.cache_bytes) = (Some(budget), cache_bytes);
    }

    /// The most memory of the views of pinned readers.
    pub(super) fn view_bytes_max(&self) -> usize {
        self.budget.as_ref().map_or(usize::MAX, |budget| (budget.bytes() / 2).max(VIEW_BYTES_MIN))
    }

    /// Adjusts the limits to the present use.
    pub(super) fn adjust<E: Env>(
        &mut self,
        shards: &mut Shards<E>,
        config: &Config,
        is_disk_short: bool,
        now: Instant,
    ) {
        let Some(budget) = &self.budget else { return };
        let mut used = 0;
        for (_, replica) in shards.iter_mut() {
            used += replica.machine().memory_bytes()
                + replica.merges().marks().map_or(0, |marks| marks.memory_bytes());
            if replica.group != GroupKind::Etcd {
                continue;
            }
            let (_, total) = replica.machine().mvcc().window_bytes();
            let since_sample = total.saturating_sub(self.sample.1) as usize;
            if now.since(self.sample.0) >= WINDOW_TIME {
                (self.sample, self.recent_bytes) = ((now, total), since_sample);
            }
            // Small settings keep the window small, so that values are collected with little data.
            let least = WINDOW_BYTES_MIN.min(config.snapshots.changes_bytes_max);
            let wanted =
                self.recent_bytes.max(since_sample).min(budget.bytes() / WINDOW_SHARE_MAX).max(least);
            let bytes_max = if is_disk_short { least.min(WINDOW_BYTES_IF_SHORT) } else { wanted };
            replica.tables().machine.resize_window(bytes_max);
        }
        let mut cache = self.cache.borrow_mut();
        let left = budget.claim(config.core(), used + cache.bytes()).saturating_sub(used);
        cache.resize(self.cache_bytes.unwrap_or(left.max(CACHE_BYTES_MIN)));
    }
}
