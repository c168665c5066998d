//! Chooses keys by a distribution, and formats them.
//!
//! Zipfian ranks are hashed to keys, so that the hot keys are spread over all shards. As in YCSB there are
//! far more ranks than keys, and many ranks share a key: the hottest of a million keys receives 3.8 % of the
//! calls, while the first of a million ranks would receive 6.5 %. Only `latest` chooses keys that were
//! inserted during the run; the other distributions choose among the preloaded keys.

use crate::args::KeyDistribution;
use crate::workload::engine_thread::EngineThread;
use crate::workload::inserted_keys::InsertedKeys;
use crate::workload::random::{Random, mix};
use crate::workload::zipfian::Zipfian;

/// Length of a key: `key-` and twelve digits.
pub const KEY_BYTES: usize = 16;

/// Number of ranks that are hashed to keys, whatever the number of keys: `ITEM_COUNT` of YCSB's
/// `ScrambledZipfianGenerator`.
const SCATTERED_RANKS: u64 = 10_000_000_000;

/// Chooses key numbers for one thread.
#[derive(Clone, Debug)]
pub enum Keys {
    /// All keys are equally likely; the number is their count.
    Uniform(u64),
    /// Keys follow a zipfian distribution, with the hot keys spread over all of them.
    Zipfian {
        /// Chooses the ranks.
        ranks: Zipfian,
        /// Number of keys.
        count: u64,
    },
    /// Zipfian by age: the newest keys are the hottest.
    Latest(Zipfian),
    /// The first `hot` of `count` keys receive a fixed share of the calls.
    HotSet {
        /// Number of keys in the hot set.
        hot: u64,
        /// Number of keys.
        count: u64,
        /// Share of the calls that goes to the hot set.
        hot_calls: f64,
    },
    /// All keys in order, repeatedly; the threads interleave.
    Sequential {
        /// The next key, below `count`.
        next: u64,
        /// Distance between two keys of this thread.
        step: u64,
        /// Number of keys.
        count: u64,
    },
}

impl Keys {
    /// A distribution over `count` keys, for thread `(number, threads)`.
    pub fn new(distribution: KeyDistribution, count: u64, thread: EngineThread) -> Self {
        assert!(count > 0 && thread.number < thread.threads, "a choice of {count} keys, thread {thread:?}");
        match distribution {
            KeyDistribution::Uniform => Self::Uniform(count),
            KeyDistribution::Zipfian { theta } => {
                Self::Zipfian { ranks: Zipfian::new(SCATTERED_RANKS, theta), count }
            }
            KeyDistribution::Latest { theta } => Self::Latest(Zipfian::new(count, theta)),
            KeyDistribution::HotSet { keys_percent, calls_percent } => Self::HotSet {
                hot: ((count as f64 * keys_percent / 100.0).ceil() as u64).min(count),
                count,
                hot_calls: calls_percent / 100.0,
            },
            KeyDistribution::Sequential => {
                Self::Sequential { next: thread.number as u64 % count, step: thread.threads as u64, count }
            }
        }
    }

    /// Moves the start of a sequential distribution. The others have no position.
    pub fn skip(&mut self, keys: u64) {
        if let Self::Sequential { next, count, .. } = self {
            *next = (*next + keys) % *count;
        }
    }

    /// Chooses the next key.
    pub fn choose(&mut self, random: &mut Random, inserts: &InsertedKeys) -> u64 {
        match self {
            Self::Uniform(count) => random.below(*count),
            Self::Zipfian { ranks, count } => mix(ranks.rank(random.unit())) % *count,
            Self::Latest(zipfian) => {
                zipfian.grow_to(inserts.existing());
                inserts.nth_newest(zipfian.rank(random.unit()))
            }
            Self::HotSet { hot, count, hot_calls } => {
                // With an empty hot set, or one that contains all keys, there is no choice.
                let is_hot = *hot == *count || (*hot > 0 && random.unit() < *hot_calls);
                if is_hot { random.below(*hot) } else { *hot + random.below(*count - *hot) }
            }
            Self::Sequential { next, step, count } => {
                let key = *next;
                *next = (key + *step) % *count;
                key
            }
        }
    }
}

