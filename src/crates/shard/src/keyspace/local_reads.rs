//! The reads of this node's replica of the etcd keyspace.
//!
//! ```text
//! waits for an index or a revision ─► fresh ─► first step ─► answer
//!                                                 └─► started, or loading blocks ─► next step ─► …
//! ```
//!
//! A turn does a bounded amount of work, so reads do not delay changes. Short reads and scans have separate
//! queues, so scans do not delay short reads. In each, new and started reads have their own share of a turn.
//! A read that turns out to be long needs one of a few places. If none is free, it is postponed and starts
//! again later, so that long reads do not block new ones.
//! Checks of leases have a third queue, so that no other read delays a renewal.
//!
//! A read ends without an answer at its deadline, or when its caller cancels it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use distribkv_base::ids::{Index, Revision, ShardId};
use distribkv_env::{Env, Instant};
use distribkv_state::engine::table::Block;
use distribkv_state::mvcc::{PinnedRead, Progress, Query, QueryRun};

use crate::event::BlocksFor;
use crate::replica::caller::{Caller, Signature};
use crate::replica::state_machine::{IndexLost, StateMachine};
use crate::route::call::FailureKind;
use crate::route::ordered::{After, Body};
use crate::route::parcel::CallId;
use crate::tables::cache::Pinned;
use crate::turn::{BlockLoad, Turn};

/// The longest wait of a read that is answered even if its condition does not hold.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// The interval between two checks for overdue waits.
const CHECK_EVERY: Duration = Duration::from_millis(100);
/// The most started and unanswered reads of a queue. Each holds blocks and a part of its answer.
const STARTED_MAX: usize = 256;
/// The most of them that are long: they have used up a whole step, or wait for blocks again and again.
const LONG_MAX: usize = STARTED_MAX / 2;
/// The most waits for blocks of a read that is not long.
const SHORT_LOADS_MAX: usize = 8;
/// One share of a turn's work, in reads of a single key. A full step of a long read uses all of it.
const WORK_MAX: usize = 1024;
/// The work of a step that ends early, if it may have visited many keys.
const RANGE_WORK: usize = 64;

// The numbers of the queues.
const SHORT: usize = 0;
const SCANS: usize = 1;
/// Renewals of leases wait for these checks.
const LEASE_CHECKS: usize = 2;
const QUEUES: usize = 3;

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
    queues: [Queue; QUEUES],
    /// The reads that were cancelled in this turn.
    cancelled: BTreeSet<CallId>,
}

/// Reads that wait for no entry.
#[derive(Default)]
struct Queue {
    fresh: VecDeque<Read>,
    started: VecDeque<Started>,
    loading: BTreeMap<u64, Started>,
    /// Long reads that wait for a place.
    postponed: VecDeque<Read>,
}

impl Queue {
    fn has_room(&self) -> bool {
        self.started.len() + self.loading.len() < STARTED_MAX
    }

    fn can_start(&self) -> bool {
        !self.fresh.is_empty() && self.has_room()
    }

    fn has_place_for_long(&self) -> bool {
        self.started.iter().chain(self.loading.values()).filter(|started| started.is_long).count() < LONG_MAX
    }

    fn can_resume(&self) -> bool {
        !self.postponed.is_empty() && self.has_room() && self.has_place_for_long()
    }

    /// Gives a read one of the places of long reads. `None`: it is postponed.
    fn place_long(&mut self, started: Started) -> Option<Started> {
        if started.is_long || (self.postponed.is_empty() && self.has_place_for_long()) {
            return Some(Started { is_long: true, ..started });
        }
        self.postponed.push_back(started.read);
        None
    }

    fn retain(&mut self, is_kept: impl Fn(&Read) -> bool) {
        self.fresh.retain(&is_kept);
        self.postponed.retain(&is_kept);
        self.started.retain(|started| is_kept(&started.read));
        self.loading.retain(|_, started| is_kept(&started.read));
    }

    fn into_reads(self) -> impl Iterator<Item = Read> {
        let started = self.started.into_iter().chain(self.loading.into_values());
        self.fresh.into_iter().chain(self.postponed).chain(started.map(|started| started.read))
    }
}

/// The queue of a query. The work of a short one does not depend on the size of the keyspace.
fn queue_of(query: &Query) -> usize {
    match query {
        Query::Range { range, .. } if range.keys.end.is_empty() => SHORT,
        Query::Events(_) | Query::Summary => SHORT,
        Query::CheckLeases { .. } => LEASE_CHECKS,
        Query::Pinned(_, read) if matches!(**read, PinnedRead::Events { .. } | PinnedRead::Follow) => SHORT,
        Query::LeasesWithin(_) | Query::Grants | Query::Pinned(..) => SCANS,
        Query::Range { .. } | Query::Txn { .. } | Query::LeaseKeys(_) | Query::Leases | Query::Hash(_) => {
            SCANS
        }
    }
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
    /// Whether it has one of the places of long reads.
    is_long: bool,
    /// The number of its waits for blocks.
    loads: usize,
}

