//! The memory that a node uses for its data: memtables, event windows, indexes and caches.
//!
//! One core owns the etcd keyspace, so cores do not get equal parts. Each takes what the others leave, and is
//! only guaranteed an equal part. Its cache gets what remains after its other uses. The cores publish their
//! use several times a second, so the limit can be exceeded by the growth in that time.
//!
//! Invariant: a node's memory may delay an entry or refuse a proposal, but never changes what a replica
//! applies.

use std::sync::atomic::Ordering;

use distribkv_base::memory::CorePlan;
use distribkv_base::node_memory::{HeapPressure, MemoryClaim, Use};
use distribkv_cluster::place::GroupKind;
use distribkv_env::{Env, Instant};

use crate::runner_config::Config;
use crate::storage::budget::MemoryBudget;
use crate::storage::group::Wait;
use crate::storage::group_work::GroupWork;
use crate::storage::shared::Shared;
use crate::storage::shares::{Bulk, LIGHT_FACTOR, divide_by_rate};
use crate::storage::unflushed::Changes;

/// The windows of this many groups need no further limit, which would make leaders send entries twice.
const FEW_GROUPS: usize = 12;
/// The window on a disk that is short of space, because its events keep their previous values on disk.
const WINDOW_BYTES_IF_SHORT: usize = 1 << 20;
/// A core keeps heads only if it has this much memory for each key. About a quarter of them fit then.
const BYTES_FOR_HEAD_MIN: u64 = 10;

/// The memory of one core.
pub(super) struct CoreMemory {
    pub(super) budget: MemoryBudget,
    /// The size of the cache if the settings fix it.
    cache_bytes: Option<usize>,
    data: MemoryClaim,
    cached: MemoryClaim,
    has_data: MemoryClaim,
    /// The node's limit of changes at the last check.
    changes_max: usize,
    /// The heads that fit would spare few reads, and displace the blocks of hot keys.
    has_too_many_keys: bool,
}

impl CoreMemory {
    pub(super) fn new(budget: MemoryBudget, cache_bytes: Option<usize>) -> Self {
        let [data, cached, has_data] =
            [Use::Data, Use::Caches, Use::CoresWithData].map(|it| budget.node_memory.claim(it));
        Self {
            budget,
            cache_bytes,
            data,
            cached,
            has_data,
            changes_max: usize::MAX,
            has_too_many_keys: false,
        }
    }

    pub(super) fn plan(&self, config: &Config) -> CorePlan {
        let (node_memory, cores) = (&self.budget.node_memory, config.cores_with_groups() as usize);
        node_memory.plan().core(
            cores,
            node_memory.sum(Use::CoresWithData),
            config.snapshots.changes_bytes_max,
        )
    }

    /// The most memory of all caches together, if the changes take more than half of their limit.
    fn left_by_changes(&self) -> Option<usize> {
        let wanted = self.budget.heavy.wanted_bytes(&self.budget.node_memory);
        (wanted > self.changes_max / 2).then(|| self.changes_max.saturating_sub(wanted))
    }

    /// Whether a limit is so near that the checks have to be more frequent.
    pub(super) fn is_filling(&self, bulk: Bulk) -> bool {
        self.budget.node_memory.sum(Use::Memtables) >= self.changes_max / 8
            || bulk.larger_sum() >= bulk.bytes_max / 2
            || self.is_short()
    }

    /// Whether the caches have to give way.
    pub(super) fn is_short(&self) -> bool {
        self.budget.node_memory.is(HeapPressure::Short) || self.left_by_changes().is_some()
    }

    /// Whether the cores together use more than the budget.
    pub(super) fn is_exceeded(&self) -> bool {
        let node_memory = &self.budget.node_memory;
        node_memory.sum(Use::Data) > node_memory.data_bytes_max() || self.left_by_changes() == Some(0)
    }

    /// Publishes the use of this one of the node's `cores`. Returns the most that it may use.
    fn claim(&self, used: usize, cores: u32) -> usize {
        self.data.set(used);
        self.has_data.set(usize::from(used > 0));
        let bytes = self.budget.node_memory.data_bytes_max();
        bytes.saturating_sub(self.data.of_others()).max(bytes / cores as usize)
    }

