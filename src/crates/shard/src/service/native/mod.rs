//! The service of a hashed shard or of the system group: keys without history, and sessions.

mod answer_gate;
mod expiry;
mod key_expiry;
mod lookups;
mod waiters;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use distribkv_base::codec::DecodeError;
use distribkv_base::ids::{Revision, Term};
use distribkv_base::planted::PlantedBug;
use distribkv_env::Instant;
use distribkv_raft::{Entry, Raft, ReadState, Role};
use distribkv_state::engine::table::{Block, BlockHandle};
use distribkv_state::kv::{self, Applied, Command, NeedsMemory, Query, Resolved, ScanRun, Steps};
use distribkv_state::machine::Machine;

use super::ApplyStep;
use crate::route::call::{Body, Consistency, FailureKind};
use crate::route::log::{LogAnswer, LogPosition};
use crate::service::caller::{CallResult, Caller, Context, weight_of};
use crate::service::native::answer_gate::AnswerGate;
use crate::service::native::expiry::SessionClock;
use crate::service::native::key_expiry::KeyExpiry;
use crate::service::native::lookups::Lookups;
use crate::service::native::waiters::Waiters;
use crate::service::read_indexes::ReadIndexes;
use crate::storage::files::cache::{CachedBlocks, Pinned};
use crate::storage::shared::BlocksFor;

/// The bytes that the reads of all shards load at once, and the least part of a shard. A read may exceed its
/// shard's part if it is alone.
const LOADING_BYTES_MAX: usize = 16 << 20;
const SHARD_LOADING_BYTES_MIN: usize = 256 << 10;
/// The values of a Txn that copies more are not loaded before its turn.
const LOOK_AHEAD_COPY_BYTES_MAX: usize = 1 << 20;
/// A deleted key that a scan skips takes about as long as this many bytes of an answer.
const SKIPPED_KEY_BYTES: usize = 16;

pub(crate) struct Native {
    pub(super) state: kv::KvState,
    pub(super) is_system: bool,
    sessions: SessionClock,
    pub(super) keys: KeyExpiry,
    pub(super) answers: AnswerGate,
    pub(super) lookups: Lookups,
    pub(super) waiters: Waiters,
    /// The expired keys that were freed since the start.
    pub(super) freed_keys: u64,
    reads: ReadIndexes<Read>,
    /// The reads that wait for blocks, by the numbers of their loads.
    loading: BTreeMap<u64, Reading>,
    last_load: u64,
    /// The bytes that they have reserved.
    loading_bytes: usize,
    /// The reads that wait for room among them, with the bytes that they need. They hold no blocks.
    deferred: VecDeque<(Read, usize)>,
    /// The reads that wait for a later turn, because of the [`Pace`](super::pace::Pace).
    paced: VecDeque<Read>,
}

struct Read {
    caller: Caller,
    query: Query,
    /// Whether the answer is the position of the state, in place of the query's.
    wants_position: bool,
}

impl Read {
    fn new(caller: Caller, query: Query) -> Self {
        Self { caller, query, wants_position: false }
    }
}

/// A read whose index is applied, with its result so far.
struct Reading {
    read: Read,
    run: ScanRun,
    steps: Steps,
    pinned: Pinned,
    /// The bytes that it has loaded, and its part of `loading_bytes`.
    loaded: usize,
    reserved: usize,
}

impl Reading {
    fn new(read: Read, reserved: usize) -> Self {
        let (run, steps, pinned) = Default::default();
        Self { read, run, steps, pinned, loaded: 0, reserved }
    }
}

impl Native {
    pub(super) fn new(state: kv::KvState, is_system: bool, reads_max: usize) -> Self {
        let (sessions, loading, last_load, loading_bytes, deferred) = Default::default();
        Self {
            state,
            is_system,
            sessions,
            keys: KeyExpiry::default(),
            answers: AnswerGate::default(),
            lookups: Lookups::default(),
            waiters: Waiters::default(),
            freed_keys: 0,
            reads: ReadIndexes::new(reads_max),
            loading,
            last_load,
            loading_bytes,
            deferred,
            paced: VecDeque::new(),
        }
    }

