//! Limits the bytes that are stuck in the connections of a created keyspace: requests that paused streams do
//! not read, and output that the client does not accept. Flow control limits them only for each connection.
//!
//! A healthy connection can have a backlog too, but it shrinks again. So the limit evicts the connections
//! whose backlog has not shrunk for the longest time.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::task::Waker;

/// Each connection may have this backlog, whatever the others have.
pub(crate) const GUARANTEED_BYTES: usize = 16 << 10;

/// Output counts less than input, because any large answer on a slow network fills the buffer.
pub(crate) fn weight_of_output(bytes: usize) -> usize {
    bytes.min(GUARANTEED_BYTES) + bytes.saturating_sub(GUARANTEED_BYTES) / 4
}

/// The backlogs of a keyspace's connections on one core.
#[derive(Default)]
pub(crate) struct Backlogs {
    /// Without those of evicted connections.
    bytes: usize,
    /// The size and the task of each backlog above the guarantee, by position. The first is evicted first.
    queue: BTreeMap<u64, (usize, Waker)>,
    last_position: u64,
}

/// The part of one connection.
pub(crate) struct Backlog {
    of_keyspace: Rc<RefCell<Backlogs>>,
    bytes: usize,
    /// Set above the guarantee. If the queue lacks it, the connection is evicted.
    position: Option<u64>,
}

impl Backlog {
    pub(crate) fn new(of_keyspace: Rc<RefCell<Backlogs>>) -> Self {
        Self { of_keyspace, bytes: 0, position: None }
    }

    /// Records its size, and returns false if the connection is evicted. Growth beyond the limit of the
    /// keyspace evicts connections, and wakes their tasks. One that has drained meanwhile stays.
    pub(crate) fn resize(&mut self, bytes: usize, keyspace_bytes_max: usize, task: &Waker) -> bool {
        let is_evicted = !self.leave();
        if is_evicted && bytes > GUARANTEED_BYTES {
            return false;
        }
        let mut all = self.of_keyspace.borrow_mut();
        let before = std::mem::replace(&mut self.bytes, bytes);
        all.bytes += bytes;
        if bytes <= GUARANTEED_BYTES {
            self.position = None;
            return true;
        }
        if bytes < before {
            self.position = None;
        }
        all.last_position += 1;
        let position = *self.position.get_or_insert(all.last_position);
        all.queue.insert(position, (bytes, task.clone()));
        while bytes > before && all.bytes > keyspace_bytes_max {
            let (evicted, (freed, waker)) = all.queue.pop_first().expect("this connection is queued");
            all.bytes -= freed;
            if evicted == position {
                return false;
            }
            waker.wake();
        }
        true
    }

    /// Removes it from the keyspace's backlogs. Returns false if an eviction has done so.
    fn leave(&self) -> bool {
        let mut all = self.of_keyspace.borrow_mut();
        let is_counted = self.position.is_none_or(|position| all.queue.remove(&position).is_some());
        if is_counted {
            all.bytes -= self.bytes;
        }
        is_counted
    }
}

impl Drop for Backlog {
    fn drop(&mut self) {
        self.leave();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::Wake;

    use super::*;

    const LIMIT: usize = 10 * GUARANTEED_BYTES;

    struct IsWoken(AtomicBool);

    impl Wake for IsWoken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    fn connections<const N: usize>(all: &Rc<RefCell<Backlogs>>) -> [Backlog; N] {
        std::array::from_fn(|_| Backlog::new(Rc::clone(all)))
    }

    fn resize(backlog: &mut Backlog, tenths: usize) -> bool {
        backlog.resize(tenths * LIMIT / 10, LIMIT, Waker::noop())
    }

    #[test]
    fn a_new_backlog_evicts_and_wakes_the_oldest_one() {
        let (all, is_woken) = (Rc::default(), Arc::new(IsWoken(false.into())));
        let [mut oldest, mut stuck, mut healthy] = connections(&all);
        assert!(oldest.resize(LIMIT / 2, LIMIT, &Arc::clone(&is_woken).into()) && resize(&mut stuck, 5));
        assert!(resize(&mut healthy, 2) && is_woken.0.load(Ordering::Relaxed));
        assert!(!resize(&mut oldest, 4) && resize(&mut stuck, 5));
        assert_eq!(all.borrow().bytes, LIMIT / 10 * 7);
        drop((oldest, stuck, healthy));
        assert_eq!((all.borrow().bytes, all.borrow().queue.len()), (0, 0));
    }

    #[test]
    fn shrinking_postpones_an_eviction_and_growing_does_not() {
        let [mut busy, mut stuck] = connections(&Rc::default());
        assert!(resize(&mut busy, 4) && resize(&mut stuck, 4) && resize(&mut busy, 3));
        assert!(resize(&mut stuck, 7) && !resize(&mut stuck, 8));
        assert!(resize(&mut busy, 10) && !resize(&mut busy, 11));
    }

    #[test]
    fn the_guarantee_holds_at_the_limit() {
        let [mut small, mut large, mut late] = connections(&Rc::default());
        assert!(resize(&mut small, 1) && resize(&mut large, 9) && resize(&mut late, 1));
        assert!(resize(&mut large, 9) && !resize(&mut large, 10) && resize(&mut small, 1));
    }

    #[test]
    fn an_evicted_connection_that_has_drained_stays() {
        let all = Rc::default();
        let [mut drained, mut next] = connections(&all);
        assert!(resize(&mut drained, 6) && resize(&mut next, 6) && resize(&mut drained, 1));
        assert_eq!(all.borrow().bytes, LIMIT / 10 * 7);
    }
}
