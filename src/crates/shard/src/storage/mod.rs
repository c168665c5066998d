//! The storage work of a core: flushes, merges, transfers, reads of blocks, the scrub, memory and disk space.
//!
//! [`Storage`] owns all of it. The runner calls it after each turn. It starts a task for each slow piece of
//! work, which borrows its group between two turns. It sees a state only as a
//! [`Machine`](distribkv_state::machine::Machine).
//!
//! | module | content |
//! |---|---|
//! | `scheduler`, `flush_round`, `core_load` | the choice of the next jobs |
//! | `jobs`, `fetcher`, `head_reader`, `scrub`, `deletion`, `shared` | the tasks |
//! | `group`, `group_work`, `stored` | one group: its files, the steps of the tasks, its sizes |
//! | `flush_schedule`, `merges`, `merge_policy`, `snapshot_requests` | when the jobs of a group are due |
//! | `budget`, `memory`, `shares`, `unflushed`, `load_queue`, `space` | memory and disk space |
//! | [`files`], [`transfer`] | tables on disk, and on their way to a peer |

pub mod files;
pub mod transfer;
pub(crate) mod budget;
mod core_load;
mod deletion;
mod fetcher;
mod flush_round;
pub(crate) mod flush_schedule;
pub(crate) mod group;
pub(crate) mod group_work;
mod head_reader;
mod jobs;
mod load_queue;
pub(crate) mod log_holds;
mod memory;
pub(crate) mod merge_policy;
mod merges;
mod scheduler;
mod scrub;
pub(crate) mod shared;
pub(crate) mod snapshot_requests;
pub(crate) mod space;
pub(crate) mod shares;
mod skipped_keys;
mod stored;
mod unflushed;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::{CoreId, NodeId, ShardId};
use distribkv_env::metrics::{Metric, Readings};
use distribkv_env::{Env, Instant};
use distribkv_log::{Lane, Space};
use distribkv_raft::SnapshotOffer;

use self::files::{GroupFiles, load};
use self::log_holds::LogHolds;
use self::space::Level;
use crate::route::parcel::{Parcel, TableAsk, TablePart};
use crate::runner_config::Config;
use crate::storage::budget::{GroupMemory, MemoryBudget};
use crate::storage::core_load::CoreLoad;
use crate::storage::fetcher::Fetcher;
use crate::storage::group::{Resources, TaskGuard};
use crate::storage::group_work::GroupWork;
use crate::storage::head_reader::HeadReader;
use crate::storage::jobs::Job;
use crate::storage::load_queue::{LARGE_LOAD_BYTES, LoadQueue};
use crate::storage::memory::CoreMemory;
use crate::storage::scheduler::Scheduler;
use crate::storage::shared::{BlockLoad, DeadValues, LOG_TARGET, Replicas, Shared, StateDamage};
use crate::storage::snapshot_requests::{SnapshotAnswer, SnapshotAsk, SnapshotReply};
use crate::storage::space::{CheckedSpace, DiskCheck, Gauge, Reserve};
use crate::storage::transfer::progress::FetchProgress;
use crate::storage::transfer::served::{Source, no_part, read_part};

/// The interval between two checks whether a job is due.
const CHECK_EVERY: Duration = Duration::from_millis(100);
/// The same on an idle core. The checks stay frequent for this time after any work.
const IDLE_CHECK_EVERY: Duration = Duration::from_secs(1);
/// The most requests for parts of tables that a turn answers. The requesters retry the others.
const PART_REQUESTS_MAX: usize = 32;

/// The work that a turn leaves to the storage.
#[derive(Default)]
pub(crate) struct StorageWork {
    pub(crate) loads: Vec<BlockLoad>,
    /// The snapshots that leaders offer.
    pub(crate) offers: Vec<(ShardId, SnapshotOffer)>,
    /// The requests of peers for parts of tables, and their answers to this core's.
    pub(crate) asks: Vec<TableAsk>,
    pub(crate) parts: Vec<TablePart>,
    /// The peers whose links went down.
    pub(crate) lost_links: Vec<NodeId>,
    /// Another core needs memory.
    pub(crate) is_memory_short: bool,
}

/// Blocks to read, with the files that have them.
struct PendingLoad<E: Env> {
    load: BlockLoad,
    files: GroupFiles<E>,
    guard: Option<TaskGuard>,
}

