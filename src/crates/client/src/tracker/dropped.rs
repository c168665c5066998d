//! The unfinished calls whose callers are gone.
//!
//! Such a write continues, and could overwrite its caller's next one. So a write in a session waits for those
//! of its keys that were dropped before it began. The policy fences one that ends without an answer.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::batch::{Batch, Member};
use crate::message::Kind;
use crate::operation::Operation;

pub(super) struct Dropped {
    /// The number of drops that it covers.
    seen: u64,
    pub(super) count: usize,
    /// The keys of the writes, each with the number of its earliest drop.
    keys: BTreeMap<Bytes, u64>,
}

impl Dropped {
    /// Searches all unfinished batches, each with its operations.
    pub(super) fn find<'a>(seen: u64, batches: impl Iterator<Item = (&'a Batch, &'a Operation)>) -> Self {
        let mut dropped = Self { seen, count: 0, keys: BTreeMap::new() };
        for (batch, operations) in batches.filter(|(batch, _)| batch.ticket.has_dropped()) {
            for (member, operation) in batch.members.iter().zip(&*operations.members()) {
                if let Some(number) = batch.ticket.dropped_after(member.place) {
                    dropped.add(number, batch.batcher.kind, operation);
                }
            }
        }
        dropped
    }

    fn add(&mut self, number: u64, kind: Kind, operation: &Operation) {
        self.count += 1;
        if kind == Kind::Write {
            for key in operation.keys() {
                let earliest = self.keys.entry(key.clone()).or_insert(number);
                *earliest = number.min(*earliest);
            }
        }
    }

    /// Whether a write has to wait.
    pub(super) fn blocks(&self, member: &Member, operation: &Operation) -> bool {
        let is_earlier = |key| self.keys.get(key).is_some_and(|number| *number < member.drops_before);
        member.drops_before > self.seen || operation.keys().any(is_earlier)
    }
}
