//! The requests to the group of the etcd keyspace, and their answers.
//!
//! Answers to reads may exceed the frames of a link. So a read never leaves its node: the leader only
//! provides the read index, and the local replica answers when it has applied that index.

use distribkv_base::ids::{Index, Revision};
use distribkv_state::mvcc::{Answer, Command, LeaseId, Query, Refusal};

/// A request to the etcd group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// A change. It is written to the log, and never resent after an attempt without an answer.
    Change(Command),
    /// A question that the leader answers after a quorum has confirmed its leadership.
    Leader(Question),
    /// A read of this node's replica.
    Read {
        query: Query,
        /// What the replica has to apply first.
        after: After,
    },
}

/// A question to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Question {
    /// Returns an index that covers every acknowledged change.
    ReadIndex,
    /// Restarts the time of a lease.
    KeepAlive(LeaseId),
    /// Returns the time of a lease.
    TimeToLive(LeaseId),
}

/// The condition that a read waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum After {
    /// This entry is applied.
    Applied(Index),
    /// This entry is applied, or half a second has passed.
    AppliedOrTimeout(Index),
    /// This revision exists, or half a second has passed.
    RevisionOrTimeout(Revision),
}

/// The result of a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// The result of a change.
    Changed {
        /// Its entry.
        index: Index,
        /// The decision of the state machine.
        outcome: Result<Answer, Refusal>,
    },
    ReadIndex(Index),
    /// The time of a lease. `None`: it does not exist.
    Lease(Option<LeaseTime>),
    /// The result of a read.
    Read(Result<Answer, Refusal>),
}

/// The time of a lease, in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseTime {
    /// The time to live that it was granted with.
    pub granted: u64,
    /// The time until it expires, rounded down.
    pub remaining: u64,
}

impl Request {
    /// The approximate size in bytes, for queue limits.
    #[must_use]
    pub fn weight(&self) -> usize {
        match self {
            Self::Change(command) => command.encoded_len(),
            Self::Leader(_) | Self::Read { .. } => 0,
        }
    }
}

impl Body {
    /// The approximate size in bytes, for queue limits.
    #[must_use]
    pub fn weight(&self) -> usize {
        match self {
            Self::Changed { outcome, .. } | Self::Read(outcome) => outcome.as_ref().map_or(0, Answer::weight),
            Self::ReadIndex(_) | Self::Lease(_) => 0,
        }
    }
}
