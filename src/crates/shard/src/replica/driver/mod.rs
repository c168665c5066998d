//! One replica: passes the output of Raft to the log, the network and the state machine.
//!
//! [`Replica::drive`] is called after every event for the replica, and loops until Raft has no more output.
//! It handles each `Ready` in this order: messages are sent first, so that AppendEntries travel while the
//! leader's own write is in progress. Then the records to persist join the lane's next batch, with the
//! messages that may be sent only after them. Then committed entries are applied, and their callers answered.
//!
//! A replica consists of parts that do not know each other: [`Raft`], the writer of its log, its service,
//! the entries to apply, the proposals, and its storage. The replica connects them.
//!
//! Invariants:
//! - A message that depends on a write is sent after the lane reports that the write is durable.
//! - While the state is damaged, no entries are applied, no reads are served, and no log is released.
//! - Only log entries that a durable table of this node covers are released. While a follower fetches a
//!   table, the entries after that table are kept.
//! - Only a table that raft or a repair needs replaces the state. While it is being installed, the replica
//!   writes no table of its own and applies no entry that the table covers, so the manifest and the state
//!   agree.

mod damage;
mod entry_memory;
mod idle;
mod log_export;
mod placed;
mod report;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use distribkv_base::ids::{Index, LaneId, NodeId, ShardId, Term};
use distribkv_base::planted::PlantedBug;
use distribkv_cluster::members::Catalog;
use distribkv_cluster::members::placement::Links;
use distribkv_cluster::place::GroupKind;
use distribkv_env::stages::Stage;
use distribkv_env::{Env, Instant};
use distribkv_log as log;
use distribkv_raft::{self as raft, Message, Raft, Role, Willingness};
use distribkv_state::engine::Retired;
use distribkv_state::engine::table::Block;

use super::applying::Applying;
use super::calls::ReplicaCalls;
use super::followers::Followers;
use super::leadership_balance::{self, LeaderConditions, LeadershipBalance};
use super::leadership_hold::LeadershipHold;
use super::log_writer::{LogWriter, is_large, own_entries};
use super::replication_timer::ReplicationTimer;
use super::reporter::Reporter;
use super::sleep::Sleep;
use super::start::{Recovered, ReplicaStart, Unreadable, awaits_catalog, low_word};
use super::throttle::Throttle;
use crate::counters::RaftCounters;
use crate::fair_queue::{Account, Cost};
use crate::replica::applying::AppliedEntry;
use crate::replica::proposals::Proposals;
use crate::replica::repair::Repair;
use crate::replica::repair::digests::Digests;
use crate::replica::repair::leaderless::{Leaderless, Observed};
use crate::replica::transfers::Transfers;
use crate::route::groups::Group;
use crate::route::parcel::{Call, Parcel};
use crate::route::wait::WaitMessage;
use crate::runner_config::Config;
use crate::service::Service;
use crate::service::caller::Context;
use crate::service::demand::needs_leader;
use crate::service::pace::Pace;
use crate::service::streams::Streams;
use crate::storage::files::TableReadError;
use crate::storage::flush_schedule::FlushSchedule;
use crate::storage::group::{GroupStorage, Resources, Wait};
use crate::storage::group_work::GroupWork;
use crate::storage::shared::{BlocksFor, StateDamage};
use crate::storage::transfer::receiver::FetchedSnapshot;
use crate::turn::{LogRead, Output, ReadPurpose, Turn};

const LOG_TARGET: &str = "distribkv::shard::replica";

/// The longest time for which only Raft counts the ticks of a replica.
const QUIET_MAX: Duration = Duration::from_millis(100);

/// With access control, each call waits for a read of the system group. The edges limit their rate.
const SYSTEM_READ_ROUNDS_MAX: usize = 256;

