//! Queries, which read the state without going through the log, and their answers.
//!
//! Invariants:
//! - A query changes nothing: its Txn contains only reads.
//! - The size of an answer is limited. A Scan returns a page within its limits; a Txn with a larger answer is
//!   refused.
//! - The start of the next page is always above the start of this one. A page may be empty, because the
//!   number of visited keys, deleted ones included, is limited too.
//!
//! The caller ensures that the state is fresh enough for the read.

use std::sync::Arc;

use bytes::Bytes;

use super::answer::{KeyValue, Refusal};
use super::command::{Condition, Operation, Txn};

/// A read request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Query {
    /// One key.
    Get { key: Bytes },
    /// A page of keys in order.
    Scan {
        /// The first key, inclusive. Empty for the start of the keyspace.
        start: Bytes,
        /// The end, exclusive. Empty for the end of the keyspace.
        end: Bytes,
        /// The maximum number of keys in the page; 0 for no limit besides the shard's own.
        limit: u32,
        /// The maximum size of the page in bytes, including an overhead for each key. The page contains the
        /// first key even if it is larger.
        bytes_max: u32,
        /// Whether to return the values.
        keys: ScanKeys,
    },
    /// Several keys that depend on conditions, read atomically.
    Txn(ReadTxn),
    /// Independent reads at one revision.
    #[doc(hidden)]
    Batch(Reads),
    /// One key with its remaining time.
    #[doc(hidden)]
    Ttl { key: Bytes, part: ScanKeys },
}

impl Query {
    /// The key of a Get; `None` for other queries.
    #[must_use]
    pub fn key(&self) -> Option<&Bytes> {
        match self {
            Self::Get { key } => Some(key),
            Self::Scan { .. } | Self::Txn(_) | Self::Batch(_) | Self::Ttl { .. } => None,
        }
    }
}

/// The part of each key's entry that a Scan returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ScanKeys {
    /// Everything except the value, which is empty in the answer.
    KeysOnly,
    /// The whole entry.
    Whole,
}

/// A read-only transaction: reads the keys of `then` if all conditions hold, otherwise those of `otherwise`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ReadTxn {
    pub conditions: Vec<Condition>,
    /// The keys to read, in this order.
    pub then: Vec<Bytes>,
    /// The keys to read if a condition does not hold.
    pub otherwise: Vec<Bytes>,
}

impl Txn {
    /// Converts a Txn into a query if both branches only read. Returns it unchanged otherwise.
    pub fn into_read(self) -> Result<ReadTxn, Self> {
        let reads = |branch: &[Operation]| -> Option<Vec<Bytes>> { branch.iter().map(read_key).collect() };
        match (reads(&self.then), reads(&self.otherwise)) {
            (Some(then), Some(otherwise)) => Ok(ReadTxn { conditions: self.conditions, then, otherwise }),
            (None, _) | (_, None) => Err(self),
        }
    }
}

/// The key of a Get; `None` if the operation writes.
fn read_key(operation: &Operation) -> Option<Bytes> {
    match operation {
        Operation::Get { key } => Some(key.clone()),
        Operation::Put { .. } | Operation::Append { .. } | Operation::Delete { .. } => None,
    }
}

/// The answer to a [`Query`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum QueryAnswer {
    /// The answer to a [`Query::Get`]: `None` if the key does not exist.
    Get(Option<KeyValue>),
    /// The answer to a [`Query::Scan`].
    Scan {
        /// The entries in key order.
        kvs: Vec<KeyValue>,
        /// The start of the next page; `None` if the scan is complete. The page may be empty even if there is
        /// a next one.
        more: Option<Bytes>,
    },
    /// The answer to a [`Query::Txn`].
    Txn {
        /// Whether all conditions held.
        succeeded: bool,
        /// The entry of each key in the executed branch.
        results: Vec<Option<KeyValue>>,
    },
    /// The answer to a batch of reads.
    #[doc(hidden)]
    Batch(ReadOutcomes),
    /// A key, and its remaining time if it expires.
    #[doc(hidden)]
    Ttl { kv: Option<KeyValue>, ttl_ms: Option<u64> },
}

impl QueryAnswer {
    /// The approximate size in bytes, for the limits of queues.
    #[must_use]
    pub fn weight(&self) -> usize {
        self.encoded_len()
    }
}

/// The reads of a batch, without Scans. Cloning is cheap.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Reads(pub Arc<[Query]>);

/// The outcomes of the reads that ran.
#[derive(Clone, Debug, Eq)]
pub enum ReadOutcomes {
    /// From a link, or with short values: one allocation is cheaper than one for each.
    Encoded(Bytes),
    /// With references to the values. No budget would cover copies of long ones.
    Shared(Vec<Result<QueryAnswer, Refusal>>),
}
