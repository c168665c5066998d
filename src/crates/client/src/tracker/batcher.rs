//! The batches of one shard and kind, and the window of their bytes in flight.
//!
//! Concurrent calls share a link, so with too many of them all would time out and be sent again. The window
//! grows while calls end early, and shrinks when they take half of an attempt's time.

use std::collections::VecDeque;
use std::time::Duration;

use super::batch::Batch;
use crate::error::{Error, FailedAttempt};
use crate::wire::batch::SHARD_BYTES_MAX;

const WINDOW_BYTES_MIN: usize = 256 << 10;
const WINDOW_BYTES_MAX: usize = 16 << 20;
/// The operations in flight from which no further batch starts.
const OPERATIONS_MAX: usize = 2048;
/// The calls in flight from which operations gather.
const CALLS_MIN: usize = 2;
/// The operations in flight from which a batcher is busy. Fewer are cheaper if they share system calls.
const BUSY_OPERATIONS_MIN: usize = 32;
/// A node stops a batch at about this size of its answer.
const ANSWER_BYTES_MAX: usize = 1 << 20;

#[derive(Default)]
pub(super) struct Batcher {
    /// In the order of their deadlines.
    queue: VecDeque<Batch>,
    calls: usize,
    operations: usize,
    bytes: usize,
    /// The part of the window above its minimum.
    growth: usize,
    /// The mean size of the latest results.
    result_bytes: usize,
    /// Why the latest call has timed out.
    last: Option<FailedAttempt>,
}

impl Batcher {
    /// Whether a batch should leave without waiting for more operations.
    pub(super) fn is_idle(&self) -> bool {
        self.calls < CALLS_MIN && self.queue.is_empty()
    }

    pub(super) fn is_busy(&self) -> bool {
        self.operations >= BUSY_OPERATIONS_MIN || (self.calls > 1 && self.bytes >= WINDOW_BYTES_MIN / 2)
    }

    pub(super) fn has_calls(&self) -> bool {
        self.calls > 0
    }

    pub(super) fn queued(&self) -> impl Iterator<Item = &Batch> {
        self.queue.iter()
    }

    pub(super) fn expires_at(&self) -> Option<Duration> {
        self.queue.front().map(|batch| batch.deadline)
    }

    /// Queues a batch, behind those with an earlier deadline.
    pub(super) fn push(&mut self, batch: Batch) {
        let at = self.queue.partition_point(|other| other.deadline <= batch.deadline);
        self.queue.insert(at, batch);
    }

    /// Ends the queued batches whose deadline has passed.
    pub(super) fn expire(&mut self, now: Duration) {
        while self.expires_at().is_some_and(|at| at <= now)
            && let Some(batch) = self.queue.pop_front()
        {
            self.give_up(batch);
        }
    }

    /// Ends a batch that has waited for others until its deadline.
    pub(super) fn give_up(&self, batch: Batch) {
        batch.fail(&Error::TryAgain { last: self.last.clone() });
    }

    /// The next batch, if the window has room for it. One large call does not delay a small one.
    pub(super) fn pop(&mut self) -> Option<Batch> {
        let bytes = self.bytes_of(self.queue.front()?);
        let fits = self.bytes + bytes <= WINDOW_BYTES_MIN + self.growth && self.operations < OPERATIONS_MAX;
        let calls_min = if bytes <= SHARD_BYTES_MAX { CALLS_MIN } else { 1 };
        if fits || self.calls < calls_min { self.queue.pop_front() } else { None }
    }

    fn bytes_of(&self, batch: &Batch) -> usize {
        batch.bytes + (batch.len() * self.result_bytes).min(ANSWER_BYTES_MAX)
    }

    /// Counts a call. Returns the bytes of its request and of its expected answer.
    pub(super) fn begin(&mut self, batch: &Batch) -> usize {
        let bytes = self.bytes_of(batch);
        self.calls += 1;
        self.operations += batch.len();
        self.bytes += bytes;
        bytes
    }

    pub(super) fn end(&mut self, batch: &Batch, bytes: usize, error: Option<&Error>) {
        self.last =
            error.filter(|it| !matches!(it, Error::ChangeRequest { .. })).and_then(Error::last).cloned();
        self.calls -= 1;
        self.operations -= batch.len();
        self.bytes -= bytes;
    }

    /// Adjusts the window after an answer that has taken this part of an attempt's time.
    pub(super) fn answered(&mut self, bytes: usize, result_bytes: usize, part: f32) {
        self.result_bytes = result_bytes;
        if part > 0.5 {
            self.growth = self.growth.min(self.bytes).saturating_sub(bytes / 2);
        } else if part < 0.25 && !self.queue.is_empty() {
            self.growth = (self.growth + bytes).min(WINDOW_BYTES_MAX - WINDOW_BYTES_MIN);
        }
    }
}
