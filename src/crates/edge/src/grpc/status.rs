//! The statuses of failed calls: the gRPC status code, and the details in an `Error` message.
//!
//! ```text
//! failure                                    code                 reason               executed?
//! ──────────────────────────────────────────────────────────────────────────────────────────────────────
//! NotProposed                                UNAVAILABLE          NOT_LEADER           no
//! NoLeader                                   UNAVAILABLE          NO_LEADER            no
//! ShuttingDown                               UNAVAILABLE          SHUTTING_DOWN        no
//! Damaged                                    UNAVAILABLE          DAMAGED              no
//! DeadlineExceeded                           DEADLINE_EXCEEDED    OUTCOME_UNKNOWN      unknown
//! OutcomeUnknown                             UNKNOWN              OUTCOME_UNKNOWN      unknown
//! Overloaded                                 RESOURCE_EXHAUSTED   OVERLOADED           no
//! DiskFull, QuorumDiskFull                   RESOURCE_EXHAUSTED   DISK_FULL            no
//! TransferFailed                             FAILED_PRECONDITION  (none)               not transferred
//! Refused: SessionExpired                    FAILED_PRECONDITION  SESSION_EXPIRED      not this attempt
//! Refused: SequenceForgotten                 FAILED_PRECONDITION  SEQUENCE_FORGOTTEN   not this attempt
//! Refused: SequenceReused                    FAILED_PRECONDITION  SEQUENCE_REUSED      not this attempt
//! Refused: TooMany…                          RESOURCE_EXHAUSTED   OVERLOADED           not this attempt
//! Refused: Limit, depends on the state       FAILED_PRECONDITION  LIMIT                no
//! Refused: Limit, of the request             INVALID_ARGUMENT     LIMIT                no
//! Refused: Malformed                         INVALID_ARGUMENT     (none)               no
//!
//! created by the edge
//! keys of several shards                     INVALID_ARGUMENT     CROSS_SHARD          no
//! message or headers exceed a limit          INVALID_ARGUMENT     LIMIT                no
//! bytes in flight exceed a limit             RESOURCE_EXHAUSTED   OVERLOADED           no
//! no room for the answer to a large read     DEADLINE_EXCEEDED    OUTCOME_UNKNOWN      (changes nothing)
//! unknown method, compression, cardinality   UNIMPLEMENTED        (none)               no
//! session of a shard that does not exist     FAILED_PRECONDITION  SESSION_EXPIRED      no
//! backup of a replica that is behind         UNAVAILABLE          (none)               no
//! tables not written in time                 DEADLINE_EXCEEDED    OUTCOME_UNKNOWN      may still complete
//! answer not accepted by the client          DEADLINE_EXCEEDED    OUTCOME_UNKNOWN      unknown
//! ```
//!
//! Invariants:
//! - Every failure that is created here has an [`Error`](v1::Error), so that clients can tell it from a
//!   proxy's.
//! - UNAVAILABLE is only used for requests that were certainly not executed.
//! - A message never exceeds `MESSAGE_BYTES_MAX`, even if it quotes a client's input.

use std::fmt;
use std::time::Duration;

use distribkv_client::wire::v1::{self, Reason};
use distribkv_shard::route::call::{Failure, FailureKind};
use distribkv_state::kv::Refusal;

/// The most bytes of a status message. Longer ones are truncated.
pub(crate) const MESSAGE_BYTES_MAX: usize = 1024;
/// The most bytes of a client's text that a message quotes.
const QUOTED_BYTES_MAX: usize = 128;

/// The start of a client's text in quotes, for a message. Escaping all of it would take six times its size.
pub(crate) fn quoted(text: &str) -> String {
    let start = &text[..text.floor_char_boundary(QUOTED_BYTES_MAX)];
    format!("{start:?}{}", if start.len() < text.len() { "..." } else { "" })
}

/// The gRPC status codes that are in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    /// The client has cancelled everything that the call served.
    Cancelled = 1,
    /// The outcome is unknown.
    Unknown = 2,
    /// The request is invalid in any state.
    InvalidArgument = 3,
    /// The deadline passed. The outcome is unknown.
    DeadlineExceeded = 4,
    /// The requested object does not exist.
    NotFound = 5,
    /// The user lacks a permission.
    PermissionDenied = 7,
    /// A resource limit is reached.
    ResourceExhausted = 8,
    /// The request is invalid in the current state.
    FailedPrecondition = 9,
    /// A revision or a number is outside the valid range.
    OutOfRange = 11,
    /// The method, or this form of it, does not exist.
    Unimplemented = 12,
    /// An internal error.
    Internal = 13,
    /// The request was not executed. The client may retry it.
    Unavailable = 14,
    /// The credentials are missing or invalid.
    Unauthenticated = 16,
}

impl Code {
    /// The decimal number, as sent in `grpc-status`.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Cancelled => "1",
            Self::Unknown => "2",
            Self::InvalidArgument => "3",
            Self::DeadlineExceeded => "4",
            Self::NotFound => "5",
            Self::PermissionDenied => "7",
            Self::ResourceExhausted => "8",
            Self::FailedPrecondition => "9",
            Self::OutOfRange => "11",
            Self::Unimplemented => "12",
            Self::Internal => "13",
            Self::Unavailable => "14",
            Self::Unauthenticated => "16",
        }
    }
}

