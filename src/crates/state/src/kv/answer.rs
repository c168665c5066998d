//! The answers to commands, and the reasons for refusals.
//!
//! Invariants:
//! - A refused command changes no key and no revision. It may count as activity of its session.
//! - The bytes in an answer belong to the state and are never slices of the command's buffer. An answer that
//!   is stored or waits for a slow client therefore pins no log or network buffer.

use std::fmt;

use bytes::Bytes;
use distribkv_base::ids::{Revision, SessionId};

/// A key with its entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct KeyValue {
    pub key: Bytes,
    pub value: Bytes,
    /// The revision that created it.
    pub create_revision: Revision,
    /// The revision that last changed it.
    pub mod_revision: Revision,
    /// The number of changes since the key's creation, starting at 1. A delete resets it.
    pub version: u64,
}

/// The result of an applied command.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Applied {
    /// The revision created by the write, or the shard's current one if nothing was written. A resend returns
    /// the original revision.
    pub revision: Revision,
    pub answer: Answer,
}

/// The answer to a command.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Answer {
    /// The answer to a Put.
    Put {
        /// Whether the condition held. Otherwise nothing was changed.
        succeeded: bool,
        /// The previous entry if it was requested, or the current one if the condition failed.
        previous: Option<KeyValue>,
        /// The key's version after the command; 0 if the key does not exist.
        version: u64,
    },
    /// The answer to an Append.
    Append {
        /// Whether the condition held. Otherwise nothing was changed.
        succeeded: bool,
        /// The length of the value after the command, in bytes.
        length: u64,
        /// The key's version after the command; 0 if the key does not exist.
        version: u64,
    },
    /// The answer to a Delete.
    Delete {
        /// Whether the condition held. Otherwise nothing was changed. Deleting a missing key succeeds.
        succeeded: bool,
        /// Whether the key existed.
        existed: bool,
        /// The deleted entry if it was requested, or the current one if the condition failed.
        previous: Option<KeyValue>,
    },
    /// The answer to a Txn.
    Txn {
        /// Whether all conditions held.
        succeeded: bool,
        /// One result for each operation of the executed branch.
        results: Vec<OperationResult>,
    },
    /// The answer to an OpenSession.
    SessionOpened {
        /// The new session.
        session: SessionId,
        /// The time after which an idle session ends, in milliseconds.
        ttl_ms: u64,
    },
    /// The answer to a KeepAlive.
    KeptAlive {
        /// As in [`Answer::SessionOpened`].
        ttl_ms: u64,
    },
    /// The answer to a CloseSession.
    SessionClosed,
    /// The answer to an Expire: the session has ended.
    Expired,
    /// The answer to an Expire: the session was used in the meantime and stays open.
    NotExpired,
    /// The answer to a batch of writes.
    #[doc(hidden)]
    Batch(WriteOutcomes),
    /// The answer to an Increment.
    #[doc(hidden)]
    Increment(Incremented),
    /// Whether a SetTtl or a Free has changed a key.
    #[doc(hidden)]
    Changed(bool),
}

impl Answer {
    /// The approximate size in bytes, for the limits of queues.
    #[must_use]
    pub fn weight(&self) -> usize {
        self.encoded_len()
    }
}

/// The result of one operation of a Txn.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum OperationResult {
    /// The result of a Get: `None` if the key does not exist.
    Get(Option<KeyValue>),
    /// The result of a Put.
    Put {
        /// The previous entry, if it was requested and existed.
        previous: Option<KeyValue>,
        /// The key's new version.
        version: u64,
    },
    /// The result of an Append.
    Append {
        /// The new length of the value, in bytes.
        length: u64,
        /// The key's new version.
        version: u64,
    },
    /// The result of a Delete.
    Delete {
        /// Whether the key existed.
        existed: bool,
        /// The deleted entry, if it was requested and existed.
        previous: Option<KeyValue>,
    },
}

/// The reason why a command or a query was refused. A refusal changes no key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Refusal {
    /// The session does not exist or has ended.
    SessionExpired,
    /// The client acknowledged this sequence, and its answer was dropped.
    SequenceForgotten,
    /// The sequence was used for a different request.
    SequenceReused,
    /// The sequence is too far above `acknowledged`, or the session's stored answers have too many bytes. The
    /// client must acknowledge answers first. This refusal is not stored, so the same request may succeed
    /// later.
    TooManyUnacknowledged,
    /// The stored answers of all sessions of the shard have too many bytes. This refusal is not stored
    /// either.
    TooManyAnswers,
    /// The shard has the maximum number of sessions.
    TooManySessions,
    /// A size or a count violates its limit.
    Limit {
        /// The violated limit.
        limit: LimitKind,
        /// The requested value.
        value: u64,
        /// The allowed maximum. For [`LimitKind::KeyEmpty`] and [`LimitKind::SessionTtlTooShort`] it is the
        /// minimum.
        bound: u64,
    },
    /// The request is invalid in itself. The command contradicts itself.
    Malformed(Malformed),
}

