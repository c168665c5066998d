//! The memory that a node uses for its data: memtables, event windows, indexes and caches.
//!
//! One core owns the etcd keyspace, so cores do not get equal parts. Each takes what the others leave, and is
//! only guaranteed an equal part. Its cache gets what remains after its other uses. The cores publish their
//! use several times a second, so the limit can be exceeded by the growth in that time.
//!
//! The sizes that a core gets beside its equal part hold for up to eight cores with data. More cores divide
//! the sum of eight, so further keyspaces do not raise it.
//!
//! Invariant: a node's memory may delay an entry or refuse a proposal, but never changes what a replica
//! applies.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use distribkv_base::heap::{HeapGauge, HeapPressure};
use distribkv_base::ids::CoreId;
use distribkv_base::memory::{
    BULK_BYTES_MIN, CACHE_BYTES_MIN, LEASE_BYTES_MIN, LOG_QUEUE_BYTES_MIN, MemoryPlan,
};
use distribkv_cluster::place::{FULL_SHARES, GroupKind};
use distribkv_env::{Env, Instant};
use distribkv_state::machine::WINDOW_BYTES_MIN;

use crate::runner_config::Config;
use crate::share::Share;
use crate::storage::group::{AnswerShare, Wait};
use crate::storage::group_work::GroupWork;
use crate::storage::shared::Shared;
use crate::storage::shares::{LIGHT_FACTOR, MemtableBudget, Memtables, WaiterMemory, divide_by_rate};
use crate::storage::unflushed::{Changes, Unflushed};

/// The windows of this many groups need no further limit, which would make leaders send entries twice.
const FEW_GROUPS: usize = 12;
/// The queues and read caches of a small node's lanes, which many shards fill while they catch up.
const FULL_LOG_BYTES: usize = 64 << 20;
/// The window on a disk that is short of space, because its events keep their previous values on disk.
const WINDOW_BYTES_IF_SHORT: usize = 1 << 20;
/// A core keeps heads only if it has this much memory for each key. About a quarter of them fit then.
const BYTES_FOR_HEAD_MIN: u64 = 10;
/// At each measurement of the heap, the caches regain this fraction of its room.
const REGROWTH_DIVISOR: usize = 16;

/// The budget of a node, shared by its cores.
#[derive(Clone, Debug)]
pub struct MemoryBudget {
    pub plan: MemoryPlan,
    pub heap: HeapGauge,
    /// The use of each core.
    used: Arc<[AtomicUsize]>,
    /// The parts of it that leases, and the waits for keys take.
    leases: Arc<[AtomicUsize]>,
    waiters: Arc<[AtomicUsize]>,
    /// See [`AnswerShare::excess`].
    answer_excess: Arc<AtomicUsize>,
    /// The part that the caches leave to the rest of the process.
    withheld: Arc<AtomicUsize>,
    unflushed: Arc<Unflushed>,
    /// See [`Self::fix_head_memory`]. `usize::MAX`: it is not fixed.
    for_heads: Arc<AtomicUsize>,
}

impl MemoryBudget {
    #[must_use]
    pub fn new(plan: MemoryPlan, cores: u32) -> Self {
        let zeros = || (0..cores).map(|_| AtomicUsize::new(0)).collect();
        Self {
            plan,
            heap: HeapGauge::default(),
            used: zeros(),
            leases: zeros(),
            waiters: zeros(),
            unflushed: Arc::new(Unflushed::new(plan.unflushed)),
            answer_excess: Arc::default(),
            withheld: Arc::default(),
            for_heads: Arc::new(usize::MAX.into()),
        }
    }

    /// Gives the heads of each core their share of this size, whatever that of its cache. For tests.
    #[doc(hidden)]
    pub fn fix_head_memory(&self, bytes: usize) {
        self.for_heads.store(bytes, Ordering::Relaxed);
    }