/// The owner of a core's storage work.
pub(crate) struct Storage<E: Env> {
    shared: Rc<Shared<E>>,
    fetcher: Rc<Fetcher<E>>,
    memory: RefCell<CoreMemory>,
    loads: RefCell<LoadQueue<PendingLoad<E>>>,
    head_reader: RefCell<HeadReader>,
    load: RefCell<CoreLoad>,
    gauge: RefCell<Gauge>,
    /// When a lane last began a segment, as of the last turn.
    segment_began: Cell<Option<Instant>>,
    checked_at: Cell<Instant>,
    busy_until: Cell<Instant>,
    /// When this core may ask the others for memory again.
    report_at: Cell<Instant>,
}

impl<E: Env> Storage<E> {
    pub(crate) fn new(
        env: E,
        config: Rc<Config>,
        replicas: Rc<RefCell<dyn Replicas<E>>>,
        Resources { lanes, cache, pace, bulk, budget }: Resources<E>,
    ) -> Rc<Self> {
        let (counters, check_at, has_flushed_full, fetching, segment_began) = Default::default();
        let memory = CoreMemory::new(budget, Some(config.snapshots.cache_bytes_max)).into();
        let shared = Rc::new(Shared {
            env,
            config,
            replicas,
            lanes,
            cache,
            pace,
            bulk,
            counters,
            check_at,
            has_flushed_full,
            fetching,
            log_holds: RefCell::default(),
        });
        Rc::new(Self {
            fetcher: Fetcher::new(Rc::clone(&shared)),
            shared,
            memory,
            loads: LoadQueue::new().into(),
            head_reader: RefCell::default(),
            load: RefCell::default(),
            gauge: Gauge::new().into(),
            segment_began,
            checked_at: Cell::default(),
            busy_until: Cell::default(),
            report_at: Cell::default(),
        })
    }

    /// Starts the scrub, and completes the deletions of an earlier process.
    pub(crate) fn start(&self) {
        self.shared.env.spawn(scrub::run(Rc::clone(&self.shared)));
        let catalog = self.shared.config.members.get();
        if catalog.keyspaces().are_enabled() || catalog.placement().is_some() {
            let (is_deleted, config) = (catalog.deleted_groups(), Rc::clone(&self.shared.config));
            let is_gone = move |shard| is_deleted(shard) || !config.members.get().holds(shard, config.node());
            self.shared.env.spawn(deletion::remove_parts(Rc::clone(&self.shared), is_gone));
        }
    }

    /// What a new group shares with the others.
    pub(crate) fn resources(&self) -> Resources<E> {
        let Shared { lanes, cache, pace, bulk, .. } = &*self.shared;
        Resources {
            lanes: lanes.clone(),
            cache: Rc::clone(cache),
            pace: Rc::clone(pace),
            bulk: Rc::clone(bulk),
            budget: self.memory.borrow().budget.clone(),
        }
    }

    /// Releases everything of a group whose replica has stopped for good.
    pub(crate) fn delete(&self, shard: ShardId) {
        self.shared.with(shard, |group| group.storage.is_deleted = true);
        self.shared.env.spawn(deletion::delete_keyspace(Rc::clone(&self.shared), shard));
    }

    /// Releases everything of a shard that has come or gone, and writes its mark. A replica must be stopped.
    pub(crate) fn mark(&self, shard: ShardId, revision: u64) -> impl Future<Output = Option<()>> + use<E> {
        self.shared.try_with(shard, |group| group.storage.is_deleted = true);
        deletion::mark_shard(Rc::clone(&self.shared), shard, revision)
    }

    pub(crate) fn guard(&self, shard: ShardId) -> Option<TaskGuard> {
        self.shared.try_with(shard, |group| group.storage.guard.clone())
    }

    /// See [`CheckedSpace::room_bytes`]. It is 0 before the first check of the disk.
    pub(crate) fn room_bytes(&self) -> u64 {
        self.space().room_bytes()
    }

    /// Shortens the steps of jobs while a light keyspace is active.
    pub(crate) fn set_shared(&self, is_shared: bool) {
        self.shared.pace.set_shared(is_shared);
    }

    /// Whether jobs run or are expected, so that the core has to check for due ones often.
    pub(crate) fn is_busy(&self, now: Instant) -> bool {
        now < self.busy_until.get()
    }

    /// Ends the long sleeps of an idle core.
    pub(crate) fn expect_work(&self) {
        self.busy_until.set(self.shared.env.now() + IDLE_CHECK_EVERY);
        self.shared.replicas.borrow().request_turn();
    }

