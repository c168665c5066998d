//! The binary encoding of commands for the log, and of queries, answers and refusals for mesh and links.
//!
//! ```text
//! ┌────────────┬───────────────────────────────────────┐
//! │ format: u8 │ body, documented in the type's module │
//! └────────────┴───────────────────────────────────────┘
//! ```
//!
//! Numbers are little-endian with fixed widths. A body consists of numbers and these elements:
//!
//! ```text
//! blob    length: u32 │ bytes
//! option  0           │ (nothing)        1 │ the value
//! list    count: u32  │ the elements
//! flag    0: no, 1: yes; other values are invalid
//! ```
//!
//! Invariants:
//! - An encoded command is never empty, because Raft's no-op is the empty entry.
//! - Decoding an encoded value returns the same value. Decoding invalid input returns an error and never
//!   panics.
//! - Lengths and counts are checked against the remaining input before any allocation.
//! - A decoded `Bytes` is a slice of the input, not a copy.
//! - The encoding of a format version never changes; a change requires a new version. The hashes of requests
//!   and the digests of states depend on it.
//!
//! A body has no checksum and no end marker. The log's batches and the link's frames provide both, so a torn
//! body is never decoded.

mod answer;
mod batch;
mod command;
mod peek;
mod query;
mod session;

#[cfg(test)]
mod tests;

use bytes::{Bytes, BytesMut};
use distribkv_base::codec::{DecodeError, Length, Sink};

use super::answer::{Answer, Applied, Refusal};
use super::command::Command;
use super::query::{Query, QueryAnswer};
use crate::body::{Body, decode};

pub(super) use answer::{outcome_len, put_outcome};
pub use batch::operations_in;
pub use peek::Peek;
pub(super) use session::{SessionAnswer, SessionImage, put_session, put_sessions_header, take_sessions};

/// The only format version that is written and read.
const FORMAT: u8 = 1;

/// Implements the public codec functions of a type with a [`Body`].
macro_rules! codec {
    ($type:ty) => {
        impl $type {
            /// Appends the encoded value to `out`: [`Self::encoded_len`] bytes.
            pub fn encode(&self, out: &mut Vec<u8>) {
                out.reserve(self.encoded_len());
                out.u8(FORMAT);
                self.put(out);
            }

            /// The length of the encoded value: at least 1.
            #[must_use]
            pub fn encoded_len(&self) -> usize {
                let mut length = Length(1);
                self.put(&mut length);
                length.0
            }

            /// Decodes a value, which must fill `bytes`. Keys and values are slices of `bytes`.
            pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
                decode(bytes, FORMAT, Self::take)
            }
        }
    };
}

impl Command {
    /// Like [`Self::encode`], but allocates from a shared chunk, so that many small commands need only one
    /// allocation.
    pub fn encode_in(&self, chunk: &mut BytesMut) -> Bytes {
        assert!(chunk.is_empty(), "the chunk contains {} bytes of another command", chunk.len());
        chunk.reserve(self.encoded_len());
        chunk.u8(FORMAT);
        self.put(chunk);
        chunk.split().freeze()
    }
}

codec!(Command);
codec!(Applied);
codec!(Answer);
codec!(Refusal);
codec!(Query);
codec!(QueryAnswer);
