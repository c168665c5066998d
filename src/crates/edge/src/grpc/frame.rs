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

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use distribkv_client::wire::v1::Reason;
use prost::Message;

use super::gzip::Inflater;
use super::message::RawMessage;
pub use super::metadata::Encoding;
use super::status::{Code, Status};
use crate::limits::budget::{Budget, Reservation};

pub(crate) const PREFIX_BYTES: usize = 5;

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
    /// Whether a message may exceed the bytes in flight a little, so that its parts can be refused.
    pub(crate) may_overdraw: bool,
}

struct Partial {
    is_compressed: bool,
    length: usize,
    bytes: BytesMut,
    reserved: Reservation,
}

impl Partial {
    /// A message up to this length may be a batch of renewals, so it may use the room for short calls.
    const SHORT_BYTES_MAX: usize = 16 << 10;

    fn try_grow(&mut self, bytes: usize, may_overdraw: bool) -> bool {
        if may_overdraw {
            self.reserved.try_overdraw(bytes)
        } else if self.length <= Self::SHORT_BYTES_MAX {
            self.reserved.try_grow(bytes)
        } else {
            self.reserved.try_grow_bulk(bytes)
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
            may_overdraw: false,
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

    /// The received bytes and the length of a partly received message.
    pub(crate) fn progress(&self) -> Option<(usize, usize)> {
        self.partial.as_ref().map(|partial| (partial.bytes.len(), partial.length))
    }

    pub(crate) fn count_backlog(&mut self) {
        self.backlog = Some(self.budget.force_reserve(0));
    }

    pub(crate) fn update_backlog(&mut self) {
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
            if !partial.try_grow(partial.length, self.may_overdraw) {
                return Err(Status::too_many_bytes_in_flight());
            }
            let bytes = self.pending.split_to(partial.length);
            return Ok(Some((partial.is_compressed, RawMessage { bytes, reserved: partial.reserved })));
        }
        let missing = partial.length - partial.bytes.len();
        let part = self.pending.split_to(missing.min(self.pending.len()));
        if !partial.try_grow(part.len(), self.may_overdraw) {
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
