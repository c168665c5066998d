//! The binary encoding of commands for the log, and of their outcomes for links. Queries never leave their
//! node and have no encoding.
//!
//! A value is a format byte and a body. Numbers, blobs, options, lists and flags are those of the codec of
//! [`kv`](crate::kv), and its invariants hold here too. The decoder also limits the nesting of transactions.

mod command;
mod mirror;
mod outcome;
mod parts;

pub use outcome::{decode_outcome, encode_outcome};
