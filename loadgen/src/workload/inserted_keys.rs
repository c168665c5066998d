//! The keys that a thread inserts during a run. They follow the preloaded keys and are divided among the
//! threads.
//!
//! Invariants: key `loaded + i` is inserted by thread `i % threads`, so no two threads insert the same key. A
//! key counts as existing once its insert and all earlier inserts of this thread have ended. A failed insert
//! counts too, since its outcome is unknown.

use std::collections::VecDeque;

use crate::workload::engine_thread::EngineThread;

/// The inserts of one thread.
#[derive(Clone, Debug)]
pub struct InsertedKeys {
    /// Number of preloaded keys.
    loaded: u64,
    /// Index of this thread, and number of threads.
    number: u64,
    threads: u64,
    /// Inserts that have ended, up to the first one in flight.
    completed: u64,
    /// Later inserts: whether they have ended. Bounded by the number of calls in flight.
    finished: VecDeque<bool>,
}

impl InsertedKeys {
    /// No inserts yet, on thread `(number, threads)`.
    pub fn new(loaded: u64, thread: EngineThread) -> Self {
        let (number, threads) = (thread.number as u64, thread.threads as u64);
        Self { loaded, number, threads, completed: 0, finished: VecDeque::new() }
    }

    /// Starts the next insert. Returns its key.
    pub fn start(&mut self) -> u64 {
        self.finished.push_back(false);
        self.key_of(self.completed + self.finished.len() as u64 - 1)
    }

    /// Marks the insert of a key as ended.
    pub fn finish(&mut self, key: u64) {
        let index = (key - self.loaded - self.number) / self.threads;
        assert!(index >= self.completed, "the insert of key {key} ended twice");
        self.finished[(index - self.completed) as usize] = true;
        while self.finished.front() == Some(&true) {
            self.finished.pop_front();
            self.completed += 1;
        }
    }

    /// Number of keys that exist as far as this thread knows.
    pub fn existing(&self) -> u64 {
        self.loaded + self.completed
    }

    /// The existing key that is `age` keys older than the newest one.
    pub fn nth_newest(&self, age: u64) -> u64 {
        assert!(age < self.existing(), "age {age} of {} keys", self.existing());
        if age < self.completed { self.key_of(self.completed - 1 - age) } else { self.existing() - 1 - age }
    }

    fn key_of(&self, index: u64) -> u64 {
        self.loaded + self.number + index * self.threads
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_insert_different_keys() {
        let (mut one, mut other) = (
            InsertedKeys::new(10, EngineThread { number: 0, threads: 2 }),
            InsertedKeys::new(10, EngineThread { number: 1, threads: 2 }),
        );
        assert_eq!([one.start(), one.start(), one.start()], [10, 12, 14]);
        assert_eq!([other.start(), other.start()], [11, 13]);
    }

    #[test]
    fn a_key_exists_once_all_earlier_inserts_have_ended() {
        let mut inserts = InsertedKeys::new(10, EngineThread { number: 1, threads: 2 });
        let keys = [inserts.start(), inserts.start(), inserts.start()];
        inserts.finish(keys[1]);
        assert_eq!((inserts.existing(), inserts.nth_newest(0)), (10, 9));
        inserts.finish(keys[0]);
        let by_age: Vec<u64> = (0..inserts.existing()).map(|age| inserts.nth_newest(age)).collect();
        assert_eq!(by_age, [13, 11, 9, 8, 7, 6, 5, 4, 3, 2, 1, 0]);
        inserts.finish(keys[2]);
        assert_eq!((inserts.existing(), inserts.nth_newest(0)), (13, 15));
        assert_eq!(inserts.start(), 17);
    }
}
