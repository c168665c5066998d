//! Limits the large loads that the shards of a core run at once. Pure.
//!
//! Each shard may always load what one entry and one read need, which is several MiB. Without a common limit,
//! that memory would grow with the number of shards. The same rule bounds the length of the queue.

use std::collections::VecDeque;

/// Smaller loads never wait.
pub(super) const LARGE_LOAD_BYTES: usize = 256 << 10;
/// No further load begins while the running ones have this size.
const RUNNING_BYTES_MAX: usize = 8 << 20;

pub(super) struct LoadQueue<T> {
    running_bytes: usize,
    waiting: VecDeque<(T, usize)>,
}

impl<T> LoadQueue<T> {
    pub(super) fn new() -> Self {
        Self { running_bytes: 0, waiting: VecDeque::new() }
    }

    pub(super) fn push(&mut self, load: T, bytes: usize) {
        self.waiting.push_back((load, bytes));
    }

    /// The next load and its size, if it may begin.
    pub(super) fn begin(&mut self) -> Option<(T, usize)> {
        if self.running_bytes >= RUNNING_BYTES_MAX {
            return None;
        }
        let (load, bytes) = self.waiting.pop_front()?;
        self.running_bytes += bytes;
        Some((load, bytes))
    }

    pub(super) fn end(&mut self, bytes: usize) {
        self.running_bytes -= bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_load_of_any_size_runs_and_the_next_one_waits_for_it() {
        let mut queue = LoadQueue::new();
        queue.push('a', 2 * RUNNING_BYTES_MAX);
        queue.push('b', 1);
        assert_eq!([queue.begin(), queue.begin()], [Some(('a', 2 * RUNNING_BYTES_MAX)), None]);
        queue.end(2 * RUNNING_BYTES_MAX);
        assert_eq!(queue.begin(), Some(('b', 1)));
    }
}
