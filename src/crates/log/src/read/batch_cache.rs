//! A cache of recently read batches. A batch holds entries of many shards, and the replicas of a lane read
//! the same batches when they start. The cache lets each batch be read and verified once instead of once
//! per shard.
//!
//! Invariants:
//! - Cached batches were verified when they were read. They never become stale, because durable batches do
//!   not change and segment ids are not reused.
//! - The cache holds at most [`CACHE_BYTES_MAX`] bytes, and no batch of a released segment.
//! - Readers that wait for a batch are notified even if the read fails or is cancelled.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use distribkv_env::signal::{AnswerReceiver, AnswerSender, answer};

use crate::format::batch::SegmentId;

/// Maximum size of all cached batches.
pub(crate) const CACHE_BYTES_MAX: usize = 16 << 20;
/// The same for a small cache. It holds several reads ahead.
const SMALL_CACHE_BYTES_MAX: usize = 2 << 20;
/// No further batch is read while those being read have this size. Each shard may need another one.
const LOADING_BYTES_MAX: usize = 8 << 20;

/// Position of a batch: its segment and offset.
pub(crate) type BatchAt = (SegmentId, u64);

/// The cached batches, and those that are being read.
#[derive(Default)]
pub(crate) struct BatchCache {
    batches: BTreeMap<BatchAt, Rc<Vec<u8>>>,
    /// The cached batches, oldest first.
    order: VecDeque<BatchAt>,
    bytes: usize,
    pub(crate) is_small: bool,
    /// Batches that are being read, with their lengths and the readers that wait for them.
    loading: BTreeMap<BatchAt, (usize, Vec<AnswerSender<()>>)>,
}

/// Result of a lookup.
pub(crate) enum Lookup {
    /// The batch is cached.
    Hit(Rc<Vec<u8>>),
    /// Another reader is reading the batch, or too much is being read. Wait for the signal,
    /// then look it up again.
    Loading(AnswerReceiver<()>),
    /// The caller must read the batch, and then call [`BatchCache::finish_load`] whether that succeeded or
    /// not.
    Miss,
}

impl BatchCache {
    /// Looks up a batch of this length. After a miss, other readers wait for the caller.
    pub(crate) fn lookup(&mut self, at: BatchAt, length: usize) -> Lookup {
        if let Some(bytes) = self.batches.get(&at) {
            return Lookup::Hit(Rc::clone(bytes));
        }
        let is_busy = self.loading.values().map(|(length, _)| length).sum::<usize>() >= LOADING_BYTES_MAX;
        let awaited = if is_busy && !self.loading.contains_key(&at) {
            self.loading.values_mut().next()
        } else {
            self.loading.get_mut(&at)
        };
        match awaited {
            Some((_, waiting)) => {
                let (sender, receiver) = answer();
                waiting.push(sender);
                Lookup::Loading(receiver)
            }
            None => {
                self.loading.insert(at, (length, Vec::new()));
                Lookup::Miss
            }
        }
    }

    /// Ends a read that followed a miss. `bytes` is the verified batch, or `None` if the read failed.
    pub(crate) fn finish_load(&mut self, at: BatchAt, bytes: Option<&Rc<Vec<u8>>>) {
        // Dropping the senders wakes the waiting readers.
        let waiting = self.loading.remove(&at);
        assert!(waiting.is_some(), "a read of the batch at {at:?} ends without a lookup that missed");
        if let Some(bytes) = bytes {
            self.insert(at, bytes);
        }
    }

    /// Adds a verified batch that was read ahead.
    pub(crate) fn insert_prefetched(&mut self, at: BatchAt, bytes: &[u8]) {
        if !self.batches.contains_key(&at) && !self.loading.contains_key(&at) {
            self.insert(at, &Rc::new(bytes.to_vec()));
        }
    }

    fn insert(&mut self, at: BatchAt, bytes: &Rc<Vec<u8>>) {
        let bytes_max = if self.is_small { SMALL_CACHE_BYTES_MAX } else { CACHE_BYTES_MAX };
        if bytes.len() > bytes_max / 2 {
            return;
        }
        self.bytes += bytes.len();
        self.batches.insert(at, Rc::clone(bytes));
        self.order.push_back(at);
        while self.bytes > bytes_max {
            let Some(oldest) = self.order.pop_front() else { return };
            self.bytes -= self.batches.remove(&oldest).map_or(0, |bytes| bytes.len());
        }
    }

