//! Operations that travel together, and their callers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use distribkv_base::ids::{ShardId, Slot};

use super::ticket::{Settled, Ticket};
use crate::error::Error;
use crate::message::Kind;
use crate::operation::Operation;

/// What the operations of a batch have in common. So a slow shard delays no other, and a read waits for no
/// disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BatcherId {
    /// A guess while there is no routing table. `None`: the operation cannot be part of a batch.
    pub(super) shard: Option<ShardId>,
    pub(super) kind: Kind,
}

/// The caller of one operation.
#[derive(Clone, Copy)]
pub(super) struct Member {
    pub(super) place: u16,
    pub(super) slot: Slot,
    /// At least the size of the encoded operation.
    pub(super) bytes: usize,
    /// The number of calls that were dropped before this one began.
    pub(super) drops_before: u64,
}

pub(super) struct Batch {
    pub(super) batcher: BatcherId,
    /// The only operation, or all of them as a batch. `None` while the policy has it.
    pub(super) payload: Option<Operation>,
    pub(super) members: Vec<Member>,
    pub(super) bytes: usize,
    /// The earliest one of the members.
    pub(super) deadline: Duration,
    /// Whether each operation needs a call of its own.
    pub(super) is_split: bool,
    pub(super) ticket: Arc<Ticket>,
}

impl Batch {
    pub(super) fn new(batcher: BatcherId, deadline: Duration, ticket: Arc<Ticket>) -> Self {
        Self { batcher, payload: None, members: Vec::new(), bytes: 0, deadline, is_split: false, ticket }
    }

    pub(super) fn len(&self) -> usize {
        self.members.len()
    }

    pub(super) fn push(&mut self, member: Member, operation: Operation) {
        self.bytes += member.bytes;
        self.members.push(member);
        match &mut self.payload {
            None => self.payload = Some(operation),
            Some(Operation::Batch(operations)) => operations.push(&operation),
            Some(first) => *first = Operation::Batch([first.clone(), operation][..].into()),
        }
    }

    /// The lowest and the highest slot, if it has several operations.
    pub(super) fn slots(&self) -> Option<(Slot, Slot)> {
        let slots = self.members.iter().map(|member| member.slot);
        if self.len() > 1 { slots.clone().min().zip(slots.max()) } else { None }
    }

    /// Divides it by a function of each operation and its position.
    pub(super) fn divide<K: Ord>(
        self,
        part_of: impl Fn(usize, &Member, &Operation) -> K,
    ) -> BTreeMap<K, Self> {
        let Self { batcher, payload, members, deadline, is_split, ticket, .. } = self;
        let mut parts = BTreeMap::new();
        for (at, (member, operation)) in members.into_iter().zip(operations_of(payload)).enumerate() {
            let empty = || Self { is_split, ..Self::new(batcher, deadline, Arc::clone(&ticket)) };
            parts.entry(part_of(at, &member, &operation)).or_insert_with(empty).push(member, operation);
        }
        parts
    }

    /// One batch for each operation.
    pub(super) fn singles(self) -> impl Iterator<Item = Self> {
        let Self { batcher, payload, members, deadline, ticket, .. } = self;
        members.into_iter().zip(operations_of(payload)).map(move |(member, operation)| Self {
            payload: Some(operation),
            members: vec![member],
            bytes: member.bytes,
            ..Self::new(batcher, deadline, Arc::clone(&ticket))
        })
    }

    /// Gives the first callers their results.
    pub(super) fn settle(&self, results: impl ExactSizeIterator<Item = Settled>) {
        self.ticket.settle(self.members.iter().map(|member| member.place).zip(results));
    }

    pub(super) fn fail(self, error: &Error) {
        self.settle(std::iter::repeat_n(Settled::Whole(Box::new(Err(error.clone()))), self.len()));
    }
}

fn operations_of(payload: Option<Operation>) -> Vec<Operation> {
    match payload {
        Some(Operation::Batch(operations)) => operations.decode(),
        only => only.into_iter().collect(),
    }
}
