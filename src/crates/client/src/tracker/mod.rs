//! Tracks the calls of a Clerk as batches. It reads no clock and sends nothing, so the simulator runs it too.
//!
//! ```text
//! caller ─► Intake: open batch ─► batcher: queue, window ─► Policy: one call ─► Ticket ─► caller
//!                                   ▲                       │ refused, or answered in part
//!                                   └───────────────────────┘
//! ```
//!
//! While two calls of a batcher are unanswered, further operations gather. A batch is one call of the policy,
//! with one stamp, one deadline and one answer. A lone operation leaves at once: as a batch while the
//! Clerk has a stream, and else as its ordinary method, if it has one.
//!
//! Invariants:
//! - A batch that may have been executed never changes. It is divided only if the policy reports "not
//!   executed", or after the operations that its answer covers.
//! - One operation never fails because of another one's key, size or permission, unless an attempt was lost.
//! - Each queued operation has a waiting caller, except for about `calls_max` dropped ones.

mod batch;
mod dropped;
mod intake;
mod batcher;
mod ticket;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use distribkv_base::ids::ShardId;
use distribkv_base::planted::{Planted, PlantedBug};

use crate::error::{Cause, Error, ErrorKind, Reason};
use crate::message::{Action, AttemptId, CallId, Event, Kind, Refusal, Request, Spec, Target};
use crate::operation::{BoxedReply, Payload};
use crate::policy::{Config, Extent, Policy, Purpose};
use crate::wire::exchange::ITEM_BYTES_MAX;
use batch::{Batch, BatcherId};
use batcher::Batcher;
use dropped::Dropped;
use ticket::Settled;

pub use crate::operation::{Operation, Reply};
pub use intake::Intake;
pub use ticket::Pending;

/// The operations in flight from which only batchers without a call start a batch.
const OPERATIONS_MAX: usize = 16 << 10;
/// How long operations are single calls after a node has lacked ShardBatch. It may be finalized meanwhile.
const PAUSE: Duration = Duration::from_secs(5);
/// The dropped calls for each millisecond between two searches, so that an outage does not fill a core.
const DROPPED_PER_MILLISECOND: usize = 512;

pub struct Tracker {
    /// The driver reports the ends of attempts to it, and then calls [`Self::advance`].
    pub policy: Policy<Payload, BoxedReply>,
    pub planted: Planted,
    /// Whether the driver has an open stream.
    pub has_stream: bool,
    intake: Arc<Intake>,
    calls_max: usize,
    attempt_timeout: Duration,
    /// The writes that wait for dropped ones.
    held: Vec<Batch>,
    batchers: BTreeMap<BatcherId, Batcher>,
    calls: BTreeMap<CallId, Call>,
    /// Those of `calls`.
    operations: usize,
    sends: VecDeque<(Target, Outgoing)>,
    /// The drops that the last round has seen, and how many of those calls were unfinished.
    drops_seen: u64,
    dropped: usize,
    /// The earliest time of the next search for them.
    search_at: Option<Duration>,
    /// When the intake needs the next round.
    intake_due: Option<Duration>,
    paused_until: Duration,
}

/// An attempt to send.
pub struct Outgoing {
    pub attempt: AttemptId,
    pub request: Request<Payload>,
    /// The end of its timeout.
    pub expires_at: Duration,
}

/// A batch in the policy.
struct Call {
    batch: Batch,
    payload: Payload,
    bytes: usize,
    began: Duration,
    /// Whether a refusal may be due to its being a batch.
    is_divisible: bool,
}

impl Tracker {
    #[must_use]
    pub fn new(config: Config, endpoints: &[String], intake: Arc<Intake>) -> Self {
        Self {
            calls_max: config.calls_max,
            attempt_timeout: config.attempt_timeout,
            policy: Policy::new(config, endpoints),
            planted: Planted::NONE,
            has_stream: false,
            intake,
            held: Vec::new(),
            batchers: BTreeMap::new(),
            calls: BTreeMap::new(),
            operations: 0,
            sends: VecDeque::new(),
            drops_seen: 0,
            dropped: 0,
            search_at: None,
            intake_due: None,
            paused_until: Duration::ZERO,
        }
    }