/// One replica of one shard.
pub(crate) struct Replica<E: Env> {
    shard: ShardId,
    /// The name of the group, for the log.
    name: Arc<str>,
    pub(crate) lane: LaneId,
    /// `None`: it is the system group, or its runner has not added it yet.
    pub(crate) account: Option<Account>,
    raft: Raft,
    log: LogWriter<E>,
    pub(crate) service: Service,
    storage: GroupStorage<E>,
    applying: Applying,
    streams: Streams,
    proposals: Proposals,
    transfers: Transfers,
    throttle: Throttle,
    pub(crate) pace: Pace,

    repair: Repair,
    leaderless: Leaderless,
    digests: Digests,

    balance: LeadershipBalance,
    hold: LeadershipHold,
    sleep: Sleep,
    followers: Followers,

    replication: ReplicationTimer,
    counters: RaftCounters,
    reporter: Reporter,
    /// The work since the replica was last driven.
    cost: Cost,
    /// The ticks that only Raft has counted.
    quiet_ticks: u32,
    /// The term that this replica leads.
    led_term: Option<Term>,
    /// The last entry of the log at the start of this replica.
    recovered_last: Index,
}

impl<E: Env> Replica<E> {
    /// Creates a replica from its table and log. No entry of the log is applied yet.
    pub(crate) fn new(
        config: &Config,
        start: ReplicaStart<E>,
        group: &Group,
        resources: &Resources<E>,
        now: Instant,
        random: u64,
    ) -> Result<Self, Unreadable> {
        let shard = start.shard;
        let lane = &resources.lanes[&group.lane];
        let Recovered { mut raft, state, files, lost, has_earlier_entries } =
            start.recover(config, group, random)?;
        if group.kind == GroupKind::System {
            raft.set_read_rounds_max(SYSTEM_READ_ROUNDS_MAX);
        }
        let flushes = FlushSchedule::at_start(config, shard, now);
        let mut replica = Self {
            shard,
            name: Arc::clone(&group.name),
            lane: group.lane,
            account: None,
            log: LogWriter::new(shard, lane.clone()),
            applying: Applying::new(shard, state.applied(), raft.commit()),
            service: Service::new(state, shard, config, now),
            storage: GroupStorage::new(shard, group, resources, files, flushes),
            streams: Streams::new(config.limits.streams_max),
            proposals: Proposals::new(group.kind),
            transfers: Transfers::default(),
            throttle: Throttle::default(),
            pace: Pace::default(),

            repair: Repair::new(raft.standing()),
            leaderless: Leaderless::default(),
            digests: Digests::new(&group.name),

            balance: LeadershipBalance::new(shard, config, now),
            hold: LeadershipHold::default(),
            sleep: Sleep::new(&config.times, now),
            followers: Followers::default(),

            replication: ReplicationTimer::default(),
            counters: RaftCounters::new(&raft),
            reporter: Reporter::new(group.kind),
            cost: Cost::default(),
            quiet_ticks: 0,
            led_term: None,
            recovered_last: raft.last_index(),
            raft,
        };
        replica.storage.has_earlier_entries = has_earlier_entries;
        replica.service.follow(group, config, now);
        if let Some(source) = lost {
            let mut out = Output::default();
            replica.mark_damaged(
                StateDamage::Table(source),
                &mut Turn { config, now, random, gives_verdicts: false, out: &mut out, watch: None },
            );
            assert!(out.end.is_none(), "shard {shard}: the only copy of the table is lost");
        }
        Ok(replica)
    }

    // ---- Raft and the log ----

    /// Passes a message to Raft.
    pub(crate) fn step(&mut self, mut message: Message, turn: &mut Turn<'_>) {
        let is_large = matches!(&message.body, raft::Body::Append { entries, .. } if is_large(entries));
        match &mut message.body {
            raft::Body::Append { entries, .. } => {
                if is_large && !self.log.has_memory(self.storage.memory.log_queue_bytes_max) {
                    return;
                }
                own_entries(entries);
            }
            raft::Body::Configuration(offered)
                if self.service.kind() == GroupKind::Hashed
                    && awaits_catalog(&self.raft, offered, turn.config) =>
            {
                return;
            }
            raft::Body::EntriesReply(copied) => own_entries(&mut copied.entries),
            raft::Body::TermTold { request: Raft::STAY_REQUEST } => self.balance.stay(message.from),
            _ => self.leaderless.observe(&message, &self.raft),
        }
        self.reporter.observe(&message);
        self.sleep.observe(&message);
        let sender = message.from;
        self.raft.step(message);
        self.hold.received_from(sender, &mut self.raft);
        if is_large {
            self.queue_large_append(turn);
        }
    }