    /// Starts the work of a turn, and any other that is due. `is_idle`: the groups sleep and have no calls.
    pub(crate) fn turn(self: &Rc<Self>, work: StorageWork, is_idle: bool, now: Instant, random: u64) {
        if work.is_memory_short {
            self.busy_until.set(now + IDLE_CHECK_EVERY);
        }
        for part in work.parts {
            self.fetcher.part_received(part);
        }
        for node in work.lost_links {
            self.fetcher.link_down(node);
        }
        for load in work.loads {
            self.read_blocks(load);
        }
        for ask in work.asks.into_iter().take(PART_REQUESTS_MAX) {
            self.serve(ask, now);
        }
        // The reserve has only two segments, and a lane may fill more between two timed checks.
        let began = self.shared.lanes.values().map(Lane::segment_began).max();
        if self.segment_began.replace(began) != began {
            self.shared.check_at.set(None);
            self.gauge.borrow_mut().check_soon();
        }
        let due = self.due_jobs(is_idle, now, random);
        self.fetcher.turn(now);
        for (shard, offer) in work.offers {
            self.fetcher.offered(shard, offer, now);
        }
        for job in due {
            self.shared.env.spawn(jobs::run(Rc::clone(&self.shared), job));
        }
        let is_unused = || self.shared.replicas.borrow_mut().groups().is_empty();
        if let Some(lane) = self.shared.lanes.values().next()
            && self.gauge.borrow_mut().begin_check(now, is_idle && !self.is_busy(now), is_unused)
        {
            self.shared.env.spawn(Rc::clone(self).check_disk(lane.dir().to_path_buf()));
        }
    }

    /// Accepts a request for a snapshot of a group of this core.
    pub(crate) fn request_snapshot(&self, ask: SnapshotAsk) {
        let refusal = self.shared.try_with(ask.shard, |group| group.add_request(ask, self.shared.env.now()));
        let refusal = refusal.unwrap_or(Some(SnapshotReply { ask, answer: SnapshotAnswer::Behind }));
        self.shared.replicas.borrow_mut().answer(Vec::from_iter(refusal));
        let shared = &*self.shared;
        if ask.shard.0 < shared.config.layout.groups() {
            return shared.check_at.set(None);
        }
        // A check visits every group, so a backup of a thousand keyspaces must not cause one for each.
        // Assuming a merge leaves the report of a full disk to the next check.
        let (now, is_merging) = (shared.env.now(), true);
        let replies =
            shared.try_with(ask.shard, |group| group.settle_requests(&shared.config, now, is_merging));
        shared.replicas.borrow_mut().answer(replies.unwrap_or_default());
    }

    pub(crate) fn set_memory_budget(&self, budget: MemoryBudget, cache_bytes: Option<usize>) {
        self.shared.cache.borrow_mut().node_memory = budget.node_memory.clone();
        let mut replicas = self.shared.replicas.borrow_mut();
        let mut groups = replicas.groups();
        for group in &mut groups {
            group.storage.memory = GroupMemory::new(&budget);
        }
        self.memory.replace(CoreMemory::new(budget, cache_bytes));
        // The replay of the log begins before the first check.
        self.memory.borrow_mut().charge(&mut groups, &self.shared.config);
    }

    /// Records the disk space that another core reserves.
    pub(crate) fn set_reserve(&self, core: CoreId, bytes: u64) {
        self.gauge.borrow_mut().set_other(core, bytes);
    }

    pub(crate) fn log_holds(&self) -> Option<LogHolds> {
        self.shared.log_holds.borrow().clone()
    }

    pub(crate) fn hold_logs(&self, holds: LogHolds) {
        self.shared.log_holds.replace(Some(holds));
    }

    pub(crate) fn space(&self) -> CheckedSpace {
        self.gauge.borrow().space()
    }

    /// The free space below which the node refuses writes. A core without lanes reserves none.
    pub(crate) fn watermark(&self) -> u64 {
        let config = &self.shared.config;
        // Groups take the cores in order. A lane on demand may need far less than this core.
        let alike = (0..config.cores_with_groups().min(config.layout.full_lanes())).map(CoreId);
        self.gauge.borrow().watermark(alike.filter(|core| *core != config.core()), config.disk_reserve_bytes)
    }

    pub(crate) fn fetched_bytes(&self, written: impl FnOnce() -> u64) -> u64 {
        self.fetcher.advanced_bytes(written)
    }

    pub(crate) fn fetch_progress(&self, shard: ShardId) -> Option<FetchProgress> {
        self.fetcher.progress_of(shard)
    }

    pub(crate) fn measure(&self, readings: &mut Readings) {
        self.shared.counters.borrow().measure(readings);
        readings.add(Metric::DiskWatermarkBytes, &[], self.space().watermark);
        let (debt, waited) = self.shared.pace.totals();
        readings.add(Metric::MergeDebtBytes, &[], debt);
        readings.add_time(Metric::MergeWaitSeconds, &[], waited);
        if !self.shared.replicas.borrow_mut().groups().is_empty() {
            self.shared.cache.borrow().measure(readings);
            readings.add(Metric::HeadsPending, &[], self.head_reader.borrow().pending_blocks);
        }
    }