    /// Does all that is due. Call it after events, after a new batch, and at [`Self::wake_at`].
    pub fn advance(&mut self, now: Duration, random: u64) {
        self.policy.tick(now, random);
        self.run_actions(now);
        loop {
            self.admit(now);
            self.start_queued(now, random);
            if !self.run_actions(now) {
                return;
            }
        }
    }

    /// The next attempt for the driver to send.
    pub fn next_send(&mut self) -> Option<(Target, Outgoing)> {
        self.sends.pop_front()
    }

    #[must_use]
    pub fn wake_at(&self) -> Option<Duration> {
        let of_batchers = self.batchers.values().filter_map(Batcher::expires_at);
        let of_held = self.held.iter().map(|batch| batch.deadline);
        let search = if self.held.is_empty() { None } else { self.search_at };
        of_batchers.chain(of_held).chain(search).chain(self.intake_due).chain(self.policy.wake_at()).min()
    }

    /// Ends the attempt of a batch that was not executed, because the node or a proxy lacks ShardBatch.
    pub fn unsupported(&mut self, now: Duration, random: u64, attempt: AttemptId, detail: &str) {
        self.paused_until = now + PAUSE;
        // Only another node can return the stored answer.
        let (reason, detail) = match self.policy.follows_lost_attempt(attempt) {
            true => (Reason::Unavailable, "it does not answer ShardBatch"),
            false => (Reason::Invalid, detail),
        };
        let refusal = Refusal { detail: detail.to_owned(), ..Refusal::of(reason) };
        self.policy.event(now, random, Event::Refused { attempt, refusal });
    }

    /// Whether it divides all batches, because a ShardBatch was not served.
    pub(crate) fn is_paused(&self, now: Duration) -> bool {
        now < self.paused_until
    }

    /// The shard of an attempt, if the calls of its batcher are worth a connection of their own.
    pub(crate) fn busy_shard(&self, attempt: AttemptId) -> Option<ShardId> {
        let id = BatcherId { shard: self.policy.shard_of(attempt), kind: self.policy.kind_of(attempt)? };
        id.shard.filter(|_| self.batchers.get(&id).is_some_and(Batcher::is_busy))
    }

    /// Whether the operations of an attempt could also be sent without a batch.
    pub(crate) fn is_divisible(&self, attempt: AttemptId) -> bool {
        let Some(Purpose::Call(id)) = self.policy.purpose_of(attempt) else { return false };
        self.calls.get(&id).is_some_and(|call| call.is_divisible)
    }

    /// Whether all calls that it has taken from the intake have ended.
    pub(crate) fn is_idle(&self) -> bool {
        self.batches().next().is_none()
    }

    pub(crate) fn has_deadline_before(&self, time: Duration) -> bool {
        self.batches().any(|(batch, _)| batch.deadline < time) || self.intake.has_deadline_before(time)
    }

    /// Ends the calls whose deadline has passed, in place of a driver that does not run. It starts none.
    pub(crate) fn expire(&mut self, now: Duration) {
        self.policy.tick(now, 0);
        self.run_actions(now);
        self.admit(now);
        self.sends.retain(|(_, outgoing)| outgoing.expires_at > now);
    }

    /// Ends all calls, because the driver is gone.
    pub(crate) fn abort(&mut self) {
        self.intake.close();
        for Call { batch, .. } in std::mem::take(&mut self.calls).into_values() {
            match batch.batcher.kind {
                Kind::Read | Kind::ReadAnywhere => batch.fail(&Error::TryAgain { last: None }),
                Kind::Write | Kind::WriteOnce => batch.fail(&Error::CheckOutcome { last: None }),
            }
        }
        self.admit(Duration::MAX);
    }

