//! Errors of the Clerk, classified by what the caller should do next.
//!
//! Invariants:
//! - Every variant except [`Error::CheckOutcome`] guarantees that a write was not and will not be executed.
//! - A read changes nothing, so it never ends in [`Error::CheckOutcome`].
//!
//! Errors contain no status or error types of the transport. The text of a node is for people. Programs
//! use [`Error::kind`].

use std::fmt;
use std::sync::Arc;

use distribkv_base::sentences;
use tonic::Code;

/// Why a call failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// Not executed: no node could execute it in time. Try again later.
    TryAgain {
        /// The last failed attempt, if there was one.
        last: Option<FailedAttempt>,
    },
    /// Not executed: the cluster, a session or this Clerk has reached a load limit. Send fewer requests.
    SlowDown {
        /// The last failed attempt. `None` means that this Clerk has too many calls in progress.
        last: Option<FailedAttempt>,
    },
    /// Not executed: the disks of the shard's nodes are full. Free space, then try again.
    FreeSpace {
        /// The refusal.
        last: FailedAttempt,
    },
    /// Not executed: the request is invalid and would fail again. Change it.
    ChangeRequest {
        /// The refusal, with the reason.
        last: FailedAttempt,
    },
    /// The write may have been executed, or may be executed later. Read the key to find out.
    CheckOutcome {
        /// The last failed attempt, if there was one.
        last: Option<FailedAttempt>,
    },
    /// Not executed: this Clerk was closed. Connect a new one.
    Reconnect,
}

/// The cause of an [`Error`], in more detail than its variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// No node could execute the call in time.
    Unavailable,
    /// The cluster or this Clerk has too much load.
    Overloaded,
    /// The disk is full, or the quota is reached.
    NoSpace,
    /// The credentials are missing or wrong.
    Unauthenticated,
    /// The user lacks a permission.
    PermissionDenied,
    /// A size, a count or a time to live exceeds its limit, or an increment would overflow.
    LimitExceeded,
    /// The keys of a transaction belong to several shards.
    CrossShard,
    /// The request is invalid in another way.
    InvalidRequest,
    /// The write may have been executed, or may be executed later.
    OutcomeUnknown,
    /// This Clerk was closed.
    Closed,
    /// The value of an incremented key is not a 64-bit integer in decimal.
    NotAnInteger,
    /// Expiry and increments need a cluster whose upgrade is finalized. A proxy that lacks the route of a
    /// method causes this error too.
    NotFinalized,
}

/// The detail of a call that needs ShardBatch, if its node lacks that.
#[doc(hidden)]
pub const NOT_FINALIZED: &str =
    "the cluster is not finalized (see `kvctl cluster finalize`), or a proxy does not pass ShardBatch";

/// The start of the detail for any other method that an address does not serve.
pub(crate) const NOT_SERVED: &str = "a method is not served";

/// The start of the detail for UNAUTHENTICATED with an unknown sentence.
const NOT_AUTHENTICATED: &str = "not authenticated";

/// How the details of refusals begin. No released type has a field for their kind.
const KIND_TEXTS: [(&str, ErrorKind); 14] = [
    (sentences::PERMISSION_DENIED, ErrorKind::PermissionDenied),
    (NOT_AUTHENTICATED, ErrorKind::Unauthenticated),
    (sentences::WHOLE_CLUSTER, ErrorKind::PermissionDenied),
    (sentences::ACCESS_CONTROL_ON, ErrorKind::Unauthenticated),
    (sentences::INVALID_TOKEN, ErrorKind::Unauthenticated),
    (sentences::WRONG_PASSWORD, ErrorKind::Unauthenticated),
    (sentences::ETCD_WRONG_PASSWORD, ErrorKind::Unauthenticated),
    (sentences::ETCD_INVALID_TOKEN, ErrorKind::Unauthenticated),
    (sentences::ETCD_USER_EMPTY, ErrorKind::Unauthenticated),
    (sentences::REQUEST_TOO_LARGE, ErrorKind::LimitExceeded),
    (sentences::TOO_MANY_OPERATIONS, ErrorKind::LimitExceeded),
    (sentences::NOT_AN_INTEGER, ErrorKind::NotAnInteger),
    (NOT_SERVED, ErrorKind::NotFinalized),
    (NOT_FINALIZED, ErrorKind::NotFinalized),
];