    fn due_jobs(&self, is_idle: bool, now: Instant, random: u64) -> Vec<Job<E>> {
        let shared = &*self.shared;
        // The core may wake a little early.
        let rests =
            is_idle && !self.is_busy(now) && now < self.checked_at.get() + (IDLE_CHECK_EVERY - CHECK_EVERY);
        if shared.check_at.get().is_some_and(|at| now < at || rests) {
            return Vec::new();
        }
        self.checked_at.set(now);
        let is_filling = self.memory.borrow().is_filling(shared.bulk.get());
        shared.check_at.set(Some(now + if is_filling { CHECK_EVERY / 4 } else { CHECK_EVERY }));
        shared.settle_requests(now);
        let (context, space) = (shared.job_context(random), self.space());
        let mut replicas = shared.replicas.borrow_mut();
        if replicas.has_stopped() {
            shared.config.permits.snapshots.withdraw(shared.config.core());
            return Vec::new();
        }
        if !is_idle && self.report_at.get() <= now && self.memory.borrow().is_exceeded() {
            self.report_at.set(now + IDLE_CHECK_EVERY / 2);
            replicas.report_memory_short();
        }
        let mut groups = replicas.groups();
        self.memory.borrow_mut().charge(&mut groups, &shared.config);
        self.memory.borrow_mut().adjust(&mut groups, shared, space.level != Level::Enough, now);
        let has_work = self.memory.borrow().is_short()
            || shared.fetching.get().is_some()
            || groups.iter().any(GroupWork::has_work);
        let resumed = self.head_reader.borrow_mut().check(&mut groups, &self.shared, now);
        let lull_max = shared.config.snapshots.every / 3;
        let is_busy = self.load.borrow_mut().is_busy(|| shared.env.awake_time(), lull_max, now);
        let jobs = Scheduler { shared, groups, space, is_busy, now }.next_jobs(&context);
        for shard in resumed {
            replicas.files_changed(shard);
        }
        if has_work || !jobs.is_empty() {
            self.busy_until.set(now + IDLE_CHECK_EVERY);
        }
        jobs
    }

    /// Reads blocks for a replica. It gets none of a replaced table, and requests those of the new one
    /// instead.
    fn read_blocks(self: &Rc<Self>, load: BlockLoad) {
        let files = self.shared.with(load.shard, |GroupWork { storage, .. }| {
            load.view.and_then(|view| storage.views.get(view)).unwrap_or(&storage.files).clone()
        });
        let bytes = load.handles.iter().map(|handle| handle.length as usize).sum();
        let is_large = bytes >= LARGE_LOAD_BYTES && load.shard.0 < self.shared.config.layout.shards;
        let pending = PendingLoad { guard: self.guard(load.shard), load, files };
        if is_large {
            self.loads.borrow_mut().push(pending, bytes);
            self.begin_large_loads();
        } else {
            self.spawn_load(pending, 0);
        }
    }

    fn begin_large_loads(self: &Rc<Self>) {
        let begin = || self.loads.borrow_mut().begin();
        while let Some((pending, bytes)) = begin() {
            self.spawn_load(pending, bytes);
        }
    }

    /// Runs a load that counts with these bytes among the large ones.
    fn spawn_load(self: &Rc<Self>, PendingLoad { load, files, guard }: PendingLoad<E>, bytes: usize) {
        let storage = Rc::clone(self);
        self.shared.env.spawn(async move {
            let result = load::read_all(&storage.shared.env, &files, &load.handles).await;
            storage.shared.replicas.borrow_mut().blocks_read(load, result);
            drop(guard);
            storage.loads.borrow_mut().end(bytes);
            storage.begin_large_loads();
        });
    }

    /// Answers a peer's request for a part of a table. A damaged table is refused, and repaired.
    fn serve(&self, ask: TableAsk, now: Instant) {
        let (shared, shard, to) = (Rc::clone(&self.shared), ask.shard, ask.node);
        let mut replicas = self.shared.replicas.borrow_mut();
        let Some(mut group) = replicas.group(shard) else {
            // The shard has moved away. The peer need not wait for its timeouts.
            if shard.0 < shared.config.layout.shards {
                replicas.send(to, Parcel::TablePart(no_part(&ask)));
            }
            return;
        };
        let Some(from) = group.serve(&ask, &shared.config, now) else {
            return replicas.send(to, Parcel::TablePart(no_part(&ask)));
        };
        drop(replicas);
        self.shared.env.spawn(async move {
            let part = read_part(&shared.env, &from, &ask).await.unwrap_or_else(|source| {
                tracing::error!(
                    target: LOG_TARGET, %shard, group = %shared.name(shard), %to, %source,
                    "a table that a peer is fetching is damaged"
                );
                if let Source::Table(server) = &from {
                    shared.try_with(shard, |group| group.storage.served.close(server.file().salt()));
                }
                shared.replicas.borrow_mut().state_damaged(shard, StateDamage::Table(source));
                no_part(&ask)
            });
            shared.replicas.borrow_mut().send(to, Parcel::TablePart(part));
        });
    }