    /// The unfinished batches with their operations.
    fn batches(&self) -> impl Iterator<Item = (&Batch, &Operation)> {
        let waiting = self.held.iter().chain(self.batchers.values().flat_map(Batcher::queued));
        let started = self.calls.values().map(|call| (&call.batch, &*call.payload));
        started.chain(waiting.filter_map(|batch| Some((batch, batch.payload.as_ref()?))))
    }

    /// Moves batches from the intake to their batchers, and ends those that have waited until their deadline.
    fn admit(&mut self, now: Duration) {
        if let Some(shards) = self.policy.routing().shard_count() {
            self.intake.set_shards(shards);
        }
        self.search_at = self.search_at.filter(|at| *at > now);
        if self.dropped >= self.calls_max {
            self.release_held(now);
        }
        // A dropped write may be in any open batch.
        let drops = self.intake.drops();
        let takes_all = drops != self.drops_seen || self.is_paused(now);
        let (taken, due) =
            self.intake.take(now, |id| takes_all || self.batchers.get(&id).is_none_or(Batcher::is_idle));
        let has_later_drops = self.intake.drops() != drops;
        self.intake_due = if has_later_drops { Some(now) } else { due };
        let may_wait = drops != self.drops_seen || has_later_drops || self.dropped > 0;
        self.drops_seen = drops;
        for batch in taken {
            if self.dropped >= self.calls_max {
                batch.fail(&Error::SlowDown { last: None });
            } else if may_wait && batch.batcher.kind == Kind::Write {
                self.held.push(batch);
            } else {
                self.queue(batch);
            }
        }
        for batch in self.held.extract_if(.., |batch| batch.deadline <= now) {
            self.batchers.entry(batch.batcher).or_default().give_up(batch);
        }
        for batcher in self.batchers.values_mut() {
            batcher.expire(now);
        }
        if may_wait {
            self.release_held(now);
        }
    }

    fn release_held(&mut self, now: Duration) {
        if self.search_at.is_some() {
            return;
        }
        let dropped = Dropped::find(self.drops_seen, self.batches());
        self.dropped = dropped.count;
        let pause = (dropped.count / DROPPED_PER_MILLISECOND) as u64;
        self.search_at = (pause > 0).then(|| now.saturating_add(Duration::from_millis(pause)));
        for batch in std::mem::take(&mut self.held) {
            for (waits, part) in batch.divide(|_, member, operation| dropped.blocks(member, operation)) {
                if waits { self.held.push(part) } else { self.queue(part) }
            }
        }
    }

    fn queue(&mut self, batch: Batch) {
        self.batchers.entry(batch.batcher).or_default().push(batch);
    }

    fn start_queued(&mut self, now: Duration, random: u64) {
        let waiting = self.batchers.iter().filter_map(|(id, batcher)| Some((batcher.expires_at()?, *id)));
        let mut waiting: Vec<_> = waiting.collect();
        waiting.sort_unstable();
        for (_, id) in waiting {
            while let Some(batcher) = self.batchers.get_mut(&id)
                && (self.operations < OPERATIONS_MAX || !batcher.has_calls())
                && let Some(batch) = batcher.pop()
            {
                self.start(now, random, batch);
            }
        }
    }