impl ErrorKind {
    fn of_detail(detail: &str) -> Self {
        let text = detail.strip_prefix("etcdserver: ").unwrap_or(detail);
        KIND_TEXTS
            .iter()
            .find(|(start, _)| text.starts_with(start))
            .map_or(Self::InvalidRequest, |(_, kind)| *kind)
    }

    /// Makes the detail of a refusal with this status code show its kind.
    pub(crate) fn label(code: Code, detail: String) -> String {
        let (start, kind) = match code {
            Code::PermissionDenied => (sentences::PERMISSION_DENIED, Self::PermissionDenied),
            Code::Unauthenticated => (NOT_AUTHENTICATED, Self::Unauthenticated),
            _ => return detail,
        };
        if Self::of_detail(&detail) == kind { detail } else { format!("{start}: {detail}") }
    }
}

impl Error {
    /// The cause, for programs.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::TryAgain { .. } => ErrorKind::Unavailable,
            Self::SlowDown { .. } => ErrorKind::Overloaded,
            Self::FreeSpace { .. } => ErrorKind::NoSpace,
            Self::ChangeRequest { last } => match last.cause {
                Cause::Refused(Reason::Limit) => ErrorKind::LimitExceeded,
                Cause::Refused(Reason::CrossShard) => ErrorKind::CrossShard,
                _ => ErrorKind::of_detail(&last.detail),
            },
            Self::CheckOutcome { .. } => ErrorKind::OutcomeUnknown,
            Self::Reconnect => ErrorKind::Closed,
        }
    }

    /// Whether an outage or an overload is its cause.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self.kind(), ErrorKind::Unavailable | ErrorKind::Overloaded | ErrorKind::OutcomeUnknown)
    }

    /// Whether it is certain that the write was not and will not be executed.
    #[must_use]
    pub fn is_not_executed(&self) -> bool {
        match self {
            Self::TryAgain { .. }
            | Self::SlowDown { .. }
            | Self::FreeSpace { .. }
            | Self::ChangeRequest { .. }
            | Self::Reconnect => true,
            Self::CheckOutcome { .. } => false,
        }
    }

    /// Whether the requested revision of an etcd keyspace is compacted.
    #[must_use]
    pub fn is_compacted(&self) -> bool {
        self.has_detail("required revision has been compacted")
    }

    /// Whether the server lacks the method, as an earlier version does.
    #[must_use]
    pub fn is_unknown_call(&self) -> bool {
        self.has_detail("unknown method") || self.has_detail("unknown service")
    }

    /// Whether the etcd API needs a user, and the call had none.
    #[doc(hidden)]
    #[must_use]
    pub fn is_login_missing(&self) -> bool {
        self.has_detail(sentences::ETCD_USER_EMPTY)
    }

    /// Whether the etcd API has refused the user or the password. That proves that access control is on.
    #[doc(hidden)]
    #[must_use]
    pub fn is_user_refused(&self) -> bool {
        let texts = [sentences::PERMISSION_DENIED, sentences::ETCD_WRONG_PASSWORD];
        self.is_login_missing() || texts.iter().any(|text| self.has_detail(text))
    }

    /// Whether a call on the whole cluster was made at the endpoint of a created keyspace.
    #[doc(hidden)]
    #[must_use]
    pub fn is_for_whole_cluster(&self) -> bool {
        self.has_detail(sentences::WHOLE_CLUSTER)
    }

    /// Whether a learner of etcd has refused a call that only voters serve.
    #[doc(hidden)]
    #[must_use]
    pub fn is_from_learner(&self) -> bool {
        self.has_detail("for learner")
    }

    /// Whether a user of a keyspace would have the name of an operator.
    #[doc(hidden)]
    #[must_use]
    pub fn is_name_of_operator(&self) -> bool {
        self.has_detail("cannot share a name")
    }

    /// Whether a gRPC message exceeds the limit of its receiver.
    #[doc(hidden)]
    #[must_use]
    pub fn is_message_too_large(&self) -> bool {
        self.has_detail("message larger than max")
    }

    /// Whether the connection has failed without a known cause, as plain text does at a port with TLS.
    #[doc(hidden)]
    #[must_use]
    pub fn is_transport_error(&self) -> bool {
        self.last().is_some_and(|last| last.detail.ends_with("transport error"))
    }

    /// etcd and released nodes report some causes only as text.
    fn has_detail(&self, text: &str) -> bool {
        self.last().is_some_and(|last| last.detail.contains(text))
    }

    /// The last failed attempt, if known.
    #[must_use]
    pub fn last(&self) -> Option<&FailedAttempt> {
        match self {
            Self::TryAgain { last } | Self::SlowDown { last } | Self::CheckOutcome { last } => last.as_ref(),
            Self::FreeSpace { last } | Self::ChangeRequest { last } => Some(last),
            Self::Reconnect => None,
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.kind() == ErrorKind::NotFinalized && self.has_detail(NOT_FINALIZED) {
            return f.write_str(
                "not executed: times to live and increments need a finalized cluster. Upgrade all nodes, and \
                 run `kvctl cluster finalize`. A proxy must pass KV.ShardBatch",
            );
        }
        f.write_str(match self {
            Self::TryAgain { .. } => "not executed, no node could execute it in time; try again later",
            Self::SlowDown { .. } => "not executed, too much load; try again with less at a time",
            Self::FreeSpace { .. } => {
                "not executed, the disk is full or the quota is reached; make room and try again"
            }
            Self::ChangeRequest { .. } if self.kind() == ErrorKind::NotFinalized => "not executed",
            Self::ChangeRequest { .. } => "not executed, the request was refused; change it",
            Self::CheckOutcome { .. } => "the outcome is not known; read the key to find out",
            Self::Reconnect => "not executed, the client was closed; connect a new one",
        })?;
        match self.last() {
            Some(last) => write!(f, " ({last})"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for Error {}

/// A failed attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedAttempt {
    /// The address of the node.
    pub address: Arc<str>,
    /// The kind of failure.
    pub cause: Cause,
    /// The message of the node or the transport, for people. May be empty.
    pub detail: String,
}

#[doc(hidden)]
pub use self::FailedAttempt as Setback;

impl fmt::Display for FailedAttempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.cause {
            Cause::Refused(reason) => write!(f, "{} refused: {reason}", self.address)?,
            Cause::Unreached => write!(f, "{} could not be reached", self.address)?,
            Cause::Unanswered => write!(f, "{} gave no answer", self.address)?,
        }
        if self.detail.is_empty() {
            return Ok(());
        }
        write!(f, ": {}", self.detail)
    }
}

/// How an attempt failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The node reported that it did not execute the attempt.
    Refused(Reason),
    /// The request was not sent, because no connection could be made.
    Unreached,
    /// The request was sent, and it is unknown whether it was executed.
    Unanswered,
}

