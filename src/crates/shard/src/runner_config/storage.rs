//! When tables are written, and at what pace.

use std::time::Duration;

/// When the changes of a shard are flushed to a run, and at what pace runs are merged.
///
/// A flush is due as soon as the changes since the last one, including the bytes that they delete, reach one
/// of:
/// - `changes_bytes_max`;
/// - half the size of the shard's files, but at least `changes_bytes_min`; if that takes less than
///   [`Self::BUSY_TIME`], also `busy_bytes`;
/// - an eighth of the size of the files, after `every`;
/// - any change at all, after 16 times `every`, or if the log would otherwise keep more than
///   `log_segments_max` segments, or ended segments although it has not filled one for `every`;
/// - any size, if the memtables of the node have used up their budget.
///
/// The first flush after a start is due up to twice as soon, so that shards with equal write loads do not
/// flush at the same time. Changes are counted by their size in memory: 1.4 times the data, with 16-byte keys
/// and 256-byte values.
///
/// The sizes at which merges and collections are due follow from these, so that small settings exercise all
/// of them with little data.
#[derive(Clone, Copy, Debug)]
pub struct Snapshots {
    /// The bytes of changes in memory and in the log at which a table is due whatever its size. A memtable
    /// has `memtable_factor` times this limit. At twice its limit all writes but deletes are refused until
    /// the table is written, at four times deletes as well.
    pub changes_bytes_max: usize,
    /// Below this size changes wait for `every`.
    pub changes_bytes_min: usize,
    /// A busy shard gathers changes up to this size. Its flushes would otherwise rewrite the same keys many
    /// times a minute.
    #[doc(hidden)]
    pub busy_bytes: usize,
    /// Its memtable may then be this many times as large, and so may the limits of all memtables. A small
    /// entry of the etcd keyspace takes several times its size there.
    #[doc(hidden)]
    pub memtable_factor: usize,
    /// The age of the changes from which an eighth of the table's size is enough.
    pub every: Duration,
    /// The longest time that a merge runs before it yields the core.
    pub step_time: Duration,
    /// The most bytes merged before it yields the core, even if the clock does not advance.
    pub step_bytes: usize,
    /// The pause between two steps of an urgent merge. A merge is urgent if a shard of the core has three
    /// quarters of `changes_bytes_max` in memory, if a caller waits for its table or another core for the
    /// permit, or if disk space is low.
    pub rest: Duration,
    /// The pause between two steps of any other merge. It leaves most of the core to calls: the other nodes
    /// write tables of the same changes at the same time, and calls wait for a quorum of them.
    pub rest_calm: Duration,
    /// The entries covered by a table that the log still keeps, so that a follower that was briefly offline
    /// does not need the table.
    pub keep_entries: u64,
    /// If a lane has more segments than this, the shards that need the oldest one write their tables first.
    pub log_segments_max: usize,
    /// The pause of a follower between two parts of a table that it fetches.
    pub part_rest: Duration,
    /// The rate of the first fetch of a new member or a move; 0: that of other fetches.
    pub join_bytes_per_s: u64,
    /// The size of a core's cache, unless it follows from the node's memory budget.
    pub cache_bytes_max: usize,
}

impl Snapshots {
    /// The longest time that a busy shard gathers changes. A start has to replay them.
    #[doc(hidden)]
    pub const BUSY_TIME: Duration = Duration::from_secs(10);

    /// The length from which a value is moved to a value file.
    #[doc(hidden)]
    pub fn value_bytes_min(&self) -> usize {
        (self.changes_bytes_max / 128).clamp(16, 512)
    }

    /// The size from which a value file gets no more values.
    #[doc(hidden)]
    pub fn value_file_bytes_max(&self) -> u64 {
        self.changes_bytes_max.min(32 << 20) as u64
    }

    /// Runs of this total size are rewritten by every flush. That is cheap, and leaves one run to search.
    pub(crate) fn small_runs_bytes_max(&self) -> u64 {
        self.changes_bytes_max as u64 / 4
    }

    /// The size of a memtable at which its flush is due under any load.
    pub(crate) fn memtable_bytes_max(&self) -> usize {
        self.changes_bytes_max.saturating_mul(self.memtable_factor)
    }

    /// Whether a memtable of this size is so close to the limit of writes that applying slows down.
    pub(crate) fn is_flush_late(&self, memtable_bytes: usize) -> bool {
        memtable_bytes > self.memtable_bytes_max().saturating_mul(3) / 2
    }

    /// Whether a memtable of this size is so large that writes are refused until a table contains part of it.
    pub(crate) fn has_too_many_changes(&self, memtable_bytes: usize) -> bool {
        memtable_bytes > self.memtable_bytes_max().saturating_mul(2)
    }

    /// Whether a memtable of this size is so large that not even committed entries are applied until a table
    /// contains part of it. A leader refuses all writes but deletes long before that, so this is usually a
    /// follower that writes its tables more slowly than other nodes. The entries wait in the log.
    pub(crate) fn stops_applying(&self, memtable_bytes: usize) -> bool {
        memtable_bytes > self.memtable_bytes_max().saturating_mul(4)
    }
}

impl Default for Snapshots {
    fn default() -> Self {
        Self {
            changes_bytes_max: 32 << 20,
            changes_bytes_min: 4 << 20,
            busy_bytes: 0,
            memtable_factor: 1,
            every: Duration::from_secs(30),
            step_time: Duration::from_micros(50),
            step_bytes: 64 << 10,
            rest: Duration::from_micros(100),
            rest_calm: Duration::from_micros(500),
            keep_entries: 4096,
            log_segments_max: 8,
            part_rest: Duration::from_millis(2),
            join_bytes_per_s: 0,
            cache_bytes_max: 128 << 20,
        }
    }
}
