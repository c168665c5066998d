//! Finds the largest prefixes and keys, exactly, in one pass over sorted keys.
//!
//! The keys of a prefix are adjacent, so its size is final at the first key without it. Memory holds only the
//! prefixes of the current key, and the rows of the result.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use distribkv_base::size::Size;

use super::levels::Levels;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Total {
    pub keys: u64,
    /// Of keys and values.
    pub bytes: u64,
}

impl Total {
    fn add_key(&mut self, bytes: u64) {
        self.keys += 1;
        self.bytes += bytes;
    }
}

pub struct Sizes {
    pub total: Total,
    pub prefixes: Largest,
    pub keys: Largest,
}

/// The names with the most bytes. Equal ones are in key order, so a prefix precedes those below it.
pub struct Largest {
    rows: BTreeMap<(Reverse<u64>, Vec<u8>), Total>,
    rows_max: usize,
    omitted: u64,
}

impl Largest {
    fn new(rows_max: usize) -> Self {
        Self { rows: BTreeMap::new(), rows_max, omitted: 0 }
    }

    fn offer(&mut self, name: &[u8], size: Total) {
        let rank = Reverse(size.bytes);
        if self.rows.len() == self.rows_max {
            self.omitted += 1;
            match self.rows.last_entry() {
                Some(last) if (rank, name) < (last.key().0, &last.key().1[..]) => last.remove(),
                _ => return,
            };
        }
        self.rows.insert((rank, name.to_vec()), size);
    }

    pub fn rows(&self) -> impl Iterator<Item = (&[u8], Total)> {
        self.rows.iter().map(|((_, name), size)| (&name[..], *size))
    }

    /// The number of names without a row.
    pub fn omitted(&self) -> u64 {
        self.omitted
    }
}

pub struct SizeCounter {
    levels: Levels,
    /// The prefixes of the last key, shortest first.
    open: Vec<(Vec<u8>, Total)>,
    sizes: Sizes,
}

impl SizeCounter {
    pub fn new(levels: Levels, rows_max: usize) -> Self {
        let (prefixes, keys) = (Largest::new(rows_max), Largest::new(rows_max));
        Self { levels, open: Vec::new(), sizes: Sizes { total: Total::default(), prefixes, keys } }
    }

    /// Counts a key, which must follow all earlier ones.
    pub fn add(&mut self, key: &[u8], value_bytes: usize) {
        let shared = self.open.iter().take_while(|(prefix, _)| key.starts_with(prefix)).count();
        self.close_from(shared);
        self.open.extend(self.levels.of(key).skip(shared).map(|prefix| (prefix.to_vec(), Total::default())));
        let bytes = (key.len() + value_bytes) as u64;
        for (_, size) in &mut self.open {
            size.add_key(bytes);
        }
        self.sizes.total.add_key(bytes);
        self.sizes.keys.offer(key, Total { keys: 1, bytes });
    }

    fn close_from(&mut self, level: usize) {
        for (prefix, size) in self.open.drain(level..) {
            self.sizes.prefixes.offer(&prefix, size);
        }
    }

    pub fn progress_line(&self) -> String {
        format!("read {} keys, {}", self.sizes.total.keys, Size(self.sizes.total.bytes))
    }

    pub fn finish(mut self) -> Sizes {
        self.close_from(0);
        self.sizes
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_map;
    use proptest::proptest;

    use super::*;

    proptest! {
        #[test]
        fn one_pass_equals_a_sum_for_each_prefix(
            keys in btree_map("[./a]{1,7}", 0..4_usize, 0..60),
            depth in 0..4_usize,
            rows_max in 1..12_usize,
        ) {
            let levels = Levels { start: 0, depth, separator: b'/' };
            let mut counter = SizeCounter::new(levels, rows_max);
            let mut sums = BTreeMap::<&[u8], Total>::new();
            let mut singles = Vec::new();
            for (key, value_bytes) in &keys {
                let (key, bytes) = (key.as_bytes(), (key.len() + value_bytes) as u64);
                counter.add(key, *value_bytes);
                assert!(counter.open.len() <= depth && counter.sizes.prefixes.rows.len() <= rows_max);
                singles.push((key, Total { keys: 1, bytes }));
                for prefix in levels.of(key) {
                    sums.entry(prefix).or_default().add_key(bytes);
                }
            }
            let sizes = counter.finish();
            for (found, mut all) in [(sizes.prefixes, Vec::from_iter(sums)), (sizes.keys, singles)] {
                assert_eq!(found.omitted(), all.len().saturating_sub(rows_max) as u64);
                all.sort_by_key(|(_, size)| Reverse(size.bytes));
                all.truncate(rows_max);
                assert_eq!(Vec::from_iter(found.rows()), all);
            }
        }
    }
}
