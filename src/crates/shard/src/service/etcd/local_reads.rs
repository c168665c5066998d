//! The reads of this node's replica of the etcd keyspace.
//!
//! ```text
//! waits for an index or a revision ─► fresh ─► first step ─► answer
//!                                                 └─► started, or loading blocks ─► next step ─► …
//! ```
//!
//! A turn does a bounded amount of work, so reads do not delay changes. Short reads and scans have separate
//! [queues](super::read_queue), so scans do not delay short reads. In each, new, loaded and long reads have
//! their own share of a turn.
//! Checks of leases have a third queue, so that no other read delays a renewal.
//!
//! A read ends without an answer at its deadline, or when its caller cancels it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use distribkv_base::ids::{Index, Revision};
use distribkv_base::planted::PlantedBug;
use distribkv_env::Instant;
use distribkv_state::engine::table::Block;
use distribkv_state::machine::Machine;
use distribkv_state::mvcc::{self, MirrorQuery, PinnedRead, Progress, Query};

use super::read_queue::{Queue, Read, Started};
use crate::fair_queue::Cost;
use crate::route::call::FailureKind;
use crate::route::etcd::{After, Body};
use crate::route::parcel::CallId;
use crate::service::caller::{Caller, Context};
use crate::storage::shared::BlocksFor;

/// The longest wait of a read that is answered even if its condition does not hold.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// The interval between two checks for overdue waits.
const CHECK_EVERY: Duration = Duration::from_millis(100);
/// Scans take short steps for this time after a change or a short read, because the next one would wait for
/// a step at each of its turns.
const SHORT_STEPS_FOR: Duration = Duration::from_millis(100);
/// A turn with this number of changes and short reads is long anyway. Short steps would starve the scans.
const BUSY_TURN_CALLS: u64 = 4;
/// A page that arrives this long after the first one belongs to a long read.
const LONG_AFTER: Duration = Duration::from_millis(5);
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
    pending_max: usize,
    last_number: u64,
    check_at: Instant,
    /// The applied index at the last turn.
    applied: Index,
    short_steps_until: Instant,
    are_steps_short: bool,
    /// Whether this turn has proposed a change.
    has_proposal: bool,
    /// Whether long scans skip this turn, so that its messages and writes leave at once.
    skips_scans: bool,
    /// The turns in which scans had a limit.
    limited_turns: usize,
    by_index: BTreeMap<Index, Vec<Waiting>>,
    by_revision: BTreeMap<Revision, Vec<Waiting>>,
    /// The number of reads in both maps.
    waiting: usize,
    queues: [Queue; QUEUES],
    /// The reads that were cancelled in this turn.
    cancelled: BTreeSet<CallId>,
}

/// The queue of a query. The work of a short one does not depend on the size of the keyspace.
fn queue_of(query: &Query) -> usize {
    match query {
        Query::Range { range, .. } if range.keys.end.is_empty() => SHORT,
        Query::Events(_) | Query::Summary => SHORT,
        Query::Mirror(MirrorQuery::Status(Some(_))) => SHORT,
        Query::CheckLeases { .. } => LEASE_CHECKS,
        Query::Pinned(_, read) if matches!(**read, PinnedRead::Events { .. } | PinnedRead::Follow) => SHORT,
        Query::LeasesWithin(_) | Query::Grants | Query::Pinned(..) | Query::Mirror(_) => SCANS,
        Query::Range { .. } | Query::Txn { .. } | Query::Hash(_) => SCANS,
        Query::LeaseKeys(_) | Query::LimitedLeaseKeys { .. } | Query::Leases => SCANS,
    }
}

/// A read that waits for an index or a revision.
struct Waiting {
    read: Read,
    until: Instant,
    /// Whether it fails at that time. Otherwise it is answered.
    is_required: bool,
    is_long: bool,
}

impl LocalReads {
    pub(super) fn new(pending_max: usize) -> Self {
        Self {
            pending_max,
            last_number: 0,
            check_at: Instant(0),
            applied: Index(0),
            short_steps_until: Instant(0),
            are_steps_short: false,
            has_proposal: false,
            skips_scans: false,
            limited_turns: 0,
            by_index: BTreeMap::new(),
            by_revision: BTreeMap::new(),
            waiting: 0,
            queues: Default::default(),
            cancelled: BTreeSet::new(),
        }
    }

