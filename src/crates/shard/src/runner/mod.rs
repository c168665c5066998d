//! The event loop of one core, and everything that the core owns.
//!
//! A [`Runner`] is a cheap handle. [`Runner::run`] sleeps until an event arrives, a lane makes progress or
//! a tick is due. Then it takes one turn for all events that have arrived, so that one wake-up serves many
//! requests.

mod announcer;
pub(crate) mod backup;
mod clock;
mod core;
pub(crate) mod event;
mod keyspaces;
mod monitoring;
mod moves;
mod peers;
pub(crate) mod pipeline;
mod presence;
pub(crate) mod questions;
mod routes;
mod shards;
mod signs;
mod sleepers;
pub(crate) mod stalls;
mod waits;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::{CoreId, LaneId, NodeId, ShardId};
use distribkv_env::metrics::Readings;
use distribkv_env::metrics::summary::ReplicaSummary;
use distribkv_env::signal::{AnswerReceiver, Signal, answer};
use distribkv_env::stages::{Stage, Stages};
use distribkv_env::{Env, Instant};
use distribkv_log::Lane;
use distribkv_raft::CopyRead;

use crate::calls::directory::ShardLeader;
use crate::calls::{Answering, NewCall};
use crate::replica::Replica;
use crate::replica::start::{ReplicaStart, Unreadable};
use crate::route::call::{Failure, FailureKind, Request};
use crate::route::groups::Groups;
use crate::route::parcel::{Parcel, Report};
use crate::runner::backup::{Backup, BackupFacts};
use crate::runner::core::Core;
use crate::runner::event::{Event, MeshItem};
use crate::runner::pipeline::Pipeline;
use crate::runner_config::Config;
use crate::status::CoreStatus;
use crate::storage::Storage;
use crate::storage::budget::MemoryBudget;
use crate::storage::files::cache::BlockCache;
use crate::storage::files::file::TableReadError;
use crate::storage::files::pace::Pace;
use crate::storage::group::Resources;
use crate::storage::log_holds::LogHolds;
use crate::storage::shared::{Replicas, StateDamage};
use crate::storage::shares::Bulk;
use crate::storage::snapshot_requests::{SnapshotAnswer, SnapshotAsk, Wanted};
use crate::turn::end::RunEnd;
use crate::turn::{LogRead, ReadPurpose, Watch};
use shards::Shards;

/// The time until a replica that delays entries or calls is driven again.
const HELD_BACK_PAUSE: Duration = Duration::from_millis(1);

/// A handle to everything that one core owns.
#[derive(Clone)]
pub struct Runner<E: Env> {
    env: E,
    core: Rc<RefCell<Core<E>>>,
    storage: Rc<Storage<E>>,
    /// Raised when there is work for a turn.
    wake: Signal,
    /// Raised when there are parcels to send.
    outgoing: Signal,
    stages: Stages,
}

impl<E: Env> Runner<E> {
    /// Creates a runner for these lanes and replicas. Every lane signals its progress to the runner.
    pub fn new(
        env: E,
        config: Config,
        lanes: BTreeMap<LaneId, Lane<E>>,
        starts: Vec<ReplicaStart<E>>,
    ) -> Result<Self, Unreadable> {
        let groups = Groups::held_by(config.node(), &config.layout, &config.members.get());
        let now = env.now();
        let config = Rc::new(config);
        assert!(
            config.place.core.0 < config.layout.cores,
            "core {} of {}",
            config.place.core,
            config.layout.cores
        );

        let cache = BlockCache::new(config.snapshots.cache_bytes_max);
        cache.borrow_mut().planted = config.planted;
        let pace = Rc::new(Pace::new(config.snapshots));
        let bulk = Rc::new(Bulk::unlimited().into());
        let resources = Resources { lanes, cache, pace, bulk, budget: MemoryBudget::default() };
        let mut replicas = BTreeMap::new();
        for start in starts {
            let shard = start.shard;
            let group = groups.get(shard).expect("only known groups are started");

            assert!(!replicas.contains_key(&shard), "shard {shard} is started twice");

            let replica = Replica::new(&config, start, group, &resources, now, env.random())?;
            replicas.insert(shard, replica);
        }
        let shards = Shards::new(Rc::clone(&config), resources.lanes.clone(), replicas);
        let core = Core::new(env.clone(), Rc::clone(&config), shards);
        let (wake, outgoing) = (core.wake.clone(), core.outgoing.clone());
        for lane in resources.lanes.values() {
            lane.set_signal(wake.clone());
        }
        let core = Rc::new(RefCell::new(core));
        let replicas: Rc<RefCell<dyn Replicas<E>>> = Rc::<RefCell<Core<E>>>::clone(&core);
        let storage = Storage::new(env.clone(), config, replicas, resources);
        Ok(Self { env, core, storage, wake, outgoing, stages: Stages::default() })
    }

