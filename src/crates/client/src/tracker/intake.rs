//! The open batches, to which callers on any thread add their operations.
//!
//! Invariant: an operation loses at most 1/32 of its timeout to the earlier deadline of another one.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribkv_base::ids::Slot;
use distribkv_base::slot::{shard_of, slot_of};

use super::batch::{Batch, BatcherId, Member};
use super::lock;
use super::ticket::{Pending, Ticket};
use crate::error::Error;
use crate::operation::{Operation, Writes};
use crate::policy::TIMEOUT_MAX;
use crate::wire::batch::{SHARD_BYTES_MAX, SHARD_OPERATIONS_MAX};

/// Shards share this number of locks.
const STRIPES: usize = 16;
/// The most open batches under one lock. A batcher has several only if the deadlines differ.
const OPEN_MAX: usize = 64;
/// The longest time that an operation waits for others.
const HOLD_MAX: Duration = Duration::from_millis(10);
/// An operation loses at most its timeout divided by this by waiting, and as much to an earlier deadline.
const TIMEOUT_PARTS: u32 = 32;
/// The most bytes of an encoded operation besides its keys and values, and those of a batch's id.
const OPERATION_BYTES: usize = 32;
const ID_BYTES: usize = 64;
/// The number of shards until the routing table has arrived: that of the default settings.
const SHARDS_GUESS: u32 = 8;

pub struct Intake {
    stripes: [Stripe; STRIPES],
    shards: AtomicU32,
    drops: Arc<AtomicU64>,
}

/// Each has its own cache lines.
#[derive(Default)]
#[repr(align(128))]
struct Stripe(Mutex<Gathered>);

#[derive(Default)]
struct Gathered {
    open: Vec<OpenBatch>,
    full: Vec<Batch>,
    is_closed: bool,
}

struct OpenBatch {
    batch: Batch,
    /// The earliest deadline that all members accept.
    deadline_min: Duration,
    leaves_at: Duration,
}

impl Default for Intake {
    fn default() -> Self {
        Self { stripes: Default::default(), shards: AtomicU32::new(SHARDS_GUESS), drops: Arc::default() }
    }
}

impl Intake {
    /// Adds an operation. Also returns whether it began a batch, so that the tracker has to advance.
    pub fn push(
        &self,
        now: Duration,
        timeout: Duration,
        writes: Writes,
        operation: Operation,
    ) -> (Pending, bool) {
        let slot = operation.key().map(|key| slot_of(key));
        let shard = slot.map(|slot| shard_of(slot, self.shards.load(Ordering::Relaxed)));
        let batcher = BatcherId { shard, kind: operation.kind(writes) };
        let bytes = OPERATION_BYTES + operation.bytes();
        let member = Member { place: 0, slot: slot.unwrap_or(Slot(0)), bytes, drops_before: self.drops() };
        let operation = operation.stamped(None);
        let timeout = timeout.min(TIMEOUT_MAX);
        let (deadline, slack) = (now + timeout, timeout / TIMEOUT_PARTS);
        let is_alone = shard.is_none() || bytes > SHARD_BYTES_MAX / 2 || operation.is_nested();

        let mut gathered = lock(&self.stripes[shard.unwrap_or_default().0 as usize % STRIPES].0);
        let fits = |it: &OpenBatch| {
            it.batch.batcher == batcher
                && it.deadline_min <= deadline
                && deadline - slack <= it.batch.deadline
        };
        if !is_alone && let Some(at) = gathered.open.iter().position(fits) {
            let OpenBatch { batch, deadline_min, .. } = &mut gathered.open[at];
            if batch.len() < SHARD_OPERATIONS_MAX && batch.bytes + bytes + ID_BYTES <= SHARD_BYTES_MAX {
                let place = batch.len() as u16;
                batch.push(Member { place, ..member }, operation);
                batch.deadline = batch.deadline.min(deadline);
                *deadline_min = (deadline - slack).max(*deadline_min);
                return (batch.ticket.pending(place), false);
            }
            gathered.seal(at);
        }
        let mut batch = Batch::new(batcher, deadline, Ticket::new(Arc::clone(&self.drops)));
        batch.push(member, operation);
        let pending = batch.ticket.pending(0);
        if gathered.is_closed {
            batch.fail(&Error::Reconnect);
        } else if is_alone {
            gathered.full.push(batch);
        } else {
            if gathered.open.len() >= OPEN_MAX {
                gathered.seal(0);
            }
            gathered.open.push(OpenBatch {
                batch,
                deadline_min: deadline - slack,
                leaves_at: now + slack.min(HOLD_MAX),
            });
        }
        (pending, true)
    }

    /// Takes the batches that are full, have waited long enough, or are wanted. Also returns the time at
    /// which the next one leaves.
    pub(super) fn take(
        &self,
        now: Duration,
        is_wanted: impl Fn(BatcherId) -> bool,
    ) -> (Vec<Batch>, Option<Duration>) {
        let (mut taken, mut next) = (Vec::new(), None);
        for stripe in &self.stripes {
            let mut gathered = lock(&stripe.0);
            taken.append(&mut gathered.full);
            let leaving =
                gathered.open.extract_if(.., |it| it.leaves_at <= now || is_wanted(it.batch.batcher));
            taken.extend(leaving.map(|open| open.batch));
            next = gathered.open.iter().map(|open| open.leaves_at).chain(next).min();
        }
        (taken, next)
    }

    pub(super) fn has_deadline_before(&self, time: Duration) -> bool {
        self.stripes.iter().any(|stripe| {
            let gathered = lock(&stripe.0);
            gathered.open.iter().map(|open| &open.batch).chain(&gathered.full).any(|it| it.deadline < time)
        })
    }

    /// Later operations end with [`Error::Reconnect`].
    pub(crate) fn close(&self) {
        for stripe in &self.stripes {
            let Gathered { open, full, is_closed } = &mut *lock(&stripe.0);
            full.extend(open.drain(..).map(|open| open.batch));
            *is_closed = true;
        }
    }

    pub(super) fn set_shards(&self, shards: u32) {
        if self.shards.load(Ordering::Relaxed) != shards {
            self.shards.store(shards, Ordering::Relaxed);
        }
    }

    /// The number of calls that were dropped before their end.
    pub(super) fn drops(&self) -> u64 {
        self.drops.load(Ordering::SeqCst)
    }
}

impl Gathered {
    fn seal(&mut self, at: usize) {
        let open = self.open.remove(at);
        self.full.push(open.batch);
    }
}
