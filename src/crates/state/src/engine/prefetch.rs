//! Loads memory into the CPU's cache before it is needed.
//!
//! A lookup is a chain of dependent cache misses. If each link is prefetched for many keys in a short loop,
//! the CPU overlaps their misses. The prefetch instruction needs `unsafe`, so these are ordinary loads.

use std::hint::black_box;

use bytes::Bytes;

const CACHE_LINE_BYTES: usize = 64;
/// The prefetched lines of a long slice. The hardware prefetcher loads the rest.
const LINES_MAX: usize = 8;

/// Prefetches the start and the end of a slice.
pub(crate) fn prefetch<T: Copy>(items: &[T]) {
    for item in items.iter().step_by(CACHE_LINE_BYTES / size_of::<T>()).take(LINES_MAX) {
        black_box(*item);
    }
    black_box(items.last().copied());
}

/// Prefetches the parts of a buffer that its release writes to: the reference count and the start.
pub(crate) fn prefetch_for_drop(bytes: &Bytes) {
    black_box((bytes.is_unique(), bytes.first().copied()));
}
