//! Commands, which go through the log, and queries, which do not. They are plain data.

use std::sync::Arc;

use bytes::Bytes;
use distribkv_base::ids::Revision;

use super::key_set::KeySet;
pub use super::key_value::{KeyValue, LeaseId};
use super::mirror::{MirrorCommand, MirrorQuery};
use crate::engine::Pin;
use crate::engine::table::ValueRef;

/// A key or a range of keys, in the notation of the etcd API.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyRange {
    /// The first key.
    pub key: Bytes,
    /// The exclusive end. Empty: only `key`. A single zero byte: no end.
    pub end: Bytes,
}

impl KeyRange {
    /// All keys.
    #[must_use]
    pub fn all() -> Self {
        Self { key: Bytes::from_static(&[0]), end: Bytes::from_static(&[0]) }
    }

    #[must_use]
    pub fn single(key: Bytes) -> Self {
        Self { key, end: Bytes::new() }
    }

    /// Whether a key is in the range.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        match &self.end[..] {
            [] => self.key == key,
            [0] => self.key <= key,
            end => self.key <= key && key < end,
        }
    }
}

/// A change of the keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Sets a key.
    Put(Put),
    /// Deletes keys.
    DeleteRange(DeleteRange),
    /// Runs a transaction.
    Txn(Txn),
    /// Creates a lease.
    Grant {
        /// Its id, not 0.
        lease: LeaseId,
        /// Its time to live in seconds.
        ttl: u64,
    },
    /// Removes a lease and deletes its keys.
    Revoke { lease: LeaseId },
    /// Discards the history below a revision.
    Compact {
        /// The oldest revision that stays readable.
        revision: Revision,
    },
    /// Continues at a higher revision and discards the history below it. Does nothing if the keyspace has
    /// reached that revision.
    Advance {
        /// The new revision.
        revision: Revision,
    },
    /// Raises or clears an alarm.
    Alarm {
        alarm: Alarm,
        /// Whether to raise it.
        is_raised: bool,
    },
    /// Runs another command within limits: see [`Command::limited`].
    Limited(Box<Limited>),
    /// Stores a part of a snapshot. Only for a created keyspace, before it serves.
    #[doc(hidden)]
    Import(Box<Import>),
    /// Makes a created keyspace refuse all later commands and queries, before it is replaced or deleted.
    #[doc(hidden)]
    Close,
    /// Changes a mirror.
    #[doc(hidden)]
    Mirror(Box<MirrorCommand>),
}

/// A command with its limits.
///
/// The limits are part of the entry, so a later version can change them and still replay it alike.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limited {
    /// It is not limited itself.
    pub(super) command: Command,
    pub(super) limits: Limits,
}

/// What every replica enforces when it applies a command. Only the entries of old logs lack `answer` or
/// `deletes`. They keep their own rules, because every replay must have the same outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The most [work](super::WORK_MAX).
    pub work: u64,
    /// The command is refused if one of its [leases](Command::leases) has a key outside of these.
    pub writable: Option<KeySet>,
    /// The largest weight of the answer. `None`: [`ANSWER_BYTES_MAX`](super::ANSWER_BYTES_MAX), and the lists
    /// of a Txn are limited to [`TXN_OPS_MAX`](super::TXN_OPS_MAX).
    pub answer: Option<u32>,
    /// The largest [cost](super::DELETE_COST_MAX) of the writes, without that of large values. `None`: large
    /// values count, and a Range that descends or follows a write visits all its keys.
    pub deletes: Option<u32>,
}

/// A NOSPACE alarm that an operator raised. It blocks the commands that add data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Alarm {
    /// The member id that the operator named.
    pub member: u64,
}

/// Sets a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Put {
    pub key: Bytes,
    /// The value. `None` keeps the value of the key, which must exist.
    pub value: Option<Bytes>,
    /// The lease, or [`LeaseId::NONE`]. `None` keeps the lease of the key, which must exist.
    pub lease: Option<LeaseId>,
    /// Whether to return the replaced version.
    pub wants_previous: bool,
}

/// Deletes keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteRange {
    pub keys: KeyRange,
    /// Whether to return the deleted versions.
    pub wants_previous: bool,
}

/// Reads keys. The order of work is filter, sort, limit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Range {
    pub keys: KeyRange,
    /// The revision to read at. `None`: the newest.
    pub revision: Option<Revision>,
    /// The most keys to return. 0: no limit.
    pub limit: u64,
    /// The order of the result.
    pub sort: Sort,
    /// The parts to return.
    pub returned: Returned,
    /// The filter on the mod revision.
    pub modified: RevisionBounds,
    /// The filter on the create revision.
    pub created: RevisionBounds,
}

/// Inclusive bounds of a revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RevisionBounds {
    /// The lower bound. 0: none.
    pub min: i64,
    /// The upper bound. 0: none.
    pub max: i64,
}

/// The order of a result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sort {
    /// The field to sort by. Equal fields stay in key order.
    pub target: SortTarget,
    /// Whether the largest comes first.
    pub is_descending: bool,
}

