//! The replicas of a core, with the lanes that hold their logs.

use std::collections::BTreeMap;
use std::rc::Rc;

use distribkv_base::ids::{LaneId, ShardId};
use distribkv_env::{Env, Instant};
use distribkv_log::{Damage, DamageNews, Lane, SegmentScrub, Space};
use distribkv_raft::ReadMode;

use crate::replica::Replica;
use crate::route::parcel::LeaseTimes;
use crate::route::place::GroupKind;
use crate::runner_config::Config;
use crate::runner_config::Snapshots;
use crate::status::{Damages, LaneStatus, ReplicaStatus};
use crate::storage::merges::{Due, JobKind};
use crate::storage::snapshot_requests::SnapshotReply;
use crate::storage::space::{CheckedSpace, Level, Reserve, SEGMENTS_MIN};
use crate::storage::transfer::progress::FetchProgress;
use crate::turn::Turn;

/// The factor by which a lane may exceed its number of segments while a peer fetches a table of a shard in
/// it.
const SENDING_FACTOR: usize = 4;

/// The size from which the ended segments of a quiet lane are worth a flush of each of its shards.
const QUIET_RELEASE_BYTES_MIN: u64 = 2 << 20;

/// The factor by which a follower keeps these segments longer than a leader. It does not know whether another
/// follower lacks their entries, and may become the leader.
const FOLLOWER_FACTOR: u32 = 16;

/// The replicas and lanes of a core.
pub(super) struct Shards<E: Env> {
    config: Rc<Config>,
    lanes: BTreeMap<LaneId, Lane<E>>,
    replicas: BTreeMap<ShardId, Replica<E>>,
    /// The replicas to drive in the next turn.
    changed: Vec<ShardId>,
    /// The replica of the etcd keyspace, if this core has it.
    keyspace: Option<ShardId>,
}

impl<E: Env> Shards<E> {
    pub(super) fn new(
        config: Rc<Config>,
        lanes: BTreeMap<LaneId, Lane<E>>,
        replicas: BTreeMap<ShardId, Replica<E>>,
    ) -> Self {
        let changed = replicas.keys().copied().collect();
        let keyspace =
            replicas.iter().find(|(_, replica)| replica.group == GroupKind::Etcd).map(|(id, _)| *id);
        Self { config, lanes, replicas, changed, keyspace }
    }

    /// The shards of this core.
    pub(super) fn ids(&self) -> Vec<ShardId> {
        self.replicas.keys().copied().collect()
    }

