//! The caller of a replica, and what the replica's answers name.

use distribkv_base::ids::{NodeId, Revision, ShardId, Term};
use distribkv_env::Instant;
use distribkv_raft::Raft;
use distribkv_state::kv::Command;

use crate::route::call::{Answered, Body, Failure, FailureKind, Request};
use crate::route::etcd;
use crate::route::parcel::{Call, CallId, Order, Parcel, Reply};
use crate::service::streams::StreamKey;
use crate::turn::Turn;

/// The destination of an answer.
pub(crate) struct Caller {
    pub(crate) id: CallId,
    pub(crate) stream: Option<(StreamKey, Order)>,
    /// Whether the origin may resend the call.
    pub(crate) may_resend: bool,
    pub(crate) deadline: Instant,
}

impl Caller {
    /// The caller of a call that arrived now.
    pub(crate) fn of(call: &Call, now: Instant) -> Self {
        Self {
            id: call.id,
            stream: call.order.map(|order| (StreamKey::of(&call.id, &order), order)),
            may_resend: matches!(&call.request, Request::Command(Command::Write { id: Some(_), .. })),
            deadline: now + call.remaining,
        }
    }
}

/// What the answers of a replica name: itself, its term and the leader that it knows.
#[derive(Clone, Copy)]
pub(crate) struct Signature {
    node: NodeId,
    shard: ShardId,
    term: Term,
    leader: Option<NodeId>,
}

impl Signature {
    pub(crate) fn of(shard: ShardId, raft: &Raft) -> Self {
        Self { node: raft.id(), shard, term: raft.term(), leader: raft.leader() }
    }

    /// A successful answer.
    pub(crate) fn answer(&self, revision: Revision, body: Body) -> Answered {
        Answered { node: self.node, shard: self.shard, term: self.term, revision, body }
    }

    /// Answers a call to the etcd keyspace. Such calls are in no stream.
    pub(crate) fn reply(&self, caller: &Caller, revision: Revision, body: etcd::Body, turn: &mut Turn<'_>) {
        let outcome = Ok(self.answer(revision, Body::Ordered(Box::new(body))));
        turn.out.parcels.push((caller.id.node, Parcel::Reply(Reply { id: caller.id, outcome })));
    }

    /// Fails a call that is in no stream.
    pub(crate) fn refuse(&self, caller: &Caller, kind: FailureKind, turn: &mut Turn<'_>) {
        let outcome = Err(self.failure(kind));
        turn.out.parcels.push((caller.id.node, Parcel::Reply(Reply { id: caller.id, outcome })));
    }

    pub(crate) fn failure(&self, kind: FailureKind) -> Failure {
        Failure { kind, leader: self.leader, retry_after: None }
    }
}
