//! The event loop of one core, and everything that the core owns.
//!
//! A [`Runner`] is a cheap handle. [`Runner::run`] sleeps until an event arrives, a lane makes progress or
//! a tick is due. Then it takes one turn for all events that have arrived, so that one wake-up serves many
//! requests.

pub(crate) mod backup;
pub(crate) mod pipeline;
mod clock;
mod core_tables;
mod disk;
mod fetches;
mod fetching;
mod jobs;
mod members;
mod memory;
mod monitoring;
pub(super) mod questions;
mod routes;
mod scrub;
mod shards;
mod table_reads;
mod table_requests;
mod table_work;
mod tables;
mod ticks;
mod upgrade;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::{CoreId, LaneId, NodeId, ShardId};
use distribkv_base::planted::PlantedBug;
use distribkv_env::signal::{AnswerReceiver, Signal, answer};
use distribkv_env::stages::{Stage, Stages};
use distribkv_env::{Env, Instant};
use distribkv_log::{Damage, Lane, SegmentScrub};
use distribkv_raft::CopyRead;

use crate::calls::directory::ShardLeader;
use crate::calls::{Answering, Calls, NewCall};
use crate::event::{Event, MeshItem, ReadPurpose};
use crate::replica::Replica;
use crate::replica::start::{ReplicaStart, Unreadable};
use crate::route::call::{Failure, FailureKind, Request};
use crate::route::groups::Groups;
use crate::route::parcel::{Call, Parcel};
use crate::route::window::Windows;
use crate::runner_config::{Config, Permit};
use crate::status::{CoreStages, CoreStatus};
use crate::storage::files::cache::{BlockCache, SharedCache};
use crate::storage::files::pace::Pace;
use crate::storage::memory::MemoryBudget;
use crate::storage::space::{Gauge, Level};
use crate::turn::end::RunEnd;
use crate::turn::{LogRead, Output, Turn, Watch};
use clock::Clock;
use core_tables::CoreTables;
use fetches::{FetchRequest, Fetches};
use jobs::Job;
use memory::CoreMemory;
use questions::Questions;
use routes::Routes;
use shards::Shards;
use table_work::TableWork;

const LOG_TARGET: &str = "distribkv::shard::runner";

/// The interval at which expired waiters, idle streams and overdue requests are dropped.
const SWEEP_EVERY: Duration = Duration::from_secs(1);
/// The pause between two steps of long work. Unlike a yield, it lets the executor poll for IO.
const PAUSE: Duration = Duration::from_micros(20);

/// The time until a replica that delays entries or calls is driven again.
const HELD_BACK_PAUSE: Duration = Duration::from_millis(1);

/// A handle to everything that one core owns.
pub struct Runner<E: Env> {
    env: E,
    inner: Rc<RefCell<Inner<E>>>,
    /// Raised when there is work for a turn.
    wake: Signal,
    /// Raised when there are parcels to send.
    outgoing: Signal,
    stages: Stages,
}

impl<E: Env> Clone for Runner<E> {
    fn clone(&self) -> Self {
        Self {
            env: self.env.clone(),
            inner: Rc::clone(&self.inner),
            wake: self.wake.clone(),
            outgoing: self.outgoing.clone(),
            stages: self.stages.clone(),
        }
    }
}

struct Inner<E: Env> {
    config: Rc<Config>,
    shards: Shards<E>,
    routes: Routes,
    /// The calls of other nodes and cores that were accepted, to ignore duplicates.
    windows: Windows,
    offers: members::Offers,
    clock: Clock,
    swept_at: Instant,
    tables: TableWork<E>,
    fetches: Fetches,
    cache: SharedCache,
    memory: CoreMemory,
    /// Whether a task will drive the replicas that are held back.
    is_resuming: bool,
    /// The disk space.
    gauge: Gauge,
    status_questions: Questions<CoreStatus>,
    stages: Stages,
    /// The reason to end the process, if it was found between turns.
    end: Option<RunEnd>,
    /// Whether this node may vote and acknowledge. Until then, Raft gets no messages and no ticks.
    is_entitled: bool,
    is_draining: bool,
    is_shutting_down: bool,
    has_stopped: bool,
}

