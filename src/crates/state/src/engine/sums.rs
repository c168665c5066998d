//! Totals over the live keys of a shard: counts and the sum of their digests, updated with every change.
//!
//! Invariant: the totals depend only on the current entries, not on the order of changes that led to them.

/// Totals over a set of entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sums {
    /// The number of keys.
    pub keys: u64,
    /// The total length of keys and values.
    pub bytes: u64,
    /// The wrapping sum of the digests of all entries.
    pub digest: u64,
}

/// An entry's share of the totals, without its key.
#[derive(Clone, Copy)]
pub(crate) struct Summand {
    pub(crate) value_bytes: u64,
    pub(crate) digest: u64,
    pub(crate) is_expiring: bool,
}

impl Sums {
    /// The totals with other entries.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self {
            keys: self.keys.wrapping_add(other.keys),
            bytes: self.bytes.wrapping_add(other.bytes),
            digest: self.digest.wrapping_add(other.digest),
        }
    }

    /// The totals without other entries.
    pub(crate) fn minus(self, other: Self) -> Self {
        Self {
            keys: self.keys.wrapping_sub(other.keys),
            bytes: self.bytes.wrapping_sub(other.bytes),
            digest: self.digest.wrapping_sub(other.digest),
        }
    }

    /// Adds a new key.
    pub(crate) fn add(&mut self, key: &[u8], entry: Summand) {
        self.keys += 1;
        self.bytes += key.len() as u64 + entry.value_bytes;
        self.digest = self.digest.wrapping_add(entry.digest);
    }

    /// Accounts for a changed entry of an existing key.
    pub(crate) fn replace(&mut self, before: Summand, after: Summand) {
        assert!(self.bytes >= before.value_bytes, "{} bytes removed of {}", before.value_bytes, self.bytes);
        self.bytes = self.bytes - before.value_bytes + after.value_bytes;
        self.digest = self.digest.wrapping_sub(before.digest).wrapping_add(after.digest);
    }

    /// Removes a key.
    pub(crate) fn remove(&mut self, key: &[u8], entry: Summand) {
        let bytes = key.len() as u64 + entry.value_bytes;
        assert!(self.keys > 0 && self.bytes >= bytes, "{bytes} bytes removed of {self:?}");
        self.keys -= 1;
        self.bytes -= bytes;
        self.digest = self.digest.wrapping_sub(entry.digest);
        assert!(self.keys > 0 || self.bytes == 0, "{} bytes without keys", self.bytes);
    }
}