    /// Sets the nodes that the group should have.
    pub(crate) fn set_target(&mut self, members: &Catalog) {
        super::start::set_target(&mut self.raft, self.shard, members);
        if members.placement().is_some() {
            self.balance.end_rest();
            self.followers.add_arrivals(self.shard, &self.raft, members);
        }
        self.disturb();
    }

    /// Counts ticks that have no effect on a created keyspace, so that it need not be driven. Returns the
    /// ticks until one is due, or `None` if [`Self::tick`] has to count them.
    pub(crate) fn tick_quietly(&mut self, ticks: u32, turn: &Turn<'_>) -> Option<u32> {
        let is_quiet = self.shard.0 >= turn.config.layout.groups()
            && turn.config.times.tick * (self.quiet_ticks + ticks) < QUIET_MAX
            && self.applied() == self.applying.committed();
        let left = is_quiet.then(|| self.ticks_until_due().saturating_sub(ticks)).filter(|left| *left > 0)?;
        for _ in 0..ticks {
            self.raft.tick(low_word(turn.random));
        }
        self.quiet_ticks += ticks;
        Some(left)
    }

    /// Advances Raft's clock.
    pub(crate) fn tick(&mut self, ticks: u32, raw_now: Instant, turn: &mut Turn<'_>) {
        if self.log.lane().waits_for_room() {
            self.raft.waits_for_room();
        }
        self.update_willingness();
        for _ in 0..ticks {
            self.raft.tick(low_word(turn.random));
        }
        let ticks = ticks + std::mem::take(&mut self.quiet_ticks);
        self.balance.campaign_if_new(ticks, &mut self.raft);
        let is_state_damaged = self.repair.is_state_damaged();
        let replica = Observed { shard: self.shard, group: &self.name, raft: &self.raft, is_state_damaged };
        let is_ask_due = self.leaderless.tick(ticks, &replica);
        if is_ask_due && !turn.config.planted.is(PlantedBug::EntriesNeverCopied) {
            self.raft.ask_for_entries();
        }
        self.tick_repair(turn);
        self.send_digests(turn);
        let may_expire = self.make_room_for_expiry(turn.config);
        let ReplicaCalls { mut cx, service, transfers, lane, is_damaged, .. } = self.calls(turn);
        let has_moved = transfers.settle(service.state().revision(), &mut cx);
        if !is_damaged {
            service.tick(cx.raft, !lane.is_exhausted(), cx.turn.now);
            service.tick_keys(cx.raft, may_expire && !lane.is_exhausted(), raw_now);
        }
        if has_moved && self.service.kind() == GroupKind::Etcd {
            self.hold.begin(turn.now);
        }
        self.hold.tick(&self.raft, turn.now, || turn.config.members.get().preferred_leader(self.shard));
        self.followers.tick(self.shard, &self.raft, turn);
        if self.raft.role() == Role::Leader {
            let (shard, lane, is_disk_short) = (self.shard, self.log.lane(), self.storage.disk.is_short());
            let conditions = LeaderConditions { shard, lane, is_disk_short };
            self.balance.transfer_if_due(&conditions, &mut self.raft, turn.config, turn.now);
        }
    }

    /// Returns whether keys can expire now. If the memtable prevents that, it requests a flush.
    fn make_room_for_expiry(&mut self, config: &Config) -> bool {
        if !self.service.has_expiring_keys() {
            return false;
        }
        let has_room = self.storage.has_room_for_expiry(self.service.state(), &config.snapshots);
        if !has_room && self.service.state().memtable_bytes() > 0 {
            self.storage.flushes.request();
        }
        has_room
    }