/// Why a node refused an attempt without executing it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The node does not lead the shard.
    NotLeader,
    /// No leader of the shard was found in time.
    NoLeader,
    /// Unavailable, for a reason that this client version does not know.
    Unavailable,
    /// The replica is damaged and waits for repair.
    Damaged,
    /// The node is shutting down.
    ShuttingDown,
    /// A queue, a session's window or its stored answers are full.
    Overloaded,
    /// The disk is full, and only requests that do not grow the data are accepted.
    DiskFull,
    /// The session has expired, or was never opened on this shard.
    SessionExpired,
    /// The client has acknowledged the sequence, and its stored answer is deleted.
    SequenceForgotten,
    /// The sequence was used for another request.
    SequenceReused,
    /// A size or a count exceeds its limit.
    Limit,
    /// The keys belong to several shards.
    CrossShard,
    /// The request is invalid in another way, or access control refused it; see [`Error::kind`].
    Invalid,
}

/// How the client reacts to a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reaction {
    /// Retry, preferably on another node.
    RetryElsewhere,
    /// Retry on the same node after a delay.
    RetryLater,
    /// Return [`Error::FreeSpace`].
    FreeSpace,
    /// Retry in a new session.
    NewSession,
    /// Return [`Error::CheckOutcome`]: the write may have been executed.
    OutcomeUnknown,
    /// Return [`Error::ChangeRequest`]: a retry would be refused as well.
    ChangeRequest,
}

