//! The replicas of a core, with the lanes that hold their logs.
//!
//! A core may have a thousand of them. So a turn without a tick visits only those that have changed, and
//! a tick only those that are awake.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::{LaneId, NodeId, ShardId};
use distribkv_cluster::members::Catalog;
use distribkv_cluster::members::placement::{Links, STANDSTILL_TIMEOUTS};
use distribkv_cluster::place::GroupKind;
use distribkv_env::metrics::keyspaces::KEYSPACES;
use distribkv_env::metrics::{Metric, Totals};
use distribkv_env::signal::Signal;
use distribkv_env::{Env, Instant};
use distribkv_log::{Damage, DamageNews, Lane};
use distribkv_raft::ReadMode;

use super::moves::Slots;
use super::sleepers::Sleepers;
use crate::fair_queue::{Account, Cost, FairQueue};
use crate::replica::Replica;
use crate::runner_config::Config;
use crate::status::{Damages, LaneStatus, ReplicaStatus};
use crate::storage::space::CheckedSpace;
use crate::storage::transfer::progress::FetchProgress;
use crate::turn::Turn;

/// The replicas and lanes of a core.
pub(super) struct Shards<E: Env> {
    config: Rc<Config>,
    lanes: BTreeMap<LaneId, Lane<E>>,
    replicas: BTreeMap<ShardId, Replica<E>>,
    pub(super) slots: Slots,
    /// The replicas of deleted groups, until their storage work has ended. They are not driven.
    deleted: BTreeMap<ShardId, Replica<E>>,
    /// The counters of deleted replicas, by their label. Prometheus would take a falling sum for a restart.
    deleted_counters: BTreeMap<&'static str, Box<Totals>>,
    /// The replicas to drive in the next turn.
    changed: Vec<ShardId>,
    /// The replicas that delay entries or calls.
    held_back: BTreeSet<ShardId>,
    /// The replicas whose state was damaged when they were last driven.
    damaged: BTreeSet<ShardId>,
    pub(super) fair_queue: FairQueue,
    sleepers: Sleepers,
    /// The peers that send signs of life.
    present: BTreeSet<NodeId>,
    /// Whether another core of this node is stalled.
    is_node_stalled: bool,
    pub(super) links: Rc<Links>,
    /// The least that any replica has reported since the last tick.
    ticks_until_due: u32,
    /// Raised when a replica has the record of a mirror.
    pub(super) mirror_found: Signal,
}

impl<E: Env> Shards<E> {
    pub(super) fn new(
        config: Rc<Config>,
        lanes: BTreeMap<LaneId, Lane<E>>,
        replicas: BTreeMap<ShardId, Replica<E>>,
    ) -> Self {
        let mut shards = Self {
            slots: Slots::new(&config, lanes.keys().copied()),
            config,
            lanes,
            replicas: BTreeMap::new(),
            deleted: BTreeMap::new(),
            deleted_counters: BTreeMap::new(),
            changed: Vec::new(),
            held_back: BTreeSet::new(),
            damaged: BTreeSet::new(),
            fair_queue: FairQueue::default(),
            sleepers: Sleepers::default(),
            present: BTreeSet::new(),
            is_node_stalled: false,
            links: Rc::default(),
            ticks_until_due: 1,
            mirror_found: Signal::default(),
        };
        for (shard, replica) in replicas {
            shards.add(shard, replica);
        }
        shards.follow_weights(&shards.config.members.get());
        shards
    }

    /// The replica of a shard, to change it. The next turn drives it.
    pub(super) fn change(&mut self, shard: ShardId) -> Option<&mut Replica<E>> {
        let replica = self.replicas.get_mut(&shard)?;
        self.changed.push(shard);
        Some(replica)
    }

    /// The replica of a shard, to change it without effects on Raft.
    pub(super) fn get_mut(&mut self, shard: ShardId) -> Option<&mut Replica<E>> {
        self.replicas.get_mut(&shard)
    }

    /// The replica of a shard, for storage work. It may be deleted.
    pub(super) fn stored(&mut self, shard: ShardId) -> Option<&mut Replica<E>> {
        self.replicas.get_mut(&shard).or_else(|| self.deleted.get_mut(&shard))
    }

    pub(super) fn get(&self, shard: ShardId) -> Option<&Replica<E>> {
        self.replicas.get(&shard)
    }

