//! The Batch calls of one connection.
//!
//! The first operation of a Batch opens its stream, so that it counts against the server's limit. Further
//! operations join it until it is full or the connection is flushed.
//!
//! Invariant: a token is reused only after its stream has ended or was cancelled.

use crate::engine::call::Sending;
use crate::engine::completions::Completions;
use crate::protocol::batch::{Batch, BatchLimits};
use crate::protocol::http2::{Event, Request, Session};
use crate::protocol::method::Method;

/// The calls by their tokens. Each has at least one operation, so `--in-flight` limits their number.
#[derive(Debug)]
pub struct Batches {
    limits: BatchLimits,
    calls: Vec<Option<Batch>>,
    free: Vec<u32>,
    /// The tokens of the calls that were opened since the last flush.
    unsent: Vec<u32>,
}

impl Batches {
    pub fn new(limits: BatchLimits) -> Self {
        Self { limits, calls: Vec::new(), free: Vec::new(), unsent: Vec::new() }
    }

    /// Opens a Batch with its first operation, and returns its token. Requires [`Session::has_room`].
    pub fn open(&mut self, sending: &Sending<'_>, session: &mut Session) -> u32 {
        let token = self.free.pop().unwrap_or_else(|| {
            self.calls.push(None);
            self.calls.len() as u32 - 1
        });
        let stream = session.open_call(Request { token, path: Method::BATCH });
        let batch = self.calls[token as usize].insert(Batch::new(stream, self.limits));
        let is_added = batch.add(sending.tag, &sending.message);
        assert!(is_added, "an empty Batch refused an operation");
        self.unsent.push(token);
        token
    }

    /// Adds an operation to a Batch. If that is full, returns false and sends it, so that its bytes count
    /// against the session's limit.
    pub fn add(&mut self, token: u32, sending: &Sending<'_>, session: &mut Session) -> bool {
        let Some(batch) = &mut self.calls[token as usize] else { return false };
        let is_added = batch.add(sending.tag, &sending.message);
        if !is_added {
            send(batch, session);
        }
        is_added
    }

    /// Sends all calls that still collect operations.
    pub fn flush(&mut self, session: &mut Session) {
        for token in self.unsent.drain(..) {
            if let Some(batch) = &mut self.calls[token as usize] {
                send(batch, session);
            }
        }
    }

    /// Handles an event on the stream of a Batch.
    pub fn take(&mut self, event: Event<'_>, completions: &mut Completions<'_>) {
        let Some(batch) = &mut self.calls[event.token as usize] else { return };
        if batch.take(event.kind, &mut |tag, outcome| completions.complete_tagged(tag, outcome)) {
            self.release(event.token);
        }
    }

    /// Gives up one operation of a Batch. The call is cancelled with its last operation.
    pub fn abandon(&mut self, token: u32, session: &mut Session) {
        let Some(batch) = &mut self.calls[token as usize] else { return };
        if batch.abandon_one() {
            session.cancel(batch.stream);
            self.release(token);
        }
    }

    fn release(&mut self, token: u32) {
        self.calls[token as usize] = None;
        self.free.push(token);
    }
}

fn send(batch: &mut Batch, session: &mut Session) {
    if let Some(request) = batch.take_request() {
        session.send_body(batch.stream, request);
    }
}
