//! The reads of this node's replica of the ordered keyspace.
//!
//! ```text
//! waits for an index or a revision ─► fresh ─► first step ─► answer
//!                                                 └─► started, or loading blocks ─► next step ─► …
//! ```
//!
//! A turn does a bounded amount of work. New reads and started reads each have their own share of it, so long
//! reads delay neither short ones nor changes.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::env::{Env, Instant};
use crate::ids::{Index, Revision, ShardId};
use crate::kv::table::Block;
use crate::mvcc::{Progress, Query, QueryRun};
use crate::route::call::FailureKind;
use crate::route::ordered::{After, Body};
use crate::shard::caller::{Caller, Signature};
use crate::shard::event::BlocksFor;
use crate::shard::state_machine::{IndexLost, StateMachine};
use crate::shard::turn::{BlockLoad, Turn};
use crate::tables::cache::Pinned;

/// The longest wait of a read that is answered even if its condition does not hold.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// The interval between two checks for overdue waits.
const CHECK_EVERY: Duration = Duration::from_millis(100);
/// The most reads that are started and not answered. Each holds blocks and a part of its answer.
const STARTED_MAX: usize = 256;
/// One share of a turn's work, in reads of a single key. A full step of a long read uses all of it.
const WORK_MAX: usize = 1024;
/// The work of a step that ends early, if it may have visited many keys.
const RANGE_WORK: usize = 64;

/// The reads in progress, by what they wait for.
pub(super) struct LocalReads {
    shard: ShardId,
    pending_max: usize,
    last_number: u64,
    check_at: Instant,
    by_index: BTreeMap<Index, Vec<Read>>,
    by_revision: BTreeMap<Revision, Vec<Read>>,
    /// The number of reads in both maps.
    waiting: usize,
    fresh: VecDeque<Read>,
    started: VecDeque<Started>,
    loading: BTreeMap<u64, Started>,
}

struct Read {
    caller: Caller,
    query: Query,
    /// The end of its wait. If this is the caller's deadline, the read is dropped then.
    wait_until: Instant,
}

struct Started {
    read: Read,
    run: QueryRun,
    pinned: Pinned,
}

impl LocalReads {
    pub(super) fn new(shard: ShardId, pending_max: usize) -> Self {
        Self {
            shard,
            pending_max,
            last_number: 0,
            check_at: Instant(0),
            by_index: BTreeMap::new(),
            by_revision: BTreeMap::new(),
            waiting: 0,
            fresh: VecDeque::new(),
            started: VecDeque::new(),
            loading: BTreeMap::new(),
        }
    }

    /// Queues a read, or refuses it if too many wait.
    pub(super) fn accept(
        &mut self,
        caller: Caller,
        query: Query,
        after: After,
        signature: Signature,
        turn: &mut Turn<'_>,
    ) {
        if self.waiting + self.fresh.len() >= self.pending_max {
            return signature.refuse(&caller, FailureKind::Overloaded, turn);
        }
        let timeout = turn.now + WAIT_MAX.min(caller.deadline.since(turn.now) / 2);
        let (queue, wait_until) = match after {
            After::Applied(index) => (self.by_index.entry(index).or_default(), caller.deadline),
            After::AppliedOrTimeout(index) => (self.by_index.entry(index).or_default(), timeout),
            After::RevisionOrTimeout(revision) => (self.by_revision.entry(revision).or_default(), timeout),
        };
        queue.push(Read { caller, query, wait_until });
        self.waiting += 1;
    }

    /// Ends the waits that are overdue.
    pub(super) fn end_waits(&mut self, now: Instant) {
        if now < self.check_at {
            return;
        }
        self.check_at = now + CHECK_EVERY;
        let mut keep = |reads: &mut Vec<Read>| {
            for read in reads.extract_if(.., |read| read.wait_until <= now) {
                self.waiting -= 1;
                if now < read.caller.deadline {
                    self.fresh.push_back(read);
                }
            }
            !reads.is_empty()
        };
        self.by_index.retain(|_, reads| keep(reads));
        self.by_revision.retain(|_, reads| keep(reads));
    }

