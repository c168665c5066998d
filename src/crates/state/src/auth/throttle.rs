//! The rate limit of failed logins: a leaky bucket for each key, in a bounded table.

use std::collections::BTreeMap;
use std::time::Duration;

/// The failures that are permitted without a pause.
const BURST_MAX: u32 = 5;
/// The time after which one failure is forgotten.
const INTERVAL: Duration = Duration::from_secs(2);
/// The most keys with recent failures.
const KEYS_MAX: usize = 1024;

/// Recent failures by key. Times count from any fixed start.
#[derive(Debug, Default)]
pub struct Throttle<K> {
    /// The time at which all failures of a key are forgotten.
    clear_at: BTreeMap<K, Duration>,
}

impl<K: Ord + Clone> Throttle<K> {
    /// Whether the key may make another attempt.
    #[must_use]
    pub fn permits(&self, key: &K, now: Duration) -> bool {
        self.clear_at.get(key).is_none_or(|at| *at <= now + INTERVAL * (BURST_MAX - 1))
    }

    /// Whether the key has failed at any time, and is still in the table.
    pub fn has_failed(&self, key: &K) -> bool {
        self.clear_at.contains_key(key)
    }

    /// Counts a failure. A full table drops the key with the fewest recent failures.
    pub fn record_failure(&mut self, key: K, now: Duration) {
        let clear_at = self.clear_at.remove(&key).unwrap_or_default().max(now) + INTERVAL;
        if self.clear_at.len() >= KEYS_MAX
            && let Some(evicted) = self.clear_at.iter().min_by_key(|(_, at)| **at).map(|(key, _)| key.clone())
        {
            self.clear_at.remove(&evicted);
        }
        self.clear_at.insert(key, clear_at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_delay_only_their_own_key_even_in_a_full_table() {
        let (mut throttle, now) = (Throttle::default(), Duration::from_secs(7));
        for _ in 0..BURST_MAX {
            assert!(throttle.permits(&0, now));
            throttle.record_failure(0, now);
        }
        (1..2 * KEYS_MAX).for_each(|key| throttle.record_failure(key, now));
        assert_eq!(throttle.clear_at.len(), KEYS_MAX);
        assert!(!throttle.permits(&0, now) && throttle.permits(&1, now));
        assert!(throttle.permits(&0, now + INTERVAL));
        throttle.record_failure(0, now + INTERVAL);
        assert!(!throttle.permits(&0, now + INTERVAL));
    }
}