impl<E: Env> Runner<E> {
    /// Creates a runner for these lanes and replicas. Every lane signals its progress to the runner.
    pub fn new(
        env: E,
        config: Config,
        lanes: BTreeMap<LaneId, Lane<E>>,
        starts: Vec<ReplicaStart<E>>,
    ) -> Result<Self, Unreadable> {
        let now = env.now();
        let wake = Signal::default();
        let config = Rc::new(config);
        assert!(
            config.place.core.0 < config.layout.cores,
            "core {} of {}",
            config.place.core,
            config.layout.cores
        );
        for lane in lanes.values() {
            lane.set_signal(wake.clone());
        }
        let cache = BlockCache::new(config.snapshots.cache_bytes_max);
        cache.borrow_mut().planted = config.planted;
        let pace = Rc::new(Pace::new(config.snapshots));
        let mut replicas = BTreeMap::new();
        for start in starts {
            let shard = start.shard;
            let lane = lanes.get(&config.layout.lane_of(shard)).expect("a core owns its shards' lanes");
            assert!(!replicas.contains_key(&shard), "shard {shard} is started twice");
            let shared = (Rc::clone(&cache), Rc::clone(&pace));
            let replica = Replica::new(&config, start, lane.clone(), shared, now, env.random())?;
            replicas.insert(shard, replica);
        }
        let stages = Stages::default();
        let mut inner = Inner {
            shards: Shards::new(Rc::clone(&config), lanes, replicas),
            routes: Routes::new(Rc::clone(&config), Groups::of(&config.layout)),
            windows: Windows::default(),
            offers: members::Offers::default(),
            clock: Clock::new(now, &config.times),
            swept_at: now,
            tables: TableWork::new(Rc::clone(&config), pace, now),
            fetches: Fetches::default(),
            memory: CoreMemory::new(Rc::clone(&cache), now),
            cache,
            is_resuming: false,
            gauge: Gauge::new(),
            status_questions: Questions::default(),
            stages: stages.clone(),
            end: None,
            is_entitled: config.planted.is(PlantedBug::WipedNodeVotes),
            is_draining: false,
            is_shutting_down: false,
            has_stopped: false,
            config,
        };
        if let Some(members) = Some(inner.config.members.get()).filter(|members| members.is_activated()) {
            inner.routes.note_members(&members);
        }
        Ok(Self { env, inner: Rc::new(RefCell::new(inner)), wake, outgoing: Signal::default(), stages })
    }

    /// Sizes the event window by the node's budget, and the cache too unless it has a fixed size.
    #[doc(hidden)]
    pub fn set_memory_budget(&self, budget: MemoryBudget, cache_bytes: Option<usize>) {
        self.inner.borrow_mut().memory.set_budget(budget, cache_bytes);
    }

    /// Runs the event loop, the writers of the lanes and the clock. Returns after [`Self::stop`], when the
    /// lanes are sealed, or with the first failure of the log.
    pub async fn run(self) -> Result<(), RunEnd> {
        let lanes: Vec<Lane<E>> = self.inner.borrow().shards.lanes().cloned().collect();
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
        self.env.spawn(self.clone().scrub());
        loop {
            self.wake.wait().await;
            let end = self.turn();
            let failure = lanes.iter().find_map(Lane::failed);
            if let Some(end) = failure.map(RunEnd::LogWrite).or(end) {
                self.inner.borrow_mut().has_stopped = true;
                return Err(end);
            }
            if self.has_stopped() && running.get() == 0 {
                return Ok(());
            }
            // Work that takes many turns must not starve the links and the edge.
            if self.inner.borrow().shards.has_ordered_work() {
                self.env.sleep(PAUSE).await;
            }
        }
    }