    /// Aligns the heartbeats with those of the other cores; see [`Raft::align`].
    pub(crate) fn align(&mut self, ticks: u32) {
        self.raft.align(ticks);
    }

    /// Ticks until the next one that can have an effect if no event arrives before; see
    /// [`Raft::ticks_until_due`].
    pub(crate) fn ticks_until_due(&self) -> u32 {
        let is_busy =
            self.repair.is_state_damaged() || !self.transfers.is_empty() || self.balance.is_campaigning();
        let waits_for_memory = self.applied() < self.applying.committed()
            && (self.storage.may_wait_for_others() || !self.service.state().spills().is_empty());
        if is_busy || waits_for_memory { 1 } else { self.raft.ticks_until_due() }
    }

    /// Handles the lane's report that a write is durable.
    pub(crate) fn persisted(&mut self, number: u64, turn: &mut Turn<'_>) {
        let done = self.log.completed(number);
        self.send(done.then_send, turn);
        self.raft.persisted(done.completion);
    }

    /// Does the work that is possible without waiting, and returns its cost. Applying and scans each end at
    /// `cost_max`.
    pub(crate) fn drive(&mut self, cost_max: Cost, turn: &mut Turn<'_>) -> Cost {
        self.log.write();
        self.pace.begin_turn(turn.config);
        self.calls(turn).serve_throttled();
        loop {
            while self.raft.has_ready() {
                let ready = self.raft.ready();
                self.handle(ready, turn);
            }
            self.apply(cost_max, turn);
            // Both an entry and a read may find the index lost. No call may use the state afterwards.
            self.check_index(turn);
            self.serve(turn, Service::advance);
            self.calls(turn).serve_waiting();
            self.check_index(turn);
            // The calls that were just served may have proposed entries or asked for reads.
            if !self.raft.has_ready() {
                break;
            }
        }
        let mut calls = self.calls(turn);
        let of_reads = calls.service.run_reads(cost_max, &mut calls.cx);
        self.cost += of_reads;
        self.pace.end_turn(turn.config);
        self.report_leadership(turn);
        let is_readable = !self.repair.is_state_damaged() && !self.is_replaying();
        self.reporter.lag(self.shard, is_readable.then(|| self.applied()), &self.raft, turn);
        std::mem::take(&mut self.cost)
    }

    fn handle(&mut self, mut ready: raft::Ready, turn: &mut Turn<'_>) {
        self.service.drop_repeated(&mut ready.messages);
        self.send(ready.messages, turn);
        if let Some(persist) = ready.persist {
            if let Some(standing) = persist.standing {
                let (shard, group, term) = (self.shard, &self.name, self.raft.term());
                tracing::info!(
                    target: LOG_TARGET, %shard, %group, %term, %standing, "standing of the replica changed"
                );
            }
            self.replication.proposed(&persist, &self.raft, turn.now);
            self.log.persist(persist, &self.raft);
        }
        let entries = self.applying.commit(ready.commit);
        let stages = turn.watch.map(|watch| watch.stages);
        self.replication.committed(ready.commit, entries, &self.raft, turn.now, stages);
        let (applied, commit) = (self.applied(), ready.commit);
        assert!(applied <= commit, "shard {}: applied {applied} of {commit} committed", self.shard);
        self.serve(turn, |service, cx| service.confirmed(&ready.reads, &ready.reads_lost, cx));
        if let Some(offer) = ready.offer {
            self.leaderless.progressed();
            turn.out.storage.offers.push((self.shard, offer));
        }
        for raft::SnapshotNeed { to, index } in ready.snapshots {
            tracing::info!(
                target: LOG_TARGET, shard = %self.shard, group = %self.name, %to, %index,
                "follower is too far behind the log, sending it the table"
            );
        }
        let fetches = ready.fetch.into_iter().map(|fetch| (ReadPurpose::Follower(fetch.to), fetch));
        let copies = ready.copies.into_iter().map(|read| (ReadPurpose::Copy(read), read.fetch));
        for (purpose, raft::Fetch { first, last, bytes_max, .. }) in fetches.chain(copies) {
            turn.out.reads.push(LogRead { shard: self.shard, purpose, first, last, bytes_max });
        }
    }