    /// Queues a read, or refuses it if too many wait.
    pub(super) fn accept(&mut self, caller: Caller, query: Query, after: After, cx: &mut Context<'_, '_>) {
        let queued: usize = self.queues.iter().map(Queue::unstarted).sum();
        // Other reads cannot take the room of the checks of leases.
        let shares = if queue_of(&query) == LEASE_CHECKS { 2 } else { 1 };
        if self.waiting + queued >= shares * self.pending_max {
            return cx.fail(&caller, FailureKind::Overloaded);
        }
        let timeout = cx.turn.now + WAIT_MAX.min(caller.deadline.since(cx.turn.now) / 2);
        let (queue, deadline) = match after {
            After::Applied(index) => (self.by_index.entry(index).or_default(), Some(caller.deadline)),
            After::AppliedWithin(index, wait) => {
                (self.by_index.entry(index).or_default(), Some(cx.turn.now + wait))
            }
            After::AppliedOrTimeout(index) => (self.by_index.entry(index).or_default(), None),
            After::RevisionOrTimeout(revision) => (self.by_revision.entry(revision).or_default(), None),
            After::ConfirmedWithin(_) => unreachable!("the read has no index yet"),
        };
        let began = match &query {
            Query::Pinned(pin, _) if pin.is_used() && queue_of(&query) == SCANS => Instant(pin.began()),
            _ => cx.turn.now,
        };
        let is_linearizable = matches!(after, After::AppliedWithin(..))
            && !cx.turn.config.planted.is(PlantedBug::MirrorServesLinearizableRead);
        self.last_number += 1;
        queue.push(Waiting {
            until: deadline.unwrap_or(timeout),
            is_required: deadline.is_some(),
            is_long: cx.turn.now.since(began) > LONG_AFTER,
            read: Read { caller, query, began, number: self.last_number, is_linearizable },
        });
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
            reads.retain(|waiting| is_kept(&waiting.read));
            self.waiting += reads.len();
        }
        for queue in &mut self.queues {
            queue.retain(is_kept);
        }
    }

    /// Ends the waits that are overdue.
    fn end_waits(&mut self, cx: &mut Context<'_, '_>) {
        let now = cx.turn.now;
        if now < self.check_at {
            return;
        }
        self.check_at = now + CHECK_EVERY;
        let mut keep = |reads: &mut Vec<Waiting>| {
            for Waiting { read, is_required, is_long, .. } in reads.extract_if(.., |it| it.until <= now) {
                self.waiting -= 1;
                if is_required {
                    cx.fail(&read.caller, FailureKind::DeadlineExceeded);
                } else {
                    self.queues[queue_of(&read.query)].push(read, is_long);
                }
            }
            !reads.is_empty()
        };
        self.by_index.retain(|_, reads| keep(reads));
        self.by_revision.retain(|_, reads| keep(reads));
    }

    /// The time at which [`Self::run`] has to end a wait.
    pub(super) fn due_at(&self) -> Instant {
        let waiting = self.by_index.values().chain(self.by_revision.values()).flatten();
        waiting.map(|read| read.until).min().map_or(Instant::MAX, |until| until.max(self.check_at))
    }

    /// Whether [`Self::run`] can continue without waiting.
    pub(super) fn has_work(&self) -> bool {
        self.queues.iter().any(Queue::has_work)
    }

    /// Whether the read that waits for a load is a scan.
    pub(super) fn is_scan(&self, number: u64) -> bool {
        self.queues[SCANS].is_loading(number)
    }

    /// Does the work of one turn, and returns its cost. No step of a scan begins above `cost_max`.
    pub(super) fn run(&mut self, state: &mvcc::MvccState, cost_max: Cost, cx: &mut Context<'_, '_>) -> Cost {
        if !self.cancelled.is_empty() {
            self.drop_cancelled();
        }
        self.waiting -= release(&mut self.by_index, state.applied(), &mut self.queues);
        self.waiting -= release(&mut self.by_revision, state.revision(), &mut self.queues);
        self.end_waits(cx);
        self.choose_step_length(state.applied(), cx.turn.now);
        let mut cost = Cost::default();
        for queue in [LEASE_CHECKS, SHORT, SCANS] {
            let mut kinds = [Queue::next_long, Queue::next_loaded, Queue::next_fresh];
            let kinds = &mut kinds[usize::from(queue == SCANS && self.skips_scans)..];
            let mut left = Cost::MAX;
            if queue == SCANS && cost_max != Cost::MAX {
                // The kinds take turns, because the first one may use up the limit.
                kinds.rotate_left(self.limited_turns % kinds.len());
                self.limited_turns += usize::from(cost_max != Cost::default());
                left = cost_max;
            }
            for next in kinds {
                let mut work = 0;
                while work < WORK_MAX
                    && Cost::of_reads(work) < left
                    && let Some(started) = next(&mut self.queues[queue])
                {
                    work += self.step(started, state, cx);
                }
                left = left.saturating_sub(Cost::of_reads(work));
                cost += Cost::of_reads(work);
            }
        }
        cost
    }

    fn choose_step_length(&mut self, applied: Index, now: Instant) {
        let changes = applied.0.saturating_sub(std::mem::replace(&mut self.applied, applied).0);
        let calls = changes + self.queues[SHORT].unstarted() as u64;
        if calls > 0 {
            self.short_steps_until = now + SHORT_STEPS_FOR;
        }
        self.are_steps_short = now < self.short_steps_until && calls < BUSY_TURN_CALLS;
        let has_call = std::mem::take(&mut self.has_proposal) || calls > 0;
        self.skips_scans = self.are_steps_short && has_call && !self.skips_scans;
    }

    /// Records that this turn has proposed a change.
    pub(super) fn proposed(&mut self) {
        self.has_proposal = true;
    }

    /// Takes one step of a read, and returns its work.
    fn step(&mut self, mut started: Started, state: &mvcc::MvccState, cx: &mut Context<'_, '_>) -> usize {
        let Started { read: Read { caller, query, is_linearizable, .. }, run, pinned, .. } = &mut started;
        if caller.deadline <= cx.turn.now {
            return 1;
        }
        // The newest revision is in another cluster.
        if *is_linearizable && state.mirror().is_some() && !query.is_for_mirrors() {
            cx.reply_etcd(caller, state.revision(), Body::Read(Err(mvcc::Refusal::Mirror)));
            return 1;
        }
        let is_single = matches!(query, Query::Range { range, .. } if range.keys.end.is_empty());
        let queue = &mut self.queues[queue_of(query)];
        run.take_short_steps(self.are_steps_short && queue_of(query) == SCANS);
        let mut blocks = cx.blocks(pinned);
        let progress = state.query(query, run, &mut blocks);
        blocks.count();
        match progress {
            _ if state.is_index_lost() => cx.fail(caller, FailureKind::Damaged),
            Progress::Done(mut result) => {
                if let Ok((_, mvcc::Answer::Summary { stored_bytes, .. })) = &mut result {
                    *stored_bytes += cx.storage.value_file_bytes();
                }
                let revision = result.as_ref().map_or(state.revision(), |(revision, _)| *revision);
                cx.reply_etcd(caller, revision, Body::Read(result.map(|(_, answer)| answer)));
                // A whole page may fit into one step.
                if started.is_long() {
                    return WORK_MAX;
                }
            }
            Progress::Missing(handles) => {
                started.loads += 1;
                let placed =
                    if started.loads > SHORT_LOADS_MAX { queue.place_long(started) } else { Some(started) };
                let placed = placed.and_then(|started| queue.place_load(started, &handles));
                let Some(started) = placed else { return RANGE_WORK };
                self.last_number += 1;
                let waiter = BlocksFor::Read(self.last_number);
                cx.load(waiter, handles, started.run.view());
                queue.begin_load(self.last_number, started);
            }
            Progress::Again => {
                if let Some(placed) = queue.place_long(started) {
                    queue.resume(placed);
                }
                return WORK_MAX;
            }
        }
        if is_single { 1 } else { RANGE_WORK }
    }

    /// Continues a read with its loaded blocks.
    pub(super) fn blocks_loaded(&mut self, number: u64, blocks: &[Block]) {
        for queue in &mut self.queues {
            if let Some(mut started) = queue.end_load(number) {
                started.pinned.add(blocks);
                queue.resume(started);
            }
        }
    }

    /// Refuses all reads, because the state is damaged.
    pub(super) fn refuse_all(&mut self, cx: &mut Context<'_, '_>) {
        let empty = Self { last_number: self.last_number, ..Self::new(self.pending_max) };
        let Self { by_index, by_revision, queues, .. } = std::mem::replace(self, empty);
        let waiting = by_index.into_values().chain(by_revision.into_values()).flatten().map(|it| it.read);
        for read in waiting.chain(queues.into_iter().flat_map(Queue::into_reads)) {
            cx.fail(&read.caller, FailureKind::Damaged);
        }
    }
}

/// Moves the reads that wait for at most `reached` to their queues, and returns their number.
fn release<K: Ord>(
    waiting: &mut BTreeMap<K, Vec<Waiting>>,
    reached: K,
    queues: &mut [Queue; QUEUES],
) -> usize {
    let mut released = 0;
    while let Some(first) = waiting.first_entry().filter(|first| *first.key() <= reached) {
        for Waiting { read, is_long, .. } in first.remove() {
            queues[queue_of(&read.query)].push(read, is_long);
            released += 1;
        }
    }
    released
}
