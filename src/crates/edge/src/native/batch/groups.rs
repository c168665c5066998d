//! Joins the independent operations of a Batch that go to one shard, so that they share a call and an entry.
//!
//! Invariant: operations of a group fail together only for a cause that each would meet alone. So a write
//! with an id stays alone, and deletes, which a full disk permits, are apart from puts.

use std::collections::BTreeMap;

use distribkv_base::ids::ShardId;
use distribkv_client::wire::batch::{SHARD_BYTES_MAX, SHARD_OPERATIONS_MAX};
use distribkv_shard::route::call::{Consistency, Request};
use distribkv_state::kv::{Change, Command, Query};

use crate::native::convert::request;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    Read { is_stale: bool },
    Write { grows: bool },
}

/// One call to a shard.
pub(super) struct Group {
    pub(super) shard: ShardId,
    /// The positions of its operations in the Batch.
    pub(super) numbers: Vec<usize>,
    pub(super) request: Request,
}

#[derive(Default)]
struct OpenGroup {
    numbers: Vec<usize>,
    requests: Vec<Request>,
    bytes: usize,
}

#[derive(Default)]
pub(super) struct Groups(BTreeMap<(ShardId, Class), Vec<OpenGroup>>);

impl Groups {
    /// Adds a checked operation. Returns it if it needs a call of its own.
    pub(super) fn add(&mut self, number: usize, shard: ShardId, request: Request) -> Option<Request> {
        let (class, bytes) = match &request {
            Request::Query { query, consistency } => {
                (Class::Read { is_stale: *consistency == Consistency::Stale }, query.encoded_len())
            }
            Request::Command(command @ Command::Write { id: None, .. }) => {
                (Class::Write { grows: command.grows() }, command.encoded_len())
            }
            _ => return Some(request),
        };
        if bytes > SHARD_BYTES_MAX / 2 {
            return Some(request);
        }
        let groups = self.0.entry((shard, class)).or_default();
        let fits = |it: &mut OpenGroup| {
            it.numbers.len() < SHARD_OPERATIONS_MAX && it.bytes + bytes <= SHARD_BYTES_MAX
        };
        let mut group = groups.pop_if(fits).unwrap_or_default();
        group.numbers.push(number);
        group.requests.push(request);
        group.bytes += bytes;
        groups.push(group);
        None
    }

    pub(super) fn finish(self) -> Vec<Group> {
        let mut all = Vec::new();
        for ((shard, _), groups) in self.0 {
            for OpenGroup { numbers, requests, .. } in groups {
                let request =
                    request::joined(requests.into_iter().map(Ok), None).expect("they have one class");
                all.push(Group { shard, numbers, request });
            }
        }
        all
    }
}

impl Group {
    /// One of its operations alone.
    pub(super) fn member(&self, at: usize) -> Request {
        match &self.request {
            Request::Query { query: Query::Batch(reads), consistency } => {
                Request::Query { query: reads.0[at].clone(), consistency: *consistency }
            }
            Request::Command(Command::Batch { writes, .. }) => {
                let Change::Write(write) = writes.0[at].clone() else {
                    unreachable!("a Batch has only plain writes")
                };
                Request::Command(Command::Write { id: None, write })
            }
            _ => unreachable!("a group is a batch"),
        }
    }
}