/// The status of a failed call.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("{code:?}: {}", .error.message)]
pub struct Status {
    code: Code,
    error: v1::Error,
}

impl Status {
    /// Creates a status. Use [`Reason::Unspecified`] if the code is sufficient.
    #[must_use]
    pub fn new(code: Code, reason: Reason, message: impl Into<String>) -> Self {
        let mut message = message.into();
        // The message may quote input of any size, but answer headers have a size limit.
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        message.shrink_to(MESSAGE_BYTES_MAX);
        let error =
            v1::Error { code: code as i32, message, reason: reason as i32, leader: 0, retry_after_ms: 0 };
        Self { code, error }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(Code::InvalidArgument, Reason::Unspecified, message)
    }

    /// A size or count in the request exceeds its limit.
    pub(crate) fn limit(what: &str, value: impl fmt::Display, bound: impl fmt::Display) -> Self {
        Self::new(Code::InvalidArgument, Reason::Limit, format!("{what} of {value}: at most {bound}"))
    }

    /// An unknown or unsupported method.
    pub(crate) fn unimplemented(message: impl Into<String>) -> Self {
        Self::new(Code::Unimplemented, Reason::Unspecified, message)
    }

    /// A limit of this node is reached.
    pub(crate) fn overloaded(message: impl Into<String>) -> Self {
        Self::new(Code::ResourceExhausted, Reason::Overloaded, message)
    }

    /// The limit of bytes in flight is reached.
    pub(crate) fn too_many_bytes_in_flight() -> Self {
        Self::overloaded("too many bytes in flight on this connection or core; try again later")
    }

    pub(crate) fn shutting_down() -> Self {
        Self::of_failure(&Failure::of(FailureKind::ShuttingDown))
    }

    /// The deadline passed while the edge waited.
    pub(crate) fn deadline_exceeded() -> Self {
        Self::of_failure(&Failure::of(FailureKind::DeadlineExceeded))
    }

    /// The client has accepted no part of the answer for this time.
    pub(crate) fn stalled(timeout: Duration) -> Self {
        let text = format!("the client accepted no data of the answer for {timeout:?}");
        Self::new(Code::DeadlineExceeded, Reason::OutcomeUnknown, text)
    }

    pub(crate) fn displaced() -> Self {
        let text = "the client read the answer too slowly while other calls waited for its memory";
        Self::new(Code::DeadlineExceeded, Reason::OutcomeUnknown, text)
    }

    /// There was no room for a long answer until the deadline.
    pub(crate) fn no_room_for_answer() -> Self {
        let text = "no room for the answer, because the client did not read its other answers in time";
        Self::new(Code::DeadlineExceeded, Reason::OutcomeUnknown, text)
    }

    /// Converts a failure, as listed in the module's table.
    #[must_use]
    pub fn of_failure(failure: &Failure) -> Self {
        let mut status = Self::of_kind(failure.kind);
        status.error.leader = failure.leader.map_or(0, |node| node.0);
        let millis = failure.retry_after.map_or(0, |wait| wait.as_millis());
        status.error.retry_after_ms = u64::try_from(millis).unwrap_or(u64::MAX);
        status
    }

    fn of_kind(kind: FailureKind) -> Self {
        let (code, reason, message) = match kind {
            FailureKind::NotProposed => {
                (Code::Unavailable, Reason::NotLeader, "this replica is not the shard's leader")
            }
            FailureKind::NoLeader => (Code::Unavailable, Reason::NoLeader, "the shard has no leader"),
            FailureKind::ShuttingDown => {
                (Code::Unavailable, Reason::ShuttingDown, "the node is shutting down")
            }
            FailureKind::Damaged => {
                (Code::Unavailable, Reason::Damaged, "this replica is getting its data from the other nodes")
            }
            FailureKind::DeadlineExceeded => (
                Code::DeadlineExceeded,
                Reason::OutcomeUnknown,
                "the deadline passed; the request may still be applied",
            ),
            FailureKind::OutcomeUnknown => (
                Code::Unknown,
                Reason::OutcomeUnknown,
                "the connection for the answer was lost; the request may still be applied",
            ),
            FailureKind::Overloaded => {
                (Code::ResourceExhausted, Reason::Overloaded, "the node is overloaded; try again later")
            }
            FailureKind::TransferFailed => {
                (Code::FailedPrecondition, Reason::Unspecified, "leadership was not transferred")
            }
            FailureKind::QuorumDiskFull => (
                Code::ResourceExhausted,
                Reason::DiskFull,
                "disk full: too few of the shard's nodes are running with free disk space to form a quorum; \
                 delete keys, free disk space, or start the stopped nodes",
            ),
            FailureKind::DiskFull { free, needed } => return Self::disk_full(free, needed),
            FailureKind::Refused(refusal) => return Self::of_refusal(&refusal),
        };
        Self::new(code, reason, message)
    }

