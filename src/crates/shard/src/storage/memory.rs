//! The memory that a node uses for its data: memtables, event windows, indexes and caches.
//!
//! One core owns the etcd keyspace, so cores do not get equal parts. Each takes what the others leave, and is
//! only guaranteed an equal part. Its cache gets what remains after its other uses. The cores publish their
//! use several times a second, so the limit can be exceeded by the growth in that time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use distribkv_base::ids::{CoreId, ShardId};
use distribkv_env::{Env, Instant};
use distribkv_state::machine::WINDOW_BYTES_MIN;

use crate::route::place::GroupKind;
use crate::storage::group_work::GroupWork;
use crate::storage::shared::Shared;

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

/// The memory of one core.
#[derive(Default)]
pub(super) struct CoreMemory {
    /// `None`: cache and window have fixed sizes.
    budget: Option<MemoryBudget>,
    /// The size of the cache if the settings fix it.
    cache_bytes: Option<usize>,
    rates: BTreeMap<ShardId, EventRate>,
}

/// The write rate of a group with an event window.
struct EventRate {
    /// When the write rate was last sampled, and the size of all events up to then.
    sample: (Instant, u64),
    /// The size of the events in the last [`WINDOW_TIME`].
    recent_bytes: usize,
}

impl CoreMemory {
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
        groups: &mut [GroupWork<'_, E>],
        Shared { config, cache, .. }: &Shared<E>,
        is_disk_short: bool,
        now: Instant,
    ) {
        let Some(budget) = &self.budget else { return };
        let mut used = 0;
        for group in groups {
            used += group.stored().memory_bytes()
                + group.storage.merges.marks().map_or(0, |marks| marks.memory_bytes());
            if group.kind != GroupKind::Etcd {
                continue;
            }
            let (_, total) = group.state.window_bytes();
            let rate = self
                .rates
                .entry(group.storage.shard)
                .or_insert(EventRate { sample: (now, 0), recent_bytes: 0 });
            let since_sample = total.saturating_sub(rate.sample.1) as usize;
            if now.since(rate.sample.0) >= WINDOW_TIME {
                (rate.sample, rate.recent_bytes) = ((now, total), since_sample);
            }
            // Small settings keep the window small, so that values are collected with little data.
            let least = WINDOW_BYTES_MIN.min(config.snapshots.changes_bytes_max);
            let wanted =
                rate.recent_bytes.max(since_sample).min(budget.bytes() / WINDOW_SHARE_MAX).max(least);
            let bytes_max = if is_disk_short { least.min(WINDOW_BYTES_IF_SHORT) } else { wanted };
            group.state.resize_window(bytes_max);
            for handle in group.state.take_released() {
                cache.borrow_mut().release(group.storage.shard, &handle);
            }
        }
        let mut cache = cache.borrow_mut();
        let left = budget.claim(config.core(), used + cache.bytes()).saturating_sub(used);
        cache.resize(self.cache_bytes.unwrap_or(left.max(CACHE_BYTES_MIN)));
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
