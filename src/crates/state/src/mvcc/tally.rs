//! The keys that a memtable adds to the layers below it (+1) or removes from them (−1). The sum over a range
//! visits one number for every few hundred keys, so a count needs no scan.

use std::cell::Cell;

use crate::engine::memtable::Key;

/// A longer chunk is split.
const CHUNK_KEYS_MAX: usize = if cfg!(test) { 4 } else { 256 };

/// A sorted map from keys to deltas other than 0.
#[derive(Default)]
pub(super) struct Tally {
    /// None of them is empty.
    chunks: Vec<Chunk>,
    /// The chunk of the last search. Large deletes and flushes visit the keys in order.
    last: Cell<usize>,
    memory_bytes: usize,
}

#[derive(Default)]
struct Chunk {
    deltas: Vec<(Key, i8)>,
    sum: i64,
}

impl Tally {
    /// Adds to the delta of a key, and returns the result.
    pub(super) fn add(&mut self, key: &[u8], delta: i8) -> i8 {
        let number = self.chunk_for(key);
        if self.chunks.is_empty() {
            self.chunks.push(Chunk::default());
        }
        let chunk = &mut self.chunks[number];
        let key_bytes = size_of::<(Key, i8)>() * 3 / 2 + Key::shared_bytes(key);
        chunk.sum += i64::from(delta);
        let result = match chunk.search(key) {
            Ok(at) => {
                let (_, before) = chunk.deltas.remove(at);
                assert!(before == -delta, "key {key:?} is counted twice with {delta}");
                self.memory_bytes -= key_bytes;
                0
            }
            Err(at) => {
                chunk.deltas.insert(at, (Key::new(key), delta));
                self.memory_bytes += key_bytes;
                delta
            }
        };
        if chunk.deltas.is_empty() {
            self.chunks.remove(number);
        } else if chunk.deltas.len() == CHUNK_KEYS_MAX {
            let deltas = chunk.deltas.split_off(CHUNK_KEYS_MAX / 2);
            let upper = Chunk { sum: sum(&deltas), deltas };
            chunk.sum -= upper.sum;
            self.chunks.insert(number + 1, upper);
        }
        result
    }

    /// The delta of a key.
    pub(super) fn get(&self, key: &[u8]) -> i8 {
        let Some(chunk) = self.chunks.get(self.chunk_for(key)) else { return 0 };
        chunk.search(key).map_or(0, |at| chunk.deltas[at].1)
    }

    /// The sum over all lower keys.
    pub(super) fn below(&self, key: &[u8]) -> i64 {
        let number = self.chunk_for(key);
        let Some(chunk) = self.chunks.get(number) else { return 0 };
        let (Ok(at) | Err(at)) = chunk.search(key);
        self.chunks[..number].iter().map(|chunk| chunk.sum).sum::<i64>() + sum(&chunk.deltas[..at])
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// An iterator that drops one key in each step.
    pub(super) fn into_drops(self) -> impl Iterator<Item = ()> {
        self.chunks.into_iter().flat_map(|chunk| chunk.deltas).map(drop)
    }

    fn chunk_for(&self, key: &[u8]) -> usize {
        let is_reached = |chunk: &Chunk| chunk.deltas[0].0.as_slice() <= key;
        let reaches = |number: usize| self.chunks.get(number).is_some_and(is_reached);
        if !reaches(self.last.get()) || reaches(self.last.get() + 1) {
            self.last.set(self.chunks.partition_point(is_reached).saturating_sub(1));
        }
        self.last.get()
    }
}

impl Chunk {
    fn search(&self, key: &[u8]) -> Result<usize, usize> {
        self.deltas.binary_search_by(|(own, _)| own.as_slice().cmp(key))
    }
}

fn sum(deltas: &[(Key, i8)]) -> i64 {
    deltas.iter().map(|(_, delta)| i64::from(*delta)).sum()
}
