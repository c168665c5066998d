//! Recorded operations, and their way to the checker.

use std::sync::Arc;

pub type KeyName = Arc<[u8]>;

/// A recorded operation on a sampled key.
#[derive(Clone, Debug)]
pub struct Event {
    pub key: KeyName,
    pub request: Request,
    /// Time just before the request was sent.
    pub sent_ns: u64,
    /// Time at which the answer was received, or [`NEVER_NS`] if there was none.
    pub ended_ns: u64,
    pub outcome: Outcome,
}

impl Event {
    /// Whether it returned the state of the key without changing it.
    pub fn is_read(&self) -> bool {
        matches!(
            (&self.outcome, self.request),
            (Outcome::Observed { .. }, _) | (Outcome::Counted { .. }, Request::Get)
        )
    }

    /// The revision that it created, or at which it was served.
    pub fn position(&self) -> Option<Position> {
        match self.outcome {
            Outcome::Wrote { at, .. }
            | Outcome::Deleted { at }
            | Outcome::Observed { at, .. }
            | Outcome::Counted { at, .. } => Some(at),
            Outcome::Unknown | Outcome::NotExecuted => None,
        }
    }

    /// Its sort key in its shard's order; 0 without a position.
    pub fn order(&self) -> u64 {
        self.position().map_or(0, |at| order_of(at.revision, !self.is_read()))
    }

    /// The time of its answer, or of its sending if it has no position.
    pub fn known_ns(&self) -> u64 {
        if self.position().is_some() { self.ended_ns } else { self.sent_ns }
    }

    /// The mark of the value that it writes.
    pub fn mark(&self) -> Option<u64> {
        self.request.piece().map(|piece| piece.mark)
    }
}

/// The sort key in a shard's order: reads at a revision come after the write that created it.
pub fn order_of(revision: u64, is_write: bool) -> u64 {
    revision.saturating_mul(2).saturating_add(u64::from(!is_write))
}

/// `ended_ns` of an operation without an answer.
pub const NEVER_NS: u64 = u64::MAX;

/// The request of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// Reads the value.
    Get,
    /// Sets the value.
    Put(Piece),
    /// Appends to the value.
    Append(Piece),
    /// Deletes the key.
    Delete,
    /// Compare-and-swap: sets the value if the key has this revision; 0: if the key does not exist.
    Cas(Piece, u64),
    /// Adds 1 to a counter.
    Increment,
}

/// The bytes that one write sets or appends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Piece {
    pub mark: u64,
    /// Length in bytes.
    pub size: u32,
    /// CRC-32 of the bytes, mark included.
    pub crc: u32,
}

/// The outcome of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Unknown: it may have been executed, may be executed later, or never.
    Unknown,
    /// It was not executed and never will be.
    NotExecuted,
    /// It wrote a value.
    Wrote {
        /// The revision that it created.
        at: Position,
        /// The key's new version; 0: not reported.
        version: u64,
        /// Length of the new value; 0: not reported.
        length: u64,
    },
    /// It deleted the key.
    Deleted {
        /// The revision that it created.
        at: Position,
    },
    /// It changed nothing and returned the state of the key: a read, a delete of a missing key, or a
    /// compare-and-swap whose condition failed.
    Observed {
        /// The revision at which it was served.
        at: Position,
        /// The value; `None`: the key did not exist.
        value: Option<ObservedValue>,
    },
    /// It incremented or read a counter.
    Counted {
        /// The revision that it created, or at which it was served.
        at: Position,
        /// A missing key counts as 0; `None`: the value is not an integer.
        sum: Option<i64>,
    },
}

/// A revision of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// The shard; etcd counts as one shard.
    pub shard: u32,
    pub revision: u64,
}

/// A value that an operation returned.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ObservedValue {
    /// The revision of the write that produced it.
    pub mod_revision: u64,
    /// The revision at which the key was created.
    pub create_revision: u64,
    /// The key's version.
    pub version: u64,
    /// Length in bytes.
    pub length: u32,
    /// CRC-32 of the value.
    pub crc: u32,
    /// The last piece that starts with a mark of this run.
    pub last: Option<Tail>,
}

/// The last marked piece of a value, to the end of the value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tail {
    pub mark: u64,
    /// Offset of the mark in the value.
    pub offset: u32,
    /// CRC-32 of the bytes from `offset` to the end.
    pub crc: u32,
}

impl Request {
    /// The written piece, if the request writes one.
    pub fn piece(&self) -> Option<&Piece> {
        match self {
            Self::Put(piece) | Self::Append(piece) | Self::Cas(piece, _) => Some(piece),
            Self::Get | Self::Delete | Self::Increment => None,
        }
    }

    /// The name of the operation in reports.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Put(_) => "put",
            Self::Append(_) => "append",
            Self::Delete => "delete",
            Self::Cas(..) => "cas",
            Self::Increment => "increment",
        }
    }
}

/// The operations of one thread since its previous handover.
#[derive(Debug, Default)]
pub struct Handover {
    /// Every operation that was sent before this time is in this handover, or ended in an earlier one.
    pub at_ns: u64,
    pub ended: Vec<Event>,
    /// The calls that await their answer, with an unknown outcome.
    pub in_flight: Vec<Event>,
    /// Number of started operations, sampled or not. A read-modify-write counts as two.
    pub started: u64,
}