    /// Replaces the default budget before the core runs. It also sizes the cache, unless that has a fixed
    /// size.
    #[doc(hidden)]
    pub fn set_memory_budget(&self, budget: MemoryBudget, cache_bytes: Option<usize>) {
        self.storage.set_memory_budget(budget, cache_bytes);
    }

    /// Announces a task that reads the holds of archivers. Until its first read, this core keeps its log.
    #[doc(hidden)]
    pub fn expect_log_holds(&self) {
        self.storage.hold_logs(self.log_holds().unwrap_or(LogHolds::All));
    }

    /// `None` without [`Self::expect_log_holds`].
    #[doc(hidden)]
    #[must_use]
    pub fn log_holds(&self) -> Option<LogHolds> {
        self.storage.log_holds()
    }

    /// Passes the holds to all cores.
    #[doc(hidden)]
    pub fn hold_logs(&self, holds: LogHolds) {
        let config = self.config();
        for other in (0..config.layout.cores).map(CoreId).filter(|other| *other != config.core()) {
            self.send_mesh(other, MeshItem::LogHolds(holds.clone()));
        }
        self.storage.hold_logs(holds);
    }

    /// Runs the event loop, the writers of the lanes and the clock. Returns after [`Self::stop`], when the
    /// lanes are sealed, or with the first failure of the log.
    pub async fn run(self) -> Result<(), RunEnd> {
        let lanes: Vec<Lane<E>> = self.core.borrow().shards.lanes().cloned().collect();
        let running = Rc::new(Cell::new(lanes.len()));
        for lane in &lanes {
            let (lane, wake, running) = (lane.clone(), self.wake.clone(), Rc::clone(&running));
            self.env.spawn(async move {
                lane.run().await;
                running.set(running.get() - 1);
                wake.raise();
            });
        }
        self.env.spawn(self.clone().keep_time());
        self.env.spawn(self.core.borrow().shards.fair_queue.clone().run(self.env.clone()));
        self.storage.start();
        loop {
            self.wake.wait().await;
            let end = self.turn();
            let failure = lanes.iter().find_map(Lane::failed);
            if let Some(end) = failure.map(RunEnd::LogWrite).or(end) {
                self.core.borrow_mut().has_stopped = true;
                return Err(end);
            }
            if self.has_stopped() && running.get() == 0 {
                return Ok(());
            }
            // Work that takes many turns must not starve the links and the edge.
            if self.core.borrow().shards.have_long_work() {
                self.env.poll_io().await;
            }
        }
    }

    /// Accepts a parcel for a replica or a caller of this core.
    pub fn deliver(&self, parcel: Parcel) {
        let mut core = self.core.borrow_mut();
        core.routes.deliver(parcel);
        core.routes.note_waiting(|| self.env.now());
        drop(core);
        self.wake.raise();
        self.outgoing.raise();
    }