    /// Counts the changes of the groups in the budget of the node, and ends the waits for it.
    pub(super) fn charge<E: Env>(&mut self, groups: &mut [GroupWork<'_, E>], config: &Config) {
        let of_node = groups.len() * config.cores_with_groups() as usize;
        let shards = config.held_shards() as usize;
        let has_many = shards + config.members.get().keyspaces().all().len() > FEW_GROUPS;
        let log_queue = if has_many { self.plan(config).log_queue } else { usize::MAX };
        self.changes_max =
            self.budget.node_memory.plan().changes(config.snapshots.changes_bytes_max, shards > FEW_GROUPS);
        // No load may delay the revocation of a permission.
        for group in groups.iter_mut().filter(|it| it.kind != GroupKind::System) {
            // No flush frees the memtable of a damaged group, so the others must not wait for that.
            let changes = if group.is_damaged() {
                Changes::default()
            } else {
                group.storage.changes(group.state, &config.snapshots)
            };
            let memory = &mut group.storage.memory;
            memory.log_queue_bytes_max = log_queue;
            memory.charge.limit(self.changes_max, of_node);
            memory.charge.update(changes);
        }
    }

    /// Adjusts the limits to the present use.
    pub(super) fn adjust<E: Env>(
        &mut self,
        groups: &mut [GroupWork<'_, E>],
        Shared { config, cache, bulk, .. }: &Shared<E>,
        is_disk_short: bool,
        now: Instant,
    ) {
        let (node, core) = (*self.budget.node_memory.plan(), self.plan(config));
        let intact = || groups.iter().filter(|it| !it.is_damaged());
        bulk.set(Bulk {
            delete_bytes: intact().map(|it| it.state.bulk_bytes()).sum(),
            answer_bytes: intact().map(|it| it.state.answer_bytes()).sum(),
            largest_answer: intact().max_by_key(|it| it.state.answer_bytes()).map(|it| it.storage.shard),
            bytes_max: core.bulk_deletes,
            equal_part: core.bulk_deletes / groups.len().max(1),
        });
        let mut used = share_entries(groups, core.recent_entries, config, now);
        if is_disk_short {
            share_windows(groups, core.windows_min.min(WINDOW_BYTES_IF_SHORT), 0, now);
        } else {
            share_windows(groups, core.windows_min, core.windows_max, now);
        }
        let shards = config.held_shards().max(1) as usize;
        let mut cache = cache.borrow_mut();
        for group in groups.iter_mut() {
            if self.budget.node_memory.is(HeapPressure::Short) {
                // A follower's unapplied entries have no limit of their own, and the log has them too.
                group.raft.evict_unapplied();
            }
            let memory = &mut group.storage.memory;
            memory.leases.set(group.state.lease_bytes());
            memory.small_index_bytes_max = (node.small_indexes / shards) as u64;
            memory.answers.bytes = node.stored_answers / shards;
            used += memory.waits.get();
            for handle in group.state.take_released() {
                cache.release(group.storage.shard, &handle);
            }
            used += group.stored().memory_bytes()
                + group.storage.merges.live_values().map_or(0, |it| it.memory_bytes());
        }
        let left = self.claim(used + cache.bytes(), config.layout.cores).saturating_sub(used);
        let cores = config.cores_with_groups() as usize;
        let left = self.left_by_changes().map_or(left, |bytes| left.min(bytes / cores));
        let bytes_max = self.cache_bytes.unwrap_or(left.max(core.cache_min));
        let keys: u64 =
            groups.iter().filter(|it| it.kind == GroupKind::Hashed).map(|it| it.state.keys()).sum();
        let keys_max = self.cache_bytes.unwrap_or(node.data / cores) as u64 / BYTES_FOR_HEAD_MIN;
        // A core near the limit must not read its heads again and again.
        self.has_too_many_keys = keys > if self.has_too_many_keys { keys_max / 5 * 4 } else { keys_max };
        let fixed = self.budget.for_heads.load(Ordering::Relaxed).checked_sub(1);
        cache.resize(bytes_max, fixed.unwrap_or(if self.has_too_many_keys { 0 } else { bytes_max }));
        cache.fits_all =
            groups.iter().map(|it| it.stored().table_bytes()).sum::<u64>() <= cache.limit() as u64;
        self.cached.set(cache.bytes().saturating_sub(self.cache_bytes.unwrap_or(core.cache_min)));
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

#[test]
fn a_core_takes_what_the_others_leave_and_gives_back_their_equal_part() {
    let budget = MemoryBudget::new(distribkv_base::memory::MemoryPlan::new(2000, 0));
    let [first, second] = [(); 2].map(|()| CoreMemory::new(budget.clone(), None));
    assert_eq!(second.claim(100, 2), 1000);
    assert_eq!(first.claim(900, 2), 900);
    assert_eq!(second.claim(400, 2), 500);
    assert_eq!(first.claim(900, 2), 600);
}
