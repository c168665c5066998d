//! Finds the prefixes and keys with the most writes, in bounded memory.
//!
//! Events have no key order, so each name needs a counter. A full table evicts all counters up to the median.
//! A name loses at most that median, so the sum of the medians bounds the error of every count.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use distribkv_client::wire::mvccpb::Event;
use distribkv_client::wire::mvccpb::event::EventType;

use super::levels::Levels;

const TABLE_BYTES_MAX: usize = 16 << 20;
/// The approximate memory of a counter without its name.
const COUNTER_BYTES: usize = 100;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    pub puts: u64,
    pub deletes: u64,
    /// Of keys and new values.
    pub bytes: u64,
}

impl Traffic {
    pub fn writes(self) -> u64 {
        self.puts + self.deletes
    }

    fn add(&mut self, other: Self) {
        self.puts += other.puts;
        self.deletes += other.deletes;
        self.bytes += other.bytes;
    }
}

/// The writes of one interval. The rows with the most writes come first.
pub struct Writes {
    /// Always exact.
    pub total: Traffic,
    pub prefixes: Vec<(Vec<u8>, Traffic)>,
    pub keys: Vec<(Vec<u8>, Traffic)>,
    /// The most writes that a row may lack.
    pub undercount_max: u64,
}

pub struct WriteCounter {
    levels: Levels,
    total: Traffic,
    prefixes: Counters,
    keys: Counters,
}

impl WriteCounter {
    pub fn new(levels: Levels) -> Self {
        Self { levels, total: Traffic::default(), prefixes: Counters::default(), keys: Counters::default() }
    }

    pub fn add(&mut self, events: &[Event]) {
        for event in events {
            let Some(kv) = &event.kv else { continue };
            let bytes = (kv.key.len() + kv.value.len()) as u64;
            let write = match event.r#type() {
                EventType::Put => Traffic { puts: 1, deletes: 0, bytes },
                EventType::Delete => Traffic { puts: 0, deletes: 1, bytes },
            };
            self.total.add(write);
            self.keys.add(&kv.key, write);
            for prefix in self.levels.of(&kv.key) {
                self.prefixes.add(prefix, write);
            }
        }
    }

    pub fn finish(self, rows_max: usize) -> Writes {
        Writes {
            total: self.total,
            undercount_max: self.prefixes.undercount_max.max(self.keys.undercount_max),
            prefixes: self.prefixes.into_rows(rows_max),
            keys: self.keys.into_rows(rows_max),
        }
    }
}

#[derive(Default)]
struct Counters {
    by_name: BTreeMap<Vec<u8>, Traffic>,
    bytes: usize,
    undercount_max: u64,
}

impl Counters {
    fn add(&mut self, name: &[u8], write: Traffic) {
        if let Some(traffic) = self.by_name.get_mut(name) {
            return traffic.add(write);
        }
        while self.bytes >= TABLE_BYTES_MAX {
            self.evict();
        }
        self.bytes += name.len() + COUNTER_BYTES;
        self.by_name.insert(name.to_vec(), write);
    }

    fn evict(&mut self) {
        let mut counts: Vec<u64> = self.by_name.values().map(|traffic| traffic.writes()).collect();
        let median = *counts.select_nth_unstable((self.by_name.len() - 1) / 2).1;
        self.by_name.retain(|_, traffic| traffic.writes() > median);
        self.bytes = self.by_name.keys().map(|name| name.len() + COUNTER_BYTES).sum();
        self.undercount_max += median;
    }

    fn into_rows(self, rows_max: usize) -> Vec<(Vec<u8>, Traffic)> {
        let mut rows = Vec::from_iter(self.by_name);
        rows.sort_by_key(|(_, traffic)| Reverse((traffic.writes(), traffic.bytes)));
        rows.truncate(rows_max);
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_table_keeps_frequent_names_and_bounds_the_error_of_the_others() {
        let put = Traffic { puts: 1, deletes: 0, bytes: 1 };
        let mut counters = Counters::default();
        counters.add(b"late", put);
        for number in 0..1000_u32 {
            counters.add(&number.to_be_bytes().repeat(10_000), put);
            counters.add(b"hot", put);
            assert!(counters.by_name.keys().map(Vec::len).sum::<usize>() < TABLE_BYTES_MAX + 40_000);
        }
        for _ in 0..9 {
            counters.add(b"late", put);
        }
        assert_eq!(counters.undercount_max, 2);
        let rows = counters.into_rows(2).into_iter().map(|(name, traffic)| (name, traffic.puts));
        assert_eq!(Vec::from_iter(rows), [(b"hot".to_vec(), 1000), (b"late".to_vec(), 9)]);
    }
}