    /// The answer to a write that must not be proposed, because the shard has no room for its answer.
    pub(super) fn refuse(&mut self, command: &Command, cx: &mut Context<'_, '_>) -> Option<CallResult> {
        let is_admitted = self.answers.admit(command, &self.state, self.lookups.pinned(), cx);
        (!is_admitted).then_some(Err(FailureKind::Overloaded))
    }

    pub(super) fn apply(
        &mut self,
        entry: &Entry,
        steps: &mut Steps,
        blocks: &mut CachedBlocks<'_>,
        cx: &Context<'_, '_>,
    ) -> Result<ApplyStep, DecodeError> {
        let command = Command::decode(entry.data.clone())?;
        let copy_bytes_max = cx.storage.memory().charge.copy_bytes_max();
        Ok(match self.state.resolve_in_steps(&command, steps, copy_bytes_max, blocks) {
            _ if self.state.is_index_lost() => ApplyStep::IndexLost,
            Err(NeedsMemory(bytes)) => ApplyStep::NeedsMemory(bytes),
            Ok(Resolved::Missing(handles)) => ApplyStep::Missing { handles, needs_earlier: true },
            Ok(Resolved::Done(base)) => {
                let keys = self.state.keys();
                let outcome = self.state.apply(entry.index, &command, &base);
                self.waiters.applied(&command, cx.turn.config.planted);
                if let Command::Free { .. } = command {
                    self.freed_keys += keys - self.state.keys();
                }
                ApplyStep::Done(Some(outcome.map(result_of).map_err(FailureKind::Refused)))
            }
        })
    }

    pub(super) fn missing_blocks(
        &self,
        data: Bytes,
        blocks: &mut CachedBlocks<'_>,
    ) -> Option<Vec<BlockHandle>> {
        let (command, steps) = (Command::decode(data).ok()?, &mut Steps::default());
        match self.state.resolve_in_steps(&command, steps, LOOK_AHEAD_COPY_BYTES_MAX, blocks) {
            Ok(Resolved::Missing(handles)) => Some(handles),
            Ok(Resolved::Done(_)) | Err(_) => Some(Vec::new()),
        }
    }

    pub(super) fn read(
        &mut self,
        caller: Caller,
        query: Query,
        consistency: Consistency,
        cx: &mut Context<'_, '_>,
    ) {
        if consistency == Consistency::Stale {
            self.start(Read::new(caller, query), cx);
        } else {
            self.confirm(Read::new(caller, query), cx);
        }
    }

    pub(super) fn read_position(&mut self, caller: Caller, cx: &mut Context<'_, '_>) {
        let read = Read { caller, query: Query::Txn(kv::ReadTxn::default()), wants_position: true };
        if cx.turn.config.planted.is(PlantedBug::StalePositionArchived) {
            return self.start(read, cx);
        }
        self.confirm(read, cx);
    }

    /// Begins a linearizable read.
    fn confirm(&mut self, read: Read, cx: &mut Context<'_, '_>) {
        if let Err((read, kind)) = self.reads.begin(read, cx.raft) {
            cx.fail(&read.caller, kind);
        }
    }

    pub(super) fn read_witnessed(
        &mut self,
        caller: Caller,
        term: Term,
        query: Query,
        cx: &mut Context<'_, '_>,
    ) {
        match cx.raft.witnessed_index(caller.id.node, term) {
            Some(index) if self.reads.len() < cx.turn.config.limits.reads_pending_max => {
                self.reads.wait_for(index, Read::new(caller, query))
            }
            _ => self.read(caller, query, Consistency::Linearizable, cx),
        }
    }

    pub(super) fn confirmed(&mut self, reads: &[ReadState], lost: &[u64], cx: &mut Context<'_, '_>) {
        self.state.warm(reads.iter().filter_map(|read| key_of(self.reads.unconfirmed(read.token)?)));
        for &ReadState { token, index } in reads {
            let Some(read) = self.reads.take(token) else { continue };
            if self.state.applied() >= index || cx.turn.config.planted.is(PlantedBug::ReadBeforeApplied) {
                self.start(read, cx);
            } else {
                self.reads.wait_for(index, read);
            }
        }
        for read in lost.iter().filter_map(|token| self.reads.take(*token)) {
            cx.fail(&read.caller, FailureKind::NotProposed);
        }
    }