    fn send(&self, messages: Vec<Message>, turn: &mut Turn<'_>) {
        let shard = self.shard;
        let parcels = messages.into_iter().map(|message| (message.to, Parcel::Raft { shard, message }));
        turn.out.parcels.extend(parcels);
    }

    /// Reports a change of the leader to the cores of the node, and handles gained or lost leadership.
    fn report_leadership(&mut self, turn: &mut Turn<'_>) {
        let leads = self.raft.role() == Role::Leader;
        let led_term = leads.then(|| self.raft.term());
        if led_term != self.led_term {
            if let Some(term) = self.led_term {
                let ReplicaCalls { mut cx, service, proposals, .. } = self.calls(turn);
                proposals.deposed(term, service.state().revision(), &mut cx);
            }
            // The first leader of a shard is arbitrary, so its election does not delay balancing.
            if self.raft.last_index() > Index(1) {
                self.balance.moved(turn.now);
            }
            self.service.leadership_changed();
            self.followers.clear(turn);
            self.led_term = led_term;
        }
        if self.reporter.leadership(self.shard, &self.raft, turn) {
            self.counters.note_leadership(&self.raft);
        }
    }

    fn applied(&self) -> Index {
        self.service.state().applied()
    }

    /// Prepares the shutdown of the node: this replica transfers its leadership and accepts none.
    pub(crate) fn drain(&mut self) {
        self.balance.drain();
        self.update_willingness();
    }

    /// Records whether another core of this node is stalled, and which links are cut.
    pub(crate) fn set_surroundings(&mut self, is_stalled: bool, links: &Rc<Links>) {
        (self.balance.is_node_stalled, self.balance.links) = (is_stalled, Rc::clone(links));
    }

    /// Whether the node may stop without interrupting this shard's leader.
    pub(crate) fn is_drained(&self) -> bool {
        leadership_balance::is_drained(&self.raft)
    }

    /// Updates whether this replica is willing to lead. It is not while the node drains, while its disk is
    /// stalled or its log full, before it has applied the entries that were committed at its start, or
    /// while its state is damaged. In all these cases it could not serve requests. If another core is
    /// stalled, it could serve only some, so it campaigns only when no other node has won for some time.
    fn update_willingness(&mut self) {
        let is_able = !self.is_replaying() && !self.repair.is_state_damaged();
        let is_slow = self.balance.is_node_stalled || self.reporter.lag.has_first_backlog();
        let gives_way = self.balance.is_draining() || (is_slow && !self.leaderless.is_long());
        let is_willing = !gives_way && !self.raft.disk_stalled() && is_able;
        self.raft.set_willing(match self.storage.disk.willingness(self.log.lane().is_exhausted()) {
            willing if is_willing => willing,
            willing if willing.has_room() => Willingness::Draining,
            _ => Willingness::Full,
        });
    }

    // ---- applying ----