    async fn check_disk(self: Rc<Self>, dir: PathBuf) {
        let Shared { env, config, lanes, replicas, .. } = &*self.shared;
        let free = env.free_bytes(&dir).await;
        if let Err(source) = &free {
            tracing::debug!(target: LOG_TARGET, ?dir, %source, "cannot read the free disk space");
        }
        let own = self.reserve().bytes();
        if self.gauge.borrow_mut().set_own(own) {
            replicas.borrow_mut().publish_reserve(own);
        }
        let check = DiskCheck { free: free.ok(), watermark: self.watermark(), lanes: self.level_of_lanes() };
        self.fetcher.set_watermark(check.watermark);
        let before = self.gauge.borrow_mut().note(check, env.now());
        let space = self.space();
        for mut group in replicas.borrow_mut().groups() {
            group.note_space(space);
        }
        for lane in lanes.values() {
            lane.note_room(space.level == Level::Enough);
            lane.trim_if_idle(config.snapshots.every);
        }
        if before.is_some() {
            space.log(config.core(), &dir);
            self.expect_work();
        }
        self.release_views();
    }

    /// Releases the history that readers no longer pin, or pin beyond the limits of time and space.
    fn release_views(&self) {
        let (bytes_max, reason) = match self.space().level {
            Level::Enough => {
                let views = self.memory.borrow().plan(&self.shared.config).views;
                (views, "the limit of time or memory is reached")
            }
            _ => (0, "the disk is short of space"),
        };
        for mut group in self.shared.replicas.borrow_mut().groups() {
            for (retired, is_pinned) in group.release_views(bytes_max, self.shared.env.now()) {
                if is_pinned {
                    tracing::warn!(
                        target: LOG_TARGET, reason, "dropping compacted history that a slow reader needs"
                    );
                }
                let (shared, shard) = (Rc::clone(&self.shared), group.storage.shard);
                self.shared
                    .env
                    .spawn(async move { shared.free(shard, retired, &[], DeadValues::None).await });
            }
        }
    }

    /// The space that this core reserves. A lane without groups writes nothing, so it needs no segments.
    fn reserve(&self) -> Reserve {
        let Shared { config, lanes, replicas, .. } = &*self.shared;
        let (mut largest, mut written, mut changes) = (0, 0, 0);
        let mut held = BTreeMap::new();
        for group in replicas.borrow_mut().groups() {
            let lane = config.layout.lane_of(group.storage.shard);
            if config.layout.is_on_demand(lane) {
                *held.entry(lane).or_insert_with(|| lanes[&lane].status().log_bytes) +=
                    group.stored().table_bytes();
            } else {
                held.insert(lane, u64::MAX);
            }
            largest = group.stored().reserve_bytes(&config.snapshots).max(largest);
            // The written part of a new table already uses the reserve.
            written += group.storage.merges.written_bytes();
            changes += group.stored().unmerged_bytes() + group.stored().spilled_bytes();
        }
        // No part for a lane on demand exceeds the size of its files.
        let sum = |part: &dyn Fn(&Lane<E>) -> u64| -> u64 {
            held.iter().map(|(id, bytes)| part(&lanes[id]).min(*bytes)).sum()
        };
        let changes_min = config.snapshots.changes_bytes_max.saturating_mul(2) as u64;
        Reserve {
            table: largest.saturating_sub(written),
            changes: changes.max(sum(&|_| changes_min).min(changes_min)),
            segments: sum(&Lane::segment_bytes),
            growth: sum(&Lane::growth_bytes),
            lanes: lanes.len() as u64,
        }
    }

    /// The level of the fullest lane.
    fn level_of_lanes(&self) -> Level {
        let level = |lane: &Lane<E>| match lane.status().space {
            Space::Enough => Level::Enough,
            Space::Short if lane.is_exhausted() => Level::Exhausted,
            Space::Short => Level::Reserved,
        };
        self.shared.lanes.values().map(level).max().unwrap_or_default()
    }
}
