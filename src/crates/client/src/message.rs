//! The inputs and outputs of the policy: plain data, independent of the transport.
//!
//! A *call* is the request of a caller. An *attempt* is one request sent to a node, for a call or for the
//! policy itself (routing table, sessions). The types are generic over the payload `P` of a call and its
//! answer `A`, so that a simulator can use its own.

use std::time::Duration;

use bytes::Bytes;

use crate::error::{Error, Reason};
use crate::routing::Table;
pub use crate::routing::Target;
use distribkv_base::ids::{NodeId, Sequence, SessionId, ShardId};

/// Identifies a call of one policy. Never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub u64);

/// Identifies an attempt of one policy. Never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AttemptId(pub u64);

/// The request of a caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Spec<P> {
    /// How to handle lost attempts.
    pub kind: Kind,
    /// Which nodes can serve the call.
    pub route: Route,
    /// The request itself.
    pub payload: P,
    /// The time limit of the call, including retries.
    pub timeout: Duration,
}

/// How to handle attempts that are lost (ended without an answer).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// A read: retried until its deadline, on the leader if it is known.
    Read,
    /// A read that any node can serve from its own state.
    ReadAnywhere,
    /// An exactly-once write: stamped, and retried until its deadline. Needs a [`Route::Key`].
    Write,
    /// A write without a stamp: never retried after a lost attempt.
    WriteOnce,
}

/// Which nodes can serve a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Route {
    /// The shard of this key.
    Key(Bytes),
    /// This shard.
    Shard(ShardId),
    /// All nodes.
    Anywhere,
}

/// The id that makes a write exactly-once, `RequestId` in gRPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    /// The session of the key's shard.
    pub session: SessionId,
    /// The number of the request within the session.
    pub sequence: Sequence,
    /// All sequences up to this one are answered. The node can delete their stored answers.
    pub acknowledged: Sequence,
}

/// A request to a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request<P> {
    /// A call's payload, with a stamp for [`Kind::Write`].
    Call {
        /// The caller's payload.
        payload: P,
        /// The request's id.
        stamp: Option<Stamp>,
    },
    /// Opens a session on the shard of a key.
    Open {
        /// A key of that shard.
        key: Bytes,
        /// The session expires after this time without use.
        ttl: Duration,
    },
    /// Extends the life of a session.
    KeepAlive {
        /// The session.
        session: SessionId,
        /// All sequences up to this one are answered.
        acknowledged: Sequence,
    },
    /// Closes a session.
    Close {
        /// The session.
        session: SessionId,
    },
    /// Reads the routing table.
    Shards,
}

/// An instruction of the policy to its driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action<P, A> {
    /// Send this request, and report the result as an [`Event`].
    Send {
        /// The id for the report.
        attempt: AttemptId,
        /// The destination.
        target: Target,
        /// The request.
        request: Request<P>,
        /// The time limit for the answer. It is sent along as the request's deadline.
        timeout: Duration,
    },
    /// Return the result of a call to its caller.
    Finish {
        /// The call.
        call: CallId,
        /// The result.
        result: Result<A, Error>,
    },
}

/// The end of an attempt. The policy ignores events for attempts that it has given up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event<A> {
    /// The node answered.
    Answered {
        /// The attempt.
        attempt: AttemptId,
        /// The answer.
        answer: Answer<A>,
    },
    /// The node reported that it did not execute the attempt.
    Refused {
        /// The attempt.
        attempt: AttemptId,
        /// The refusal.
        refusal: Refusal,
    },
    /// The request was not sent, because no connection could be made: not executed.
    Unreached {
        /// The attempt.
        attempt: AttemptId,
        /// The message of the connector.
        detail: String,
    },
    /// The node answered that it does not know whether the attempt was or will be executed.
    Unknown {
        /// The attempt.
        attempt: AttemptId,
        /// The leader that the node named, if any.
        leader: Option<NodeId>,
        /// The message of the node.
        detail: String,
    },
    /// The request was sent and no node answered. It may have been executed, or may be executed later.
    Lost {
        /// The attempt.
        attempt: AttemptId,
        /// The message of the transport.
        detail: String,
    },
}

/// The answer to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer<A> {
    /// To [`Request::Call`].
    Call {
        /// The answer for the caller.
        answer: A,
        /// The node that served it: the leader, if the call was linearizable.
        served_by: Option<NodeId>,
    },
    /// To [`Request::Open`].
    Opened {
        /// The new session.
        session: SessionId,
        /// The session expires after this time without use.
        ttl: Duration,
        /// The shard of the session.
        shard: ShardId,
    },
    /// To [`Request::KeepAlive`].
    KeptAlive {
        /// The session expires after this time without use.
        ttl: Duration,
    },
    /// To [`Request::Close`].
    Closed,
    /// To [`Request::Shards`].
    Table(Table),
}

/// A node's guarantee that it did not execute an attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The reason.
    pub reason: Reason,
    /// The leader that the node named, if any.
    pub leader: Option<NodeId>,
    /// The delay that the node asked for, if any.
    pub retry_after: Option<Duration>,
    /// The message of the node, for people.
    pub detail: String,
}

impl Refusal {
    /// A refusal without a leader and a delay.
    #[must_use]
    pub fn of(reason: Reason) -> Self {
        Self { reason, leader: None, retry_after: None, detail: String::new() }
    }
}
