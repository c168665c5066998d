//! The pressure on the heap of a node. A thread of the server measures the heap, or the simulator invents it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering::Relaxed};

/// Each level also has the effects of the lower ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeapPressure {
    Normal,
    /// The caches shrink, and followers drop their unapplied entries.
    Short,
    /// A burst has outrun the caches. They take no further value, long unread answers are dropped, and a
    /// created keyspace that holds much gets nothing more.
    Full,
}

/// What the cores of a node and the thread that measures its heap share. Cloning is cheap: it is a handle.
#[derive(Clone, Debug, Default)]
pub struct HeapGauge(Arc<Readings>);

#[derive(Debug, Default)]
struct Readings {
    pressure: AtomicU8,
    keyspaces: AtomicUsize,
    unread_bytes: AtomicUsize,
}

impl HeapGauge {
    /// Whether the pressure has at least this level.
    #[must_use]
    pub fn is(&self, level: HeapPressure) -> bool {
        self.0.pressure.load(Relaxed) >= level as u8
    }

    pub fn set(&self, level: HeapPressure) {
        self.0.pressure.store(level as u8, Relaxed);
    }

    /// The number of created keyspaces, which the size of an empty node depends on.
    #[must_use]
    pub fn keyspaces(&self) -> &AtomicUsize {
        &self.0.keyspaces
    }

    #[must_use]
    pub fn unread_bytes(&self) -> usize {
        self.0.unread_bytes.load(Relaxed)
    }

    /// Counts an answer that waits for its client. It keeps its values even if the cache evicts them.
    #[must_use]
    pub fn count_unread(&self, bytes: usize) -> UnreadBytes {
        self.0.unread_bytes.fetch_add(bytes, Relaxed);
        UnreadBytes { heap: self.clone(), bytes }
    }
}

/// Bytes that count as unread until this value is dropped.
pub struct UnreadBytes {
    heap: HeapGauge,
    bytes: usize,
}

impl Drop for UnreadBytes {
    fn drop(&mut self) {
        self.heap.0.unread_bytes.fetch_sub(self.bytes, Relaxed);
    }
}
