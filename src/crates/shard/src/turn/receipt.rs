//! Counts the bytes of the answers that are on their way to another core.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Follows an answer to another core, which drops it.
#[derive(Debug)]
pub struct Receipt {
    bytes: usize,
    in_transit: Arc<AtomicUsize>,
}

impl Receipt {
    /// Adds the bytes to the count until the receipt is dropped.
    pub(crate) fn new(bytes: usize, in_transit: &Arc<AtomicUsize>) -> Self {
        in_transit.fetch_add(bytes, Ordering::Relaxed);
        Self { bytes, in_transit: Arc::clone(in_transit) }
    }
}

impl Drop for Receipt {
    fn drop(&mut self) {
        self.in_transit.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