impl Started {
    fn new(read: Read, is_long: bool) -> Self {
        Self { read, run: QueryRun::default(), pinned: Pinned::default(), is_long, loads: 0 }
    }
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
            queues: Default::default(),
            cancelled: BTreeSet::new(),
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
        let queued: usize = self.queues.iter().map(|queue| queue.fresh.len() + queue.postponed.len()).sum();
        // Other reads cannot take the room of the checks of leases.
        let shares = if queue_of(&query) == LEASE_CHECKS { 2 } else { 1 };
        if self.waiting + queued >= shares * self.pending_max {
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

    /// Drops a read in this turn's [`Self::run`], if it is not answered yet.
    pub(super) fn cancel(&mut self, id: CallId) {
        self.cancelled.insert(id);
    }

    fn drop_cancelled(&mut self) {
        let cancelled = std::mem::take(&mut self.cancelled);
        let is_kept = |read: &Read| !cancelled.contains(&read.caller.id);
        self.waiting = 0;
        for reads in self.by_index.values_mut().chain(self.by_revision.values_mut()) {
            reads.retain(is_kept);
            self.waiting += reads.len();
        }
        self.queues.iter_mut().for_each(|queue| queue.retain(is_kept));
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
                    self.queues[queue_of(&read.query)].fresh.push_back(read);
                }
            }
            !reads.is_empty()
        };
        self.by_index.retain(|_, reads| keep(reads));
        self.by_revision.retain(|_, reads| keep(reads));
    }

    /// Whether [`Self::run`] can continue without waiting.
    pub(super) fn has_work(&self) -> bool {
        self.queues.iter().any(|queue| !queue.started.is_empty() || queue.can_start() || queue.can_resume())
    }

    /// Whether the read that waits for a load is a scan.
    pub(super) fn is_scan(&self, number: u64) -> bool {
        self.queues[SCANS].loading.contains_key(&number)
    }

    /// Does the work of one turn.
    pub(super) fn run<E: Env>(
        &mut self,
        machine: &StateMachine<E>,
        signature: Signature,
        turn: &mut Turn<'_>,
    ) {
        if !self.cancelled.is_empty() {
            self.drop_cancelled();
        }
        self.waiting -= release(&mut self.by_index, machine.applied(), &mut self.queues);
        self.waiting -= release(&mut self.by_revision, machine.state().revision(), &mut self.queues);
        for queue in [LEASE_CHECKS, SHORT, SCANS] {
            if self.queues[queue].can_resume()
                && let Some(read) = self.queues[queue].postponed.pop_front()
            {
                self.queues[queue].started.push_back(Started::new(read, true));
            }
            let mut work = 0;
            while work < WORK_MAX
                && let Some(started) = self.queues[queue].started.pop_front()
            {
                work += self.step(started, machine, signature, turn);
            }
            work = 0;
            while work < WORK_MAX
                && self.queues[queue].can_start()
                && let Some(read) = self.queues[queue].fresh.pop_front()
            {
                work += self.step(Started::new(read, false), machine, signature, turn);
            }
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
        let Started { read: Read { caller, query, .. }, run, pinned, .. } = &mut started;
        if caller.deadline <= turn.now {
            return 1;
        }
        let is_single = matches!(query, Query::Range { range, .. } if range.keys.end.is_empty());
        let queue = &mut self.queues[queue_of(query)];
        match machine.query_ordered(query, run, pinned) {
            Ok(Progress::Done(result)) => {
                let revision = result.as_ref().map_or(machine.state().revision(), |(revision, _)| *revision);
                signature.reply(caller, revision, Body::Read(result.map(|(_, answer)| answer)), turn);
            }
            Ok(Progress::Missing(handles)) => {
                started.loads += 1;
                let placed =
                    if started.loads > SHORT_LOADS_MAX { queue.place_long(started) } else { Some(started) };
                let Some(started) = placed else { return RANGE_WORK };
                self.last_number += 1;
                let waiter = BlocksFor::Read(self.last_number);
                turn.out.loads.push(BlockLoad {
                    shard: self.shard,
                    waiter,
                    handles,
                    view: started.run.view(),
                });
                queue.loading.insert(self.last_number, Started { pinned: Pinned::default(), ..started });
            }
            Ok(Progress::Again) => {
                let placed = queue.place_long(started);
                queue.started.extend(placed);
                return WORK_MAX;
            }
            Err(IndexLost) => signature.refuse(caller, FailureKind::Damaged, turn),
        }
        if is_single { 1 } else { RANGE_WORK }
    }

    /// Continues a read with its loaded blocks.
    pub(super) fn blocks_loaded(&mut self, number: u64, blocks: &[Block]) {
        for queue in &mut self.queues {
            if let Some(mut started) = queue.loading.remove(&number) {
                started.pinned.add(blocks);
                queue.started.push_back(started);
            }
        }
    }

    /// Refuses all reads, because the state is damaged.
    pub(super) fn refuse_all(&mut self, signature: Signature, turn: &mut Turn<'_>) {
        let empty = Self { last_number: self.last_number, ..Self::new(self.shard, self.pending_max) };
        let Self { by_index, by_revision, queues, .. } = std::mem::replace(self, empty);
        let waiting = by_index.into_values().chain(by_revision.into_values()).flatten();
        for read in waiting.chain(queues.into_iter().flat_map(Queue::into_reads)) {
            signature.refuse(&read.caller, FailureKind::Damaged, turn);
        }
    }
}

/// Moves the reads that wait for at most `reached` to their queues, and returns their number.
fn release<K: Ord>(waiting: &mut BTreeMap<K, Vec<Read>>, reached: K, queues: &mut [Queue; QUEUES]) -> usize {
    let mut released = 0;
    while let Some(first) = waiting.first_entry().filter(|first| *first.key() <= reached) {
        for read in first.remove() {
            queues[queue_of(&read.query)].fresh.push_back(read);
            released += 1;
        }
    }
    released
}
