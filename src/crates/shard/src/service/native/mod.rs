//! The service of a hashed shard or of the system group: keys without history, and sessions.

mod expiry;

use std::collections::BTreeMap;

use bytes::Bytes;
use distribkv_base::codec::DecodeError;
use distribkv_base::ids::Revision;
use distribkv_base::planted::PlantedBug;
use distribkv_env::Instant;
use distribkv_raft::{Entry, Raft, ReadState, Role};
use distribkv_state::engine::table::{Block, BlockHandle};
use distribkv_state::kv::{self, Applied, Command, Peek, Query, Resolved, ScanRun};
use distribkv_state::machine::Machine;

use super::ApplyStep;
use crate::route::call::{Body, Consistency, FailureKind};
use crate::service::caller::{CallResult, Caller, Context};
use crate::service::native::expiry::SessionClock;
use crate::service::read_indexes::ReadIndexes;
use crate::storage::files::cache::{CachedBlocks, Pinned};
use crate::storage::shared::BlocksFor;

pub(crate) struct Native {
    pub(super) state: kv::KvState,
    pub(super) is_system: bool,
    pub(super) sessions: SessionClock,
    reads: ReadIndexes<Read>,
    /// The reads that wait for blocks, by the numbers of their loads.
    loading: BTreeMap<u64, Reading>,
    last_load: u64,
}

struct Read {
    caller: Caller,
    query: Query,
}

/// A read whose index is applied, with its result so far.
struct Reading {
    read: Read,
    run: ScanRun,
    pinned: Pinned,
}

impl Native {
    pub(super) fn new(state: kv::KvState, is_system: bool, reads_max: usize) -> Self {
        let (sessions, loading, last_load) = Default::default();
        Self { state, is_system, sessions, reads: ReadIndexes::new(reads_max), loading, last_load }
    }

    /// Applies a plain Put of a key that is in the memtable, the most common command. `None`: it is another
    /// one.
    pub(super) fn overwrite(&mut self, entry: &Entry) -> Option<CallResult> {
        let Peek { key, put } = Peek::of(&entry.data)?;
        Some(Ok(result_of(self.state.overwrite(entry.index, key, put?)?)))
    }

    pub(super) fn apply(
        &mut self,
        entry: &Entry,
        blocks: &mut CachedBlocks<'_>,
    ) -> Result<ApplyStep, DecodeError> {
        let command = Command::decode(entry.data.clone())?;
        Ok(match self.state.resolve(&command, blocks) {
            _ if self.state.is_index_lost() => ApplyStep::IndexLost,
            Resolved::Missing(handles) => ApplyStep::Missing { handles, needs_earlier: true },
            Resolved::Done(base) => {
                let outcome = self.state.apply(entry.index, &command, &base);
                ApplyStep::Done(Some(outcome.map(result_of).map_err(FailureKind::Refused)))
            }
        })
    }

    pub(super) fn missing_blocks(
        &self,
        data: Bytes,
        blocks: &mut CachedBlocks<'_>,
    ) -> Option<Vec<BlockHandle>> {
        match self.state.resolve(&Command::decode(data).ok()?, blocks) {
            Resolved::Missing(handles) => Some(handles),
            Resolved::Done(_) => Some(Vec::new()),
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
            self.start(Read { caller, query }, cx);
        } else if let Err((read, kind)) = self.reads.begin(Read { caller, query }, cx.raft) {
            cx.fail(&read.caller, kind);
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
        self.state.warm(self.reads.applied(self.state.applied()).filter_map(key_of));
        while let Some(read) = self.reads.next_applied(self.state.applied()) {
            self.start(read, cx);
        }
        for Read { caller, query } in self.reads.take_early(cx.raft) {
            self.read(caller, query, Consistency::Linearizable, cx);
        }
    }

    fn start(&mut self, read: Read, cx: &mut Context<'_, '_>) {
        self.step(Reading { read, run: ScanRun::default(), pinned: Pinned::default() }, cx);
    }

    /// Answers a read, or loads the blocks that it needs.
    fn step(&mut self, mut reading: Reading, cx: &mut Context<'_, '_>) {
        let Reading { read: Read { caller, query }, run, pinned } = &mut reading;
        let result = match self.state.resolve_query(query, run, &mut cx.blocks(pinned)) {
            _ if self.state.is_index_lost() => Err(FailureKind::NotProposed),
            Resolved::Done(base) => self.state.query(query, &base).map_err(FailureKind::Refused),
            Resolved::Missing(_) if self.loading.len() >= cx.turn.config.limits.reads_pending_max => {
                Err(FailureKind::Overloaded)
            }
            Resolved::Missing(handles) => {
                // The progress of a scan holds the entries of its loaded blocks.
                if let Query::Scan { .. } = query {
                    *pinned = Pinned::default();
                }
                self.last_load += 1;
                self.loading.insert(self.last_load, reading);
                return cx.load(BlocksFor::Read(self.last_load), handles, None);
            }
        };
        // Another replica may answer instead of one that has lost its index.
        let result = if self.state.is_index_lost() { Err(FailureKind::NotProposed) } else { result };
        cx.reply(caller, result.map(|(revision, answer)| (revision, Body::Query(answer))));
    }

    pub(super) fn is_scan(&self, load: u64) -> bool {
        self.loading.get(&load).is_some_and(|reading| matches!(reading.read.query, Query::Scan { .. }))
    }

    pub(super) fn blocks_loaded(&mut self, load: u64, blocks: &[Block], cx: &mut Context<'_, '_>) {
        if let Some(mut reading) = self.loading.remove(&load) {
            reading.pinned.add(blocks);
            self.step(reading, cx);
        }
    }

    pub(super) fn refuse_all(&mut self, cx: &mut Context<'_, '_>) {
        let loading = std::mem::take(&mut self.loading).into_values().map(|reading| reading.read);
        for read in loading.chain(self.reads.take_all()) {
            cx.fail(&read.caller, FailureKind::NotProposed);
        }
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
