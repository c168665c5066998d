//! The state of a core, and its turn. Nothing here waits or does I/O.

use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::{LaneId, NodeId, ShardId};
use distribkv_base::level;
use distribkv_base::planted::PlantedBug;
use distribkv_cluster::hint::{Hint, HintKind};
use distribkv_cluster::members::placement::Links;
use distribkv_cluster::place::system_group;
use distribkv_env::signal::Signal;
use distribkv_env::{Env, Instant};
use distribkv_log::{Damage, Identity, Space};
use distribkv_raft::{ReadMode, SnapshotOffer};
use distribkv_state::engine::Retired;
use distribkv_state::engine::table::Block;

use super::announcer::Announcer;
use super::backup::exporter::Exporters;
use super::backup::remote::RemoteParts;
use super::presence::Presence;
use super::routes::Routes;
use super::stalls::{NextTurns, StallWatch};
use crate::calls::Calls;
use crate::replica::Replica;
use crate::route::call::{Failure, FailureKind};
use crate::route::parcel::{Call, Parcel, Reply};
use crate::route::wait::{WaitKind, WaitMessage};
use crate::route::window::Windows;
use crate::runner::clock::Clock;
use crate::runner::event::{Event, MeshItem};
use crate::runner::peers::Offers;
use crate::runner::questions::Questions;
use crate::runner::shards::Shards;
use crate::runner_config::Config;
use crate::status::CoreStatus;
use crate::storage::files::file::TableReadError;
use crate::storage::group_work::GroupWork;
use crate::storage::shared::{BlockLoad, Replicas, StateDamage};
use crate::storage::snapshot_requests::{SnapshotAnswer, SnapshotAsk, SnapshotReply};
use crate::storage::space::Level;
use crate::storage::transfer::receiver::FetchedSnapshot;
use crate::turn::end::RunEnd;
use crate::turn::{Notice, Output, Turn, Watch};

pub(super) const LOG_TARGET: &str = "distribkv::shard::runner";

/// The interval at which expired waiters and idle streams are dropped.
const SWEEP_EVERY: Duration = Duration::from_secs(1);

pub(super) struct Core<E: Env> {
    env: E,
    pub(super) config: Rc<Config>,
    pub(super) shards: Shards<E>,
    pub(super) routes: Routes,
    /// The calls of other nodes and cores that were accepted, to ignore duplicates.
    pub(super) windows: Windows,
    pub(super) offers: Offers,
    /// The data directory, which decides whether a new replica is a founder.
    pub(super) identity: Option<Identity>,
    pub(super) clock: Clock,
    /// Only on the core of the system group.
    pub(super) presence: Option<Presence>,
    pub(super) announcer: Announcer,
    /// Whether the next turn has to post this core's part of the announcement.
    pub(super) is_part_outdated: bool,
    /// The revision of the catalog in that part.
    pub(super) adopted: u64,
    /// The lanes whose disk was stalled at the last tick.
    pub(super) stalled_lanes: usize,
    /// The unlisted shards whose replicas still owe answers.
    pub(super) lingering: Vec<ShardId>,
    pub(super) stalls: StallWatch,
    has_reported_stall: bool,
    /// The next check for calls that a sleeping group may have to wake for.
    suspect_at: Instant,
    swept_at: Instant,
    /// Raised when there is work for a turn.
    pub(super) wake: Signal,
    /// Raised when there are parcels to send.
    pub(super) outgoing: Signal,
    pub(super) status_questions: Questions<CoreStatus>,
    pub(super) snapshot_questions: Questions<SnapshotAnswer>,
    pub(super) exporters: Exporters,
    pub(super) remote_parts: RemoteParts,
    /// The reason to end the process, if it was found between turns.
    pub(super) end: Option<RunEnd>,
    /// Whether this node may vote and acknowledge. Until then, Raft gets no messages and no ticks.
    pub(super) is_entitled: bool,
    /// Whether a task will drive the replicas that are held back.
    pub(super) is_resuming: bool,
    is_short_of_space: bool,
    pub(super) is_draining: bool,
    pub(super) is_shutting_down: bool,
    pub(super) has_stopped: bool,
}

