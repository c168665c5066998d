//! Decompresses a gzip message in small steps, so that the core's other tasks can run in between.
//!
//! Invariants:
//! - Decompressed bytes count as bytes in flight, and never exceed the limit of a message.
//! - A step takes well below a millisecond.

use std::io::Read as _;

use bytes::buf::Reader;
use bytes::{Buf as _, Bytes};
use flate2::bufread::GzDecoder;

use super::message::RawMessage;
use super::status::Status;

/// Decompressed bytes per step.
const STEP_BYTES: usize = 64 << 10;

/// A message that is being decompressed.
pub(crate) struct Inflater {
    decoder: GzDecoder<Reader<Bytes>>,
    /// The compressed message. Its reservation also includes the decompressed bytes.
    message: RawMessage,
    inflated: Vec<u8>,
    message_bytes_max: usize,
}

impl Inflater {
    /// Starts the decompression of a complete message.
    pub(crate) fn new(compressed: RawMessage, message_bytes_max: usize) -> Self {
        let decoder = GzDecoder::new(compressed.bytes.clone().reader());
        Self { decoder, message: compressed, inflated: Vec::new(), message_bytes_max }
    }

    /// Runs one step. The last one returns the message.
    pub(crate) fn step(&mut self) -> Result<Option<RawMessage>, Status> {
        let before = self.inflated.len();
        self.inflated.resize(before + STEP_BYTES, 0);
        let mut end = before;
        while end < self.inflated.len() {
            let read = self.decoder.read(&mut self.inflated[end..]);
            let read = read.map_err(|error| Status::invalid(format!("a message is not gzip: {error}")))?;
            if read == 0 {
                break;
            }
            end += read;
        }
        let is_end = end < self.inflated.len();
        self.inflated.truncate(end);
        if end > self.message_bytes_max {
            return Err(Status::limit("a message", "more bytes after decompression", self.message_bytes_max));
        }
        if !self.message.reserved.try_grow(end - before) {
            return Err(Status::too_many_bytes_in_flight());
        }
        if !is_end {
            return Ok(None);
        }
        if self.decoder.get_ref().get_ref().has_remaining() {
            return Err(Status::invalid("a message is not gzip: data after the end"));
        }
        let reserved = self.message.reserved.split_off();
        Ok(Some(RawMessage { bytes: std::mem::take(&mut self.inflated).into(), reserved }))
    }
}