/// The field that a result is sorted by.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SortTarget {
    #[default]
    Key,
    Version,
    /// The create revision.
    Create,
    /// The mod revision.
    Mod,
    Value,
}

/// The parts that a [`Range`] returns besides the count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Returned {
    /// Keys with their values.
    #[default]
    Values,
    /// Keys with empty values.
    Keys,
    /// Nothing else.
    Count,
}

/// A transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Txn {
    /// The conditions. They see the state before the outermost transaction.
    pub compares: Vec<Compare>,
    /// The operations if all conditions hold.
    pub then: Vec<Op>,
    /// The operations otherwise.
    pub otherwise: Vec<Op>,
}

/// A condition that every key of a range must meet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    pub keys: KeyRange,
    /// The relation of the key's field to the operand.
    pub relation: Relation,
    /// The field, and the value to compare it with.
    pub operand: Operand,
}

/// The operator of a [`Compare`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// `=`.
    Equal,
    /// `>`.
    Greater,
    /// `<`.
    Less,
    /// `≠`.
    NotEqual,
}

/// The right side of a [`Compare`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operand {
    Version(i64),
    /// A create revision.
    Create(i64),
    /// A mod revision.
    Mod(i64),
    Value(Bytes),
    Lease(LeaseId),
}

/// An operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Reads keys.
    Range(Range),
    /// Sets a key.
    Put(Put),
    /// Deletes keys.
    DeleteRange(DeleteRange),
    /// Runs a nested transaction.
    Txn(Txn),
}

/// A read of the keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Query {
    /// Reads keys.
    Range {
        /// The read.
        range: Range,
        /// A larger answer is refused with [`AnswerTooLarge`](super::Refusal::AnswerTooLarge).
        bytes_max: usize,
    },
    /// Runs a transaction without Put and DeleteRange.
    Txn {
        /// The transaction.
        txn: Txn,
        /// A larger answer is refused with [`AnswerTooLarge`](super::Refusal::AnswerTooLarge).
        bytes_max: usize,
    },
    /// Reads a page of the history.
    Events(EventsQuery),
    /// Lists the keys of a lease.
    LeaseKeys(LeaseId),
    /// Lists the leases.
    Leases,
    /// Lists the leases with their times to live.
    Grants,
    /// Lists the leases, unless one of them has a key outside of the set.
    LeasesWithin(KeySet),
    /// Checks that all keys of some leases are in a set.
    CheckLeases {
        /// The leases. One that does not exist passes.
        leases: Vec<LeaseId>,
        permitted: KeySet,
    },
    /// Hashes the history up to a revision. `None`: the newest.
    Hash(Option<Revision>),
    /// Reads the compacted revision, the sizes and the alarms.
    Summary,
    /// One of several reads that compactions do not interrupt.
    #[doc(hidden)]
    Pinned(Pin, Box<PinnedRead>),
    #[doc(hidden)]
    Mirror(MirrorQuery),
    /// Like [`Self::LeaseKeys`], with the limit of [`Self::Range`].
    #[doc(hidden)]
    LimitedLeaseKeys { lease: LeaseId, bytes_max: usize },
}

/// A read that sets or uses the revisions of a [`Pin`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PinnedRead {
    /// Pins the newest revision and all later ones.
    Follow,
    /// Pins the newest revision, and lists the leases with their times to live.
    Grants,
    /// Reads the first keys of a Range in key order that fit into `bytes_max`, and pins its revision. If
    /// that size cuts the result, its count ends with its last key. Only a first key that does not fit is
    /// refused.
    Page { range: Range, bytes_max: usize },
    /// Reads the next keys at the pinned revision, about `bytes_max` of them, without their separate values.
    Stored { start: Bytes, bytes_max: usize },
    /// Loads values that [`Self::Stored`] has left out.
    Values(Vec<ValueRef>),
    /// Reads the events of `keys`, which replace those of the query. A live reader pins its position and all
    /// later revisions.
    Events { query: EventsQuery, keys: Arc<KeySet> },
}

impl PinnedRead {
    #[must_use]
    pub fn with(self, pin: &Pin) -> Query {
        Query::Pinned(pin.clone(), Box::new(self))
    }
}

/// The place of an event in the history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    pub revision: Revision,
    /// The number of the event within the revision, from 0.
    pub sub: u32,
}

/// A request for a page of the history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventsQuery {
    /// The first position.
    pub from: Position,
    /// Only events of these keys are returned.
    pub keys: KeyRange,
    /// Whether events need the version that they replace.
    pub wants_previous: bool,
    /// Whether the reader follows the newest revision. It gets the recent events that are still in memory
    /// even if they are compacted, so that a watcher that keeps up does not notice a compaction.
    pub is_live: bool,
    /// The size at which the page ends. The last event may exceed it.
    pub bytes_max: usize,
}

/// A part of a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Import {
    /// The revision at which the keyspace starts, without history.
    pub revision: Revision,
    /// Leases with their times to live in seconds.
    pub leases: Vec<(LeaseId, u64)>,
    /// In ascending order. Their leases are in this part or an earlier one.
    pub keys: Vec<KeyValue>,
}