    pub(super) fn advance(&mut self, cx: &mut Context<'_, '_>) {
        self.answers.settle(&self.state, cx);
        self.keys.advance(&self.state, cx);
        self.waiters.advance(&self.state, cx);
        while cx.pace.admits_read(cx.turn.config)
            && let Some(read) = self.paced.pop_front()
        {
            self.resume(read, 0, cx);
        }
        self.state.warm(self.reads.applied(self.state.applied()).filter_map(key_of));
        while let Some(read) = self.reads.next_applied(self.state.applied()) {
            self.start(read, cx);
        }
        for read in self.reads.take_early(cx.raft) {
            self.confirm(read, cx);
        }
    }

    pub(super) fn has_work(&self) -> bool {
        !self.paced.is_empty()
    }

    fn start(&mut self, read: Read, cx: &mut Context<'_, '_>) {
        if read.wants_position {
            self.answer_position(&read.caller, cx);
        } else if self.paced.is_empty() && cx.pace.admits_read(cx.turn.config) {
            self.step(Reading::new(read, 0), cx);
        } else if self.paced.len() < cx.turn.config.limits.reads_pending_max {
            self.paced.push_back(read);
        } else {
            cx.fail(&read.caller, FailureKind::Overloaded);
        }
    }

    /// Starts a read that has waited, with these bytes reserved for its loads.
    fn resume(&mut self, read: Read, reserved: usize, cx: &mut Context<'_, '_>) {
        if read.caller.deadline <= cx.turn.now {
            cx.fail(&read.caller, FailureKind::DeadlineExceeded);
        } else if cx.pace.admits_read(cx.turn.config) {
            self.step(Reading::new(read, reserved), cx);
        } else {
            self.start(read, cx);
        }
    }

    fn answer_position(&self, caller: &Caller, cx: &mut Context<'_, '_>) {
        let (state, index) = (&self.state, self.state.applied());
        let (revision, digest, keys) = (state.revision(), state.digest(), state.keys());
        let position = cx.raft.term_at(index).map(|term| LogPosition { index, term, revision, digest, keys });
        let answer = position.map(|it| (revision, Body::Log(LogAnswer::Position(it))));
        cx.reply(caller, answer.ok_or(FailureKind::NotProposed));
    }

    /// Answers a read, or loads the blocks that it needs.
    fn step(&mut self, mut reading: Reading, cx: &mut Context<'_, '_>) {
        let Reading { read: Read { caller, query, .. }, run, steps, pinned, loaded, .. } = &mut reading;
        let mut blocks = cx.blocks(pinned);
        let resolved = self.state.resolve_query_in_steps(query, run, steps, &mut blocks);
        if matches!(resolved, Resolved::Done(_)) || matches!(query, Query::Scan { .. }) {
            blocks.count();
        }
        let skipped_before = self.state.skipped();
        let result = match resolved {
            _ if self.state.is_index_lost() => Err(FailureKind::NotProposed),
            Resolved::Done(base) => self.state.query(query, &base).map_err(FailureKind::Refused),
            Resolved::Missing(_)
                if self.loading.len() + self.deferred.len() >= cx.turn.config.limits.reads_pending_max =>
            {
                Err(FailureKind::Overloaded)
            }
            Resolved::Missing(handles) => {
                // The progress of a scan holds the entries of its loaded blocks.
                if let Query::Scan { .. } = query {
                    *pinned = Pinned::default();
                }
                *loaded -= pinned.release_consumed(steps);
                return self.load(reading, handles, cx);
            }
        };
        // Another replica may answer instead of one that has lost its index.
        let result = if self.state.is_index_lost() { Err(FailureKind::NotProposed) } else { result };
        let result = result.map(|(revision, answer)| (revision, Body::Query(answer)));
        let (bytes, skipped) = (weight_of(&result), self.state.skipped() - skipped_before);
        cx.pace.read_bytes += bytes + skipped as usize * SKIPPED_KEY_BYTES;
        cx.reply_paced(caller, result, bytes);
    }