    /// Accepts a message from another core of this node.
    pub fn deliver_mesh(&self, item: MeshItem) {
        match item {
            MeshItem::Parcel(parcel) => self.deliver(parcel),
            MeshItem::Receipt(receipt) => drop(receipt),
            MeshItem::Leader(news) => {
                self.core
                    .borrow_mut()
                    .act(|routes, now| routes.with_sendings(|routes, out| routes.learn(news, now, out)));
            }
            MeshItem::Notice(notice) => {
                self.core.borrow_mut().act(|routes, now| routes.take_notice(&notice, now))
            }
            MeshItem::StatusAsk { from, number } => {
                self.send_mesh(from, MeshItem::StatusReply { number, status: self.report() });
            }
            MeshItem::GroupStatusAsk { from, number, group } => {
                let status = monitoring::group_status(&self.core.borrow(), &self.storage, group);
                let reply = MeshItem::StatusReply { number, status };
                if from == self.config().core() {
                    self.deliver_mesh(reply)
                } else {
                    self.send_mesh(from, reply)
                }
            }
            MeshItem::Reserve { from, bytes } => self.storage.set_reserve(from, bytes),
            MeshItem::LogHolds(holds) => self.storage.hold_logs(holds),
            MeshItem::StatusReply { number, status } => {
                self.core.borrow_mut().status_questions.answer(number, status);
            }
            MeshItem::SnapshotAsk(ask) => {
                self.storage.request_snapshot(ask);
                self.storage.expect_work();
            }
            MeshItem::SnapshotReply { number, answer } => {
                self.core.borrow_mut().snapshot_questions.answer(number, answer)
            }
            MeshItem::TableDamaged { shard, source } => self.table_damaged(shard, source),
        }
    }

    /// A node has opened a link to this core.
    #[doc(hidden)]
    pub fn link_up(&self, node: NodeId) {
        let now = self.env.now();
        self.core.borrow_mut().routes.with_calls(now, |calls, _, _| calls.link_up(node, now));
    }

    /// The link to a node went down.
    pub fn link_down(&self, node: NodeId) {
        self.core.borrow_mut().enter(Event::LinkDown(node));
    }

    /// Starts a call, and returns its pending answer. The call is sent before this returns.
    pub fn call(&self, shard: ShardId, request: Request, deadline: Instant) -> Answering {
        let (sender, receiver) = answer();
        self.start(NewCall { shard, request, deadline, stream: None, sender });
        Answering::new(receiver)
    }

    /// Starts a call.
    fn start(&self, call: NewCall) {
        if self.core.borrow().is_shutting_down {
            return call.sender.send(Err(Failure::of(FailureKind::ShuttingDown)));
        }
        self.stages.sample(
            Stage::Route,
            || self.env.now(),
            || {
                self.core.borrow_mut().act(|routes, now| {
                    routes.with_calls(now, |calls, moment, out| {
                        calls.start(call, moment, out);
                    })
                })
            },
        );
    }

    /// The stages of this core's requests. All code that serves them records its times here.
    #[must_use]
    pub fn stages(&self) -> &Stages {
        &self.stages
    }

    /// The signal that is raised when there are parcels for another core or node.
    #[must_use]
    pub fn outgoing(&self) -> Signal {
        self.outgoing.clone()
    }

    /// The nodes that parcels are queued for.
    #[must_use]
    pub fn waiting_links(&self) -> Vec<NodeId> {
        self.core.borrow().routes.waiting_links()
    }

    /// Takes the parcels for a node.
    #[must_use]
    pub fn take_link(&self, node: NodeId) -> VecDeque<Parcel> {
        self.core.borrow_mut().routes.take_link(node)
    }

    /// The other cores of this node that messages are queued for.
    #[must_use]
    pub fn waiting_mesh(&self) -> Vec<CoreId> {
        self.core.borrow().routes.waiting_mesh()
    }

