//! gRPC's message framing: each message follows a prefix of 5 bytes. DATA frames may split the messages
//! anywhere.
//!
//! ```text
//! ┌─────────────────────┬──────────────────────┬─────────────┐
//! │ compressed          │ length, big-endian   │ message     │
//! │ 1 byte: 0, 1 = gzip │ 4 bytes              │             │
//! └─────────────────────┴──────────────────────┴─────────────┘
//! ```
//!
//! Invariants:
//! - The length is checked before any byte of the message is stored. Only received bytes count as bytes in
//!   flight.
//! - A message that arrived in one DATA frame is decoded without a copy: its `bytes` fields are slices of
//!   the frame.
//! - Received bytes return to the stream's flow control window when this module takes them, not earlier.

use std::future::{Future as _, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use distribkv_client::wire::v1::Reason;
use distribkv_env::Env;
use prost::Message;

use super::ends::Inlet;
use super::gzip::Inflater;
use super::message::RawMessage;
pub use super::metadata::Encoding;
use super::status::{Code, Status};
use crate::access::audit;
use crate::limits::budget::{Budget, Reservation};
use crate::limits::meter::Meter;

pub(crate) const PREFIX_BYTES: usize = 5;

/// Bytes that are read and discarded after the first message of a unary call, before it is answered without
/// waiting for the end of the request.
const DISCARDED_BYTES_MAX: usize = 8 << 20;

/// Encodes a message with its prefix.
pub(crate) fn encode(message: &impl Message, message_bytes_max: usize) -> Result<Bytes, Status> {
    let length = message.encoded_len();
    if length > message_bytes_max {
        let text = format!("answer of {length} bytes: at most {message_bytes_max} are allowed");
        return Err(Status::new(Code::ResourceExhausted, Reason::Limit, text));
    }
    let mut frame = BytesMut::with_capacity(PREFIX_BYTES + length);
    encode_into(message, length, &mut frame);
    Ok(frame.freeze())
}

/// Appends a message with its prefix. `length` is its encoded length.
pub(crate) fn encode_into(message: &impl Message, length: usize, out: &mut BytesMut) {
    put_prefix(length, out);
    let before = out.len();
    message.encode(out).expect("a BytesMut grows as needed");
    assert_eq!(out.len() - before, length, "encoded_len() must match the encoding");
}

/// Appends an encoded message with its prefix.
pub(crate) fn append_encoded(message: &[u8], out: &mut BytesMut) {
    put_prefix(message.len(), out);
    out.put_slice(message);
}

/// Appends the prefix of a message of `length` bytes, and reserves memory for the message.
fn put_prefix(length: usize, out: &mut BytesMut) {
    out.reserve(PREFIX_BYTES + length);
    out.put_u8(0);
    out.put_u32(u32::try_from(length).expect("the limit of a message is below 4 GiB"));
}

/// Why a message could not be read.
#[derive(Debug)]
pub(crate) enum ReadError {
    /// The client cancelled the call, or the connection is lost.
    Gone,
    /// The client sent an invalid request.
    Status(Status),
}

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

/// Reassembles the messages of a stream from chunks of any size.
pub(crate) struct Deframer {
    budget: Budget,
    message_bytes_max: usize,
    /// Makes the error for a longer message from its length and the limit.
    too_long: fn(usize, usize) -> Status,
    /// Received bytes that are not processed yet.
    pending: Bytes,
    /// The bytes in flight of `pending` after a message, if they count.
    backlog: Option<Reservation>,
    /// The message that is being received, once its prefix is known.
    partial: Option<Partial>,
    encoding: Encoding,
    inflater: Option<Box<Inflater>>,
}

struct Partial {
    is_compressed: bool,
    length: usize,
    bytes: BytesMut,
    reserved: Reservation,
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
        self.deframer.partial.as_ref().map_or(0, |partial| partial.length)
    }

    /// The bytes that a partly received message lacks, or else 0.
    pub(crate) fn missing_bytes(&self) -> usize {
        self.deframer.partial.as_ref().map_or(0, |partial| partial.length - partial.bytes.len())
    }

    /// Sets the whole body of a request that was admitted without one.
    pub(crate) fn set_body(&mut self, frames: Bytes) {
        self.body = Inlet::Whole(Some(frames));
    }

    /// Counts the bytes that were received behind a message as in flight, for a stream that may pause for any
    /// time.
    pub(crate) fn count_backlog(&mut self) {
        self.deframer.backlog = Some(self.deframer.budget.force_reserve(0));
    }

    /// Returns the next message, or `None` at the end of the request.
    pub(crate) async fn next(&mut self) -> Result<Option<RawMessage>, ReadError> {
        poll_fn(|context| self.poll_next(context)).await
    }

    /// Like [`next`](Self::next), but if a message has started to arrive, the rest of it has to follow
    /// within `timeout`.
    pub(crate) async fn next_within<E: Env>(
        &mut self,
        env: &E,
        timeout: Duration,
    ) -> Result<Option<RawMessage>, ReadError> {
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
            let late = |()| Err(ReadError::Status(Status::deadline_exceeded()));
            timer.as_mut().as_pin_mut().map_or(Poll::Pending, |timer| timer.poll(context).map(late))
        })
        .await
    }

    /// Returns the message of a unary call.
    pub(crate) async fn single(&mut self) -> Result<RawMessage, ReadError> {
        poll_fn(|context| self.poll_single(context)).await
    }

    /// Like [`single`](Self::single). Errors are also returned only after the client has ended its request,
    /// because proxies turn an earlier answer into CANCELLED.
    pub(crate) fn poll_single(&mut self, context: &mut Context<'_>) -> Poll<Result<RawMessage, ReadError>> {
        if self.single.is_none() {
            self.single = Some(match ready!(self.poll_next(context)) {
                Ok(Some(message)) => Ok(message),
                Ok(None) => Err(Status::unimplemented("unary call without a message")),
                Err(ReadError::Status(status)) => Err(status),
                Err(ReadError::Gone) => return Poll::Ready(Err(ReadError::Gone)),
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
                Some(Err(_)) => return Poll::Ready(Err(ReadError::Gone)),
                None => break,
            }
        }
        let outcome = self.single.take().expect("it was set above");
        if let (Some(audit), Ok(message)) = (&self.audit, &outcome) {
            audit.set_request(message);
        }
        Poll::Ready(outcome.map_err(ReadError::Status))
    }

    /// Like [`next`](Self::next).
    pub(crate) fn poll_next(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Option<RawMessage>, ReadError>> {
        loop {
            if let Some(message) = self.deframer.take_message().map_err(ReadError::Status)? {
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
                Some(Err(_)) => return Poll::Ready(Err(ReadError::Gone)),
                None if self.deframer.is_between_messages() => return Poll::Ready(Ok(None)),
                None => {
                    let status = Status::invalid("the stream ended in the middle of a message");
                    return Poll::Ready(Err(ReadError::Status(status)));
                }
            }
        }
    }
}

impl Deframer {
    pub(crate) fn new(budget: Budget, message_bytes_max: usize, encoding: Encoding) -> Self {
        let pending = Bytes::new();
        let too_long = |length, limit| Status::limit("a message", format_args!("{length} bytes"), limit);
        Self {
            budget,
            message_bytes_max,
            too_long,
            pending,
            backlog: None,
            partial: None,
            encoding,
            inflater: None,
        }
    }

    /// Replaces the limit of a message, and its error.
    pub(crate) fn set_limit(&mut self, message_bytes_max: usize, too_long: fn(usize, usize) -> Status) {
        self.message_bytes_max = message_bytes_max;
        self.too_long = too_long;
    }

    /// Whether the received bytes end with a complete message.
    pub(crate) fn is_between_messages(&self) -> bool {
        self.pending.is_empty() && self.partial.is_none() && self.inflater.is_none()
    }

    /// Whether a message is being decompressed.
    pub(crate) fn is_inflating(&self) -> bool {
        self.inflater.is_some()
    }

    fn update_backlog(&mut self) {
        let Some(backlog) = &mut self.backlog else { return };
        // The rest of a chunk keeps all of it in memory.
        if self.pending.len() < PREFIX_BYTES {
            self.pending = Bytes::copy_from_slice(&self.pending);
            backlog.shrink_to(0);
        } else if self.pending.len() > backlog.bytes() {
            *backlog = self.budget.force_reserve(self.pending.len());
        }
    }

    /// Adds received bytes.
    pub(crate) fn push(&mut self, chunk: Bytes) {
        if self.pending.is_empty() {
            self.pending = chunk;
        } else {
            let mut joined = BytesMut::with_capacity(self.pending.len() + chunk.len());
            joined.extend_from_slice(&self.pending);
            joined.extend_from_slice(&chunk);
            self.pending = joined.freeze();
        }
    }

    /// Returns the next complete message. `None`: more bytes have to arrive, or the decompression needs
    /// further steps.
    pub(crate) fn take_message(&mut self) -> Result<Option<RawMessage>, Status> {
        if let Some(inflater) = &mut self.inflater {
            let message = inflater.step()?;
            if message.is_some() {
                self.inflater = None;
            }
            return Ok(message);
        }
        let (is_compressed, received) = match self.take_framed()? {
            None => return Ok(None),
            Some(framed) => framed,
        };
        if !is_compressed {
            return Ok(Some(received));
        }
        self.inflater = Some(Box::new(Inflater::new(received, self.message_bytes_max)));
        self.take_message()
    }

    /// Returns the next complete message without decompressing it, and whether it is compressed.
    fn take_framed(&mut self) -> Result<Option<(bool, RawMessage)>, Status> {
        if self.partial.is_none() && !self.take_prefix()? {
            return Ok(None);
        }
        let Some(mut partial) = self.partial.take() else { return Ok(None) };
        if partial.bytes.is_empty() && self.pending.len() >= partial.length {
            if !partial.reserved.try_grow(partial.length) {
                return Err(Status::too_many_bytes_in_flight());
            }
            let bytes = self.pending.split_to(partial.length);
            return Ok(Some((partial.is_compressed, RawMessage { bytes, reserved: partial.reserved })));
        }
        let missing = partial.length - partial.bytes.len();
        let part = self.pending.split_to(missing.min(self.pending.len()));
        if !partial.reserved.try_grow(part.len()) {
            return Err(Status::too_many_bytes_in_flight());
        }
        partial.bytes.extend_from_slice(&part);
        if partial.bytes.len() == partial.length {
            let received = RawMessage { bytes: partial.bytes.freeze(), reserved: partial.reserved };
            return Ok(Some((partial.is_compressed, received)));
        }
        self.partial = Some(partial);
        Ok(None)
    }

    /// Reads and checks the next prefix. False: it is not complete yet.
    fn take_prefix(&mut self) -> Result<bool, Status> {
        if self.pending.len() < PREFIX_BYTES {
            return Ok(false);
        }
        let compressed = self.pending.get_u8();
        let length = self.pending.get_u32() as usize;
        let is_compressed = match (compressed, self.encoding) {
            (0, _) => false,
            (1, Encoding::Gzip) => true,
            (1, Encoding::Identity) => {
                return Err(Status::unimplemented("compressed message, but no grpc-encoding header"));
            }
            (flag, _) => {
                return Err(Status::invalid(format!(
                    "message with compression flag {flag}: only 0 and 1 are valid"
                )));
            }
        };
        if length > self.message_bytes_max {
            return Err((self.too_long)(length, self.message_bytes_max));
        }
        // The announced length reserves nothing. Only received bytes count.
        let (bytes, reserved) = (BytesMut::new(), self.budget.force_reserve(0));
        self.partial = Some(Partial { is_compressed, length, bytes, reserved });
        Ok(true)
    }
}

fn second_message() -> Status {
    Status::unimplemented("unary call with more than one message")
}