    /// Removes the batches of a released segment.
    pub(crate) fn evict_segment(&mut self, segment: SegmentId) {
        self.order.retain(|(of, _)| *of != segment);
        let gone = self.batches.extract_if(.., |(of, _), _| *of == segment);
        let gone: usize = gone.map(|(_, bytes)| bytes.len()).sum();
        self.bytes -= gone;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: BatchAt = (SegmentId(1), 4096);

    fn batch(len: usize) -> Rc<Vec<u8>> {
        Rc::new(vec![0; len])
    }

    #[test]
    fn one_reader_loads_a_batch_and_the_others_wait() {
        let mut cache = BatchCache::default();
        assert!(matches!(cache.lookup(AT, 10), Lookup::Miss));
        let Lookup::Loading(mut first) = cache.lookup(AT, 10) else { panic!("it is being read") };
        cache.finish_load(AT, None);
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        let woken = std::pin::Pin::new(&mut first).poll(&mut context);
        assert!(woken.is_ready(), "waiting readers are notified of a failed read");
        assert!(matches!(cache.lookup(AT, 10), Lookup::Miss), "the next reader must read the batch");
        cache.finish_load(AT, Some(&batch(10)));
        assert!(matches!(cache.lookup(AT, 10), Lookup::Hit(bytes) if bytes.len() == 10));
    }

    #[test]
    fn prefetched_batches_are_cached_and_counted_once() {
        let mut cache = BatchCache::default();
        cache.insert_prefetched(AT, &[1; 10]);
        cache.insert_prefetched(AT, &[1; 10]);
        assert!(matches!(cache.lookup(AT, 10), Lookup::Hit(bytes) if bytes.len() == 10));
        let other = (AT.0, AT.1 + 4096);
        assert!(matches!(cache.lookup(other, 10), Lookup::Miss));
        cache.insert_prefetched(other, &[2; 20]);
        cache.finish_load(other, Some(&batch(20)));
        assert_eq!((cache.batches.len(), cache.order.len(), cache.bytes), (2, 2, 30));
    }

    #[test]
    fn a_small_cache_keeps_fewer_batches() {
        let mut cache = BatchCache { is_small: true, ..BatchCache::default() };
        for number in 0..6 {
            cache.insert_prefetched((SegmentId(number), 4096), &batch(SMALL_CACHE_BYTES_MAX / 4));
        }
        assert_eq!(cache.bytes, SMALL_CACHE_BYTES_MAX);
    }

    #[test]
    fn the_oldest_batches_and_released_segments_are_evicted() {
        let mut cache = BatchCache::default();
        let quarter = CACHE_BYTES_MAX / 4;
        for number in 0..6 {
            let at = (SegmentId(number / 3), number * 4096);
            assert!(matches!(cache.lookup(at, 10), Lookup::Miss));
            cache.finish_load(at, Some(&batch(quarter)));
            assert!(cache.bytes <= CACHE_BYTES_MAX);
        }
        assert_eq!(cache.batches.keys().next(), Some(&(SegmentId(0), 2 * 4096)));
        cache.evict_segment(SegmentId(1));
        assert_eq!((cache.batches.len(), cache.order.len(), cache.bytes), (1, 1, quarter));
        assert!(matches!(cache.lookup(AT, 10), Lookup::Miss));
        cache.finish_load(AT, Some(&batch(CACHE_BYTES_MAX)));
        assert_eq!(cache.bytes, quarter, "a batch larger than half of the cache is not cached");
    }

    #[test]
    fn a_large_batch_waits_for_those_that_are_being_read() {
        let (mut cache, other) = (BatchCache::default(), (AT.0, AT.1 + 1));
        assert!(matches!(cache.lookup(AT, 2 * LOADING_BYTES_MAX), Lookup::Miss));
        assert!(matches!(cache.lookup(other, LOADING_BYTES_MAX), Lookup::Loading(_)));
        cache.finish_load(AT, None);
        assert!(matches!(cache.lookup(other, LOADING_BYTES_MAX), Lookup::Miss));
    }
}
