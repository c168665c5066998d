//! The requests to the group of the etcd keyspace, and their answers.
//!
//! Answers to reads may exceed the frames of a link. So a read never leaves its node: the leader only
//! provides the read index, and the local replica answers when it has applied that index.

use std::time::Duration;

use distribkv_base::ids::{Index, Revision};
use distribkv_state::mvcc::{Answer, Command, LeaseId, Query, Refusal};

/// The largest command that may use the reserved end of a full log.
pub(crate) const PLAIN_ENTRY_BYTES_MAX: usize = 4 << 20;

/// The time for which a leader follows a [`Question::KeepHistory`].
pub const HISTORY_KEPT_FOR: Duration = Duration::from_secs(15);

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
    /// Lists all leases in the order of their expiry.
    Leases,
    /// Like `ReadIndex`, and keeps automatic compactions from passing a revision for [`HISTORY_KEPT_FOR`].
    KeepHistory(Revision),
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
    /// This entry is applied within this time. The work of the read may take longer.
    #[doc(hidden)]
    AppliedWithin(Index, Duration),
    /// The same with a read index that the replica gets itself. If it cannot, because it does not lead, the
    /// read fails with `NoLeader`.
    #[doc(hidden)]
    ConfirmedWithin(Duration),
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
    /// All leases, in the order of their expiry.
    Leases(Vec<LeaseId>),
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
            Self::Leases(leases) => size_of_val(&leases[..]),
            Self::ReadIndex(_) | Self::Lease(_) => 0,
        }
    }
}
