//! The sampled keys: those whose hash does not exceed a limit.
//!
//! The limit is halved when new keys fill the sample, so that it spreads evenly over the whole run. It never
//! rises, so all operations of a sampled key have been recorded.

use std::cmp::Reverse;
use std::collections::HashMap;

use crate::args::Settings;
use crate::audit::check_key::Key;
use crate::audit::event::{Event, KeyName, Request};
use crate::audit::rules::Rules;
use crate::workload::random::mix;

/// Target size of the first sample. If the run has fewer keys, all are sampled.
const SAMPLED_KEYS: u64 = 4096;

/// The largest hash of a sampled key at the start of a run.
pub fn first_hash_max(settings: &Settings) -> u64 {
    let keys = settings.trace.as_ref().map_or(settings.keys, |replayed| replayed.trace.distinct_keys());
    if keys <= SAMPLED_KEYS { u64::MAX } else { u64::MAX / keys * SAMPLED_KEYS }
}

/// The hash that decides whether a key is sampled.
pub fn sampling_hash(salt: u64, key: &[u8]) -> u64 {
    mix(u64::from(crc32fast::hash(key)) ^ salt)
}

/// The state of each sampled key.
pub struct Sample {
    rules: Rules,
    salt: u64,
    hash_max: u64,
    keys: HashMap<KeyName, Box<Key>>,
}

impl Sample {
    pub fn new(rules: Rules, salt: u64, hash_max: u64) -> Self {
        Self { rules, salt, hash_max, keys: HashMap::new() }
    }

    pub fn hash_max(&self) -> u64 {
        self.hash_max
    }

    /// The state of an operation's key, or `None` if the key has left the sample.
    pub fn key_of(&mut self, event: &Event) -> Option<&mut Key> {
        if self.keys.len() >= self.rules.limits.keys_max && !self.keys.contains_key(&event.key) {
            self.make_room(event.sent_ns);
        }
        if sampling_hash(self.salt, &event.key) > self.hash_max {
            return None;
        }
        // A probe must not bring back a key that was discarded while it was in flight.
        if self.rules.only_inserts && event.request == Request::Get {
            return self.keys.get_mut(&event.key).map(Box::as_mut);
        }
        Some(self.keys.entry(event.key.clone()).or_default().as_mut())
    }

    /// Frees at least a quarter of the sample.
    fn make_room(&mut self, now_ns: u64) {
        let keys_max = self.rules.limits.keys_max;
        // An inserted key cannot show a loss after its time to live, so it must not displace a living one. A
        // few stay, to show that keys expire.
        if let (Some(ttl_ns), true) = (self.rules.ttl_ns, self.rules.only_inserts) {
            let old = self.shuffled(0, |key| !key.must_live(ttl_ns, now_ns));
            for name in old.iter().skip(keys_max / 8) {
                self.keys.remove(name);
            }
        }
        while self.keys.len() > keys_max / 4 * 3 && self.hash_max > 0 {
            self.hash_max /= 2;
            self.keys.retain(|name, _| sampling_hash(self.salt, name) <= self.hash_max);
        }
    }

    /// The keys that meet a condition, in a random order that depends on `seed`.
    fn shuffled(&self, seed: u64, is_wanted: impl Fn(&Key) -> bool) -> Vec<KeyName> {
        let wanted = self.keys.iter().filter(|(_, key)| is_wanted(key));
        let mut names: Vec<KeyName> = wanted.map(|(name, _)| name.clone()).collect();
        names.sort_by_cached_key(|name| mix(sampling_hash(self.salt, name) ^ seed));
        names
    }

    /// The keys whose time to live has not passed, in a random order.
    pub fn living(&self, now_ns: u64) -> Vec<KeyName> {
        let Some(ttl_ns) = self.rules.ttl_ns else { return Vec::new() };
        self.shuffled(now_ns, |key| key.must_live(ttl_ns, now_ns))
    }

    /// All keys. The last written ones come first, so that they are read while they must still exist.
    pub fn newest_first(&self) -> Vec<KeyName> {
        let mut keys: Vec<_> = self.keys.iter().collect();
        keys.sort_by_key(|(name, key)| (Reverse(key.written_ns()), *name));
        keys.into_iter().map(|(name, _)| name.clone()).collect()
    }

    pub fn key_count(&self) -> usize {
        self.keys.len()
    }

    /// Number of unknown writes with details.
    pub fn kept_unknown(&self) -> usize {
        self.keys.values().map(|key| key.kept_unknown()).sum()
    }

    /// If there are too many unknown writes, reduces each key to an equal share.
    pub fn truncate_unknown(&mut self) {
        if self.kept_unknown() > self.rules.limits.unknown_max {
            let share = self.rules.limits.unknown_max / self.keys.len();
            for key in self.keys.values_mut() {
                key.truncate_unknown(share);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sample_has_about_the_target_size() {
        let share = u64::MAX / 1_000_000 * SAMPLED_KEYS;
        let is_in = |key: &u64| sampling_hash(5, &crate::workload::keys::format_key(*key)) < share;
        let count = (0..1_000_000).filter(is_in).count() as u64;
        assert!(count.abs_diff(SAMPLED_KEYS) < SAMPLED_KEYS / 10, "{count} keys");
    }
}
