//! The limits of the keyspace. They decide the outcome of entries, so they are the same on every replica.

/// The longest key. Longer ones would fill the block index.
pub const KEY_BYTES_MAX: usize = 64 << 10;
/// The most conditions of a Txn, and the most operations in each branch. A nested Txn gets the part that the
/// longest list of its parent leaves.
pub const TXN_OPS_MAX: usize = 128;
/// The most conditions and operations of a Txn together with all nested ones.
pub const TXN_PARTS_MAX: usize = 16_384;
/// The largest [weight](super::Answer::weight) of the answer to a command.
pub const ANSWER_BYTES_MAX: usize = 12 << 20;
/// The same for a command with the default [`Limits`](super::Limits). It fits into a frame of a link.
pub const EXTENDED_ANSWER_BYTES_MAX: u32 = 15 << 20;
/// The weight of a key or a result in an answer, in addition to its key and value.
pub const ITEM_BYTES: usize = 64;
/// The most that the writes of one command may pass through the memtable. A key costs its value, four times
/// its own length, and 520 bytes: the limit is about 1.2 million keys with values of 256 bytes. The keys of a
/// lease have the same limit, so that a revoke always fits.
pub const DELETE_COST_MAX: u64 = 1 << 30;
/// The part of a replaced value that counts towards [`Limits::deletes`](super::Limits). The history
/// shares a longer one with its memtable or value file.
pub(super) const INLINE_VALUE_BYTES_MAX: usize = 512;
/// The most work of a Txn. Each key that a condition or a Range examines counts 1, and 1 more for each KiB
/// of its key and value. It counts 3 more if it is sorted, and 3 more if it is read at an older revision.
/// Each older revision that ranges are read at takes a sixteenth of the limit. Deleted keys have their own
/// limit, and count only if a later operation examines them again.
pub const WORK_MAX: u64 = 2_000_000;
/// The most leases.
pub const LEASES_MAX: usize = 1 << 20;
/// The size that a lease counts with in a quota and in the memory of a node: its entry in the ledger, the
/// copies in merges, and its deadline on the leader. It decides no outcome of an entry.
pub const LEASE_SIZE_BYTES: usize = 256;
/// The highest revision that a command can advance to. It leaves room for later restores.
pub(super) const ADVANCE_REVISION_MAX: u64 = 1 << 51;
/// The most raised alarms.
pub(super) const ALARMS_MAX: usize = 64;

/// The cost of deleting a key whose current entry has a value of this length.
pub(super) fn delete_cost(key: &[u8], length: usize) -> u64 {
    (512 + 4 * key.len() + length) as u64
}