    /// Sets the pressure of a heap of this size. The caches shrink by its excess, or grow back into its room.
    #[doc(hidden)]
    pub fn follow_heap(&self, heap_bytes: usize) {
        let MemoryPlan { data, heap_short, heap_full, .. } = self.plan;
        let before = self.withheld.load(Ordering::Relaxed);
        let withheld = if heap_bytes > heap_short {
            before.max(data.saturating_sub(sum(&self.used)) + heap_bytes - heap_short)
        } else {
            before.saturating_sub((heap_short - heap_bytes) / REGROWTH_DIVISOR)
        };
        self.withheld.store(withheld.min(data), Ordering::Relaxed);
        self.heap.set(match withheld {
            0 => HeapPressure::Normal,
            _ if heap_bytes > heap_full => HeapPressure::Full,
            _ => HeapPressure::Short,
        });
    }

    /// Reduces a size for each core, so that its sum over the cores with data is at most that of eight.
    fn scaled(&self, bytes: usize) -> usize {
        let cores = self.used.iter().filter(|used| used.load(Ordering::Relaxed) > 0).count();
        let full = FULL_SHARES as usize;
        if cores > full { bytes.div_ceil(cores) * full } else { bytes }
    }

    /// The limits of each of the cores with groups.
    fn limits(&self, cores: u32, config: &Config) -> CoreLimits {
        let (plan, cores, changes) = (&self.plan, cores as usize, config.snapshots.changes_bytes_max);
        CoreLimits {
            memtables: (plan.memtables / cores).max(self.scaled(changes)),
            bulk: (plan.bulk_deletes / cores).max(self.scaled(BULK_BYTES_MIN)),
            entries: (plan.recent_entries / cores).max(self.scaled(config.limits.cache_bytes_max)),
            // Small settings keep the windows small, so that values are collected with little data.
            windows_min: self.scaled(WINDOW_BYTES_MIN.min(changes)),
            windows_max: self.scaled(plan.event_windows),
            cache_min: self.scaled(CACHE_BYTES_MIN),
        }
    }

    /// Gives a shard its part of the memory for stored answers.
    fn share_answers(&self, share: &mut Option<AnswerShare>, shards: u32) {
        let excess_max = self.plan.stored_answers;
        let new = || AnswerShare {
            bytes: 0,
            excess: Arc::clone(&self.answer_excess),
            excess_max,
            own_excess: 0.into(),
        };
        share.get_or_insert_with(new).bytes = excess_max / shards as usize;
    }

    /// Gives the waits for keys on a core the memory that the other cores leave.
    fn share_waiters(&self, own: &WaiterMemory, core: CoreId) {
        self.waiters[core.0 as usize].store(own.bytes.get(), Ordering::Relaxed);
        own.bytes_max.set(self.plan.waits_for_keys.saturating_sub(sum(&self.waiters) - own.bytes.get()));
    }

    /// The budget without the part that the rest of the process needs. The heap includes the unread answers.
    fn available(&self) -> usize {
        let unread = self.heap.unread_bytes().min(self.plan.unread_answers);
        self.plan.data - self.withheld.load(Ordering::Relaxed).max(unread)
    }

    /// Publishes the use of a core. Returns the most that it may use.
    pub(crate) fn claim(&self, core: CoreId, used: usize) -> usize {
        self.used[core.0 as usize].store(used, Ordering::Relaxed);
        let bytes = self.available();
        bytes.saturating_sub(sum(&self.used).saturating_sub(used)).max(bytes / self.used.len())
    }
}

fn sum(of_cores: &[AtomicUsize]) -> usize {
    of_cores.iter().map(|bytes| bytes.load(Ordering::Relaxed)).sum()
}

/// The limits of one core, in bytes.
struct CoreLimits {
    memtables: usize,
    bulk: usize,
    entries: usize,
    windows_min: usize,
    windows_max: usize,
    cache_min: usize,
}

/// The memory of one core.
#[derive(Default)]
pub(super) struct CoreMemory {
    /// `None`: cache and window have fixed sizes.
    budget: Option<MemoryBudget>,
    /// The size of the cache if the settings fix it.
    cache_bytes: Option<usize>,
    /// The bytes by which the cache could shrink at the last check.
    cached: usize,
    /// The heads that fit would spare few reads, and displace the blocks of hot keys.
    has_too_many_keys: bool,
}