    pub(super) fn add(&mut self, shard: ShardId, mut replica: Replica<E>) {
        replica.account = match replica.service.kind() {
            GroupKind::Hashed => Some(self.fair_queue.account(ShardId(0))),
            GroupKind::Etcd => Some(self.fair_queue.account(shard)),
            GroupKind::System => None,
        };
        replica.set_surroundings(self.is_node_stalled, &self.links);
        assert!(self.replicas.insert(shard, replica).is_none(), "shard {shard} is started twice");
        self.sleepers.set_asleep(shard, Instant::MAX);
        self.changed.push(shard);
    }

    /// Stops the replicas of deleted groups, and returns their ids.
    pub(super) fn delete(&mut self, is_deleted: impl Fn(ShardId) -> bool) -> Vec<ShardId> {
        let stopped: Vec<_> = self.replicas.keys().copied().filter(|shard| is_deleted(*shard)).collect();
        for shard in &stopped {
            self.keep_counters(*shard);
            self.deleted.extend(self.replicas.remove_entry(shard));
            self.changed.retain(|changed| changed != shard);
            self.held_back.remove(shard);
            self.damaged.remove(shard);
            self.sleepers.remove(*shard);
        }
        stopped
    }

    /// Gives the accounts the weights of their keyspaces, and drops those of deleted groups.
    pub(super) fn follow_weights(&self, catalog: &Catalog) {
        let weights: BTreeMap<_, _> =
            catalog.keyspaces().groups().map(|(keyspace, it)| (it.id(), keyspace.settings.weight)).collect();
        self.fair_queue.retain(|group, account| {
            account.set_weight(weights.get(&group).copied().flatten());
            weights.contains_key(&group) || group.0 < self.config.layout.groups()
        });
    }

