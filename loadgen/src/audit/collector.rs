//! State shared by the recorders of all threads: the salt, the end of recording, and the collected history.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{SystemTime, UNIX_EPOCH};

use crate::args::Settings;
use crate::audit::SAMPLED_KEYS;
use crate::audit::event::{Event, History};
use crate::workload::random::mix;

/// Shared by the recorders of a run.
#[derive(Debug)]
pub struct Collector {
    /// Start of every mark of this run; also seeds the choice of the sampled keys.
    pub salt: u64,
    /// Time at which recording stopped; `u64::MAX`: it has not.
    recorded_until_ns: AtomicU64,
    collected: Mutex<Collected>,
}

/// The recorded operations of the threads that have finished.
#[derive(Debug, Default)]
pub struct Collected {
    pub history: History,
    /// All operations of these threads, recorded or not.
    pub operations: u64,
    key_indexes: BTreeMap<Box<[u8]>, u32>,
}

impl Default for Collector {
    fn default() -> Self {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let moment = u64::try_from(since.as_nanos()).unwrap_or(u64::MAX);
        let salt = mix(moment ^ u64::from(std::process::id()).rotate_left(40));
        Self { salt, recorded_until_ns: AtomicU64::new(u64::MAX), collected: Mutex::default() }
    }
}

impl Collector {
    /// Stops recording: operations that are sent from now on are not recorded.
    pub fn stop_recording(&self, now_ns: u64) {
        self.recorded_until_ns.fetch_min(now_ns, Ordering::Relaxed);
    }

    pub fn is_stopped(&self) -> bool {
        self.recorded_until_ns.load(Ordering::Relaxed) != u64::MAX
    }

    /// Adds the history of a thread. `keys` maps each key to its index in `events`.
    pub fn add(&self, keys: BTreeMap<Box<[u8]>, u32>, events: Vec<Event>, operations: u64) {
        let mut collected = self.collected.lock().unwrap_or_else(PoisonError::into_inner);
        collected.operations += operations;
        let mut key_indexes = vec![0; keys.len()];
        for (key, index) in keys {
            key_indexes[index as usize] = collected.index_of(key);
        }
        let moved = events.into_iter().map(|event| Event { key: key_indexes[event.key as usize], ..event });
        collected.history.events.extend(moved);
    }

    /// Returns the collected history and leaves an empty one.
    pub fn take(&self) -> Collected {
        let mut collected = self.collected.lock().unwrap_or_else(PoisonError::into_inner);
        let recorded_until_ns = self.recorded_until_ns.load(Ordering::Relaxed);
        collected.history.recorded_until_ns = (recorded_until_ns != u64::MAX).then_some(recorded_until_ns);
        std::mem::take(&mut collected)
    }
}

impl Collected {
    fn index_of(&mut self, key: Box<[u8]>) -> u32 {
        let keys = &mut self.history.keys;
        *self.key_indexes.entry(key).or_insert_with_key(|key| {
            keys.push(key.clone());
            keys.len() as u32 - 1
        })
    }
}

/// The largest hash of a sampled key, chosen such that the sample has about `SAMPLED_KEYS` keys. Returns
/// `None` without `--audit`.
pub fn sampling_hash_max(settings: &Settings) -> Option<u64> {
    if !settings.audit {
        return None;
    }
    let keys = settings.trace.as_ref().map_or(settings.keys, |replayed| replayed.trace.distinct_keys());
    Some(if keys <= SAMPLED_KEYS { u64::MAX } else { u64::MAX / keys * SAMPLED_KEYS })
}

/// The hash that decides whether a key is sampled.
pub fn sampling_hash(salt: u64, key: &[u8]) -> u64 {
    mix(u64::from(crc32fast::hash(key)) ^ salt)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::audit::event::{NEVER_NS, Outcome, Request};

    #[test]
    fn histories_of_all_threads_are_merged() {
        let collector = Collector::default();
        let event = |key| Event {
            key,
            request: Request::Delete,
            sent_ns: u64::from(key),
            ended_ns: NEVER_NS,
            outcome: Outcome::Unknown,
        };
        let keys = |names: [&str; 2]| names.into_iter().map(|name| name.as_bytes().into()).zip(0..).collect();
        collector.add(keys(["b", "a"]), vec![event(0), event(1)], 10);
        collector.add(keys(["c", "b"]), vec![event(1), event(0)], 7);
        collector.stop_recording(9);
        collector.stop_recording(11);
        let collected = collector.take();
        let named = |event: &Event| collected.history.keys[event.key as usize].to_vec();
        let names: Vec<Vec<u8>> = collected.history.events.iter().map(named).collect();
        assert_eq!(names, [b"b", b"a", b"b", b"c"]);
        assert_eq!((collected.operations, collected.history.recorded_until_ns), (17, Some(9)));
        assert!(collector.is_stopped());
    }

    #[test]
    fn the_sample_has_about_the_target_size() {
        let share = u64::MAX / 1_000_000 * SAMPLED_KEYS;
        let is_in = |key: &u64| sampling_hash(5, &crate::workload::keys::format_key(*key)) < share;
        let count = (0..1_000_000).filter(is_in).count() as u64;
        assert!(count.abs_diff(SAMPLED_KEYS) < SAMPLED_KEYS / 10, "{count} keys");
    }
}
