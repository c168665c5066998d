//! Counts the bytes of encoded events. A buffer counts until its last slice is dropped.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

/// The counter of one core. It is atomic only because the owner of [`Bytes`] has to be `Send`.
#[derive(Clone, Default)]
pub(super) struct Memory {
    used: Arc<AtomicUsize>,
}

impl Memory {
    pub(super) fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    /// Makes a buffer shareable, and counts it.
    pub(super) fn share(&self, buffer: Vec<u8>) -> Bytes {
        self.used.fetch_add(buffer.capacity(), Ordering::Relaxed);
        Bytes::from_owner(Counted { buffer, used: Arc::clone(&self.used) })
    }
}

struct Counted {
    buffer: Vec<u8>,
    used: Arc<AtomicUsize>,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.buffer
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.used.fetch_sub(self.buffer.capacity(), Ordering::Relaxed);
    }
}
