//! The hash function for the digest of a shard's state and for comparing resent requests: XXH64.
//!
//! XXH64 is fully specified and the same on every platform and in every version. It is not linear, so
//! differences do not cancel out in the wrapping sum of many hashes. It can be computed incrementally, so an
//! Append does not hash the whole value again.
//!
//! Invariants:
//! - Equal live states have equal digests, regardless of the order in which entries were written and of the
//!   pieces that a value was appended from.
//! - The seeds and field orders below are part of the format that replicas compare. They only change with the
//!   format version.
//!
//! The digest detects faults. It does not resist deliberate collisions.

use distribkv_base::codec::Sink;
use distribkv_base::ids::{Index, Revision, Sequence, SessionId};
use xxhash_rust::xxh64::{Xxh64, xxh64};

use super::deadlines::NEVER;

/// The seed of a hash, which separates different kinds of data.
#[derive(Clone, Copy)]
pub(crate) enum Kind {
    /// The bytes of a value.
    Value = 1,
    /// A key with its value's hash, revisions and version.
    Entry = 2,
    /// A session without its answers.
    Session = 3,
    StoredAnswer = 4,
    /// The content of a request, to compare it with its resends.
    Request = 5,
    Revision = 6,
    Batch = 7,
    Deadline = 8,
    Clock = 9,
}

/// An incremental hash.
#[derive(Clone)]
pub(crate) struct Hasher(Xxh64);

impl Hasher {
    pub(crate) fn new(kind: Kind) -> Self {
        Self(Xxh64::new(kind as u64))
    }

    /// The hash of the bytes so far. More may follow.
    pub(crate) fn digest(&self) -> u64 {
        self.0.digest()
    }
}

impl Sink for Hasher {
    fn put(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }
}

/// The hash of a whole value. A [`Hasher`] over its pieces has the same result.
pub(crate) fn of_value(value: &[u8]) -> u64 {
    xxh64(value, Kind::Value as u64)
}

/// The hash of four numbers. The seed may itself be a hash of further data.
fn of_numbers(numbers: [u64; 4], seed: u64) -> u64 {
    let mut bytes = [0; 32];
    for (place, number) in bytes.as_chunks_mut().0.iter_mut().zip(numbers) {
        *place = number.to_le_bytes();
    }
    xxh64(&bytes, seed)
}

/// The hash of an entry, based on the hash of its value.
pub(crate) fn of_entry(
    key: &[u8],
    value_hash: u64,
    create_revision: Revision,
    mod_revision: Revision,
    version: u64,
) -> u64 {
    let numbers = [value_hash, create_revision.0, mod_revision.0, version];
    of_numbers(numbers, xxh64(key, Kind::Entry as u64))
}

/// What a deadline adds to the hash of its entry.
#[inline]
pub(crate) fn of_deadline(key: &[u8], deadline: u64) -> u64 {
    if deadline == NEVER { 0 } else { xxh64(&deadline.to_le_bytes(), xxh64(key, Kind::Deadline as u64)) }
}

/// What a shard's clock adds to the digest of its state.
pub(crate) fn of_clock(clock_ms: u64) -> u64 {
    if clock_ms == 0 { 0 } else { xxh64(&clock_ms.to_le_bytes(), Kind::Clock as u64) }
}

/// The hash of a session without its answers.
pub(crate) fn of_session(id: SessionId, ttl_ms: u64, last_active: Index, acknowledged: Sequence) -> u64 {
    of_numbers([id.0, ttl_ms, last_active.0, acknowledged.0], Kind::Session as u64)
}

/// The hash of a shard's revision.
pub(crate) fn of_revision(revision: Revision) -> u64 {
    xxh64(&revision.0.to_le_bytes(), Kind::Revision as u64)
}

/// Combines the digests of a state's parts: its revision, its keys, and the sum of its sessions and its
/// clock.
pub(crate) fn of_state(revision: Revision, keys: u64, rest: u64) -> u64 {
    of_revision(revision).wrapping_add(keys).wrapping_add(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_match_the_reference_values() {
        // The first two are published test vectors of XXH64, the others fix our format: changing them breaks
        // running clusters.
        assert_eq!(xxh64(b"", 0), 0xef46_db37_51d8_e999);
        assert_eq!(xxh64(b"abc", 0), 0x44bc_2cf5_ad77_0999);
        assert_eq!(of_revision(Revision(1)), 0xc926_40e1_6dc1_11d0);
        assert_eq!(of_entry(b"k", of_value(b"v"), Revision(2), Revision(3), 4), 0xab7f_9452_3aaa_f2d9);
        assert_eq!(of_session(SessionId(5), 6, Index(7), Sequence(8)), 0xcb35_5940_4b25_f85b);
    }

    #[test]
    fn the_hash_does_not_depend_on_the_pieces() {
        let value: Vec<u8> = (0..=255).cycle().take(1000).collect();
        for cut in [0, 1, 7, 31, 32, 33, 64, 999, 1000] {
            let mut hasher = Hasher::new(Kind::Value);
            hasher.put(&value[..cut]);
            hasher.put(&value[cut..]);
            assert_eq!(hasher.digest(), of_value(&value), "cut at {cut}");
        }
    }
}
