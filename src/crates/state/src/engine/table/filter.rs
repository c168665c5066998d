//! The Bloom filter of a table. It excludes most absent keys without reading a block.
//!
//! The filter is divided into lines of 64 bytes, so that a lookup touches one cache line. With ten bits and
//! six probes per key, the false positive rate is about 1%.
//!
//! ```text
//! hash   XXH3-64 of the key, seeded with the table's salt
//! line   (upper 32 bits × number of lines) >> 32
//! bits   six times: the upper 9 bits of a 32-bit number. It starts as the lower half of the hash and is
//!        multiplied by 0x9e3779b9 after each probe. Bit b is bit b % 8 of the line's byte b / 8
//! ```
//!
//! Invariants:
//! - There are no false negatives.
//! - A new filter has at least one line. An empty filter would exclude every key.

use super::layout::key_hash;
use crate::engine::prefetch::prefetch;

/// The bits of the filter per key.
const KEY_BITS: u64 = 10;
/// The bits that a key sets in its line.
const PROBES: u32 = 6;
/// The size of a line: one cache line.
pub(super) const LINE_BYTES: usize = 64;
/// Derives the next probe from the last: 2^32 divided by the golden ratio.
const SPREAD: u32 = 0x9e37_79b9;
/// Leaves the upper 9 bits of a number, which select a bit of the line.
const BIT_SHIFT: u32 = u32::BITS - 9;
const _: () = assert!(LINE_BYTES * 8 == 1 << (u32::BITS - BIT_SHIFT));

/// The keys whose bits are set together, so that the cache misses of their lines overlap.
const PENDING_MAX: usize = 64;

/// Builds a filter.
pub(super) struct FilterBuilder {
    salt: u64,
    bits: Vec<u8>,
    /// The hashes of the keys whose bits are not set yet.
    pending: Vec<u64>,
}

impl FilterBuilder {
    /// Creates a filter for about this many keys. More keys increase the false positive rate.
    pub(super) fn new(salt: u64, keys: u64) -> Self {
        let lines = keys.saturating_mul(KEY_BITS).div_ceil(LINE_BYTES as u64 * 8).max(1);
        let bytes = usize::try_from(lines).ok().and_then(|lines| lines.checked_mul(LINE_BYTES));
        let bytes = bytes.expect("the keys of a table fit into memory or on a disk");
        Self { salt, bits: vec![0; bytes], pending: Vec::new() }
    }

    pub(super) fn insert(&mut self, key: &[u8]) {
        self.pending.push(key_hash(self.salt, key));
        if self.pending.len() == PENDING_MAX {
            self.set_pending();
        }
    }

    pub(super) fn bytes(&mut self) -> &[u8] {
        self.set_pending();
        &self.bits
    }

    fn set_pending(&mut self) {
        warm(&self.bits, &self.pending);
        for hash in self.pending.drain(..) {
            let (line, probes) = line_and_probes(hash, self.bits.len());
            let line = &mut self.bits[line..line + LINE_BYTES];
            for (byte, bit) in probes {
                line[byte] |= bit;
            }
        }
    }
}

/// Prefetches the lines of the keys with these hashes.
pub(super) fn warm(bits: &[u8], hashes: &[u64]) {
    for hash in hashes {
        let (line, _) = line_and_probes(*hash, bits.len());
        prefetch(bits.get(line..line + LINE_BYTES).unwrap_or_default());
    }
}

/// Whether a key may be in the filter. The length of `bits` must be a multiple of [`LINE_BYTES`].
pub(super) fn may_contain(bits: &[u8], salt: u64, key: &[u8]) -> bool {
    if bits.is_empty() {
        return false;
    }
    let (line, mut probes) = line_and_probes(key_hash(salt, key), bits.len());
    let line = &bits[line..line + LINE_BYTES];
    probes.all(|(byte, bit)| line[byte] & bit != 0)
}

/// The offset of a key's line, and the byte and bit mask of each probe in it.
fn line_and_probes(hash: u64, bytes: usize) -> (usize, impl Iterator<Item = (usize, u8)>) {
    let lines = (bytes / LINE_BYTES) as u128;
    let line = (u128::from(hash >> 32) * lines) >> 32;
    let line = usize::try_from(line).expect("the line is below the number of lines");
    let mut number = (hash & u64::from(u32::MAX)) as u32;
    let probes = (0..PROBES).map(move |_| {
        let bit = (number >> BIT_SHIFT) as usize;
        number = number.wrapping_mul(SPREAD);
        (bit / 8, 1 << (bit % 8))
    });
    (line * LINE_BYTES, probes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn has_no_false_negatives_and_few_false_positives() {
        let mut filter = FilterBuilder::new(7, 10_000);
        (0..10_000_u64).for_each(|key| filter.insert(&key.to_le_bytes()));
        let bits = filter.bytes();
        let passes = |key: u64| may_contain(bits, 7, &key.to_le_bytes());
        assert!((0..10_000).all(passes));
        let others = (10_000..110_000).filter(|key| passes(*key)).count();
        assert!(others < 1500, "{others} false positives of 100000 keys");
        assert!(others > 500, "{others} false positives of 100000 keys: fewer than possible");
    }

    #[test]
    fn an_empty_filter_excludes_every_key() {
        let mut filter = FilterBuilder::new(7, 0);
        assert!(!may_contain(filter.bytes(), 7, b"k") && !may_contain(&[], 7, b"k"));
    }
}
