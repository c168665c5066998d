//! Decides which job a core starts next and how fast jobs run, and which groups have to release their log.

use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::ShardId;
use distribkv_base::planted::PlantedBug;
use distribkv_cluster::place::GroupKind;
use distribkv_env::{Env, Instant};
use distribkv_log::Lane;
use distribkv_raft::Role;

use super::log_holds::{NOT_HELD, have_room};
use super::space::{CheckedSpace, Level};
use crate::runner_config::{Config, Snapshots};
use crate::storage::flush_round::{DueFlush, next_round};
use crate::storage::flush_schedule::Urgency;
use crate::storage::group::Wait;
use crate::storage::group_work::{GroupWork, JobContext};
use crate::storage::jobs::{Job, JobInput};
use crate::storage::merges::JobKind;
use crate::storage::shared::Shared;
use crate::storage::space::SEGMENTS_MIN;

/// The factor by which a lane may exceed its number of segments while a peer fetches a table of a shard in
/// it, or an archiver lacks entries.
const SENDING_FACTOR: usize = 4;
/// The size from which the ended segments of a quiet lane are worth a flush of each of its shards.
const QUIET_RELEASE_BYTES_MIN: u64 = 2 << 20;
/// The factor by which a follower keeps these segments longer than a leader. It does not know whether another
/// follower lacks their entries, and may become the leader.
const FOLLOWER_FACTOR: u32 = 16;
/// The time until the next check if the node had no permit left.
const PERMIT_RETRY_AFTER: Duration = Duration::from_millis(10);

/// One check of a core's groups.
pub(super) struct Scheduler<'a, E: Env> {
    pub(super) shared: &'a Shared<E>,
    /// In the order of their ids.
    pub(super) groups: Vec<GroupWork<'a, E>>,
    pub(super) space: CheckedSpace,
    pub(super) is_busy: bool,
    pub(super) now: Instant,
}

impl<'a, E: Env> Scheduler<'a, E> {
    /// Begins a round of flushes, or else the most urgent merge or collection.
    pub(super) fn next_jobs(mut self, context: &JobContext<'_>) -> Vec<Job<E>> {
        self.set_pace();
        self.set_holds();
        for group in &mut self.groups {
            group.storage.has_arrival = context.config.has_arrival(group.storage.shard, |_| true);
            group.count_skipped_keys(self.now);
        }
        let mut jobs = self.begin_flushes(context);
        if jobs.is_empty() {
            jobs.extend(self.begin_merge(context));
        }
        // Another one may be due as well.
        if !jobs.is_empty() {
            self.shared.check_at.set(None);
        }
        jobs
    }

    fn set_holds(&mut self) {
        let Shared { config, lanes, log_holds, .. } = self.shared;
        let segment_bytes = lanes.values().map(Lane::segment_bytes).max().unwrap_or(0);
        let has_room = have_room(self.space, segment_bytes * u64::from(config.layout.lanes));
        let holds = log_holds.borrow();
        for group in &mut self.groups {
            let holds = holds.as_ref().filter(|_| has_room && group.kind == GroupKind::Hashed);
            group.storage.held_after = holds.map_or(NOT_HELD, |holds| holds.of(group.storage.shard));
            if config.planted.is(PlantedBug::FollowerIgnoresHold) && group.raft.role() != Role::Leader {
                group.storage.held_after = NOT_HELD;
            }
        }
    }

