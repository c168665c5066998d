//! The last known revision of each key, which a compare-and-swap expects. One table per thread.
//!
//! Invariant: at most `SLOTS_MAX` keys are remembered. With more keys, those that share an entry replace each
//! other, and a key that is not remembered is expected not to exist.

/// Maximum number of remembered keys.
const SLOTS_MAX: u64 = 1 << 20;

/// Revisions by key.
#[derive(Clone, Debug, Default)]
pub struct Revisions {
    slots: Vec<Slot>,
}

/// Revision 0 means that the key does not exist, or that the entry is unused.
#[derive(Clone, Copy, Debug, Default)]
struct Slot {
    key: u64,
    revision: u64,
}

impl Revisions {
    /// An empty table for this number of keys.
    pub fn of(keys: u64) -> Self {
        Self { slots: vec![Slot::default(); keys.min(SLOTS_MAX) as usize] }
    }

    /// The last known revision of a key; 0 if it did not exist or is not remembered.
    pub fn expected(&self, key: u64) -> u64 {
        let slot = self.slots[self.slot_index(key)];
        if slot.key == key { slot.revision } else { 0 }
    }

    /// Stores the revision of a key; 0 if it does not exist.
    pub fn update(&mut self, key: u64, revision: u64) {
        let slot_index = self.slot_index(key);
        self.slots[slot_index] = Slot { key, revision };
    }

    fn slot_index(&self, key: u64) -> usize {
        (key % self.slots.len() as u64) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_revision_is_expected() {
        let mut revisions = Revisions::of(SLOTS_MAX * 4);
        assert_eq!(revisions.slots.len() as u64, SLOTS_MAX);
        assert_eq!((revisions.expected(0), revisions.expected(3)), (0, 0));
        revisions.update(3, 7);
        revisions.update(0, 1);
        assert_eq!((revisions.expected(3), revisions.expected(0)), (7, 1));
        // Another key with the same entry is not confused with it, and replaces it.
        assert_eq!(revisions.expected(3 + SLOTS_MAX), 0);
        revisions.update(3 + SLOTS_MAX, 9);
        assert_eq!((revisions.expected(3 + SLOTS_MAX), revisions.expected(3)), (9, 0));
    }
}