/// The key with this number.
pub fn format_key(number: u64) -> [u8; KEY_BYTES] {
    assert!(number < 1_000_000_000_000, "key {number} has more than twelve digits");
    let mut key = *b"key-000000000000";
    let mut rest = number;
    for digit in key.iter_mut().rev() {
        if rest == 0 {
            break;
        }
        *digit = b'0' + (rest % 10) as u8;
        rest /= 10;
    }
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    fn draw(distribution: &str, keys: u64, draws: usize) -> Vec<u64> {
        let distribution = distribution.parse().expect("a distribution");
        let (mut chooser, mut random) = (Keys::new(distribution, keys, EngineThread::ONLY), Random::of(1, 0));
        let inserts = InsertedKeys::new(keys, EngineThread::ONLY);
        (0..draws).map(|_| chooser.choose(&mut random, &inserts)).collect()
    }

    fn counts(distribution: &str, keys: u64, draws: usize) -> Vec<u64> {
        let mut counts = vec![0u64; keys as usize];
        for key in draw(distribution, keys, draws) {
            counts[key as usize] += 1;
        }
        counts
    }

    #[test]
    fn uniform_is_even() {
        for (key, count) in counts("uniform", 10, 100_000).into_iter().enumerate() {
            assert!((9_500..10_500).contains(&count), "key {key}: {count}");
        }
    }

    #[test]
    fn zipfian_is_scattered_and_within_bounds() {
        let counts = counts("zipfian", 1000, 100_000);
        let hottest = counts.iter().enumerate().max_by_key(|(_, count)| **count).map(|(key, _)| key);
        assert_eq!(hottest, Some((mix(0) % 1000) as usize));
        let (hot, draws) = (counts.iter().max().copied().unwrap_or(0), 100_000.0);
        // Rank 0 has 1 / 26.469 of the calls; each key also receives a thousandth of most other ranks.
        assert!((0.036..0.041).contains(&(hot as f64 / draws)), "{hot} of {draws}");
        assert!(counts.iter().all(|count| *count > 0), "no key is left out");
        assert_eq!(draw("zipfian", 1, 1), [0]);
        assert!(draw("zipfian", 2, 1)[0] < 2);
    }

    #[test]
    fn the_hot_set_has_its_share_of_the_calls() {
        let counts = counts("hotset:20:80", 100, 100_000);
        let hot: u64 = counts[..20].iter().sum();
        assert!((79_000..81_000).contains(&hot), "{hot} of 100000");
        // Keys are equally likely within the hot set, and outside of it.
        for (key, count) in counts.iter().enumerate() {
            let share = if key < 20 { 4000 } else { 250 };
            assert!((share * 2 / 3..share * 4 / 3).contains(count), "key {key}: {count}");
        }
        for edge in ["hotset:0:80", "hotset:100:80", "hotset:0.001:100", "hotset:50:0"] {
            assert!(draw(edge, 10, 1000).into_iter().all(|key| key < 10), "{edge}");
        }
    }

    #[test]
    fn latest_prefers_new_keys_and_inserts() {
        let counts = counts("latest", 1000, 100_000);
        let hottest = counts.iter().enumerate().max_by_key(|(_, count)| **count).map(|(key, _)| key);
        assert_eq!(hottest, Some(999));
        let (mut chooser, mut random) =
            (Keys::new(KeyDistribution::LATEST, 1000, EngineThread::ONLY), Random::of(1, 0));
        let mut inserts = InsertedKeys::new(1000, EngineThread::ONLY);
        for _ in 0..50 {
            let key = inserts.start();
            inserts.finish(key);
        }
        let drawn: Vec<u64> = (0..10_000).map(|_| chooser.choose(&mut random, &inserts)).collect();
        let (newest, all_new) =
            (drawn.iter().filter(|key| **key == 1049), drawn.iter().filter(|key| **key > 999));
        assert!(newest.count() > 1000 && all_new.count() > 5000);
        assert!(drawn.iter().all(|key| *key < 1050));
    }

    #[test]
    fn sequential_is_divided_among_the_threads() {
        assert_eq!(draw("sequential", 3, 7), [0, 1, 2, 0, 1, 2, 0]);
        let mut all = Vec::new();
        for thread in 0..3 {
            let mut chooser =
                Keys::new(KeyDistribution::Sequential, 9, EngineThread { number: thread, threads: 3 });
            let (mut random, inserts) =
                (Random::of(1, 0), InsertedKeys::new(9, EngineThread { number: thread, threads: 3 }));
            all.extend((0..3).map(|_| chooser.choose(&mut random, &inserts)));
        }
        all.sort_unstable();
        assert_eq!(all, (0..9).collect::<Vec<_>>());
    }

    #[test]
    fn key_format() {
        assert_eq!(&format_key(0), b"key-000000000000");
        assert_eq!(&format_key(1_234), b"key-000000001234");
        assert_eq!(&format_key(999_999_999_999), b"key-999999999999");
    }
}
