//! Whether the heap of the process is almost full. The limits for clients and for data add up to more than a
//! node's memory, and a burst of calls outruns the shrinking caches. A created keyspace that already holds
//! much then gets nothing more.

use std::sync::atomic::{AtomicBool, Ordering};

static IS_FULL: AtomicBool = AtomicBool::new(false);

/// Reports a measurement of the heap.
pub fn set_full(is_full: bool) {
    IS_FULL.store(is_full, Ordering::Relaxed);
}

pub(crate) fn is_full() -> bool {
    IS_FULL.load(Ordering::Relaxed)
}