    /// Takes the messages for another core of this node.
    #[must_use]
    pub fn take_mesh(&self, core: CoreId) -> VecDeque<MeshItem> {
        self.core.borrow_mut().routes.take_mesh(core)
    }

    /// Allows this node to vote and acknowledge: enough other nodes have recorded its data directory.
    pub fn entitle(&self) {
        self.core.borrow_mut().entitle();
        self.wake.raise();
    }

    /// The known leader of a shard.
    #[must_use]
    pub fn known(&self, shard: ShardId) -> ShardLeader {
        self.core.borrow().routes.directory().known(shard)
    }

    /// Whether the node has known no leader of a group since its start.
    #[doc(hidden)]
    #[must_use]
    pub fn awaits_first_leader(&self, group: ShardId) -> bool {
        self.core.borrow().routes.directory().awaits_first_leader(group)
    }

    /// The known leaders of all shards.
    #[must_use]
    pub fn directory(&self) -> Vec<(ShardId, ShardLeader)> {
        self.core.borrow().routes.directory().iter().collect()
    }

    /// The version of [`Self::directory`]. It increases with every change.
    #[must_use]
    pub fn directory_version(&self) -> u64 {
        self.core.borrow().routes.directory().version()
    }

    /// Waits until the version is greater than `seen`.
    pub async fn directory_changed(&self, seen: u64) -> u64 {
        let changed = self.core.borrow_mut().routes.directory_mut().changed(seen);
        changed.await.unwrap_or(seen)
    }

    /// The status of every core of this node, starting with this one.
    pub async fn status(&self) -> Vec<CoreStatus> {
        let (config, mut answers) = (self.config(), Vec::new());
        for other in (0..config.layout.cores).map(CoreId).filter(|other| *other != config.core()) {
            let (number, answer) = self.core.borrow_mut().status_questions.ask();
            self.send_mesh(other, MeshItem::StatusAsk { from: config.core(), number });
            answers.push(answer);
        }
        let mut statuses = vec![self.report()];
        for answer in answers {
            statuses.extend(answer.await);
        }
        statuses
    }

    /// The status of one group's replica and lane.
    #[doc(hidden)]
    pub async fn group_status(&self, group: ShardId) -> CoreStatus {
        let (number, answer) = self.core.borrow_mut().status_questions.ask();
        self.send_to_group(group, MeshItem::GroupStatusAsk { from: self.config().core(), number, group });
        answer.await.unwrap_or_default()
    }

    /// The core that the replica of a group belongs on.
    #[doc(hidden)]
    #[must_use]
    pub fn core_of(&self, group: ShardId) -> CoreId {
        self.core.borrow().routes.core_of(group)
    }

    /// Whether the replica of a group belongs on this core.
    #[doc(hidden)]
    #[must_use]
    pub fn is_core_of(&self, group: ShardId) -> bool {
        self.core_of(group) == self.config().core()
    }

    /// The status of this core.
    #[must_use]
    pub fn report(&self) -> CoreStatus {
        monitoring::status(&self.core.borrow(), &self.storage, &self.stages)
    }

    /// Adds the metrics of this core to a scrape. Returns the replicas that the status page lists.
    pub fn measure(&self, readings: &mut Readings) -> Vec<ReplicaSummary> {
        self.storage.measure(readings);
        monitoring::measure(&self.core.borrow(), &self.report(), readings)
    }

    /// Queues a report for another node, or drops it if the queue is full.
    pub fn send_report(&self, to: NodeId, report: Report) {
        self.core.borrow_mut().routes.try_link(to, Parcel::Report(report));
        self.outgoing.raise();
    }

    /// Whether clients depend on the local replica of a group, and it is too far behind to serve them.
    pub fn is_lagging(&self, group: ShardId) -> bool {
        self.core.borrow().routes.directory().is_lagging(group)
    }

    /// The free space below which the node refuses writes.
    #[doc(hidden)]
    #[must_use]
    pub fn disk_watermark(&self) -> u64 {
        self.storage.watermark()
    }