    /// Whether [`Self::run`] can continue without waiting.
    pub(super) fn has_work(&self) -> bool {
        !self.started.is_empty() || (!self.fresh.is_empty() && self.loading.len() < STARTED_MAX)
    }

    /// Does the work of one turn.
    pub(super) fn run<E: Env>(
        &mut self,
        machine: &StateMachine<E>,
        signature: Signature,
        turn: &mut Turn<'_>,
    ) {
        self.waiting -= release(&mut self.by_index, machine.applied(), &mut self.fresh);
        self.waiting -= release(&mut self.by_revision, machine.state().revision(), &mut self.fresh);
        let mut work = 0;
        while work < WORK_MAX
            && let Some(started) = self.started.pop_front()
        {
            work += self.step(started, machine, signature, turn);
        }
        work = 0;
        while work < WORK_MAX
            && self.started.len() + self.loading.len() < STARTED_MAX
            && let Some(read) = self.fresh.pop_front()
        {
            let started = Started { read, run: QueryRun::default(), pinned: Pinned::default() };
            work += self.step(started, machine, signature, turn);
        }
    }

    /// Takes one step of a read, and returns its work.
    fn step<E: Env>(
        &mut self,
        mut started: Started,
        machine: &StateMachine<E>,
        signature: Signature,
        turn: &mut Turn<'_>,
    ) -> usize {
        let Started { read: Read { caller, query, .. }, run, pinned } = &mut started;
        if caller.deadline <= turn.now {
            return 1;
        }
        let is_single = matches!(query, Query::Range { range, .. } if range.keys.end.is_empty());
        match machine.query_ordered(query, run, pinned) {
            Ok(Progress::Done(result)) => {
                let revision = result.as_ref().map_or(machine.state().revision(), |(revision, _)| *revision);
                signature.reply(caller, revision, Body::Read(result.map(|(_, answer)| answer)), turn);
            }
            Ok(Progress::Missing(handles)) => {
                self.last_number += 1;
                let waiter = BlocksFor::Read(self.last_number);
                turn.out.loads.push(BlockLoad { shard: self.shard, waiter, handles });
                self.loading.insert(self.last_number, Started { pinned: Pinned::default(), ..started });
            }
            Ok(Progress::Again) => {
                self.started.push_back(started);
                return WORK_MAX;
            }
            Err(IndexLost) => signature.refuse(caller, FailureKind::Damaged, turn),
        }
        if is_single { 1 } else { RANGE_WORK }
    }

    /// Continues a read with its loaded blocks.
    pub(super) fn blocks_loaded(&mut self, number: u64, blocks: &[Block]) {
        if let Some(mut started) = self.loading.remove(&number) {
            started.pinned.add(blocks);
            self.started.push_back(started);
        }
    }

    /// Refuses all reads, because the state is damaged.
    pub(super) fn refuse_all(&mut self, signature: Signature, turn: &mut Turn<'_>) {
        let empty = Self { last_number: self.last_number, ..Self::new(self.shard, self.pending_max) };
        let Self { by_index, by_revision, fresh, started, loading, .. } = std::mem::replace(self, empty);
        let waiting = by_index.into_values().chain(by_revision.into_values()).flatten();
        let started = started.into_iter().chain(loading.into_values()).map(|started| started.read);
        for read in waiting.chain(fresh).chain(started) {
            signature.refuse(&read.caller, FailureKind::Damaged, turn);
        }
    }
}

/// Moves the reads that wait for at most `reached` to `fresh`, and returns their number.
fn release<K: Ord>(waiting: &mut BTreeMap<K, Vec<Read>>, reached: K, fresh: &mut VecDeque<Read>) -> usize {
    let before = fresh.len();
    while let Some(first) = waiting.first_entry().filter(|first| *first.key() <= reached) {
        fresh.extend(first.remove());
    }
    fresh.len() - before
}