    fn disk_full(free: u64, needed: u64) -> Self {
        let message = if free < needed {
            format!(
                "disk full on the shard's leader: {free} bytes are free, {needed} must be free to accept \
                 this request; free disk space or delete keys"
            )
        } else {
            format!(
                "disk full on the shard's leader, although {free} bytes are free: unless space was just \
                 freed, a quota, a file size limit, a lack of inodes or full storage below the file system \
                 prevents a new segment or table"
            )
        };
        Self::new(Code::ResourceExhausted, Reason::DiskFull, message)
    }

    /// Converts a refusal of the state machine, as listed in the module's table.
    #[must_use]
    pub fn of_refusal(refusal: &Refusal) -> Self {
        let (code, reason) = match refusal {
            Refusal::SessionExpired => (Code::FailedPrecondition, Reason::SessionExpired),
            Refusal::SequenceForgotten => (Code::FailedPrecondition, Reason::SequenceForgotten),
            Refusal::SequenceReused => (Code::FailedPrecondition, Reason::SequenceReused),
            Refusal::TooManyUnacknowledged | Refusal::TooManyAnswers | Refusal::TooManySessions => {
                (Code::ResourceExhausted, Reason::Overloaded)
            }
            Refusal::Limit { limit, .. } if limit.is_of_state() => (Code::FailedPrecondition, Reason::Limit),
            Refusal::Limit { .. } => (Code::InvalidArgument, Reason::Limit),
            Refusal::Malformed(_) => (Code::InvalidArgument, Reason::Unspecified),
        };
        Self::new(code, reason, refusal.to_string())
    }

    /// The gRPC status code.
    #[must_use]
    pub fn code(&self) -> Code {
        self.code
    }

    /// The details. They are sent in a trailer, or in a Pipeline as the outcome of an operation.
    #[must_use]
    pub fn error(&self) -> &v1::Error {
        &self.error
    }

    /// Like [`Self::error`], by value.
    #[must_use]
    pub fn into_error(self) -> v1::Error {
        self.error
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use distribkv_base::ids::NodeId;
    use distribkv_state::kv::{LimitKind, Malformed};

    use super::*;

    #[test]
    fn codes_match_their_text() {
        let codes = [
            Code::Unknown,
            Code::InvalidArgument,
            Code::DeadlineExceeded,
            Code::NotFound,
            Code::PermissionDenied,
            Code::ResourceExhausted,
            Code::FailedPrecondition,
            Code::OutOfRange,
            Code::Unimplemented,
            Code::Internal,
            Code::Unavailable,
            Code::Unauthenticated,
        ];
        for code in codes {
            assert_eq!(code.as_str(), (code as i32).to_string());
        }
    }

    #[test]
    fn unknown_outcomes_are_not_unavailable() {
        let may_be_applied = [FailureKind::DeadlineExceeded, FailureKind::OutcomeUnknown];
        for kind in may_be_applied {
            let status = Status::of_failure(&Failure::of(kind));
            assert_ne!(status.code(), Code::Unavailable, "{kind:?}");
            assert_eq!(status.error().reason(), Reason::OutcomeUnknown, "{kind:?}");
        }
    }

    #[test]
    fn a_failure_has_the_leader_and_retry_delay() {
        let failure = Failure {
            kind: FailureKind::NotProposed,
            leader: Some(NodeId(3)),
            retry_after: Some(Duration::from_millis(70)),
        };
        let error = Status::of_failure(&failure).into_error();
        assert_eq!((error.code, error.leader, error.retry_after_ms), (14, 3, 70));
        assert_eq!(error.reason(), Reason::NotLeader);
    }

    #[test]
    fn a_full_disk_is_reported_with_sizes() {
        let status = Status::of_failure(&Failure::of(FailureKind::DiskFull { free: 70, needed: 900 }));
        assert_eq!((status.code(), status.error().reason()), (Code::ResourceExhausted, Reason::DiskFull));
        let message = &status.error().message;
        assert!(message.contains("70 bytes are free") && message.contains("900 must be free"), "{message}");
        let status = Status::of_failure(&Failure::of(FailureKind::DiskFull { free: 950, needed: 900 }));
        let message = &status.error().message;
        assert!(message.contains("file size limit") && !message.contains("900"), "{message}");
    }

    #[test]
    fn refusals_of_the_state_machine() {
        let limit = |limit| Refusal::Limit { limit, value: 9, bound: 8 };
        let expected = [
            (Refusal::SessionExpired, Code::FailedPrecondition, Reason::SessionExpired),
            (Refusal::TooManySessions, Code::ResourceExhausted, Reason::Overloaded),
            (limit(LimitKind::AppendedBytes), Code::FailedPrecondition, Reason::Limit),
            (limit(LimitKind::KeyBytes), Code::InvalidArgument, Reason::Limit),
            (Refusal::Malformed(Malformed::SequenceZero), Code::InvalidArgument, Reason::Unspecified),
        ];
        for (refusal, code, reason) in expected {
            let status = Status::of_refusal(&refusal);
            assert_eq!((status.code(), status.error().reason()), (code, reason), "{refusal:?}");
        }
    }
}