    /// Requests a flush of each group of this core, regardless of its changes.
    pub fn ask_snapshots(&self) {
        for group in self.core.borrow_mut().groups() {
            group.storage.flushes.request();
        }
        self.storage.expect_work();
    }

    /// Requests a durable table of a shard of this node. The answer comes within `patience` and one tick. The
    /// request is sent by this call, before the receiver is polled. `None`: the node shuts down.
    pub fn ask_snapshot(
        &self,
        shard: ShardId,
        wanted: Wanted,
        patience: Duration,
    ) -> AnswerReceiver<SnapshotAnswer> {
        let (number, receiver) = self.core.borrow_mut().snapshot_questions.ask();
        let ask = SnapshotAsk { from: self.config().core(), number, shard, wanted, patience };
        self.send_to_group(shard, MeshItem::SnapshotAsk(ask));
        receiver
    }

    /// Reports a damaged table of a shard of this core.
    pub fn table_damaged(&self, shard: ShardId, source: TableReadError) {
        self.core.borrow_mut().state_damaged(shard, StateDamage::Table(source));
    }

    /// Corrupts the state of a shard in memory, as a hardware fault would. For tests.
    #[cfg(debug_assertions)]
    pub fn corrupt(&self, shard: ShardId) {
        let mut core = self.core.borrow_mut();
        if let Some(group) = core.group(shard) {
            group.state.corrupt();
        }
        core.disturb(shard);
    }

    /// Starts a backup of all shards.
    #[must_use]
    pub fn backup(&self, facts: BackupFacts) -> Backup<E> {
        Backup::new(self.clone(), facts)
    }

    /// Opens a stream of ordered calls.
    #[must_use]
    pub fn pipeline(&self) -> Pipeline<E> {
        Pipeline::new(self.clone())
    }

    /// The number of calls without an answer.
    #[must_use]
    #[deprecated(note = "the metrics count the calls in flight")]
    pub fn calls_in_flight(&self) -> usize {
        self.core.borrow().routes.calls().len()
    }

    /// Lets this core watch the others of its node for stalls, and lets them watch this one.
    #[doc(hidden)]
    pub fn watch_cores(&self, next_turns: stalls::NextTurns) {
        let mut core = self.core.borrow_mut();
        core.stalls = stalls::StallWatch::new(core.config.core(), next_turns);
    }

    /// Prepares the node's shutdown: its replicas transfer their leadership and accept none. Calls are
    /// still forwarded to the new leaders.
    pub fn drain(&self) {
        let mut core = self.core.borrow_mut();
        core.is_draining = true;
        core.routes.directory_mut().touch();
        for (_, replica) in core.shards.iter_mut() {
            replica.drain();
        }
        core.shards.check_sleepers();
        drop(core);
        self.wake.raise();
    }

    /// Refuses all calls from now on, including those that are not sent yet.
    pub fn refuse_calls(&self) {
        let mut core = self.core.borrow_mut();
        core.is_shutting_down = true;
        core.routes.calls_mut().shut_down();
    }

