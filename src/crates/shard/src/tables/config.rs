//! When tables are written, and at what pace.

use std::time::Duration;

/// When the state of a shard is written to its next table, and at what pace.
///
/// A table is due as soon as the changes since the last one, including the bytes deleted from it, reach one
/// of:
/// - `changes_bytes_max`;
/// - half the size of the last table, but at least `changes_bytes_min`;
/// - an eighth of the size of the last table, after `every`;
/// - any change at all, after 16 times `every`, or if the log would otherwise keep more than
///   `log_segments_max` segments.
///
/// The first table after a start is due up to twice as soon, so that shards with equal write loads do not
/// write their tables at the same time.
///
/// # Write amplification
///
/// Under a load that reaches the byte limits before the times, a table of T bytes is rewritten after every
/// min(`changes_bytes_max`, max(T / 2, `changes_bytes_min`)) bytes of changes; call that C. So a changed byte
/// costs its place in the log and T / C bytes of tables:
///
/// | T | bytes written per changed byte |
/// |---|---|
/// | up to 2 `changes_bytes_min` | 1 + T / `changes_bytes_min`, at most 3 |
/// | up to 2 `changes_bytes_max` | 3 |
/// | above | 1 + T / `changes_bytes_max` |
///
/// Changes are counted by their size in memory: 1.4 times the data, with 16-byte keys and 256-byte values.
/// The table part is an upper bound: changes that arrive while a table is written or waits for a permit share
/// the next one. The log part exceeds 1 because of headers and of the padding of a batch's last block: 1.4
/// for full batches, a whole block for a single small change. A trickle of changes costs T for each table.
///
/// Measured on one node of eight shards, with such keys overwritten at random:
///
/// | T | `changes_bytes_max` | bytes written per byte of keys and values | of these, tables |
/// |---|---|---|---|
/// | 4 MB | default | 2.4 | 1.0 |
/// | 40 MB | default | 4.8 | 3.0 |
/// | 40 MB | 4 MiB | 7.7 | 5.8 |
///
/// Above twice `changes_bytes_max` the etcd keyspace has two tables, which lowers T / C to √(2 T / C).
///
/// # Disk space
///
/// A shard takes T (1.17 bytes per byte of such keys and values), twice T while its table is written, and its
/// log segments: 1.7 bytes per byte with T of 40 MB.
#[derive(Clone, Copy, Debug)]
pub struct Snapshots {
    /// The bytes of changes in memory and in the log at which a table is due whatever its size. At twice this
    /// size all writes but deletes are refused until the table is written, at four times deletes as well.
    pub changes_bytes_max: usize,
    /// Below this size changes wait for `every`.
    pub changes_bytes_min: usize,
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
    /// The size of a core's block cache.
    pub cache_bytes_max: usize,
}

impl Snapshots {
    /// Whether a memtable of this size is so large that writes are refused until a table contains part of it.
    pub(crate) fn has_too_many_changes(&self, memtable_bytes: usize) -> bool {
        memtable_bytes > self.changes_bytes_max.saturating_mul(2)
    }

    /// Whether a memtable of this size is so large that not even committed entries are applied until a table
    /// contains part of it. A leader refuses all writes but deletes long before that, so this is usually a
    /// follower that writes its tables more slowly than other nodes. The entries wait in the log.
    pub(crate) fn is_memory_full(&self, memtable_bytes: usize) -> bool {
        memtable_bytes > self.changes_bytes_max.saturating_mul(4)
    }
}

impl Default for Snapshots {
    fn default() -> Self {
        Self {
            changes_bytes_max: 32 << 20,
            changes_bytes_min: 4 << 20,
            every: Duration::from_secs(30),
            step_time: Duration::from_micros(50),
            step_bytes: 64 << 10,
            rest: Duration::from_micros(100),
            rest_calm: Duration::from_micros(500),
            keep_entries: 4096,
            log_segments_max: 8,
            part_rest: Duration::from_millis(2),
            cache_bytes_max: 128 << 20,
        }
    }
}