    /// The replica of a shard, to read from it.
    pub(super) fn get(&self, shard: ShardId) -> Option<&Replica<E>> {
        self.replicas.get(&shard)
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

    /// The lane of a shard.
    pub(super) fn lane_of(&self, shard: ShardId) -> &Lane<E> {
        self.lanes.get(&self.config.layout.lane_of(shard)).expect("a replica's lane is on its core")
    }

    // ---- turns ----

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

    /// Passes the times of leases to their replica.
    pub(super) fn inherit_leases(&mut self, times: LeaseTimes) {
        if let Some(replica) = self.change(times.shard) {
            replica.inherit_leases(times);
        }
    }

    /// Advances the clocks of all replicas.
    pub(super) fn tick(&mut self, ticks: u32, turn: &mut Turn<'_>) {
        for replica in self.replicas.values_mut() {
            turn.random = turn.random.rotate_left(7).wrapping_mul(0x9E37_79B9_7F4A_7C15);
            replica.tick(ticks, turn);
        }
        self.changed.extend(self.replicas.keys());
    }

    /// Aligns the heartbeats of this core with those of the others, after ticks that its replicas did not
    /// count.
    pub(super) fn align(&mut self, ticks: u64) {
        let ticks = ticks % u64::from(self.config.times.heartbeat_ticks);
        let ticks = u32::try_from(ticks).expect("a remainder of a u32");
        self.replicas.values_mut().for_each(|replica| replica.align(ticks));
    }

    /// Drives the changed replicas.
    pub(super) fn drive(&mut self, turn: &mut Turn<'_>) {
        let mut changed = std::mem::take(&mut self.changed);
        changed.sort_unstable();
        changed.dedup();
        for shard in changed {
            let Some(replica) = self.replicas.get_mut(&shard) else { continue };
            replica.drive(turn);
            if replica.has_more_work(turn.config) {
                self.changed.push(shard);
            }
        }
    }

    /// Whether the replica of the etcd keyspace has to be driven.
    pub(super) fn has_ordered_work(&self) -> bool {
        self.keyspace.is_some_and(|shard| self.changed.contains(&shard))
    }

    /// Whether a replica has to be driven.
    pub(super) fn have_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    /// Drives all replicas in the next turn.
    pub(super) fn change_all(&mut self) {
        self.changed.extend(self.replicas.keys());
    }

    /// The ticks until the next one that can have an effect on a replica, at most `max`.
    pub(super) fn ticks_until_due(&self, max: u32) -> u32 {
        let mut due = max;
        for replica in self.replicas.values() {
            due = due.min(replica.ticks_until_due());
            if due == 1 {
                break;
            }
        }
        due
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

    // ---- tables ----

    /// The shard whose table is most overdue.
    pub(super) fn most_due(&mut self, now: Instant, level: Level) -> Option<ShardId> {
        // Finish the replay after a start first, because this core serves no requests before. Exceptions
        // are shards that wait for a peer's state, as that peer may in turn wait for a table of this core,
        // and shards that need a table of their own to continue.
        let is_busy = |replica: &Replica<E>| {
            let waits = replica.is_state_damaged() || replica.is_memory_full(&self.config);
            replica.is_snapshotting() || (replica.is_replaying() && !waits)
        };
        if self.replicas.values().any(is_busy) {
            return None;
        }
        self.unpin(level);
        self.release_quiet_lanes(now);
        let Self { config, replicas, .. } = self;
        let due = replicas
            .iter_mut()
            .filter_map(|(shard, replica)| Some((replica.tables().snapshot_due(config, now)?, *shard)));
        due.max_by_key(|(urgency, _)| *urgency).map(|(_, shard)| shard)
    }

    /// The most urgent merge or collection. A shard that `is_fetching` a snapshot keeps its files as they
    /// are.
    pub(super) fn job_due(
        &mut self,
        is_fetching: impl Fn(ShardId) -> bool,
        now: Instant,
    ) -> Option<(ShardId, Due)> {
        let running: Vec<JobKind> =
            self.replicas.values().flat_map(|replica| replica.merges().kinds()).collect();

        let Self { config, replicas, .. } = self;
        let replicas = replicas.iter_mut().filter(|(shard, _)| !is_fetching(**shard));
        let due = replicas
            .filter_map(|(shard, replica)| Some((*shard, replica.tables().job_due(config, &running, now)?)));
        due.max_by_key(|(_, due)| (due.kind, due.urgency))
    }

    /// Whether a table is due as soon as the local disk has caught up. If that is soon, the core keeps its
    /// place in the queue for a permit.
    pub(super) fn wait_for_disk(&self, now: Instant) -> bool {
        let election = self.config.times.election();
        let is_slow = |lane: &Lane<E>| {
            lane.is_exhausted() || lane.oldest_pending().is_some_and(|since| now.since(since) >= election)
        };
        self.replicas.values().any(Replica::waits_for_disk) && !self.lanes.values().any(is_slow)
    }

    /// Whether a shard waits for the table that this core writes.
    pub(super) fn need_table_soon(&self) -> bool {
        self.replicas.values().any(|replica| replica.needs_table_soon(&self.config))
    }

    /// Lets the shards that hold the oldest segments of an overfull lane release them, if their tables
    /// allow it, or else requests tables of them. While a peer fetches a table of a shard, the lane keeps
    /// more segments. Otherwise the peer would lack the entries after the table, and have to fetch another
    /// one.
    fn unpin(&mut self, level: Level) {
        let Snapshots { log_segments_max, .. } = self.config.snapshots;
        let (segments_max, while_sending) = match level {
            Level::Enough => (log_segments_max, SENDING_FACTOR),
            Level::Reserved | Level::Exhausted => (SEGMENTS_MIN, 1),
        };
        let pinning = self.lanes.values().flat_map(|lane| {
            let far = lane.pinning(segments_max * while_sending);
            lane.pinning(segments_max).into_iter().map(move |shard| (shard, far.contains(&shard)))
        });
        for (shard, is_far) in pinning {
            let Some(mut tables) = self.replicas.get_mut(&shard).map(Replica::tables) else { continue };
            if is_far || !tables.is_sending_table() {
                tables.unpin();
            }
        }
    }

    /// Releases the ended segments of the lanes that have not filled a segment for the flush interval. That
    /// costs a shard at most one flush for each segment, and nothing under load.
    fn release_quiet_lanes(&mut self, now: Instant) {
        let every = self.config.snapshots.every;
        for lane in self.lanes.values() {
            let age = now.since(lane.segment_began());
            if age < every {
                continue;
            }
            for (shard, last) in lane.pinning_ended(QUIET_RELEASE_BYTES_MIN) {
                let Some(replica) = self.replicas.get_mut(&shard) else { continue };
                let is_due = replica.leader() == Some(self.config.node()) || age >= every * FOLLOWER_FACTOR;
                if is_due && !replica.is_state_damaged() {
                    replica.tables().release_replicated(last);
                }
            }
        }
    }

    /// Returns the replies to table requests that are ready.
    pub(super) fn settle_table_waiters(&mut self, now: Instant, is_upgraded: bool) -> Vec<SnapshotReply> {
        let is_merging = self
            .replicas
            .values()
            .any(|replica| replica.is_snapshotting() || replica.merges().kinds().next().is_some());
        self.replicas
            .values_mut()
            .flat_map(|replica| {
                replica.tables().settle_table_waiters(&self.config, now, is_merging, is_upgraded)
            })
            .collect()
    }

    // ---- disk space and damage ----

    /// The space that this core reserves.
    pub(super) fn reserve(&self) -> Reserve {
        let changes_min = self.config.snapshots.changes_bytes_max.saturating_mul(2) as u64;
        let replicas = self.replicas.values();
        let largest = replicas
            .clone()
            .map(|replica| replica.machine().reserve_bytes(&self.config.snapshots))
            .max()
            .unwrap_or(0);
        // The written part of a new table already uses the reserve.
        let written: u64 = replicas.clone().map(|replica| replica.merges().written_bytes()).sum();
        Reserve {
            table: largest.saturating_sub(written),
            changes: replicas.map(|replica| replica.machine().unmerged_bytes()).sum::<u64>().max(changes_min),
            segments: self.lanes.values().map(Lane::segment_bytes).sum(),
            growth: self.lanes.values().map(Lane::growth_bytes).sum(),
            lanes: self.lanes.len() as u64,
        }
    }

    /// The level of the fullest lane.
    pub(super) fn level_of_lanes(&self) -> Level {
        let level = |lane: &Lane<E>| match lane.status().space {
            Space::Enough => Level::Enough,
            Space::Short if lane.is_exhausted() => Level::Exhausted,
            Space::Short => Level::Reserved,
        };
        self.lanes.values().map(level).max().unwrap_or_default()
    }

    /// Informs replicas and lanes of the disk space.
    pub(super) fn note_space(&mut self, space: CheckedSpace) {
        self.replicas.values_mut().for_each(|replica| replica.note_space(space));
        for lane in self.lanes.values() {
            lane.note_room(space.level == Level::Enough);
            lane.trim_if_idle(self.config.snapshots.every);
        }
    }

    /// Informs a lane of damage in its log, and returns whether it is new.
    pub(super) fn log_damaged(&self, lane: LaneId, damage: &Damage) -> bool {
        self.lanes.get(&lane).map(|lane| lane.note_damage(damage)) == Some(DamageNews::New)
    }

    /// The segments of each lane that are no longer written to.
    pub(super) fn segments_to_scrub(&self) -> Vec<(LaneId, Vec<SegmentScrub<E>>)> {
        self.lanes.iter().map(|(id, lane)| (*id, lane.scrubs())).collect()
    }

    // ---- status ----

    /// The status of the replicas. `fetch_of` returns the progress of the table that is fetched for a shard.
    pub(super) fn replica_reports(
        &self,
        fetch_of: impl Fn(ShardId) -> Option<FetchProgress>,
    ) -> Vec<ReplicaStatus> {
        let report = |(shard, replica): (&ShardId, &Replica<E>)| {
            replica.report(self.config.layout.lane_of(*shard), fetch_of(*shard))
        };
        self.replicas.iter().map(report).collect()
    }

    /// The status of the lanes.
    pub(super) fn lane_reports(&self, space: CheckedSpace) -> Vec<LaneStatus> {
        let core = self.config.core();
        let report = |(id, lane): (&LaneId, &Lane<E>)| {
            let of_lane =
                self.replicas.iter().filter(|(shard, _)| self.config.layout.lane_of(**shard) == *id);
            let sums =
                of_lane.map(|(_, replica)| replica.damages()).fold(Damages::default(), |sums, damages| {
                    Damages { found: sums.found + damages.found, ended: sums.ended + damages.ended }
                });
            LaneStatus::of(lane, *id, core, space, sums)
        };
        self.lanes.iter().map(report).collect()
    }
}