    /// Whether [`Self::drain`] was called.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.core.borrow().is_draining
    }

    /// Whether no replica of this core still has a leadership to transfer, or is being deleted after a move.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        let shards = &self.core.borrow().shards;
        shards.iter().all(Replica::is_drained) && !shards.slots.is_any_marking()
    }

    /// Seals the lanes and ends the event loop.
    pub fn stop(&self) {
        let mut core = self.core.borrow_mut();
        core.has_stopped = true;
        core.stalls.publish(Instant::MAX);
        for lane in core.shards.lanes() {
            lane.close();
        }
        drop(core);
        self.wake.raise();
    }

    /// Triggers a turn whenever a tick is due, until the runner stops.
    async fn keep_time(self) {
        let changed = self.core.borrow().clock.changed();
        while !self.has_stopped() {
            let (due_at, now) = (self.core.borrow().clock.due_at(), self.env.now());
            if now < due_at {
                changed.wait_until(self.env.sleep(due_at.since(now))).await;
            } else {
                self.wake.raise();
                changed.wait().await;
            }
        }
    }

    /// Takes one turn, and starts the work that it leaves. Returns the reason if the process has to end.
    fn turn(&self) -> Option<RunEnd> {
        let (now, random) = (self.env.now(), self.env.random());
        if self.core.borrow().are_signs_due(now) {
            let room_bytes = self.storage.room_bytes();
            self.core.borrow_mut().announcer.room_bytes = room_bytes;
        }
        let mut core = self.core.borrow_mut();
        core.announcer.fetched_bytes = self.storage.fetched_bytes(|| core.shards.written());
        let (events, since) = core.routes.begin_turn();
        if let Some(since) = since {
            self.stages.add(Stage::Queue, now.since(since), events);
        }
        let watch = Watch { stages: &self.stages, clock: &|| self.env.now() };
        let out = core.turn(now, random, watch);
        let ended = self.env.now();
        self.stages.add(Stage::Turn, ended.since(now), events);
        core.routes.note_waiting(|| ended);
        let has_more = core.routes.has_events() || core.shards.have_changed();

        let resumes = core.shards.are_held_back() && !std::mem::replace(&mut core.is_resuming, true);

        self.storage.set_shared(core.shards.fair_queue.has_light(now));
        let end = core.end.take().or(out.end);
        let is_idle = core.is_idle();
        let has_answered = core.lingering.iter().any(|shard| !core.owes_answers(*shard));
        drop(core);
        for read in out.reads {
            self.read_log(read);
        }
        for export in out.exports {
            self.receive_export(export);
        }
        self.storage.turn(out.storage, is_idle, now, random);
        let is_idle = is_idle && !self.storage.is_busy(now);
        self.core.borrow_mut().plan_tick(self.storage.space().level, is_idle, now);
        if has_answered {
            self.follow_catalog();
        }
        if resumes {
            self.env.spawn(self.clone().resume());
        }

        if has_more {
            self.wake.raise();
        }
        self.outgoing.raise();
        end
    }

    /// Drives the replicas that are held back, after a pause.
    async fn resume(self) {
        self.env.sleep(HELD_BACK_PAUSE).await;
        let mut core = self.core.borrow_mut();
        core.is_resuming = false;
        core.shards.resume();
        self.wake.raise();
    }

    /// Reads entries in a separate task, which reports them with an event.
    fn read_log(&self, read: LogRead) {
        let lane = self.core.borrow().shards.lane_of(read.shard).clone();
        let (runner, guard) = (self.clone(), self.storage.guard(read.shard));
        self.env.spawn(async move {
            let LogRead { shard, purpose, first, last, bytes_max } = read;
            let result = match purpose {
                ReadPurpose::Copy(CopyRead { fragment: Some(fragment), .. }) => {
                    lane.read_fragment(shard, fragment, first..=last, bytes_max).await
                }
                _ => lane.read(shard, first, last, bytes_max).await,
            };
            runner.core.borrow_mut().enter(Event::LogRead { shard, purpose, result });
            drop(guard);
        });
    }

    fn send_mesh(&self, to: CoreId, item: MeshItem) {
        self.core.borrow_mut().routes.push_mesh(to, item);
        self.outgoing.raise();
    }

    /// Passes a message to the core of a group, which may be this one.
    fn send_to_group(&self, group: ShardId, item: MeshItem) {
        let to = self.core_of(group);
        if to == self.config().core() { self.deliver_mesh(item) } else { self.send_mesh(to, item) }
    }

    fn config(&self) -> Rc<Config> {
        Rc::clone(&self.core.borrow().config)
    }

    fn has_stopped(&self) -> bool {
        self.core.borrow().has_stopped
    }
}
