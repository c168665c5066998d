//! Counts the bytes of encoded events. A buffer counts until its last slice is dropped.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

/// The counters of one hub and of its core. They are atomic only because the owner of [`Bytes`] has to be
/// `Send`.
#[derive(Clone, Default)]
pub(super) struct Memory {
    used: Arc<AtomicUsize>,
    of_core: Arc<AtomicUsize>,
}

impl Memory {
    pub(super) fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    pub(super) fn used_by_core(&self) -> usize {
        self.of_core.load(Ordering::Relaxed)
    }

    /// The counters of another hub on the same core.
    pub(super) fn sibling(&self) -> Self {
        Self { used: Arc::default(), of_core: Arc::clone(&self.of_core) }
    }

    /// Makes a buffer shareable, and counts it.
    pub(super) fn share(&self, buffer: Vec<u8>) -> Bytes {
        self.used.fetch_add(buffer.capacity(), Ordering::Relaxed);
        self.of_core.fetch_add(buffer.capacity(), Ordering::Relaxed);
        Bytes::from_owner(Counted { buffer, memory: self.clone() })
    }
}

struct Counted {
    buffer: Vec<u8>,
    memory: Memory,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.buffer
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        for counter in [&self.memory.used, &self.memory.of_core] {
            counter.fetch_sub(self.buffer.capacity(), Ordering::Relaxed);
        }
    }
}