    /// Jobs are slow unless a group, a core without a permit, or a disk that is short of space waits for
    /// them.
    fn set_pace(&self) {
        let Config { permits, snapshots: settings, .. } = &*self.shared.config;
        let waits = |it: &GroupWork<'_, E>| {
            it.storage.flushes.is_urgent(it.state.memtable_bytes(), settings)
                || it.storage.may_apply(it.state, settings) == Err(Wait::Spill)
                || it.storage.memory.charge.needs_flush()
                || !it.state.spills().is_empty()
        };
        let is_awaited = permits.snapshots.are_awaited() || self.space.level != Level::Enough;
        self.shared
            .pace
            .set_urgent(is_awaited || self.flush_from().is_some() || self.groups.iter().any(waits));
    }

    /// The groups whose memtables count for the limit of the node.
    fn counted(&self) -> impl Iterator<Item = &GroupWork<'a, E>> {
        self.groups.iter().filter(|it| !it.is_damaged() && it.kind != GroupKind::System)
    }

    /// The size from which memtables have to be flushed, if the node needs memory of this core.
    fn flush_from(&self) -> Option<usize> {
        let sizes = self.counted().map(|it| it.state.memtable_bytes());
        self.counted().next()?.storage.memory.charge.flush_from(sizes)
    }

    /// Freezes the groups of the next round, if the node has a permit left.
    fn begin_flushes(&mut self, context: &JobContext<'_>) -> Vec<Job<E>> {
        let (permits, core) = (&context.config.permits.snapshots, context.config.core());
        let due = self.due_flushes(context.config);
        if due.is_empty() {
            if !self.waits_for_disk() {
                permits.withdraw(core);
            }
            return Vec::new();
        }
        let Some(permit) = permits.take(core).map(Rc::new) else {
            self.shared.check_at.set(Some(self.now + PERMIT_RETRY_AFTER));
            return Vec::new();
        };
        let mut round = next_round(
            due,
            self.shared.has_flushed_full.get(),
            context.config.snapshots.memtable_bytes_max(),
        );
        // Each flush was only checked to fit on the disk alone.
        if self.space.level != Level::Enough {
            round.truncate(1);
        }
        self.shared.has_flushed_full.set(round[0].is_full);
        let mut jobs = Vec::new();
        for flush in round {
            let salt = if jobs.is_empty() { context.salt } else { self.shared.env.random().max(1) };
            let is_early = flush.is_early && self.space.level == Level::Enough;
            let (write, merge) =
                self.groups[flush.group].begin_flush(is_early, &JobContext { salt, ..*context }, self.now);
            jobs.push(Job {
                kind: JobKind::Flush,
                write,
                input: JobInput::Merge(merge),
                permit: Some(Rc::clone(&permit)),
            });
        }
        jobs
    }

    /// The flushes that are due, unless the core is flushing already.
    fn due_flushes(&mut self, config: &Config) -> Vec<DueFlush> {
        let mut due = Vec::new();
        if self.groups.iter().any(|it| it.storage.flushes.is_busy()) {
            return due;
        }
        self.unpin();
        self.release_quiet_lanes();
        let largest = self.counted().map(|it| it.state.memtable_bytes()).max().unwrap_or(0);
        let flush_from = self.flush_from();
        for (at, group) in self.groups.iter_mut().enumerate() {
            let bytes = group.state.memtable_bytes();
            let lacks_memory = flush_from.is_some_and(|least| bytes >= least)
                || group.storage.is_crowded(group.state, &config.snapshots)
                || group.storage.may_apply(group.state, &config.snapshots) == Err(Wait::Spill);
            let Some(urgency) = group.flush_due(lacks_memory, config, self.now) else { continue };
            let is_full =
                bytes >= config.snapshots.memtable_bytes_max() || (lacks_memory && bytes == largest);
            let is_early =
                (group.storage.flushes.pins_segment() || lacks_memory) && urgency < Urgency::Requested;
            // A backup requests the tables of all created keyspaces at once.
            let is_of_backup = urgency == Urgency::Requested
                && group.storage.shard.0 >= config.layout.groups()
                && !group.storage.requests.has_operator();
            let is_early = is_early || is_of_backup;
            due.push(DueFlush { group: at, urgency, bytes, is_full, is_early });
        }
        due
    }

    /// A group that fetches a snapshot keeps its files as they are.
    fn begin_merge(&mut self, context: &JobContext<'_>) -> Option<Job<E>> {
        let running: Vec<JobKind> = self.groups.iter().flat_map(|it| it.storage.merges.kinds()).collect();
        let groups = self.groups.iter_mut().filter(|it| self.shared.fetching.get() != Some(it.storage.shard));
        let due =
            groups.filter_map(|it| Some((it.job_due(context.config, &running, self.is_busy, self.now)?, it)));
        let (due, group) = due.max_by_key(|(due, _)| (due.kind, due.urgency))?;
        let kind = due.kind;
        let write = group.begin_job(due, context);
        let input = match kind {
            JobKind::Collection => JobInput::Merge(group.merge_values(&write)),
            JobKind::Removal => JobInput::Nothing,
            _ => JobInput::Runs,
        };
        Some(Job { kind, write, input, permit: None })
    }

    fn find(&mut self, shard: ShardId) -> Option<&mut GroupWork<'a, E>> {
        let at = self.groups.binary_search_by_key(&shard, |it| it.storage.shard).ok()?;
        Some(&mut self.groups[at])
    }

    /// Whether a table is due as soon as the local disk has caught up. If that is soon, the core keeps its
    /// place in the queue for a permit.
    fn waits_for_disk(&self) -> bool {
        let election = self.shared.config.times.election();
        let is_slow = |lane: &Lane<E>| {
            lane.is_exhausted()
                || lane.oldest_pending().is_some_and(|since| self.now.since(since) >= election)
        };
        let waits = |it: &GroupWork<'_, E>| {
            it.storage.flushes.waits_for_disk() && !it.storage.flushes.is_busy() && !it.is_damaged()
        };
        self.groups.iter().any(waits) && !self.shared.lanes.values().any(is_slow)
    }

    /// Lets the shards that hold the oldest segments of an overfull lane release them, if their tables
    /// allow it, or else requests tables of them. While a peer fetches a table of a shard, the lane keeps
    /// more segments. Otherwise the peer would lack the entries after the table, and have to fetch another
    /// one.
    fn unpin(&mut self) {
        let Snapshots { log_segments_max, .. } = self.shared.config.snapshots;
        let (segments_max, while_sending) = match self.space.level {
            Level::Enough => (log_segments_max, SENDING_FACTOR),
            Level::Reserved | Level::Exhausted => (SEGMENTS_MIN, 1),
        };
        let pinning = self.shared.lanes.values().flat_map(|lane| {
            let far = lane.pinning(segments_max * while_sending);
            lane.pinning(segments_max).into_iter().map(move |shard| (shard, far.contains(&shard)))
        });
        for (shard, is_far) in pinning {
            let is_far = is_far && !self.shared.config.planted.is(PlantedBug::HoldUnbounded);
            let Some(group) = self.find(shard) else { continue };
            if is_far {
                group.unpin();
            } else if !group.is_sending_snapshot() {
                group.unpin_archived();
            }
        }
    }

    /// Releases the ended segments of the lanes that have not filled a segment for the flush interval. That
    /// costs a shard at most one flush for each segment, and nothing under load.
    fn release_quiet_lanes(&mut self) {
        let every = self.shared.config.snapshots.every;
        for lane in self.shared.lanes.values() {
            let age = self.now.since(lane.segment_began());
            if age < every {
                continue;
            }
            for (shard, last) in lane.pinning_ended(QUIET_RELEASE_BYTES_MIN) {
                let Some(group) = self.find(shard) else { continue };
                let is_due = group.raft.leader() == Some(group.raft.id()) || age >= every * FOLLOWER_FACTOR;
                if is_due && !group.is_damaged() {
                    group.release_replicated(last);
                }
            }
        }
    }
}