    /// Applies the committed entries that are in memory, up to the limit of one turn.
    fn apply(&mut self, cost_max: Cost, turn: &mut Turn<'_>) {
        let before = self.applied();
        let logged = self.storage.flushes.changed_bytes();
        let watch = if before < self.applying.committed() { turn.watch } else { None };
        let began = watch.map(|watch| (watch.clock)());
        let memtable_bytes = self.service.state().memtable_bytes();
        let bulk_bytes = self.service.state().bulk_bytes();
        let answer_bytes = self.service.state().answer_bytes();
        self.storage.resume();
        // No flush can start within an entry, so waiting there would only prolong a large delete.
        if self.admit_entry(turn.config) && !self.service.state().is_applying() {
            self.storage.pause_for_jobs(self.service.state(), &turn.config.snapshots, turn.now);
        }

        let mut left = turn.config.limits.apply_entries_max;
        while left > 0 && self.cost < cost_max && self.admit_entry(turn.config) {
            let Some(operations) = self.apply_next(turn) else { break };
            left = left.saturating_sub(operations);
        }
        let applied = self.applied();
        if let Some((watch, began)) = watch.zip(began)
            && applied > before
        {
            watch.stages.add(Stage::Apply, (watch.clock)().since(began), applied.0 - before.0);
        }
        let growth = self.service.state().memtable_bytes().saturating_sub(memtable_bytes);
        self.storage.applied(self.storage.flushes.changed_bytes() - logged, growth);
        self.storage.count_bulk(self.service.state(), bulk_bytes, answer_bytes);
        self.raft.applied(applied);
    }

    /// Applies the next entry. Returns the number of its operations, or `None` if it has to wait.
    fn apply_next(&mut self, turn: &mut Turn<'_>) -> Option<usize> {
        let index = self.applied().next();
        let ReplicaCalls { mut cx, service, proposals, applying, .. } = self.calls(turn);
        let operations = match applying.apply_next(service, proposals.has_caller(index), &mut cx) {
            Some(AppliedEntry::Command { term, bytes, operations, result }) => {
                proposals.applied(index, term, result, &mut cx);
                self.storage.flushes.add(bytes);
                self.cost += Cost::of_entry(bytes);
                self.cost += Cost::of_reads(operations.saturating_sub(1));
                operations
            }
            // It begins a term.
            Some(AppliedEntry::Noop { term }) => {
                proposals.applied(index, term, None, &mut cx);
                proposals.refuse_older(term, &mut cx);
                1
            }
            Some(AppliedEntry::NeedsMemory(bytes)) => {
                self.storage.memory.charge.reserve(bytes);
                return None;
            }
            None => {
                if self.service.state().is_applying() {
                    self.cost += Cost::STEP;
                }
                return None;
            }
        };
        self.storage.charge_entry(self.service.state(), &turn.config.snapshots);
        self.digests.record(self.service.state());
        if self.applied() == self.recovered_last {
            self.service.restarted();
        }
        Some(operations)
    }

    /// Whether the next entry can be applied. Even a committed entry has to wait while:
    /// - the state is damaged;
    /// - a fetched table that covers the entry is about to replace the state;
    /// - a table is due, which may only contain locally durable entries, and this entry is not durable yet;
    /// - too many answers are not taken yet;
    /// - the replay of the log is quicker if the heads are read first;
    /// - its storage reports a [`Wait`].
    ///
    /// An entry that is applied in part waits only for a spill, because any other table waits for it.
    fn can_apply(&self, config: &Config) -> bool {
        let next = self.applied().next();
        let is_covered = self.storage.flushes.installing().is_some_and(|last| next >= last);
        let waits_for_disk = self.storage.flushes.waits_for_disk() && next > self.raft.persisted_index();
        let state = self.service.state();
        let is_held_back = self.repair.is_state_damaged() || is_covered || self.storage.waits_for_heads;
        if !self.applying.can_apply(next) || is_held_back || !self.pace.admits_entry(config) {
            return false;
        }
        match self.storage.may_apply(state, &config.snapshots) {
            Ok(()) if !waits_for_disk => true,
            Err(Wait::Spill) => false,
            _ => state.is_applying(),
        }
    }

    /// Whether it delays entries or calls for a short time.
    pub(crate) fn is_held_back(&self, config: &Config) -> bool {
        self.storage.may_apply(self.service.state(), &config.snapshots) == Err(Wait::Jobs)
            || self.throttle.has_queued()
            || self.pace.is_waiting()
    }

    /// Whether the next turn can apply entries or continue reads without waiting.
    pub(crate) fn has_more_work(&self, config: &Config) -> bool {
        let can_apply = !self.applying.is_fetching() && self.can_apply(config);
        can_apply || (self.service.has_work() && !self.pace.is_waiting()) || self.raft.has_ready()
    }