/// The limit that a command or a query violates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LimitKind {
    /// The key is empty.
    KeyEmpty,
    /// The length of a key.
    KeyBytes,
    /// The length of a value in the request.
    ValueBytes,
    /// The number of conditions in a Txn.
    TxnConditions,
    /// The number of operations in a branch of a Txn.
    TxnOperations,
    /// The encoded length of the command.
    CommandBytes,
    /// The ttl of a session is too short, in milliseconds.
    SessionTtlTooShort,
    /// The ttl of a session is too long, in milliseconds.
    SessionTtlTooLong,
    /// The length of a value after an Append. It is checked when the command is applied.
    AppendedBytes,
    /// The size of a Txn's answer. It is checked when the command is applied.
    AnswerBytes,
}

impl LimitKind {
    /// Whether the violation depends on the state. If so, the same request may succeed later.
    #[must_use]
    pub fn is_of_state(self) -> bool {
        match self {
            Self::AppendedBytes | Self::AnswerBytes => true,
            Self::KeyEmpty
            | Self::KeyBytes
            | Self::ValueBytes
            | Self::TxnConditions
            | Self::TxnOperations
            | Self::CommandBytes
            | Self::SessionTtlTooShort
            | Self::SessionTtlTooLong => false,
        }
    }
}

/// The way in which a request is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Malformed {
    /// The sequence is 0. Sequences start at 1.
    SequenceZero,
    /// The request acknowledges its own sequence or a later one.
    AcknowledgesItself,
    /// A branch of a Txn writes the same key twice.
    KeyWrittenTwice,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SessionExpired => write!(f, "the session has ended, or was never opened on this shard"),
            Self::SequenceForgotten => write!(f, "the sequence was acknowledged and its answer is gone"),
            Self::SequenceReused => write!(f, "the sequence was used for another request"),
            Self::TooManyUnacknowledged => write!(f, "the session has too many answers not yet acknowledged"),
            Self::TooManyAnswers => {
                write!(f, "the shard's sessions have too many answers not yet acknowledged")
            }
            Self::TooManySessions => write!(f, "the shard has as many sessions as it may have"),
            Self::Limit { limit, value, bound } => limit.describe(f, *value, *bound),
            Self::Malformed(Malformed::SequenceZero) => write!(f, "a request's sequence counts from 1"),
            Self::Malformed(Malformed::AcknowledgesItself) => {
                write!(f, "a request acknowledges sequences below its own alone")
            }
            Self::Malformed(Malformed::KeyWrittenTwice) => {
                write!(f, "a branch of a Txn writes a key at most once")
            }
        }
    }
}

impl std::error::Error for Refusal {}

impl LimitKind {
    /// Describes the violation with the value and the limit.
    fn describe(self, f: &mut fmt::Formatter<'_>, value: u64, bound: u64) -> fmt::Result {
        match self {
            Self::KeyEmpty => write!(f, "a key has at least {bound} byte"),
            Self::KeyBytes => write!(f, "a key of {value} bytes: at most {bound}"),
            Self::ValueBytes => write!(f, "a value of {value} bytes: at most {bound}"),
            Self::TxnConditions => write!(f, "a Txn of {value} conditions: at most {bound}"),
            Self::TxnOperations => write!(f, "a branch of {value} operations: at most {bound}"),
            Self::CommandBytes => write!(f, "a command of {value} bytes: at most {bound}"),
            Self::SessionTtlTooShort => write!(f, "a ttl of {value} ms: at least {bound}"),
            Self::SessionTtlTooLong => write!(f, "a ttl of {value} ms: at most {bound}"),
            Self::AppendedBytes => write!(f, "the value would have {value} bytes: at most {bound}"),
            Self::AnswerBytes => write!(f, "the answer would have {value} bytes: at most {bound}"),
        }
    }
}

/// The outcomes of the writes that ran.
#[derive(Clone, Debug, Default, Eq)]
pub struct WriteOutcomes {
    /// Short outcomes stay encoded, because a session stores them. So do all outcomes from a link or a table.
    pub(super) encoded: Bytes,
    /// Long ones share their values with the state. Each has the offset in `encoded` at which it belongs.
    pub(super) shared: Vec<(usize, Result<Applied, Refusal>)>,
}

/// The outcome of an Increment. Only a sum changes the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Incremented {
    Sum { value: i64, version: u64 },
    NotAnInteger,
    Overflow,
}