impl Reason {
    /// The reaction to a refusal with this reason.
    pub(crate) fn reaction(self) -> Reaction {
        match self {
            Self::NotLeader | Self::NoLeader | Self::Unavailable | Self::Damaged | Self::ShuttingDown => {
                Reaction::RetryElsewhere
            }
            Self::Overloaded => Reaction::RetryLater,
            Self::DiskFull => Reaction::FreeSpace,
            Self::SessionExpired => Reaction::NewSession,
            // The node has an answer for this sequence, so an earlier attempt must have been executed.
            Self::SequenceForgotten => Reaction::OutcomeUnknown,
            Self::SequenceReused | Self::Limit | Self::CrossShard | Self::Invalid => Reaction::ChangeRequest,
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotLeader => "not the leader",
            Self::NoLeader => "no leader",
            Self::Unavailable => "unavailable",
            Self::Damaged => "damaged",
            Self::ShuttingDown => "shutting down",
            Self::Overloaded => "overloaded",
            Self::DiskFull => "disk full",
            Self::SessionExpired => "session expired",
            Self::SequenceForgotten => "sequence forgotten",
            Self::SequenceReused => "sequence reused",
            Self::Limit => "over a limit",
            Self::CrossShard => "keys of several shards",
            Self::Invalid => "invalid",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failed_attempt(cause: Cause, detail: &str) -> FailedAttempt {
        FailedAttempt { address: "n1:1".into(), cause, detail: detail.to_owned() }
    }

    #[test]
    fn only_check_outcome_leaves_the_outcome_open() {
        let last = || failed_attempt(Cause::Refused(Reason::DiskFull), "");
        let ends = [
            (Error::TryAgain { last: None }, true),
            (Error::SlowDown { last: Some(last()) }, true),
            (Error::FreeSpace { last: last() }, true),
            (Error::ChangeRequest { last: last() }, true),
            (Error::Reconnect, true),
            (Error::CheckOutcome { last: Some(last()) }, false),
        ];
        for (error, is_not_executed) in ends {
            assert_eq!(error.is_not_executed(), is_not_executed, "{error}");
            let text = error.to_string();
            assert_eq!(text.starts_with("not executed"), is_not_executed, "{text}");
            let names_last = text.ends_with(" (n1:1 refused: disk full)");
            assert_eq!(names_last, error.last().is_some(), "{text}");
        }
    }

    #[test]
    fn the_released_sentences_keep_their_texts_and_kinds() {
        let released = [
            ("permission denied", ErrorKind::PermissionDenied),
            ("not authenticated", ErrorKind::Unauthenticated),
            ("this call concerns the whole cluster", ErrorKind::PermissionDenied),
            ("access control is on", ErrorKind::Unauthenticated),
            ("the token is invalid", ErrorKind::Unauthenticated),
            ("wrong user name or password", ErrorKind::Unauthenticated),
            ("authentication failed", ErrorKind::Unauthenticated),
            ("invalid auth token", ErrorKind::Unauthenticated),
            ("user name is empty", ErrorKind::Unauthenticated),
            ("request is too large", ErrorKind::LimitExceeded),
            ("too many operations", ErrorKind::LimitExceeded),
            ("the value is not an integer", ErrorKind::NotAnInteger),
            ("a method is not served", ErrorKind::NotFinalized),
            (
                "the cluster is not finalized (see `kvctl cluster finalize`), or a proxy does not pass \
                 ShardBatch",
                ErrorKind::NotFinalized,
            ),
        ];
        assert_eq!(KIND_TEXTS, released);
        for (start, kind) in released {
            for detail in [format!("{start}: more"), format!("etcdserver: {start}")] {
                let last = failed_attempt(Cause::Refused(Reason::Invalid), &detail);
                assert_eq!(Error::ChangeRequest { last }.kind(), kind, "{detail}");
            }
        }
    }

    #[test]
    fn a_failed_attempt_names_the_node_and_the_cause() {
        let text = |cause, detail| failed_attempt(cause, detail).to_string();
        assert_eq!(text(Cause::Unreached, "refused"), "n1:1 could not be reached: refused");
        assert_eq!(text(Cause::Unanswered, ""), "n1:1 gave no answer");
        assert_eq!(text(Cause::Refused(Reason::Limit), "a key"), "n1:1 refused: over a limit: a key");
    }
}
