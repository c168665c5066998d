//! The mapping from keys to slots, and from slots to shards. Every client and node computes the same mapping.
//!
//! ```text
//! tag   = the bytes between the key's first '{' and the next '}', if not empty; otherwise the whole key
//! slot  = CRC-32/ISO-HDLC of the tag, modulo 16384
//! shard = the shard whose range contains the slot; shard i of n begins at slot floor(i * 16384 / n)
//! ```
//!
//! Invariants:
//! - The mapping is part of the client contract and can never change compatibly.
//! - Every slot belongs to exactly one shard. The slots of a shard are consecutive, and it has at least one.
//!
//! Out of scope: the length of a key. An empty key has a slot, too, and is rejected elsewhere.

use std::ops::RangeInclusive;

use crate::ids::{ShardId, Slot};

/// The number of slots, which is also the maximum number of shards.
pub const SLOTS: u32 = 16384;

#[must_use]
pub fn slot_of(key: &[u8]) -> Slot {
    let slot = crc32fast::hash(tag_of(key)) % SLOTS;
    Slot(u16::try_from(slot).expect("slots are below 16384"))
}

/// The hash tag of a key. Keys with the same tag are in the same shard.
#[must_use]
pub fn tag_of(key: &[u8]) -> &[u8] {
    let Some(open) = key.iter().position(|byte| *byte == b'{') else { return key };
    let rest = &key[open + 1..];
    match rest.iter().position(|byte| *byte == b'}') {
        Some(length) if length > 0 => &rest[..length],
        _ => key,
    }
}

/// Whether all keys from `start` up to the exclusive `end` have the tag of `start`. An empty end is no bound.
#[must_use]
pub fn is_within_tag(start: &[u8], end: &[u8]) -> bool {
    let tag = tag_of(start);
    let Some(open) = start.iter().position(|byte| *byte == b'{') else { return false };
    if tag.len() == start.len() {
        return false;
    }
    // The end of a prefix that ends with the tag has `~`, the byte after `}`.
    matches!(end.strip_prefix(&start[..=open + tag.len()]), Some([b'}', ..] | [b'~']))
}

/// The shard that contains a slot, in a cluster with `shards` shards.
#[must_use]
pub fn shard_of(slot: Slot, shards: u32) -> ShardId {
    check_shards(shards);
    let slot = u32::from(slot.0);
    assert!(slot < SLOTS, "slot {slot} does not exist, there are {SLOTS}");
    // The largest i with floor(i * SLOTS / shards) <= slot, that is with i * SLOTS < (slot + 1) * shards.
    ShardId(((slot + 1) * shards - 1) / SLOTS)
}

/// The shard that contains a key, in a cluster with `shards` shards.
#[must_use]
pub fn shard_of_key(key: &[u8], shards: u32) -> ShardId {
    shard_of(slot_of(key), shards)
}

/// The slots of a shard, in a cluster with `shards` shards.
#[must_use]
pub fn slots_of(shard: ShardId, shards: u32) -> RangeInclusive<Slot> {
    check_shards(shards);
    assert!(shard.0 < shards, "shard {shard} does not exist, there are {shards}");
    let begin = |shard: u32| shard * SLOTS / shards;
    let slot = |number: u32| Slot(u16::try_from(number).expect("slots are below 16384"));
    slot(begin(shard.0))..=slot(begin(shard.0 + 1) - 1)
}

fn check_shards(shards: u32) {
    assert!((1..=SLOTS).contains(&shards), "a cluster has 1 to {SLOTS} shards, not {shards}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_within_a_tag_only_if_both_ends_are() {
        for (start, end) in [("{a}", "{a~"), ("x{a}1", "x{a}2"), ("{a}z", "{a~"), ("{a}{b}", "{a}{c}")] {
            assert!(is_within_tag(start.as_bytes(), end.as_bytes()), "{start} to {end}");
        }
        for (start, end) in [("{a}", ""), ("{a}", "{a~0"), ("{a", "{a~"), ("{}a", "{}b"), ("x{a}", "y{a}")] {
            assert!(!is_within_tag(start.as_bytes(), end.as_bytes()), "{start} to {end}");
        }
    }

    #[test]
    fn checksum_is_the_crc_32_of_zlib() {
        assert_eq!(crc32fast::hash(b"123456789"), 0xCBF4_3926);
        assert_eq!(slot_of(b"123456789"), Slot(0x3926));
        assert_eq!(slot_of(b""), Slot(0));
    }

    #[test]
    fn tag_is_between_the_first_open_and_the_next_closing_brace() {
        let tags: [(&[u8], &[u8]); 9] = [
            (b"user", b"user"),
            (b"{user}:name", b"user"),
            (b"a{user}:{name}", b"user"),
            (b"{}user", b"{}user"),
            (b"{}{user}", b"{}{user}"),
            (b"{user", b"{user"),
            (b"}user{x}", b"x"),
            (b"{{user}}", b"{user"),
            (b"user{", b"user{"),
        ];
        for (key, tag) in tags {
            assert_eq!(tag_of(key), tag, "of {key:?}");
            assert_eq!(slot_of(key), slot_of_tag(tag), "of {key:?}");
        }
    }

    fn slot_of_tag(tag: &[u8]) -> Slot {
        Slot((crc32fast::hash(tag) & 0x3FFF) as u16)
    }

    #[test]
    fn slot_ranges_agree_with_shard_of() {
        for shards in [1, 2, 3, 5, 7, 16, 100, 1023, 16383, 16384] {
            let mut next = 0;
            for shard in (0..shards).map(ShardId) {
                let slots = slots_of(shard, shards);
                assert_eq!(u32::from(slots.start().0), next, "shard {shard} of {shards}");
                for slot in [*slots.start(), *slots.end()] {
                    assert_eq!(shard_of(slot, shards), shard, "slot {slot} of {shards} shards");
                }
                next = u32::from(slots.end().0) + 1;
            }
            assert_eq!(next, SLOTS, "{shards} shards hold all slots");
        }
    }

    #[test]
    fn known_slots_of_three_shards() {
        assert_eq!(slots_of(ShardId(0), 3), Slot(0)..=Slot(5460));
        assert_eq!(slots_of(ShardId(1), 3), Slot(5461)..=Slot(10921));
        assert_eq!(slots_of(ShardId(2), 3), Slot(10922)..=Slot(16383));
        assert_eq!(shard_of_key(b"123456789", 3), ShardId(2));
        assert_eq!(shard_of_key(b"x{123456789}y", 3), ShardId(2));
    }
}