    /// Accepts a parcel for a replica or a caller of this core.
    pub fn deliver(&self, parcel: Parcel) {
        let mut inner = self.inner.borrow_mut();
        inner.routes.deliver(parcel);
        inner.routes.note_waiting(|| self.env.now());
        drop(inner);
        self.wake.raise();
        self.outgoing.raise();
    }

    /// Accepts a message from another core of this node.
    pub fn deliver_mesh(&self, item: MeshItem) {
        match item {
            MeshItem::Parcel(parcel) => self.deliver(parcel),
            MeshItem::Leader(news) => {
                self.act(|routes, now| routes.with_sendings(|routes, out| routes.learn(news, now, out)));
            }
            MeshItem::Notice(notice) => self.act(|routes, now| routes.take_notice(&notice, now)),
            MeshItem::StatusAsk { from, number } => {
                let mut inner = self.inner.borrow_mut();
                let status = inner.status();
                inner.routes.push_mesh(from, MeshItem::StatusReply { number, status });
                drop(inner);
                self.outgoing.raise();
            }
            MeshItem::Reserve { from, bytes } => self.inner.borrow_mut().gauge.set_other(from, bytes),
            MeshItem::StatusReply { number, status } => {
                self.inner.borrow_mut().status_questions.answer(number, status);
            }
            MeshItem::SnapshotAsk(ask) => self.deliver_snapshot_ask(ask),
            MeshItem::SnapshotReply { number, answer } => {
                self.inner.borrow_mut().tables.answer(number, answer)
            }
            MeshItem::TableDamaged { shard, source } => self.table_damaged(shard, source),
        }
    }

    /// The link to a node went down.
    pub fn link_down(&self, node: NodeId) {
        self.enter(Event::LinkDown(node));
    }

    /// Starts a call, and returns its pending answer. The call is sent before this returns.
    pub fn call(&self, shard: ShardId, request: Request, deadline: Instant) -> Answering {
        let (sender, receiver) = answer();
        self.start(NewCall { shard, request, deadline, stream: None, sender });
        Answering::new(receiver)
    }

    /// Opens a stream of ordered calls, and returns its number.
    pub(crate) fn open_stream(&self) -> u64 {
        self.inner.borrow_mut().routes.calls_mut().open_stream()
    }

    /// Ends a stream: it gets no more calls.
    pub(crate) fn end_stream(&self, stream: u64) {
        self.inner.borrow_mut().routes.calls_mut().end_stream(stream);
    }