    fn has_room(&self, bytes: usize, cx: &Context<'_, '_>) -> bool {
        let bytes_max = LOADING_BYTES_MAX / cx.turn.config.held_shards().max(1) as usize;
        self.loading.is_empty() || self.loading_bytes + bytes <= bytes_max.max(SHARD_LOADING_BYTES_MIN)
    }

    /// Loads blocks for a read. Without room, the read drops its progress, and starts again when there is
    /// room.
    fn load(&mut self, mut reading: Reading, handles: Vec<BlockHandle>, cx: &mut Context<'_, '_>) {
        let is_new = reading.reserved == 0;
        reading.loaded += handles.iter().map(|handle| handle.length as usize).sum::<usize>();
        let grows = reading.loaded > reading.reserved;
        if is_new && !(self.deferred.is_empty() && self.has_room(reading.loaded, cx)) {
            return self.deferred.push_back((reading.read, reading.loaded));
        }
        if grows && !self.has_room(reading.loaded, cx) {
            // Doubling limits the restarts of a read with many steps.
            return self.deferred.push_front((reading.read, reading.loaded.max(2 * reading.reserved)));
        }
        reading.reserved = reading.reserved.max(reading.loaded);
        self.loading_bytes += reading.reserved;
        self.last_load += 1;
        self.loading.insert(self.last_load, reading);
        cx.load(BlocksFor::Read(self.last_load), handles, None);
    }

    /// Starts the deferred reads that have room now.
    fn start_deferred(&mut self, cx: &mut Context<'_, '_>) {
        while self.deferred.front().is_some_and(|(_, bytes)| self.has_room(*bytes, cx))
            && let Some((read, bytes)) = self.deferred.pop_front()
        {
            self.resume(read, bytes, cx);
        }
    }

    pub(super) fn is_scan(&self, load: u64) -> bool {
        load == key_expiry::LOAD
            || self.loading.get(&load).is_some_and(|reading| matches!(reading.read.query, Query::Scan { .. }))
    }

    pub(super) fn blocks_loaded(&mut self, load: u64, blocks: &[Block], cx: &mut Context<'_, '_>) {
        if load == key_expiry::LOAD {
            self.keys.blocks_loaded(blocks);
        } else if load == lookups::LOAD {
            self.lookups.blocks_loaded(blocks);
        } else if load == waiters::LOAD {
            self.waiters.blocks_loaded(blocks);
        } else if let Some(mut reading) = self.loading.remove(&load) {
            self.loading_bytes -= reading.reserved;
            reading.pinned.add(blocks);
            self.step(reading, cx);
            self.start_deferred(cx);
        }
    }

    pub(super) fn refuse_all(&mut self, cx: &mut Context<'_, '_>) {
        // A load that has found the damage returns no blocks.
        self.keys = KeyExpiry::default();
        self.lookups.blocks_loaded(&[]);
        self.waiters.end_all(cx);
        let loading = std::mem::take(&mut self.loading).into_values().map(|reading| reading.read);
        self.loading_bytes = 0;
        let waiting = self.deferred.drain(..).map(|(read, _)| read).chain(self.paced.drain(..));
        for read in loading.chain(waiting).chain(self.reads.take_all()) {
            cx.fail(&read.caller, FailureKind::NotProposed);
        }
    }

    pub(super) fn restart_timers(&mut self) {
        self.sessions.restart();
        self.keys.restart();
    }

    /// Whether a leader needs no tick. A client renews its session until it closes it. A leader with waiters
    /// has to notice soon that it is cut off.
    pub(super) fn is_idle(&self) -> bool {
        self.state.sessions().next().is_none() && self.state.expiring_keys() == 0 && self.waiters.len() == 0
    }

    pub(super) fn tick(&mut self, raft: &mut Raft, may_propose: bool, now: Instant) {
        if may_propose && raft.role() == Role::Leader {
            self.sessions.expire(&self.state, raft, now);
        }
    }
}

fn key_of(read: &Read) -> Option<&[u8]> {
    Some(&read.query.key()?[..])
}

fn result_of(applied: Applied) -> (Revision, Body) {
    (applied.revision, Body::Command(applied.answer))
}