    /// Whether the replica is still applying the entries that were committed at its start.
    pub(crate) fn is_replaying(&self) -> bool {
        self.applying.is_replaying(self.applied())
    }

    /// Handles the result of a block read: resumes the entry or the read that waits for the blocks.
    pub(crate) fn blocks_read(
        &mut self,
        waiter: BlocksFor,
        result: Result<Vec<Block>, TableReadError>,
        turn: &mut Turn<'_>,
    ) {
        let blocks = match result {
            Ok(blocks) => blocks,
            Err(source) if self.storage.is_current(&source) => {
                return self.mark_damaged(StateDamage::Table(source), turn);
            }
            // The table was replaced meanwhile: the waiter loads blocks of the new one. A view would request
            // the same blocks again.
            Err(source) => {
                if !self.storage_work().release_views(0, turn.now).is_empty() {
                    tracing::warn!(target: LOG_TARGET, %source, "cannot read pinned history, releasing it");
                }
                Vec::new()
            }
        };
        let is_scan = matches!(waiter, BlocksFor::Read(load) if self.service.is_scan(load));
        self.storage.cache_blocks(&blocks, is_scan, waiter == BlocksFor::Apply);
        match waiter {
            BlocksFor::Apply => {
                self.applying.blocks_loaded(&blocks);
                self.apply(Cost::STEP, turn);
            }
            BlocksFor::Read(load) => self.serve(turn, |service, cx| service.blocks_loaded(load, &blocks, cx)),
        }
    }

    /// Handles the result of a log read.
    pub(crate) fn log_read(
        &mut self,
        purpose: ReadPurpose,
        result: Result<Vec<raft::Entry>, log::ReadError>,
        turn: &mut Turn<'_>,
    ) {
        match (purpose, result) {
            (ReadPurpose::Follower(to), result) => {
                let entries = self.entries_for_peer(to, result);
                self.raft.fetched(to, entries);
            }
            (ReadPurpose::Copy(read), result) => {
                let entries = self.entries_for_peer(read.fetch.to, result);
                self.raft.copy_read(read, entries);
            }
            (ReadPurpose::Archive(call, offset), result) => self.export_read(call, offset, result, turn),
            (ReadPurpose::Apply, Ok(entries)) => {
                self.applying.entries_read(entries);
                self.apply(Cost::STEP, turn);
            }
            (ReadPurpose::Apply, Err(source)) => {
                self.applying.read_failed();
                match source {
                    // A table replaced the state, and covers the entries that were read.
                    log::ReadError::Released { first } if first <= self.applied().next() => {
                        self.apply(Cost::STEP, turn);
                    }
                    source => self.mark_damaged(StateDamage::Log(source), turn),
                }
            }
        }
    }

    /// The entries that were read for a peer. If they are damaged, the peer gets the table that includes
    /// them.
    fn entries_for_peer(
        &mut self,
        to: NodeId,
        result: Result<Vec<raft::Entry>, log::ReadError>,
    ) -> Vec<raft::Entry> {
        let shard = self.shard;
        match result {
            Ok(entries) => entries,
            // The log was truncated meanwhile: the follower gets the table.
            Err(log::ReadError::Released { .. } | log::ReadError::Beyond { .. }) => Vec::new(),
            // An I/O error, not corruption: raft reads again after the follower's next message, which may
            // succeed.
            Err(source @ log::ReadError::Failed(_)) => {
                tracing::warn!(
                    target: LOG_TARGET, %shard, group = %self.name, %to, %source,
                    "cannot read log entries for a follower, will retry"
                );
                Vec::new()
            }
            Err(log::ReadError::Damaged(damage)) => {
                if self.log.lane().note_damage(&damage) == log::DamageNews::New {
                    let source = log::ReadError::Damaged(damage);
                    tracing::error!(
                        target: LOG_TARGET,
                        %shard, group = %self.name, %to, %source,
                        "damaged log entries: sending the follower a table"
                    );
                }
                self.storage_work().unpin();
                Vec::new()
            }
        }
    }