    /// Starts a call.
    pub(crate) fn start(&self, call: NewCall) {
        if self.inner.borrow().is_shutting_down {
            return call.sender.send(Err(Failure::of(FailureKind::ShuttingDown)));
        }
        self.stages.sample(
            Stage::Route,
            || self.env.now(),
            || {
                self.act(|routes, now| {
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
        self.inner.borrow().routes.waiting_links()
    }

    /// Takes the parcels for a node.
    #[must_use]
    pub fn take_link(&self, node: NodeId) -> VecDeque<Parcel> {
        self.inner.borrow_mut().routes.take_link(node)
    }

    /// The other cores of this node that messages are queued for.
    #[must_use]
    pub fn waiting_mesh(&self) -> Vec<CoreId> {
        self.inner.borrow().routes.waiting_mesh()
    }

    /// Takes the messages for another core of this node.
    #[must_use]
    pub fn take_mesh(&self, core: CoreId) -> VecDeque<MeshItem> {
        self.inner.borrow_mut().routes.take_mesh(core)
    }

    /// Allows this node to vote and acknowledge: enough other nodes have recorded its data directory.
    pub fn entitle(&self) {
        self.inner.borrow_mut().entitle();
        self.wake.raise();
    }

    /// The known leader of a shard.
    #[must_use]
    pub fn known(&self, shard: ShardId) -> ShardLeader {
        self.inner.borrow().routes.directory().known(shard)
    }

    /// The known leaders of all shards.
    #[must_use]
    pub fn directory(&self) -> Vec<(ShardId, ShardLeader)> {
        self.inner.borrow().routes.directory().iter().collect()
    }

    /// The version of [`Self::directory`]. It increases with every change.
    #[must_use]
    pub fn directory_version(&self) -> u64 {
        self.inner.borrow().routes.directory().version()
    }

    /// Waits until the version is greater than `seen`.
    pub async fn directory_changed(&self, seen: u64) -> u64 {
        let changed = self.inner.borrow_mut().routes.directory_mut().changed(seen);
        changed.await.unwrap_or(seen)
    }

    /// The status of every core of this node, starting with this one.
    pub async fn status(&self) -> Vec<CoreStatus> {
        let answers: Vec<AnswerReceiver<CoreStatus>> = {
            let mut inner = self.inner.borrow_mut();
            let place = inner.config.place;
            let others = (0..inner.config.layout.cores).map(CoreId).filter(|core| *core != place.core);
            others.map(|core| inner.ask_status(core)).collect()
        };
        self.outgoing.raise();
        let mut statuses = vec![self.inner.borrow().status()];
        for answer in answers {
            statuses.extend(answer.await);
        }
        statuses
    }

    /// The status of this core.
    #[must_use]
    pub fn report(&self) -> CoreStatus {
        self.inner.borrow().status()
    }

    /// The number of calls without an answer.
    #[must_use]
    #[deprecated(note = "the metrics count the calls in flight")]
    pub fn calls_in_flight(&self) -> usize {
        self.inner.borrow().routes.calls().len()
    }

    /// Prepares the node's shutdown: its replicas transfer their leadership and accept none. Calls are
    /// still forwarded to the new leaders.
    pub fn drain(&self) {
        let mut inner = self.inner.borrow_mut();
        inner.is_draining = true;
        inner.routes.directory_mut().touch();
        inner.shards.iter_mut().for_each(|(_, replica)| replica.drain());
        drop(inner);
        self.wake.raise();
    }

    /// Refuses all calls from now on, including those that are not sent yet.
    pub fn refuse_calls(&self) {
        let mut inner = self.inner.borrow_mut();
        inner.is_shutting_down = true;
        inner.routes.calls_mut().shut_down();
    }

    /// Whether [`Self::drain`] was called.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.inner.borrow().is_draining
    }

    /// Whether no replica of this core still has a leadership to transfer.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.inner.borrow().shards.iter().all(Replica::is_drained)
    }

    /// Seals the lanes and ends the event loop.
    pub fn stop(&self) {
        let mut inner = self.inner.borrow_mut();
        inner.has_stopped = true;
        inner.shards.lanes().for_each(Lane::close);
        drop(inner);
        self.wake.raise();
    }

    /// Triggers a turn whenever a tick is due, until the runner stops.
    async fn keep_time(self) {
        let changed = self.inner.borrow().clock.changed();
        while !self.has_stopped() {
            let (due_at, now) = (self.inner.borrow().clock.due_at(), self.env.now());
            if now < due_at {
                changed.wait_until(self.env.sleep(due_at.since(now))).await;
            } else {
                self.wake.raise();
                changed.wait().await;
            }
        }
    }

    /// Takes one turn: queued events, then ticks, then every changed replica. Returns the reason if the
    /// process has to end.
    fn turn(&self) -> Option<RunEnd> {
        let (now, random) = (self.env.now(), self.env.random());
        let mut inner = self.inner.borrow_mut();
        let (events, since) = inner.routes.begin_turn();
        if let Some(since) = since {
            self.stages.add(Stage::Queue, now.since(since), events);
        }
        let watch = Watch { stages: &self.stages, clock: &|| self.env.now() };
        let out = inner.turn(now, random, watch);
        let ended = self.env.now();
        self.stages.add(Stage::Turn, ended.since(now), events);
        inner.routes.note_waiting(|| ended);
        let has_more = inner.routes.has_events() || inner.shards.have_changed();
        let job = inner.due_job(now, random);
        let resumes = out.is_held_back && !std::mem::replace(&mut inner.is_resuming, true);
        let repair = inner.due_repair(now);
        inner.plan_ticks(now);
        let part_requests = inner.tables.take_part_requests();
        let end = inner.end.take().or(out.end);
        drop(inner);
        out.reads.into_iter().for_each(|read| self.read_log(read));
        out.loads.into_iter().for_each(|load| self.read_blocks(load));
        part_requests.into_iter().for_each(|(ask, source)| self.serve_part(ask, source));
        out.offers.into_iter().for_each(|(shard, offer)| self.fetch_offered(shard, offer));
        if let Some((wanted, permit)) = repair {
            self.start_fetch(wanted, permit);
        }
        if let Some(job) = job {
            self.env.spawn(self.clone().run_job(job));
        }
        if resumes {
            self.env.spawn(self.clone().resume());
        }
        self.check_disk(now);
        if has_more {
            self.wake.raise();
        }
        self.outgoing.raise();
        end
    }

    /// Drives all replicas after a pause.
    async fn resume(self) {
        self.env.sleep(HELD_BACK_PAUSE).await;
        let mut inner = self.inner.borrow_mut();
        inner.is_resuming = false;
        inner.shards.change_all();
        self.wake.raise();
    }

    /// Reads entries in a separate task, which reports them with an event.
    fn read_log(&self, read: LogRead) {
        let lane = self.inner.borrow().shards.lane_of(read.shard).clone();
        let runner = self.clone();
        self.env.spawn(async move {
            let LogRead { shard, purpose, first, last, bytes_max } = read;
            let result = match purpose {
                ReadPurpose::Copy(CopyRead { fragment: Some(fragment), .. }) => {
                    lane.read_fragment(shard, fragment, first..=last, bytes_max).await
                }
                _ => lane.read(shard, first, last, bytes_max).await,
            };
            runner.enter(Event::LogRead { shard, purpose, result });
        });
    }

    /// Starts the verification of the manifests, and returns the log segments to verify.
    fn begin_log_scrub(&self) -> Vec<(LaneId, Vec<SegmentScrub<E>>)> {
        let inner = self.inner.borrow();
        inner.shards.lanes().for_each(Lane::scrub_manifest);
        inner.shards.segments_to_scrub()
    }

    /// Handles damage in the log of a lane. Without another voter, the process ends. Otherwise the
    /// shards that need the damaged segment write tables of their state, so that the log can be released up
    /// to there.
    fn log_damaged(&self, lane: LaneId, source: Damage) {
        let mut inner = self.inner.borrow_mut();
        if !inner.config.has_peers() {
            inner.end.get_or_insert(RunEnd::LogDamaged { lane, source });
        } else if inner.shards.log_damaged(lane, &source) {
            tracing::error!(
                target: LOG_TARGET, %lane, %source,
                "log is damaged, writing tables to replace the damaged segment"
            );
        }
        drop(inner);
        self.wake.raise();
    }

    fn config(&self) -> Rc<Config> {
        Rc::clone(&self.inner.borrow().config)
    }

    fn cache(&self) -> SharedCache {
        Rc::clone(&self.inner.borrow().cache)
    }

    fn has_stopped(&self) -> bool {
        self.inner.borrow().has_stopped
    }

    /// Takes one step of a table operation. Raises no signal.
    fn with_tables<T>(&self, step: impl FnOnce(&mut CoreTables<'_, E>) -> T) -> T {
        step(&mut self.inner.borrow_mut().core_tables())
    }

    /// Runs an action on a replica that may leave work for the next turn, and routes its output.
    fn change<T>(&self, shard: ShardId, act: impl FnOnce(&mut Replica<E>, &mut Turn<'_>) -> T) -> Option<T> {
        let (now, random) = (self.env.now(), self.env.random());
        let mut inner = self.inner.borrow_mut();
        let config = Rc::clone(&inner.config);
        let mut out = Output::default();
        let mut turn = Turn { config: &config, now, random, out: &mut out, watch: None };
        let result = inner.shards.change(shard).map(|replica| act(replica, &mut turn));
        inner.routes.route(&mut out, now);
        if let Some(end) = out.end {
            inner.end.get_or_insert(end);
        }
        drop(inner);
        self.wake.raise();
        self.outgoing.raise();
        result
    }

    /// Queues an event for the next turn.
    fn enter(&self, event: Event) {
        let mut inner = self.inner.borrow_mut();
        inner.routes.enter(event);
        inner.routes.note_waiting(|| self.env.now());
        drop(inner);
        self.wake.raise();
    }

    /// Runs an action that may leave work for a turn or parcels to send.
    fn act<T>(&self, act: impl FnOnce(&mut Routes, Instant) -> T) -> T {
        let mut inner = self.inner.borrow_mut();
        let routes = &mut inner.routes;
        // Events that already wait arrived in this round of the event loop, or in the previous one.
        let now = routes.waiting_since().unwrap_or_else(|| self.env.now());
        let result = act(routes, now);
        routes.note_waiting(|| now);
        drop(inner);
        self.wake.raise();
        self.outgoing.raise();
        result
    }
}

impl<E: Env> Inner<E> {
    fn turn(&mut self, now: Instant, random: u64, watch: Watch<'_>) -> Output {
        let mut out = Output { parcels: self.routes.take_parcels(), ..Output::default() };
        let config = Rc::clone(&self.config);
        let mut turn = Turn { config: &config, now, random, out: &mut out, watch: Some(watch) };
        self.shards.take_completions(&mut turn);
        let idle_ticks = self.count_idle_ticks(&mut turn);
        self.take_inbox(&mut turn);
        if self.count_ticks(now, idle_ticks, &mut turn) > 0 {
            self.routes.with_calls(now, Calls::tick);
            self.sweep(now);
        }
        self.shards.drive(&mut turn);
        self.routes.route(&mut out, now);
        out
    }

    fn take_inbox(&mut self, turn: &mut Turn<'_>) {
        let mut events = self.routes.take_events();
        for event in events.drain(..) {
            match event {
                Event::Parcel(parcel) => self.take_parcel(parcel, turn),
                Event::LinkDown(node) => {
                    self.fetches.link_down(node);
                    self.routes.with_calls(turn.now, |calls, moment, out| calls.link_down(node, moment, out));
                }
                Event::BlocksRead { shard, waiter, result } => {
                    if let Some(replica) = self.shards.change(shard) {
                        replica.blocks_read(waiter, result, turn);
                    }
                }
                Event::LogRead { shard, purpose, result } => {
                    if let Some(replica) = self.shards.change(shard) {
                        replica.log_read(purpose, result, turn);
                    }
                }
            }
        }
        self.routes.return_events(events);
    }

    fn take_parcel(&mut self, parcel: Parcel, turn: &mut Turn<'_>) {
        match parcel {
            Parcel::Raft { shard, message } => {
                if self.is_entitled
                    && let Some(replica) = self.shards.change(shard)
                {
                    replica.step(message);
                }
            }
            Parcel::Call(call) => self.take_call(call, turn),
            Parcel::TableAsk(ask) => {
                self.tables.accept_part_request(ask, &mut self.shards, &mut self.routes, turn.now);
            }
            Parcel::Digests(digests) => {
                if let Some(replica) = self.shards.change(digests.shard) {
                    replica.receive_digests(digests, turn);
                }
            }
            Parcel::Rebuild(request) => {
                if let Some(replica) = self.shards.change(request.shard) {
                    replica.rebuild(request, turn);
                }
            }
            Parcel::LeaseTimes(times) => self.shards.inherit_leases(times),
            Parcel::ApplyLag(lag) => {
                if let Some(replica) = self.shards.get_mut(lag.shard) {
                    replica.calls().serving.throttle.reported(turn.now);
                }
            }
            Parcel::Members(catalog) => self.offers.add(catalog, &self.config.members.get()),
            Parcel::TablePart(part) => self.fetches.part_received(part),
            // The link passes it to the monitor, if there is one.
            Parcel::Report(_) => {}
            Parcel::Reply(reply) => {
                self.routes.with_calls(turn.now, |calls, moment, out| calls.reply(reply, moment, out));
            }
        }
    }

    fn take_call(&mut self, call: Call, turn: &mut Turn<'_>) {
        let is_own = call.id.node == self.config.node() && call.id.core == self.config.core();
        let is_first = is_own || crate::calls::is_cancellation(&call) || self.windows.admit(&call.id);
        if !is_first && !self.config.planted.is(PlantedBug::RepeatsAdmitted) {
            return;
        }
        if let Some(replica) = self.shards.change(call.shard) {
            replica.calls().accept(call, turn);
        }
    }

    /// Drops expired waiters, idle streams and overdue requests.
    fn sweep(&mut self, now: Instant) {
        if now.since(self.swept_at) >= SWEEP_EVERY {
            self.swept_at = now;
            self.shards.iter_mut().for_each(|(_, replica)| replica.sweep(now));
            self.fetches.drop_late(now);
        }
    }

    // ---- tables ----

    fn core_tables(&mut self) -> CoreTables<'_, E> {
        CoreTables::new(&self.config, &mut self.shards, &mut self.routes, &mut self.tables, &mut self.fetches)
    }

    /// Returns the next flush, merge or collection, if one is due.
    fn due_job(&mut self, now: Instant, random: u64) -> Option<Job<E>> {
        if !self.tables.begin_check(now) {
            return None;
        }
        self.core_tables().settle_waiters(now);
        let level = self.gauge.space().level;
        self.tables.pace_merge(&self.shards, level);
        self.memory.adjust(&mut self.shards, &self.config, level != Level::Enough, now);
        if self.has_stopped {
            self.config.permits.snapshots.withdraw(self.config.core());
            return None;
        }
        let Self { tables, shards, routes, fetches, .. } = self;
        let flush = tables.begin_flush(shards, routes, level, now, random);
        flush.or_else(|| tables.begin_job(shards, routes, |shard| fetches.is_for(shard), now, random))
    }

    /// Returns the table to fetch for a repair, if one is due.
    fn due_repair(&mut self, now: Instant) -> Option<(FetchRequest, Permit)> {
        self.fetches.forget_claim(&self.config, now);
        if self.has_stopped || !self.is_entitled {
            return None;
        }
        self.fetches.due_repair(&mut self.shards, &self.config, now)
    }

    // ---- ticks ----

    /// Allows this node to vote and acknowledge, and starts the ticks of its replicas.
    fn entitle(&mut self) {
        if !std::mem::replace(&mut self.is_entitled, true) {
            self.shards.align(self.clock.ticks());
        }
    }

    // ---- status ----

    /// Asks another core for its status.
    fn ask_status(&mut self, core: CoreId) -> AnswerReceiver<CoreStatus> {
        let (number, receiver) = self.status_questions.ask();
        self.routes.push_mesh(core, MeshItem::StatusAsk { from: self.config.core(), number });
        receiver
    }

    fn status(&self) -> CoreStatus {
        CoreStatus {
            replicas: self.shards.replica_reports(|shard| self.fetches.progress_of(shard)),
            lanes: self.shards.lane_reports(self.gauge.space()),
            stages: self.core_stages(),
        }
    }

    /// The stages of this core, including those of its lanes.
    fn core_stages(&self) -> CoreStages {
        let mut tallies = Box::new(self.stages.tallies());
        for (batch, write) in self.shards.lanes().map(Lane::tallies) {
            tallies[Stage::Batch as usize].merge(&batch);
            tallies[Stage::Write as usize].merge(&write);
        }
        CoreStages { core: self.config.core(), tallies }
    }
}
