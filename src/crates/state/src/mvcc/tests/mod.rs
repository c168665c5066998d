//! Tests of the keyspace: random operations against a naive model, and cases that they rarely reach.

mod cases;
mod codec;
mod costs;
mod generate;
mod imports;
mod look_ahead;
mod mirrors;
mod pins;
mod model;
mod random;
mod replica;
mod spills;
mod values;

use super::{KeySet, Limits};

/// The limits of an entry in the oldest encoding.
fn oldest_limits(work: u64, writable: Option<KeySet>) -> Limits {
    Limits { work, writable, answer: None, deletes: None }
}