    // ---- calls ----

    pub(crate) fn accept(&mut self, call: Call, turn: &mut Turn<'_>) {
        if needs_leader(&call.request) {
            self.disturb();
        }
        // The edge charges the calls of etcd's API.
        if self.service.kind() == GroupKind::Hashed {
            self.cost += Cost::of_call(0);
            self.cost += Cost::of_reads(call.request.operations() - 1);
        }
        self.calls(turn).accept(call);
    }

    pub(crate) fn receive_wait(&mut self, message: WaitMessage, turn: &mut Turn<'_>) {
        self.disturb();
        let ReplicaCalls { mut cx, service, is_damaged, .. } = self.calls(turn);
        service.receive_wait(message, is_damaged, &mut cx);
    }

    /// The parts that serve calls.
    fn calls<'a, 't>(&'a mut self, turn: &'a mut Turn<'t>) -> ReplicaCalls<'a, 't, E> {
        let Self { raft, streams, service, proposals, transfers, throttle, applying, storage, .. } = self;
        let cx = Context { shard: self.shard, raft, streams, pace: &mut self.pace, storage, turn };
        let lag = &mut self.reporter.lag;
        let lane = self.log.lane();
        let is_damaged = self.repair.is_state_damaged();
        ReplicaCalls { cx, service, proposals, transfers, throttle, applying, lag, storage, lane, is_damaged }
    }

    /// Runs a step of the service.
    fn serve(&mut self, turn: &mut Turn<'_>, step: impl FnOnce(&mut Service, &mut Context<'_, '_>)) {
        let mut calls = self.calls(turn);
        step(calls.service, &mut calls.cx);
    }

    /// Records that a follower cannot keep up.
    pub(crate) fn follower_lags(&mut self, now: Instant) {
        self.throttle.reported(now);
    }

    /// Drops what no caller or peer needs any more.
    pub(crate) fn sweep(&mut self, now: Instant) {
        if self.raft.role() != Role::Leader {
            self.proposals.drop_expired(&mut self.streams, now);
        }
        self.streams.forget_idle(now);
        self.storage.close_idle(now);
    }

    // ---- tables ----

    /// The parts that storage work borrows.
    pub(crate) fn storage_work(&mut self) -> GroupWork<'_, E> {
        GroupWork {
            kind: self.service.kind(),
            repair_from: self.repair.index_min(),
            is_replaying: self.is_replaying(),
            has_expiring_keys: self.service.has_expiring_keys(),
            may_need_snapshot: self.raft.leader().is_none()
                || self.reporter.lag.delay(self.applied()).is_none(),
            has_queued_writes: self.log.has_queued(),
            storage: &mut self.storage,
            state: self.service.state_mut(),
            raft: &mut self.raft,
        }
    }

    /// Handles files that a job has replaced.
    pub(crate) fn files_changed(&mut self) {
        self.applying.table_changed();
    }

    /// Installs a fetched snapshot. Returns the old state, to be freed in steps.
    pub(crate) fn install_fetched(&mut self, snapshot: FetchedSnapshot<E>, turn: &mut Turn<'_>) -> Retired {
        let (shard, at) = (self.shard, snapshot.named.index);
        let state = self.storage_work().replace_files(snapshot, turn.now);
        self.applying.snapshot_installed(at);
        let ReplicaCalls { mut cx, service, proposals, .. } = self.calls(turn);
        let retired = service.replace(state);
        proposals.snapshot_installed(at, &mut cx);
        self.raft.applied(at);
        self.digests = Digests::new(&self.name);
        if let Some(took) = self.repair.finish(turn.now) {
            tracing::info!(
                target: LOG_TARGET, %shard, group = %self.name, index = %at, ms = took.as_millis(),
                "state is repaired"
            );
        }
        retired
    }
}