impl<E: Env> Core<E> {
    pub(super) fn new(env: E, config: Rc<Config>, shards: Shards<E>) -> Self {
        let mut routes = Routes::new(Rc::clone(&config));
        let members = config.members.get();
        if members.is_activated() {
            routes.note_members(&members);
        }
        let has_system_group = shards.get(system_group(config.layout.shards)).is_some();
        Self {
            shards,
            routes,
            windows: Windows::default(),
            offers: Offers::default(),
            identity: None,
            clock: Clock::new(env.now(), &config.times),
            presence: has_system_group.then(|| Presence::new(&config.times)),
            announcer: Announcer::new(Rc::clone(&config)),
            is_part_outdated: true,
            adopted: 0,
            stalled_lanes: 0,
            lingering: Vec::new(),
            stalls: StallWatch::new(config.core(), NextTurns::default()),
            has_reported_stall: false,
            suspect_at: env.now(),
            swept_at: env.now(),
            wake: Signal::default(),
            outgoing: Signal::default(),
            status_questions: Questions::default(),
            snapshot_questions: Questions::default(),
            exporters: Exporters::default(),
            remote_parts: RemoteParts::default(),
            end: None,
            is_entitled: config.planted.is(PlantedBug::WipedNodeVotes),
            is_resuming: false,
            is_short_of_space: false,
            is_draining: false,
            is_shutting_down: false,
            has_stopped: false,
            env,
            config,
        }
    }

    /// Takes one turn: queued events, then ticks, then every changed replica.
    pub(super) fn turn(&mut self, now: Instant, random: u64, watch: Watch<'_>) -> Output {
        let mut out = Output { parcels: self.routes.take_parcels(), ..Output::default() };
        let config = Rc::clone(&self.config);
        let gives_verdicts = self.level() >= level::Level::VERDICTS;
        let mut turn =
            Turn { config: &config, now, random, gives_verdicts, out: &mut out, watch: Some(watch) };
        self.shards.take_completions(&mut turn);
        let idle_ticks = self.count_idle_ticks(&mut turn);
        self.take_inbox(&mut turn);
        if self.count_ticks(now, idle_ticks, &mut turn) > 0 {
            self.routes.with_calls(now, Calls::tick);
            self.routes.tick_waits(now);
            self.sweep(now);
            self.check_other_cores(now);
            self.check_disk(now);
            self.tick_presence(&mut turn);
            self.suspect_leaders(now);
            if self.is_short_of_space {
                self.shards.check_sleepers();
            }
        }
        self.shards.drive(&mut turn);
        if std::mem::take(&mut self.is_part_outdated) || !out.news.is_empty() || out.has_verdicts {
            self.post_part(now);
        }
        // News is kept without placement, because another core may adopt the first placement earlier.
        if self.routes.directory().has_placement() && self.announcer.take_news() {
            out.notices.push(Notice::Announced);
        }
        self.routes.route(&mut out, now);
        out
    }

