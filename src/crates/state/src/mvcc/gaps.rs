//! Ranges of internal keys without a live entry, so that scans skip their tombstones.
//!
//! A queue leaves a tombstone for each item that it has served, until a merge drops them. The first scan
//! that passes over them records a gap, and later ones seek to its end. A new entry splits its gap. This
//! covers the attachments of leases too, which the running counts of the runs do not.
//!
//! Invariant: no key in a gap has a live entry in the newest layers. So gaps change no result, and replicas
//! need not agree on them.

use std::cell::{Cell, RefCell};

use bytes::Bytes;

use super::key_set::{End, KeySet};

/// The memory at which all gaps are dropped.
const BYTES_MAX: usize = 4 << 20;
/// The memory of a gap without its keys.
const GAP_BYTES: usize = 128;

#[derive(Default)]
pub(super) struct Gaps {
    keys: RefCell<KeySet>,
    /// The length of the longest bound.
    longest: Cell<usize>,
}

impl Gaps {
    /// The bounds of the gap that contains a key.
    pub(super) fn around(&self, key: &[u8]) -> Option<(Bytes, Bytes)> {
        let keys = self.keys.borrow();
        let (start, end) = keys.span_of(key)?;
        Some((start.clone(), end.key()?.clone()))
    }

    /// Records that no key from `first` to `last` is live.
    pub(super) fn insert(&self, first: &[u8], last: &[u8]) {
        if self.keys.borrow().span_end(first).is_some_and(|end| end.is_above(last)) {
            return;
        }
        self.make_room(first.len().max(last.len()));
        self.keys.borrow_mut().insert_span(Bytes::copy_from_slice(first), End::after(last));
    }

    /// Records that a key has become live.
    pub(super) fn remove(&mut self, key: &[u8]) {
        if self.keys.get_mut().remove(key) {
            self.make_room(key.len());
        }
    }

    fn make_room(&self, bound_bytes: usize) {
        if self.keys.borrow().spans().len() * (GAP_BYTES + 2 * self.longest.get()) > BYTES_MAX {
            self.keys.take();
            self.longest.take();
        }
        self.longest.set(self.longest.get().max(bound_bytes));
    }
}
