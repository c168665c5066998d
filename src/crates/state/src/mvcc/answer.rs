//! The results of commands and queries. They are plain data.

use bytes::Bytes;
use distribkv_base::ids::Revision;

use super::mirror::MirrorStatus;
pub use super::request::KeyValue;
use super::request::{Alarm, LeaseId, Position};
use crate::engine::table::ValueRef;

/// The result of a command or a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The result of a Put, DeleteRange, Range or Txn.
    Op(OpResult),
    /// A Grant, Revoke, Compact or check of leases succeeded.
    Done,
    /// The alarm that a command raised or cleared. `None`: there was none to clear.
    Alarm(Option<Alarm>),
    /// A page of the history.
    Events(Events),
    /// The keys of a lease.
    LeaseKeys(Vec<Bytes>),
    /// All leases.
    Leases(Vec<LeaseId>),
    /// All leases, with their times to live in seconds.
    Grants(Vec<(LeaseId, u64)>),
    /// Keys, each with its value or with a reference to it. Empty after the last key.
    #[doc(hidden)]
    Stored(Vec<(KeyValue, Option<ValueRef>)>),
    /// The values of such references.
    #[doc(hidden)]
    Values(Vec<Bytes>),
    #[doc(hidden)]
    Mirror(Box<MirrorStatus>),
    /// The hash of the history.
    Hash {
        /// The hash. It is equal on all replicas.
        hash: u32,
        /// The compacted revision, or 0.
        compacted: Revision,
    },
    /// Facts about the whole keyspace.
    Summary {
        /// The compacted revision, or 0.
        compacted: Revision,
        /// The size of the live keys, the remaining history and the leases.
        bytes: u64,
        /// The size of tables and memtables, including compacted history that no merge has dropped yet.
        stored_bytes: u64,
        /// The number of leases.
        leases: u64,
        /// The raised alarms.
        alarms: Vec<Alarm>,
    },
}

/// The result of one operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpResult {
    /// The result of a Range.
    Range(Ranged),
    /// The result of a Put.
    Put {
        /// The revision of the Put.
        revision: Revision,
        /// The replaced version, if it was requested.
        previous: Option<KeyValue>,
    },
    /// The result of a DeleteRange.
    DeleteRange {
        /// The newest revision after the operation.
        revision: Revision,
        /// The number of deleted keys.
        deleted: u64,
        /// The deleted versions, if they were requested.
        previous: Vec<KeyValue>,
    },
    /// The result of a Txn.
    Txn(TxnResult),
}

/// The result of a Range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ranged {
    /// The newest revision at the time of the operation, even if an older one was read.
    pub revision: Revision,
    pub kvs: Vec<KeyValue>,
    /// Whether the limit cut the result.
    pub has_more: bool,
    /// The number of keys in the range, regardless of limit and filters.
    pub count: u64,
}

/// The result of a Txn.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TxnResult {
    /// Whether all conditions held.
    pub succeeded: bool,
    /// The result of each operation in the executed branch.
    pub results: Vec<OpResult>,
}

/// A page of the history. It may be empty and may end within a revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Events {
    /// The matching events before `next`, in order.
    pub events: Vec<Event>,
    /// The start of the next page. Its `sub` is 0 if the page ends with a whole revision.
    pub next: Position,
    /// The compacted revision, or 0.
    pub compacted: Revision,
}

/// A change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The kind of change.
    pub kind: EventKind,
    /// The number of the event within its revision, which is `kv.mod_revision`.
    pub sub: u32,
    /// The new version. A delete has only the key and the mod revision.
    pub kv: KeyValue,
    /// The replaced version, unless it was not requested or is compacted.
    pub previous: Option<KeyValue>,
}

/// The kind of an [`Event`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The key was set.
    Put,
    /// The key was deleted.
    Delete,
}

/// Why a command or a query was refused. It changed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// A key is empty.
    EmptyKey,
    /// A Txn puts a key twice, or puts and deletes it.
    DuplicateKey,
    /// A Txn has too many conditions or operations.
    TooManyOps,
    /// A key exceeds the limit of its length.
    KeyTooLong,
    /// A Put keeps the value or the lease of a key that does not exist.
    KeyNotFound,
    /// The lease does not exist.
    LeaseNotFound,
    /// The lease exists already.
    LeaseExists,
    /// The revision is compacted.
    Compacted {
        /// The oldest readable revision.
        compacted: Revision,
    },
    /// The revision does not exist yet.
    FutureRevision,
    /// A NOSPACE alarm is raised.
    NoSpace,
    /// The answer exceeds its limit.
    AnswerTooLarge {
        /// An estimate of its size, above the limit.
        bytes: u64,
    },
    /// One command would delete too many keys or bytes.
    ChangeTooLarge,
    /// The lease has too many keys or bytes.
    LeaseFull,
    /// There are too many leases or alarms.
    TooMany,
    /// A Txn examines too many keys or bytes: see [`WORK_MAX`](super::WORK_MAX).
    TooMuchWork,
    /// A lease has a key that the caller may not use.
    NotPermitted,
    /// The keyspace is being replaced or deleted, or takes no more imports.
    #[doc(hidden)]
    Closed,
    /// The keyspace is a mirror. For the command of a mirror: it has another stage, epoch or source.
    #[doc(hidden)]
    Mirror,
    /// A revision of the source does not fit the keys of its mirror.
    #[doc(hidden)]
    Mismatch { revision: Revision },
}