    fn take_inbox(&mut self, turn: &mut Turn<'_>) {
        let mut events = self.routes.take_events();
        for event in events.drain(..) {
            match event {
                Event::Parcel(parcel) => self.take_parcel(parcel, turn),
                Event::LinkDown(node) => {
                    turn.out.storage.lost_links.push(node);
                    self.shards.suspect(node, self.config.times.heartbeat());
                    self.routes.with_calls(turn.now, |calls, moment, out| calls.link_down(node, moment, out));
                }
                Event::Presence { node, is_present } => self.note_presence(node, is_present),
                Event::Announced => {
                    let announced = self.announcer.board.lock().heard();
                    self.routes.follow_announcements(announced, turn.now);
                }
                Event::Links => {
                    let links = Links::of(&self.announcer.board.lock().announced);
                    self.shards.set_links(links);
                }
                Event::Posted => self.announce_change(turn.now),
                Event::MemoryShort => turn.out.storage.is_memory_short = true,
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
                    replica.step(message, turn);
                }
            }
            Parcel::Call(call) => self.take_call(call, turn),
            Parcel::Wait(message) => self.take_wait(message, turn),
            Parcel::TableAsk(ask) => turn.out.storage.asks.push(ask),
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
            Parcel::LeaseTimes(times) => {
                if let Some(replica) = self.shards.change(times.shard) {
                    replica.service.inherit_leases(times);
                }
            }
            Parcel::ApplyLag(lag) => {
                if let Some(replica) = self.shards.get_mut(lag.shard) {
                    replica.follower_lags(turn.now);
                }
            }
            Parcel::Hint(Hint { from, kind: HintKind::Alive { incarnation }, .. }) => {
                if let Some(presence) = &mut self.presence {
                    presence.receive(from, incarnation, turn.now, &mut turn.out.notices);
                }
            }
            Parcel::Sign(sign) => self.take_sign(sign, turn),
            Parcel::Hearsay(hearsay) => self.announcer.receive_hearsay(hearsay, turn.now),
            Parcel::Hint(hint) => {
                if let Some(replica) = self.shards.change(hint.shard) {
                    replica.receive_hint(hint);
                }
            }
            Parcel::Members(catalog) => self.offers.add(catalog, &self.config),
            Parcel::Export(export) => turn.out.exports.push(export),
            Parcel::TablePart(part) => turn.out.storage.parts.push(part),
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
            replica.accept(call, turn);
        } else {
            // One of the two catalogs is behind.
            let outcome = Err(Failure::of(FailureKind::NotProposed));
            turn.out.parcels.push((call.id.node, Parcel::Reply(Reply { id: call.id, outcome })));
        }
    }

    fn take_wait(&mut self, message: WaitMessage, turn: &mut Turn<'_>) {
        if let WaitKind::Wake(..) = message.kind {
            self.routes.waits.receive(message);
        } else if let Some(replica) = self.shards.change(message.shard) {
            replica.receive_wait(message, turn);
        } else {
            turn.refuse_wait(message);
        }
    }

    /// Makes the replicas give way to other nodes while a core of this one is stalled.
    fn check_other_cores(&mut self, now: Instant) {
        let stalled = self.stalls.check(now, self.config.times.election());
        if !self.shards.set_node_stalled(stalled.is_some()) {
            return;
        }
        // One core reports it: the first, unless that is the stalled one.
        if let Some(core) = stalled.filter(|core| self.config.core().0 == u32::from(core.0 == 0)) {
            tracing::warn!(
                target: LOG_TARGET,
                %core,
                "an executor is stalled; this node transfers its leaderships until that executor continues"
            );
            self.has_reported_stall = true;
        } else if std::mem::take(&mut self.has_reported_stall) {
            tracing::info!(target: LOG_TARGET, "the stalled executor continues; this node may lead again");
        }
    }

    /// Wakes the replicas of groups whose leaders do not answer, although their nodes may be present.
    fn suspect_leaders(&mut self, now: Instant) {
        let (silence, from) = (self.config.times.election() / 4, self.config.node());
        if now < self.suspect_at || self.routes.calls().is_idle() {
            return;
        }
        self.suspect_at = now + silence / 2;
        for shard in self.routes.calls().unanswered(Instant(now.0.saturating_sub(silence.as_micros() as u64)))
        {
            let wake = Parcel::Hint(Hint { shard, from, kind: HintKind::Wake { silence } });
            for holder in self.routes.directory().remote_holders(shard) {
                self.routes.try_link(holder, wake.clone());
            }
            self.routes.deliver(wake);
        }
    }

    /// Wakes a replica in the next turn.
    pub(super) fn disturb(&mut self, shard: ShardId) {
        if let Some(replica) = self.shards.change(shard) {
            replica.disturb();
        }
        self.wake.raise();
    }

    /// Ends the calls of a shard's replica that is about to be deleted, and withdraws its reports.
    pub(super) fn dismiss(&mut self, shard: ShardId) {
        self.change(shard, Replica::dismiss);
        self.is_part_outdated = true;
    }

    pub(super) fn owes_answers(&self, shard: ShardId) -> bool {
        self.shards.get(shard).is_some_and(Replica::owes_answers)
    }

    /// Whether all groups sleep, and no call is in flight.
    pub(super) fn is_idle(&self) -> bool {
        !self.shards.has_awake() && self.routes.calls().is_idle()
    }

    /// Drops expired waiters and idle streams.
    fn sweep(&mut self, now: Instant) {
        if now.since(self.swept_at) >= SWEEP_EVERY {
            self.swept_at = now;
            // The sizes of the tables may have changed.
            self.is_part_outdated = true;
            for (_, replica) in self.shards.iter_mut() {
                replica.sweep(now);
            }
        }
    }

    /// Allows this node to vote and acknowledge, and starts the ticks of its replicas.
    pub(super) fn entitle(&mut self) {
        if !std::mem::replace(&mut self.is_entitled, true) {
            self.shards.align(self.clock.ticks());
        }
    }

    /// Counts the ticks without effect, and returns their number; see [`super::clock`]. Leases are measured
    /// in ticks, too. With leases, all passed ticks are counted before a read relies on one.
    fn count_idle_ticks(&mut self, turn: &mut Turn<'_>) -> u32 {
        let until = match self.config.read_mode {
            ReadMode::ReadIndex => self.clock.idle_until().min(turn.now),
            ReadMode::Lease => turn.now,
        };
        self.count_ticks(until, 0, turn)
    }

    /// Counts the ticks up to `until`. `before` is the number of ticks already counted in this turn.
    /// Returns the sum.
    fn count_ticks(&mut self, until: Instant, before: u32, turn: &mut Turn<'_>) -> u32 {
        let ticks = self.clock.advance(until);
        let left = self.shards.ticks_at_once_max().saturating_sub(before);
        let counted = u32::try_from(ticks).unwrap_or(u32::MAX).min(left);
        if self.is_entitled && ticks > u64::from(counted) {
            self.shards.align(ticks - u64::from(counted));
        }
        if self.is_entitled && counted > 0 {
            self.shards.tick(counted, self.env.raw_now(), turn);
        }
        before + counted
    }

    /// Plans the next tick that can have an effect. `is_idle` includes the work of the storage.
    pub(super) fn plan_tick(&mut self, level: Level, is_idle: bool, now: Instant) {
        let is_short =
            level != Level::Enough || self.shards.lanes().any(|lane| lane.space() != Space::Enough);
        self.is_short_of_space = is_short;
        let is_urgent = self.config.permits.snapshots.are_awaited()
            || self.is_draining
            || is_short
            || self.stalls.suspects();
        self.clock.plan(if is_urgent { 1 } else { self.ticks_until_due(is_idle, now) }, now);
        self.stalls.publish(if self.has_stopped { Instant::MAX } else { self.clock.due_at() });
    }

    fn ticks_until_due(&self, is_idle: bool, now: Instant) -> u32 {
        let presence_at = self.presence.as_ref().map_or(Instant::MAX, Presence::due_at);
        let calls_at = self.routes.calls().due_at(now).min(self.routes.waits.due_at());
        let due_at = calls_at.min(self.shards.alarm_at()).min(presence_at);
        let ticks = self.clock.sleep_ticks_max(is_idle).min(self.clock.ticks_until(due_at)).max(1);
        if is_idle {
            return ticks;
        }
        // Never more ticks than may be counted at once.
        let ticks = ticks.min(self.shards.ticks_at_once_max());
        if self.is_entitled { self.shards.ticks_until_due().min(ticks) } else { ticks }
    }

    /// Runs an action on a replica that may leave work for the next turn, and routes its output.
    fn change<T>(
        &mut self,
        shard: ShardId,
        act: impl FnOnce(&mut Replica<E>, &mut Turn<'_>) -> T,
    ) -> Option<T> {
        let (now, random) = (self.env.now(), self.env.random());

        let config = Rc::clone(&self.config);
        let mut out = Output::default();
        let gives_verdicts = self.level() >= level::Level::VERDICTS;
        let mut turn = Turn { config: &config, now, random, gives_verdicts, out: &mut out, watch: None };
        let result = self.shards.change(shard).map(|replica| act(replica, &mut turn));
        self.is_part_outdated |= out.has_verdicts;
        self.routes.route(&mut out, now);
        if let Some(end) = out.end {
            self.end.get_or_insert(end);
        }

        self.wake.raise();
        self.outgoing.raise();
        result
    }

    /// Queues an event for the next turn.
    pub(super) fn enter(&mut self, event: Event) {
        self.routes.enter(event);
        self.routes.note_waiting(|| self.env.now());

        self.wake.raise();
    }

    /// Runs an action that may leave work for a turn or parcels to send.
    pub(super) fn act<T>(&mut self, act: impl FnOnce(&mut Routes, Instant) -> T) -> T {
        let routes = &mut self.routes;
        // Events that already wait arrived in this round of the event loop, or in the previous one.
        let now = routes.waiting_since().unwrap_or_else(|| self.env.now());
        let result = act(routes, now);
        routes.note_waiting(|| now);

        self.wake.raise();
        self.outgoing.raise();
        result
    }
}

