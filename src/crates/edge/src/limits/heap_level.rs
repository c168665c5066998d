//! Whether the heap of the process is almost full. The limits for clients and for data add up to more than a
//! node's memory, and a burst of calls outruns the shrinking caches. A created keyspace that already holds
//! much then gets nothing more.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

static IS_FULL: AtomicBool = AtomicBool::new(false);
static KEYSPACES: AtomicUsize = AtomicUsize::new(0);

/// Reports a measurement of the heap.
pub fn set_full(is_full: bool) {
    IS_FULL.store(is_full, Ordering::Relaxed);
}

pub(crate) fn is_full() -> bool {
    IS_FULL.load(Ordering::Relaxed)
}

pub(crate) fn set_keyspaces(count: usize) {
    KEYSPACES.store(count, Ordering::Relaxed);
}

/// The number of created keyspaces, which the size of an empty node depends on.
#[must_use]
pub fn keyspaces() -> usize {
    KEYSPACES.load(Ordering::Relaxed)
}