    /// The label `group` of a replica's metrics.
    pub(super) fn label_of(&self, shard: ShardId) -> &'static str {
        match self.replicas[&shard].service.kind() {
            _ if shard.0 >= self.config.layout.groups() => KEYSPACES,
            // Existing queries select the etcd keyspace by this value.
            GroupKind::Etcd => "ordered",
            kind @ (GroupKind::Hashed | GroupKind::System) => kind.name(),
        }
    }

    fn keep_counters(&mut self, shard: ShardId) {
        let (replica, label) = (&self.replicas[&shard], self.label_of(shard));
        let totals = self.deleted_counters.entry(label).or_default();
        replica.measure(totals);
        // The deletion ends any damage.
        totals.add(Metric::DamagesFound, replica.damages().found);
        totals.add(Metric::DamagesRepaired, replica.damages().found);
        totals.retain_counters();
    }

    pub(super) fn deleted_counters(&self) -> &BTreeMap<&'static str, Box<Totals>> {
        &self.deleted_counters
    }

    pub(super) fn take_deleted(&mut self, shard: ShardId) -> Option<Replica<E>> {
        self.deleted.remove(&shard)
    }

    /// A replica whose repair is due.
    pub(super) fn repair_due(&self, now: Instant) -> Option<ShardId> {
        self.damaged.iter().copied().find(|shard| self.replicas[shard].is_repair_due(now))
    }

    /// All replicas.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Replica<E>> + Clone {
        self.replicas.values()
    }

    /// All replicas, to change them.
    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (ShardId, &mut Replica<E>)> {
        self.replicas.iter_mut().map(|(shard, replica)| (*shard, replica))
    }

    pub(super) fn lanes(&self) -> impl Iterator<Item = &Lane<E>> {
        self.lanes.values()
    }

    /// The number of completed writes.
    pub(super) fn written(&self) -> u64 {
        self.lanes().map(|lane| lane.status().batches).sum()
    }

    /// The lane of a shard.
    pub(super) fn lane_of(&self, shard: ShardId) -> &Lane<E> {
        &self.lanes[&self.replicas[&shard].lane]
    }

    /// Passes the lanes' reports of durable writes to the replicas.
    pub(super) fn take_completions(&mut self, turn: &mut Turn<'_>) {
        for lane in self.lanes.values() {
            for completed in lane.completions() {
                if let Some(replica) = self.replicas.get_mut(&completed.shard) {
                    replica.persisted(completed.number, turn);
                    self.changed.push(completed.shard);
                }
            }
        }
    }

    /// Advances the clocks of all replicas.
    pub(super) fn tick(&mut self, ticks: u32, raw_now: Instant, turn: &mut Turn<'_>) {
        self.ticks_until_due = u32::MAX;
        for shard in self.sleepers.tick(ticks) {
            let replica = self.replicas.get_mut(&shard).expect("a deletion removes it from both");
            turn.random = turn.random.rotate_left(7).wrapping_mul(0x9E37_79B9_7F4A_7C15);
            if let Some(left) = replica.tick_quietly(ticks, turn) {
                self.ticks_until_due = self.ticks_until_due.min(left);
            } else {
                replica.tick(ticks, raw_now, turn);
                self.changed.push(shard);
            }
        }
    }

    /// Records whether a peer sends signs of life.
    pub(super) fn set_present(&mut self, node: NodeId, is_present: bool) {
        if is_present {
            self.present.insert(node)
        } else {
            self.present.remove(&node)
        };
    }

    /// Records whether another core of this node is stalled. Returns whether that has changed.
    pub(super) fn set_node_stalled(&mut self, is_stalled: bool) -> bool {
        let has_changed = std::mem::replace(&mut self.is_node_stalled, is_stalled) != is_stalled;
        if has_changed {
            self.share_surroundings();
        }
        has_changed
    }

    pub(super) fn set_links(&mut self, links: Links) {
        self.links = Rc::new(links);
        self.share_surroundings();
    }

    fn share_surroundings(&mut self) {
        for replica in self.replicas.values_mut() {
            replica.set_surroundings(self.is_node_stalled, &self.links);
        }
        self.change_all();
    }

    /// The lanes that have waited for a write for so long that their disk counts as stalled. A full disk does
    /// not.
    pub(super) fn stalled_lanes(&self, now: Instant) -> usize {
        let limit = self.config.times.election() * STANDSTILL_TIMEOUTS;
        let is_overdue = |lane: &Lane<E>| lane.oldest_pending().is_some_and(|at| now.since(at) >= limit);
        self.lanes().filter(|lane| is_overdue(lane) && !lane.waits_for_room()).count()
    }

    /// Wakes the replicas that depend on a node, which has been silent for this time.
    pub(super) fn suspect(&mut self, node: NodeId, silence: Duration) {
        for shard in self.sleepers.asleep() {
            self.replicas.entry(shard).and_modify(|replica| replica.suspect(node, silence));
            self.changed.push(shard);
        }
    }

    /// Lets the sleeping replicas check in the next turn whether they are still idle.
    pub(super) fn check_sleepers(&mut self) {
        self.changed.extend(self.sleepers.asleep());
    }

    pub(super) fn has_awake(&self) -> bool {
        self.sleepers.has_awake()
    }

    /// The time at which a sleeping replica has to be driven.
    pub(super) fn alarm_at(&self) -> Instant {
        self.sleepers.due_at()
    }

    /// Aligns the heartbeats of this core with those of the others, after ticks that its replicas did not
    /// count.
    pub(super) fn align(&mut self, ticks: u64) {
        let ticks = phase_of(ticks, &self.config);
        for replica in self.replicas.values_mut() {
            replica.align(ticks);
        }
        if self.has_awake() {
            self.ticks_until_due = 1;
        }
    }

    /// Drives the changed replicas.
    pub(super) fn drive(&mut self, turn: &mut Turn<'_>) {
        // Any turn may end their common wait.
        self.resume();
        let mut changed = std::mem::take(&mut self.changed);
        changed.extend(self.sleepers.due(turn.now));
        changed.sort_unstable();
        changed.dedup();
        let now = turn.now;
        // Heavy keyspaces come last, and the least charged of them gets the slice first.
        changed.sort_by_cached_key(|shard| Some(heavy_account(self.replicas.get(shard)?, now)?.charged()));
        let mut left = self.fair_queue.slice(now);
        for shard in changed {
            let Some(replica) = self.replicas.get_mut(&shard) else { continue };
            let is_heavy = heavy_account(replica, now).is_some();
            let cost = replica.drive(if is_heavy { left } else { Cost::MAX }, turn);
            match &replica.account {
                Some(_) if cost == Cost::default() => {}
                Some(account) if replica.service.kind() == GroupKind::Etcd => account.charge(cost, now),
                Some(account) => account.count(cost, now),
                None => {}
            }
            if is_heavy {
                left = left.saturating_sub(cost);
            }
            if let Some(alarm_at) = replica.settle_sleep(&self.present, turn) {
                self.sleepers.set_asleep(shard, alarm_at);
            } else {
                if let Some(missed) = self.sleepers.set_awake(shard) {
                    replica.align(phase_of(missed, turn.config));
                }
                self.ticks_until_due = self.ticks_until_due.min(replica.ticks_until_due());
            }
            if replica.service.has_mirror_record() {
                self.mirror_found.raise();
            }
            if replica.is_held_back(turn.config) {
                self.held_back.insert(shard);
            }
            if replica.is_state_damaged() {
                self.damaged.insert(shard);
            } else {
                self.damaged.remove(&shard);
            }
            if replica.has_more_work(turn.config) {
                self.changed.push(shard);
            }
        }
    }

    /// Whether a replica has to be driven whose work may take many turns.
    pub(super) fn have_long_work(&self) -> bool {
        let mut changed = self.changed.iter().map(|shard| &self.replicas[shard]);
        changed.any(|replica| replica.service.kind() == GroupKind::Etcd || replica.pace.was_cut())
    }

    /// Whether a replica has to be driven.
    pub(super) fn have_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    /// Whether a replica delays entries or calls, and has to be driven again soon.
    pub(super) fn are_held_back(&self) -> bool {
        !self.held_back.is_empty()
    }

    /// Drives those replicas in the next turn.
    pub(super) fn resume(&mut self) {
        self.changed.extend(std::mem::take(&mut self.held_back));
    }

    /// Drives all replicas in the next turn.
    pub(super) fn change_all(&mut self) {
        self.changed.extend(self.replicas.keys());
    }

    /// The ticks until the next one that can have an effect on a replica, or fewer.
    pub(super) fn ticks_until_due(&self) -> u32 {
        self.ticks_until_due
    }

    /// The most ticks that are counted at once. After a suspension, the messages of the peers still wait in
    /// the sockets. They have to be read before the peers count as silent, so a suspension counts as at
    /// most half an election timeout. With leases, a suspension must not be underestimated.
    pub(super) fn ticks_at_once_max(&self) -> u32 {
        let election = self.config.times.election_ticks;
        match self.config.read_mode {
            ReadMode::ReadIndex => (election / 2).max(1),
            ReadMode::Lease => election * 4,
        }
    }

    /// Informs a lane of damage in its log, and returns whether it is new.
    pub(super) fn log_damaged(&self, lane: LaneId, damage: &Damage) -> bool {
        self.lanes.get(&lane).map(|lane| lane.note_damage(damage)) == Some(DamageNews::New)
    }

    /// The status of the replicas. `fetch_of` returns the progress of the table that is fetched for a shard.
    pub(super) fn replica_reports(
        &self,
        fetch_of: impl Fn(ShardId) -> Option<FetchProgress>,
    ) -> Vec<ReplicaStatus> {
        self.replicas.iter().map(|(shard, replica)| replica.report(fetch_of(*shard))).collect()
    }

    /// The status of the lanes.
    pub(super) fn lane_reports(&self, space: CheckedSpace) -> Vec<LaneStatus> {
        let core = self.config.core();
        let report = |(id, lane): (&LaneId, &Lane<E>)| {
            let of_lane = self.replicas.values().filter(|replica| replica.lane == *id);
            let sums = of_lane.map(Replica::damages).fold(Damages::default(), |sums, damages| Damages {
                found: sums.found + damages.found,
                ended: sums.ended + damages.ended,
            });
            LaneStatus::of(lane, *id, core, space, sums)
        };
        self.lanes.iter().map(report).collect()
    }
}

/// The shift of the heartbeats after this number of ticks.
pub(super) fn phase_of(ticks: u64, config: &Config) -> u32 {
    u32::try_from(ticks % u64::from(config.times.heartbeat_ticks)).expect("a remainder of a u32")
}

/// The account of a replica whose work has to fit into a slice.
fn heavy_account<E: Env>(replica: &Replica<E>, now: Instant) -> Option<&Account> {
    replica.account.as_ref().filter(|it| it.is_heavy(now) && replica.service.kind() == GroupKind::Etcd)
}