impl<E: Env> Replicas<E> for Core<E> {
    fn group(&mut self, shard: ShardId) -> Option<GroupWork<'_, E>> {
        self.shards.stored(shard).map(Replica::storage_work)
    }

    fn drop_deleted(&mut self, shard: ShardId) -> Retired {
        self.shards.take_deleted(shard).map(|replica| replica.service.retire()).unwrap_or_default()
    }

    fn groups(&mut self) -> Vec<GroupWork<'_, E>> {
        self.shards.iter_mut().map(|(_, replica)| replica.storage_work()).collect()
    }

    fn send(&mut self, to: NodeId, parcel: Parcel) {
        self.routes.try_link(to, parcel);
        self.outgoing.raise();
    }

    fn answer(&mut self, replies: Vec<SnapshotReply>) {
        for SnapshotReply { ask: SnapshotAsk { from, number, .. }, answer } in replies {
            if from == self.config.core() {
                self.snapshot_questions.answer(number, answer);
            } else {
                self.routes.push_mesh(from, MeshItem::SnapshotReply { number, answer });
                self.outgoing.raise();
            }
        }
    }

    fn publish_reserve(&mut self, bytes: u64) {
        self.routes.broadcast(&MeshItem::Reserve { from: self.config.core(), bytes });
        self.outgoing.raise();
    }

    fn report_memory_short(&mut self) {
        self.routes.broadcast(&MeshItem::Notice(Notice::MemoryShort));
        self.outgoing.raise();
    }

    fn request_turn(&self) {
        self.wake.raise();
    }

    fn blocks_read(&mut self, load: BlockLoad, result: Result<Vec<Block>, TableReadError>) {
        self.enter(Event::BlocksRead { shard: load.shard, waiter: load.waiter, result });
    }

    fn files_changed(&mut self, shard: ShardId) {
        if let Some(replica) = self.shards.change(shard) {
            replica.files_changed();
        }
        self.wake.raise();
    }

    fn install(&mut self, shard: ShardId, snapshot: FetchedSnapshot<E>) -> Retired {
        let retired = self.change(shard, |replica, turn| replica.install_fetched(snapshot, turn));
        retired.unwrap_or_default()
    }

    fn state_damaged(&mut self, shard: ShardId, why: StateDamage) {
        self.change(shard, |replica, turn| replica.mark_damaged_once(why, turn));
    }

    /// Handles damage in the log of a lane. Without another voter, the process ends. Otherwise the
    /// shards that need the damaged segment write tables of their state, so that the log can be released up
    /// to there.
    fn log_damaged(&mut self, lane: LaneId, source: Damage) {
        if !self.config.has_peers() {
            self.end.get_or_insert(RunEnd::LogDamaged { lane, source });
        } else if self.shards.log_damaged(lane, &source) {
            tracing::error!(
                target: LOG_TARGET, %lane, %source,
                "log is damaged, writing tables to replace the damaged segment"
            );
        }

        self.wake.raise();
    }

    fn repair_due(&self, now: Instant) -> Option<ShardId> {
        if self.is_entitled && !self.has_stopped { self.shards.repair_due(now) } else { None }
    }

    fn begin_repair(&mut self, shard: ShardId, now: Instant) -> Option<SnapshotOffer> {
        self.shards.get_mut(shard)?.next_repair(&self.config.members.get(), now)
    }

    fn has_stopped(&self) -> bool {
        self.has_stopped
    }
}
