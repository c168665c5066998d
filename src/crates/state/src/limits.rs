//! The limits of a shard's state: sizes of keys, values, transactions and answers, and the number of
//! sessions.
//!
//! Invariants:
//! - All replicas of a shard have the same limits. Some are checked when an entry is applied, so a replica
//!   with a different limit would diverge. Nodes compare them when they connect.
//! - Every limit is above zero.
//!
//! The limits of connections and queues belong to the edge.

use crate::engine::table::ENTRY_BYTES_MAX;

/// The accounted size of a key in an answer in addition to its key and value: room for the framing on the
/// wire.
pub const ANSWER_ENTRY_OVERHEAD_BYTES: usize = 64;

/// The limits of a shard's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Limits {
    /// The maximum length of a key in bytes. The minimum is 1. Default: 4 KiB.
    pub key_bytes_max: usize,
    /// The maximum length of a value in bytes, after a Put or an Append. Default: 1 MiB.
    pub value_bytes_max: usize,
    /// The maximum number of conditions in a Txn, and of operations in each branch. Default: 128.
    pub txn_operations_max: usize,
    /// The maximum length of an encoded command, which is one log entry, in bytes. Default: 4 MiB.
    pub command_bytes_max: usize,
    /// The maximum size of the keys and values in one answer, in bytes. Each pair counts
    /// [`ANSWER_ENTRY_OVERHEAD_BYTES`] more. Default: 4 MiB less 16 KiB, which fits into a message of 4 MiB.
    pub answer_bytes_max: usize,
    /// The maximum number of keys in one page of a Scan. Default: 4096, so that a page does not block the
    /// core.
    pub scan_keys_max: u32,
    /// The minimum ttl of a session, in milliseconds. Default: 1 s.
    pub session_ttl_ms_min: u64,
    /// The maximum ttl of a session, in milliseconds. Default: 1 h.
    pub session_ttl_ms_max: u64,
    /// The ttl of a session that is opened with ttl 0, in milliseconds. Default: 60 s.
    pub session_ttl_ms_default: u64,
    /// The maximum number of sessions of one shard. Default: 16384.
    pub sessions_max: usize,
    /// The maximum distance of a sequence from `acknowledged`, and therefore the maximum number of stored
    /// answers of a session. Default: 1024.
    pub session_unacknowledged_max: u64,
    /// A session whose stored answers have this many bytes accepts no new requests. One answer may exceed the
    /// limit. Default: 4 MiB.
    pub session_answer_bytes_max: usize,
    /// The same limit for all sessions of a shard together. Default: 256 MiB.
    pub sessions_answer_bytes_max: usize,
}

impl Limits {
    /// The limits of a cluster that does not configure any.
    pub const DEFAULT: Self = Self {
        key_bytes_max: 4 << 10,
        value_bytes_max: 1 << 20,
        txn_operations_max: 128,
        command_bytes_max: 4 << 20,
        answer_bytes_max: (4 << 20) - (16 << 10),
        scan_keys_max: 4096,
        session_ttl_ms_min: 1000,
        session_ttl_ms_max: 3_600_000,
        session_ttl_ms_default: 60_000,
        sessions_max: 16_384,
        session_unacknowledged_max: 1024,
        session_answer_bytes_max: 4 << 20,
        sessions_answer_bytes_max: 256 << 20,
    };

    /// Whether the limits are compatible: the largest key and value must fit into a command, an answer and a
    /// table, and the default ttl must be within its bounds.
    #[must_use]
    pub const fn is_consistent(&self) -> bool {
        let largest = self.key_bytes_max + self.value_bytes_max + ANSWER_ENTRY_OVERHEAD_BYTES;
        largest <= ENTRY_BYTES_MAX
            && self.key_bytes_max > 0
            && self.value_bytes_max > 0
            && self.txn_operations_max > 0
            && self.scan_keys_max > 0
            && self.sessions_max > 0
            && self.session_unacknowledged_max > 0
            && self.session_answer_bytes_max > 0
            && self.sessions_answer_bytes_max > 0
            && self.command_bytes_max >= largest
            && self.answer_bytes_max >= largest
            && self.session_ttl_ms_min > 0
            && self.session_ttl_ms_min <= self.session_ttl_ms_default
            && self.session_ttl_ms_default <= self.session_ttl_ms_max
    }

    /// The most keys and bytes in one page of a scan that asked for these limits; 0 keys ask for the most.
    pub(crate) fn page_bounds(&self, limit: u32, bytes_max: u32) -> (usize, usize) {
        let keys_max = if limit == 0 { self.scan_keys_max } else { limit.min(self.scan_keys_max) };
        (keys_max as usize, self.answer_bytes_max.min(bytes_max as usize))
    }
}

const _: () = assert!(Limits::DEFAULT.is_consistent(), "the default limits are inconsistent");

impl Default for Limits {
    fn default() -> Self {
        Self::DEFAULT
    }
}