    fn start(&mut self, now: Duration, random: u64, mut batch: Batch) {
        let is_over_limit = self.operations + batch.len() > self.calls_max;
        if batch.len() > 1 && (batch.is_split || self.is_paused(now) || is_over_limit) {
            for single in batch.singles() {
                self.start(now, random, single);
            }
            return;
        }
        if is_over_limit {
            return batch.fail(&Error::SlowDown { last: None });
        }
        let operation = batch.payload.take().expect("a queued batch has operations").into_sent();
        let bytes = self.batchers.entry(batch.batcher).or_default().begin(&batch);
        let is_plain = batch.batcher.shard.is_some() && !batch.is_split && !operation.is_nested();
        let suits_stream = is_plain
            && batch.batcher.kind != Kind::WriteOnce
            && bytes <= ITEM_BYTES_MAX
            && !self.is_paused(now);
        // A node compares each retry of a write with its first attempt, so the form cannot change later.
        let is_wrapped = suits_stream && self.has_stream && !matches!(operation, Operation::Batch(_));
        let payload = Arc::new(if is_wrapped { Operation::Batch([operation][..].into()) } else { operation });
        let timeout = batch.deadline.saturating_sub(now);
        let spec =
            Spec { kind: batch.batcher.kind, route: payload.route(), payload: Arc::clone(&payload), timeout };
        let is_scan = matches!(*payload, Operation::ScanPart { .. });
        let extent = Extent { slots: batch.slots(), bytes, is_scan, suits_stream };
        let (id, is_divisible) =
            (self.policy.start_with(now, random, spec, extent), is_wrapped || batch.len() > 1);
        self.operations += batch.len();
        self.calls.insert(id, Call { batch, payload, bytes, began: now, is_divisible });
    }

    /// Executes the actions of the policy. Returns whether a call has ended.
    fn run_actions(&mut self, now: Duration) -> bool {
        let before = self.calls.len();
        while let Some(action) = self.policy.next_action() {
            match action {
                Action::Send { attempt, target, request, timeout } => {
                    self.sends.push_back((target, Outgoing { attempt, request, expires_at: now + timeout }));
                }
                Action::Finish { call, result } => self.finish(now, call, result.map(|reply| *reply)),
            }
        }
        self.calls.len() < before
    }

    fn finish(&mut self, now: Duration, id: CallId, result: Result<Reply, Error>) {
        let Some(Call { mut batch, payload, bytes, began, is_divisible }) = self.calls.remove(&id) else {
            return;
        };
        self.operations -= batch.len();
        let batcher = self.batchers.entry(batch.batcher).or_default();
        batcher.end(&batch, bytes, result.as_ref().err());
        let part = now.saturating_sub(began).div_duration_f32(self.attempt_timeout);
        match result {
            Ok(Reply::Batch(outcomes)) => {
                let answered = outcomes.count();
                batcher.answered(bytes, outcomes.bytes.len() / answered, part);
                batch.settle((0..answered).map(|at| Settled::Encoded(Arc::clone(&outcomes), at)));
                if answered < batch.len() {
                    // The rest is likely to have large values too.
                    batch.payload = Some(Arc::unwrap_or_clone(payload));
                    for rest in batch.divide(|at, _, _| at / answered).into_values().skip(1) {
                        batcher.push(rest);
                    }
                }
            }
            Ok(reply) => {
                batcher.answered(bytes, reply.value_bytes(), part);
                batch.settle(std::iter::once(Settled::Whole(Box::new(Ok(reply)))));
            }
            Err(error) if is_divisible && self.may_split(&error) => {
                batch.payload = Some(Arc::unwrap_or_clone(payload));
                self.split(batch, &error);
            }
            Err(error) => batch.fail(&error),
        }
    }

    /// Whether a batch was not executed, for a cause that may concern only some of its operations.
    fn may_split(&self, error: &Error) -> bool {
        if self.planted.is(PlantedBug::ClerkSplitsLostBatch) {
            return error.last().is_some_and(|last| matches!(last.cause, Cause::Refused(_)));
        }
        matches!(error, Error::ChangeRequest { .. } | Error::FreeSpace { .. })
    }

    /// Queues a refused batch again: by shard if it has keys of several, and else as single calls.
    fn split(&mut self, batch: Batch, error: &Error) {
        let parts = batch.divide(|_, member, _| self.policy.routing().shard_of_slot(member.slot));
        let is_split = parts.len() == 1;
        if is_split && error.kind() == ErrorKind::CrossShard {
            // A restore may have changed the shards.
            self.policy.request_table();
        }
        for (shard, part) in parts {
            self.queue(Batch {
                batcher: BatcherId { shard: shard.or(part.batcher.shard), ..part.batcher },
                is_split,
                ..part
            });
        }
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