impl CoreMemory {
    pub(super) fn set_budget(&mut self, budget: MemoryBudget, cache_bytes: Option<usize>) {
        (self.budget, self.cache_bytes) = (Some(budget), cache_bytes);
    }

    /// Whether the caches have to give way.
    pub(super) fn is_short(&self) -> bool {
        self.budget.as_ref().is_some_and(|budget| {
            budget.heap.is(HeapPressure::Short) || budget.unflushed.cache_bytes_max().is_some()
        })
    }

    /// Whether the cores together use more than the budget.
    pub(super) fn is_exceeded(&self) -> bool {
        self.budget.as_ref().is_some_and(|budget| {
            sum(&budget.used) > budget.available() || budget.unflushed.cache_bytes_max() == Some(0)
        })
    }

    /// The most memory of the views of pinned readers.
    pub(super) fn view_bytes_max(&self) -> usize {
        self.budget.as_ref().map_or(usize::MAX, |it| it.scaled(it.plan.views))
    }

    /// Counts the changes of the groups in the budget of the node, and ends the waits for it.
    pub(super) fn charge<E: Env>(&self, groups: &mut [GroupWork<'_, E>], config: &Config) {
        let Some(budget) = &self.budget else { return };
        let of_node = groups.len() * config.cores_with_groups() as usize;
        let log_queue = budget.plan.log_queues / config.cores_with_groups() as usize;
        let has_many =
            config.held_shards() as usize + config.members.get().keyspaces().all().len() > FEW_GROUPS;
        let log_queue = if has_many { log_queue.max(LOG_QUEUE_BYTES_MIN) } else { usize::MAX };
        if config.held_shards() as usize > FEW_GROUPS {
            budget.unflushed.leave_to_logs(FULL_LOG_BYTES);
        }
        // No load may delay the revocation of a permission.
        for group in groups.iter_mut().filter(|it| it.kind != GroupKind::System) {
            let changes = if group.is_damaged() {
                Changes::default()
            } else {
                group.storage.changes(group.state, &config.snapshots)
            };
            group.storage.log_queue_bytes_max = log_queue;
            group.storage.charge.join(&budget.unflushed, of_node);
            group.storage.charge.update(changes);
        }
    }

    /// Adjusts the limits to the present use.
    pub(super) fn adjust<E: Env>(
        &mut self,
        groups: &mut [GroupWork<'_, E>],
        Shared { config, cache, memtables, waiters, .. }: &Shared<E>,
        is_disk_short: bool,
        now: Instant,
    ) {
        let Some(budget) = &self.budget else { return };
        let limits = budget.limits(config.cores_with_groups(), config);
        let budget_of = |bytes| MemtableBudget { bytes, equal_part: bytes / groups.len().max(1) };
        // No flush frees the memtable of a damaged group, so the others must not wait for that.
        let intact = || groups.iter().filter(|it| !it.is_damaged());
        memtables.set(Memtables {
            bytes: intact().map(|it| it.state.memtable_bytes()).sum(),
            bulk_bytes: intact().map(|it| it.state.bulk_bytes()).sum(),
            answer_bytes: intact().map(|it| it.state.answer_bytes()).sum(),
            largest_answer: intact().max_by_key(|it| it.state.answer_bytes()).map(|it| it.storage.shard),
            budget: Some(budget_of(limits.memtables)),
            bulk_budget: Some(budget_of(limits.bulk)),
        });
        budget.share_waiters(waiters, config.core());
        let mut used = share_entries(groups, limits.entries, config, now) + waiters.bytes.get();
        if budget.heap.is(HeapPressure::Short) {
            // A follower's unapplied entries have no limit of their own, and the log has them too.
            for group in groups.iter_mut() {
                group.raft.evict_unapplied();
            }
        }
        share_leases(groups, budget, config.core());
        if is_disk_short {
            share_windows(groups, limits.windows_min.min(WINDOW_BYTES_IF_SHORT), 0, now);
        } else {
            share_windows(groups, limits.windows_min, limits.windows_max, now);
        }
        let shards = config.held_shards().max(1);
        let mut cache = cache.borrow_mut();
        for group in groups.iter_mut() {
            group.storage.small_index_bytes_max = budget.plan.small_indexes as u64 / u64::from(shards);
            budget.share_answers(&mut group.storage.answer_share, shards);
            for handle in group.state.take_released() {
                cache.release(group.storage.shard, &handle);
            }
            used += group.stored().memory_bytes()
                + group.storage.merges.live_values().map_or(0, |it| it.memory_bytes());
        }
        let left = budget.claim(config.core(), used + cache.bytes()).saturating_sub(used);
        let cores = config.cores_with_groups() as usize;
        let left = budget.unflushed.cache_bytes_max().map_or(left, |bytes| left.min(bytes / cores));
        let bytes_max = self.cache_bytes.unwrap_or(left.max(limits.cache_min));
        let keys: u64 =
            groups.iter().filter(|it| it.kind == GroupKind::Hashed).map(|it| it.state.keys()).sum();
        let keys_max = self.cache_bytes.unwrap_or(budget.plan.data / cores) as u64 / BYTES_FOR_HEAD_MIN;
        // A core near the limit must not read its heads again and again.
        self.has_too_many_keys = keys > if self.has_too_many_keys { keys_max / 5 * 4 } else { keys_max };
        let for_heads = match budget.for_heads.load(Ordering::Relaxed) {
            usize::MAX if self.has_too_many_keys => 0,
            usize::MAX => bytes_max,
            fixed => fixed,
        };
        cache.resize(bytes_max, for_heads);
        cache.fits_all =
            groups.iter().map(|it| it.stored().table_bytes()).sum::<u64>() <= cache.limit() as u64;
        let cached = cache.bytes().saturating_sub(self.cache_bytes.unwrap_or(limits.cache_min));
        budget.unflushed.set_cached(&mut self.cached, cached);
    }
}

/// Divides the memory for Raft's recent entries, and finds the groups that write little. Returns the memory
/// of those that write.
fn share_entries<E: Env>(
    groups: &mut [GroupWork<'_, E>],
    bytes: usize,
    config: &Config,
    now: Instant,
) -> usize {
    let writes = groups.iter_mut().map(|it| &mut it.storage.writes);
    let rates: Vec<_> = writes
        .map(|it| {
            it.entries.update(it.bytes, now);
            it.entries.peak()
        })
        .collect();
    let highest = rates.iter().copied().max().unwrap_or(0);
    let light = 1..highest / LIGHT_FACTOR;
    let has_light_keyspace =
        groups.iter().zip(&rates).any(|(it, rate)| it.kind == GroupKind::Etcd && light.contains(rate));
    let mut used = 0;
    for ((group, rate), part) in groups.iter_mut().zip(&rates).zip(divide_by_rate(bytes, bytes, &rates)) {
        group.storage.writes.is_light = *rate < light.end;
        group.storage.writes.has_light_neighbour =
            has_light_keyspace && group.kind == GroupKind::Etcd && *rate >= light.end;
        let part = part.min(config.limits.cache_bytes_max);
        group.raft.resize_cache(part);
        used += part.min(*rate);
        if let Err(Wait::Spill | Wait::Flush) = group.storage.may_apply(group.state, &config.snapshots) {
            group.raft.evict_unapplied();
        }
    }
    used
}

/// Lets the leases of each keyspace take three quarters of the memory that those of the others leave.
fn share_leases<E: Env>(groups: &mut [GroupWork<'_, E>], budget: &MemoryBudget, core: CoreId) {
    let of_core = groups.iter().map(|it| it.state.lease_bytes()).sum();
    budget.leases[core.0 as usize].store(of_core, Ordering::Relaxed);
    let total = sum(&budget.leases);
    for group in groups {
        let left = budget.plan.leases.saturating_sub(total - group.state.lease_bytes());
        group.storage.lease_bytes_max = Share::THREE_QUARTERS.of(left).max(LEASE_BYTES_MIN);
    }
}

/// Lets the event windows cover the last second, with up to `most` bytes, and an equal part of `least`.
fn share_windows<E: Env>(groups: &mut [GroupWork<'_, E>], least: usize, most: usize, now: Instant) {
    let mut keyspaces: Vec<_> = groups.iter_mut().filter(|it| it.kind == GroupKind::Etcd).collect();
    let rates: Vec<_> = keyspaces
        .iter_mut()
        .map(|it| it.storage.writes.events.update(it.state.window_bytes().1, now))
        .collect();
    let bytes = rates.iter().sum::<usize>().min(most).max(least);
    for (group, part) in keyspaces.into_iter().zip(divide_by_rate(bytes, least, &rates)) {
        group.state.resize_window(part);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_core_takes_what_the_others_leave_and_gives_back_their_equal_part() {
        let budget = MemoryBudget::new(MemoryPlan::new(2000, 0), 2);
        assert_eq!(budget.claim(CoreId(1), 100), 1000);
        assert_eq!(budget.claim(CoreId(0), 900), 900);
        assert_eq!(budget.claim(CoreId(1), 400), 500);
        assert_eq!(budget.claim(CoreId(0), 900), 600);
    }

    #[test]
    fn unread_answers_take_up_to_a_quarter_of_the_budget() {
        let budget = MemoryBudget::new(MemoryPlan::new(2000, 0), 1);
        for (unread_bytes, expected) in [(100, 900), (5000, 750), (0, 1000)] {
            let _unread = budget.heap.count_unread(unread_bytes);
            assert_eq!(budget.claim(CoreId(0), 800), expected);
        }
    }

    /// The sums in MiB over the busy cores of 64: memtables, bulk deletes, entries, the least windows and
    /// caches, the largest windows, and the views of one keyspace for each core.
    fn sums(memory_mib: u64, busy: u32) -> [usize; 7] {
        let budget = MemoryBudget::new(MemoryPlan::new(memory_mib << 20, 0), 64);
        for core in 0..64 {
            budget.claim(CoreId(core), usize::from(core < busy));
        }
        let it = budget.limits(busy, &Config::for_tests(1));
        let views = CoreMemory { budget: Some(budget), ..CoreMemory::default() }.view_bytes_max();
        [it.memtables, it.bulk, it.entries, it.windows_min, it.cache_min, it.windows_max, views]
            .map(|bytes| (bytes * busy as usize + (1 << 19)) >> 20)
    }

    #[test]
    fn more_than_eight_busy_cores_divide_the_memory_of_eight() {
        assert_eq!(sums(512, 1), [64, 32, 32, 16, 8, 32, 128]);
        assert_eq!(sums(512, 8), [256, 32, 64, 128, 64, 256, 1024]);
        assert_eq!(sums(4096, 8), [512, 256, 256, 128, 64, 2048, 8192]);
        for memory_mib in [128, 512, 4096, 65_536] {
            for busy in 9..=64 {
                assert_eq!(sums(memory_mib, busy), sums(memory_mib, 8), "{memory_mib} MiB, {busy} cores");
            }
        }
    }

    #[test]
    fn the_budget_shrinks_by_the_excess_of_the_heap_and_grows_back() {
        let budget = MemoryBudget::new(MemoryPlan::new(2000, 0), 1);
        let follow = |heap_bytes| {
            budget.follow_heap(heap_bytes);
            let levels = [HeapPressure::Short, HeapPressure::Full].map(|level| budget.heap.is(level));
            (budget.claim(CoreId(0), 800), levels)
        };
        assert_eq!(follow(1250), (1000, [false, false]));
        assert_eq!(follow(1350), (700, [true, false]));
        assert_eq!(follow(1350), (700, [true, false]));
        assert_eq!(follow(1090), (710, [true, false]));
        assert_eq!(follow(budget.plan.heap_full + 1), (0, [true, true]));
        assert_eq!(follow(0), (78, [true, false]));
    }
}
