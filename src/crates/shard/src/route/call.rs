//! The requests that an edge sends to a shard, and their answers. They are plain data, passed within a core,
//! over the mesh or over a link.

use std::time::Duration;

use distribkv_base::ids::{NodeId, Revision, ShardId, Term};
use distribkv_cluster::members::GroupReport;
use distribkv_state::kv::{Answer, Command, Query, QueryAnswer, Refusal};

use crate::route::etcd;
use crate::route::log::{LogAnswer, LogRequest};

/// A request to one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// A read. It is not written to the log.
    Query {
        query: Query,
        /// The required consistency.
        consistency: Consistency,
    },
    /// A change. It is written to the log.
    Command(Command),
    /// A leadership transfer.
    Transfer {
        /// The next leader. `None` selects the best follower.
        to: Option<NodeId>,
    },
    /// A request to the etcd keyspace.
    Ordered(Box<etcd::Request>),
    /// Asks the leader for the state of its members.
    #[doc(hidden)]
    Members,
    /// A step of a linearizable read that the caller's own replica helps to confirm. It needs a finalized
    /// node.
    #[doc(hidden)]
    Witnessed(Witnessed),
    /// A read of the log of a hashed shard.
    #[doc(hidden)]
    Log(LogRequest),
}

/// The steps of a read with a witness: see [`Raft::witnessed_index`](distribkv_raft::Raft::witnessed_index).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Witnessed {
    /// Asks the local replica for its term. It fails with `NoLeader` if that cannot be a witness.
    Term,
    /// Asks the leader, with that term.
    Read(Term, Query),
}

/// The consistency of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// Includes every change that was acknowledged before the read began.
    Linearizable,
    /// Returns the state that the contacted node has applied, which may be outdated.
    Stale,
}

/// A successful answer to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answered {
    /// The node that served it.
    pub node: NodeId,
    /// The shard of the request.
    pub shard: ShardId,
    /// The term of the replica that served it.
    pub term: Term,
    /// For a write, the revision that it created; for a retried write, that of the first attempt. Otherwise
    /// the shard's revision when the request was served.
    pub revision: Revision,
    /// The result.
    pub body: Body,
}

/// The result of a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// The result of a [`Request::Query`].
    Query(QueryAnswer),
    /// The result of a [`Request::Command`].
    Command(Answer),
    /// The result of a [`Request::Transfer`].
    Transferred {
        /// The new leader.
        leader: NodeId,
    },
    /// The result of a [`Request::Ordered`].
    Ordered(Box<etcd::Body>),
    /// The result of a [`Request::Members`].
    #[doc(hidden)]
    Members(GroupReport),
    /// The result of a [`Request::Log`].
    #[doc(hidden)]
    Log(LogAnswer),
}

/// A failed [`Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The reason.
    pub kind: FailureKind,
    /// The node to contact instead, if known.
    pub leader: Option<NodeId>,
    /// The delay before the next attempt, if known.
    pub retry_after: Option<Duration>,
}

/// Why a request failed. The kind determines whether the client may retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// The replica is not the leader, or not in the requested term: certainly not proposed.
    NotProposed,
    /// No leader was found in time: certainly not executed.
    NoLeader,
    /// The deadline passed. The request may still be applied.
    DeadlineExceeded,
    /// The connection for the answer was lost. The request may still be applied.
    OutcomeUnknown,
    /// A bounded queue is full: certainly not executed.
    Overloaded,
    /// The leader's free disk space is below the watermark, and the request would make the data grow:
    /// certainly not executed.
    DiskFull {
        /// Free bytes at the latest check.
        free: u64,
        /// The free bytes at which the request is accepted again.
        needed: u64,
    },
    /// Too few nodes of the shard are available with enough disk space to form a quorum: certainly not
    /// executed.
    QuorumDiskFull,
    /// The node is shutting down: certainly not executed.
    ShuttingDown,
    /// The replica has damaged data: certainly not executed.
    Damaged,
    /// The leadership transfer failed.
    TransferFailed,
    /// The state machine rejected the request and changed nothing.
    Refused(Refusal),
}

impl FailureKind {
    /// Whether a retry needs more disk space.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Self::DiskFull { .. } | Self::QuorumDiskFull)
    }
}

impl Failure {
    /// A failure without a known leader or retry delay.
    #[must_use]
    pub fn of(kind: FailureKind) -> Self {
        Self { kind, leader: None, retry_after: None }
    }
}

impl Request {
    /// The number of its operations, for limits.
    #[doc(hidden)]
    #[must_use]
    pub fn operations(&self) -> usize {
        match self {
            Self::Command(Command::Batch { writes, .. }) => writes.0.len().max(1),
            Self::Query { query: Query::Batch(reads), .. } => reads.0.len().max(1),
            _ => 1,
        }
    }

    /// Whether it keeps keys or a lease alive, or manages the session for that, and adds no data. Queues
    /// keep room for such requests, because the clocks run on during an overload.
    #[doc(hidden)]
    #[must_use]
    pub fn is_renewal(&self) -> bool {
        match self {
            Self::Command(
                Command::OpenSession { .. }
                | Command::KeepAlive { .. }
                | Command::CloseSession { .. }
                | Command::EnterEpoch { .. },
            ) => true,
            Self::Command(command) => !command.grows() && command.renews(),
            Self::Ordered(request) => {
                matches!(**request, etcd::Request::Leader(etcd::Question::KeepAlive(_)))
            }
            _ => false,
        }
    }

    /// Whether the request may change the state. If its answer is lost, the outcome is unknown.
    #[must_use]
    pub fn is_change(&self) -> bool {
        match self {
            Self::Query { .. } | Self::Members | Self::Witnessed(_) | Self::Log(_) => false,
            Self::Command(_) | Self::Transfer { .. } => true,
            Self::Ordered(request) => matches!(**request, etcd::Request::Change(_)),
        }
    }
}

impl Answered {
    /// The approximate size of the answer in bytes, for queue limits.
    #[must_use]
    pub fn weight(&self) -> usize {
        self.body.weight()
    }
}

impl Body {
    pub(crate) fn weight(&self) -> usize {
        match self {
            Self::Query(answer) => answer.weight(),
            Self::Command(answer) => answer.weight(),
            Self::Transferred { .. } | Self::Members(_) => 0,
            Self::Ordered(body) => body.weight(),
            Self::Log(answer) => answer.weight(),
        }
    }
}

impl Failure {
    /// Whether the state machine made this decision when it applied the entry. The request was processed
    /// then, and a retry has the same result.
    #[must_use]
    pub fn is_decision(&self) -> bool {
        matches!(self.kind, FailureKind::Refused(_))
    }
}
