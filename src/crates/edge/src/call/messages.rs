//! The requests of one call, which also feed its audit entry and the meter of its keyspace.
//!
//! Invariant: received bytes return to the stream's flow control window when this module takes them, not
//! earlier.

use std::future::{Future as _, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use distribkv_env::Env;

use crate::access::audit;
use crate::grpc::frame::{Deframer, PREFIX_BYTES};
use crate::grpc::{CallError, Inlet, RawMessage, Status};
use crate::limits::meter::Meter;

/// Bytes that are read and discarded after the first message of a unary call, before it is answered without
/// waiting for the end of the request.
const DISCARDED_BYTES_MAX: usize = 8 << 20;

/// The received messages of one stream.
pub(crate) struct Messages {
    body: Inlet,
    deframer: Deframer,
    /// The message of a unary call, or the error, until the client has ended its request.
    single: Option<Result<RawMessage, Status>>,
    /// Discarded bytes after that message.
    discarded: usize,
    /// The message has no permit yet, so the stream's window is not enlarged for it.
    is_waiting: bool,
    audit: Option<Rc<audit::Entry>>,
    meter: Option<Rc<Meter>>,
}

impl Messages {
    pub(crate) fn new(
        body: Inlet,
        deframer: Deframer,
        audit: Option<Rc<audit::Entry>>,
        meter: Option<Rc<Meter>>,
    ) -> Self {
        Self { body, deframer, single: None, discarded: 0, is_waiting: false, audit, meter }
    }

    /// Makes [`Self::single`] return its message once more.
    pub(crate) fn put_back(&mut self, message: RawMessage) {
        self.single = Some(Ok(message));
    }

    /// While a message waits, its stream keeps the initial window.
    pub(crate) fn set_waiting(&mut self, is_waiting: bool) {
        self.is_waiting = is_waiting;
    }

    /// Shrinks or restores the initial window of all streams of the connection.
    pub(crate) fn set_throttled(&mut self, is_throttled: bool) {
        if let Inlet::Http2(body) = &mut self.body {
            body.set_throttled(is_throttled);
        }
    }

    /// The length of a partly received message, or else 0.
    pub(crate) fn announced_bytes(&self) -> usize {
        self.deframer.progress().map_or(0, |(_, length)| length)
    }

    /// The bytes that a partly received message lacks, or else 0.
    pub(crate) fn missing_bytes(&self) -> usize {
        self.deframer.progress().map_or(0, |(received, length)| length - received)
    }

    /// Sets the whole body of a request that was admitted without one.
    pub(crate) fn set_body(&mut self, frames: Bytes) {
        self.body = Inlet::Whole(Some(frames));
    }

    /// Counts the bytes that were received behind a message as in flight, for a stream that may pause for any
    /// time.
    pub(crate) fn count_backlog(&mut self) {
        self.deframer.count_backlog();
    }

    /// Returns the next message, or `None` at the end of the request.
    pub(crate) async fn next(&mut self) -> Result<Option<RawMessage>, CallError> {
        poll_fn(|context| self.poll_next(context)).await
    }

    /// Like [`next`](Self::next), but if a message has started to arrive, the rest of it has to follow
    /// within `timeout`.
    pub(crate) async fn next_within<E: Env>(
        &mut self,
        env: &E,
        timeout: Duration,
    ) -> Result<Option<RawMessage>, CallError> {
        let mut timer = pin!(None);
        poll_fn(|context| {
            let next = self.poll_next(context);
            if next.is_ready() || self.deframer.is_between_messages() {
                timer.set(None);
                return next;
            }
            if timer.is_none() {
                timer.set(Some(env.sleep(timeout)));
            }
            let late = |()| Err(CallError::Failed(Status::deadline_exceeded()));
            timer.as_mut().as_pin_mut().map_or(Poll::Pending, |timer| timer.poll(context).map(late))
        })
        .await
    }

    /// Returns the message of a unary call.
    pub(crate) async fn single(&mut self) -> Result<RawMessage, CallError> {
        poll_fn(|context| self.poll_single(context)).await
    }

    /// Like [`single`](Self::single). Errors are also returned only after the client has ended its request,
    /// because proxies turn an earlier answer into CANCELLED.
    pub(crate) fn poll_single(&mut self, context: &mut Context<'_>) -> Poll<Result<RawMessage, CallError>> {
        if self.single.is_none() {
            self.single = Some(match ready!(self.poll_next(context)) {
                Ok(Some(message)) => Ok(message),
                Ok(None) => Err(Status::unimplemented("unary call without a message")),
                Err(CallError::Failed(status)) => Err(status),
                Err(CallError::Gone) => return Poll::Ready(Err(CallError::Gone)),
            });
        }
        if matches!(self.single, Some(Ok(_))) && !self.deframer.is_between_messages() {
            self.single = Some(Err(second_message()));
        }
        while self.discarded <= DISCARDED_BYTES_MAX {
            match ready!(self.body.poll_data(context)) {
                Some(Ok(chunk)) => {
                    self.discarded += chunk.len();
                    if matches!(self.single, Some(Ok(_))) {
                        self.single = Some(Err(second_message()));
                    }
                }
                Some(Err(_)) => return Poll::Ready(Err(CallError::Gone)),
                None => break,
            }
        }
        let outcome = self.single.take().expect("it was set above");
        if let (Some(audit), Ok(message)) = (&self.audit, &outcome) {
            audit.set_request(message);
        }
        Poll::Ready(outcome.map_err(CallError::Failed))
    }

    /// Like [`next`](Self::next).
    pub(crate) fn poll_next(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Option<RawMessage>, CallError>> {
        loop {
            if let Some(message) = self.deframer.take_message()? {
                self.deframer.update_backlog();
                if let Some(meter) = &self.meter {
                    meter.work.borrow_mut().received_bytes += (PREFIX_BYTES + message.bytes.len()) as u64;
                }
                return Poll::Ready(Ok(Some(message)));
            }
            if self.deframer.is_inflating() {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            self.deframer.update_backlog();
            let polled = match &mut self.body {
                Inlet::Http2(body) if self.is_waiting => body.poll_initial_data(context),
                body => body.poll_data(context),
            };
            match ready!(polled) {
                Some(Ok(chunk)) => self.deframer.push(chunk),
                Some(Err(_)) => return Poll::Ready(Err(CallError::Gone)),
                None if self.deframer.is_between_messages() => return Poll::Ready(Ok(None)),
                None => {
                    let status = Status::invalid("the stream ended in the middle of a message");
                    return Poll::Ready(Err(CallError::Failed(status)));
                }
            }
        }
    }
}

fn second_message() -> Status {
    Status::unimplemented("unary call with more than one message")
}
