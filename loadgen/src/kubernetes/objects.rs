//! The objects of the load: their keys, their values and their last known revisions.
//!
//! ```text
//! key     /registry/pods/ns-3f/pod-9c01e7-0001e240      a hash of the object's number, then the number
//! value   stamp (8)  random bytes  repeated text
//! ```
//! The hash makes ascending numbers a random order of keys. A key does not depend on the seed, so a later run
//! finds the same objects.

use bytes::Bytes;

use crate::args::Settings;
use crate::workload::random::{Random, mix};
use crate::workload::values::{Sizes, value_pool};

/// The range of all keys.
pub const PREFIX: &[u8] = b"/registry/pods/";
pub const PREFIX_END: &[u8] = b"/registry/pods0";
const TEMPLATE: Key = *b"/registry/pods/ns-00/pod-000000-00000000";
/// Start of the object's number in a key.
const NUMBER_AT: usize = 32;
/// Size of the pool of random bytes. Values that share a compressed block almost never overlap in it.
const POOL_BYTES: u32 = 16 << 20;
const TEXT: &[u8] = b"status: Running\n";

pub type Key = [u8; 40];

/// The key of an object.
pub fn key_of(object: u32) -> Key {
    let (mut key, hash) = (TEMPLATE, mix(u64::from(object) + 1));
    write_hex(hash >> 56, &mut key[18..20]);
    write_hex(hash, &mut key[25..31]);
    write_hex(u64::from(object), &mut key[NUMBER_AT..]);
    key
}

/// The inverse of [`key_of`]; `None` for any other key.
pub fn object_of(key: &[u8]) -> Option<u32> {
    let object = u32::from_str_radix(std::str::from_utf8(key.get(NUMBER_AT..)?).ok()?, 16).ok()?;
    (key_of(object) == key).then_some(object)
}

fn write_hex(mut number: u64, digits: &mut [u8]) {
    for digit in digits.iter_mut().rev() {
        *digit = b"0123456789abcdef"[(number & 0xf) as usize];
        number >>= 4;
    }
}

/// The state of all objects.
pub struct Objects {
    /// The last known mod revision of each object; 0 if it is not known to exist.
    revisions: Vec<u64>,
    /// Whether an update of the object is in flight.
    is_locked: Vec<bool>,
    random: Random,
}

impl Objects {
    pub fn new(settings: &Settings) -> Self {
        let count = settings.keys as usize;
        Self {
            revisions: vec![0; count],
            is_locked: vec![false; count],
            random: Random::of(settings.seed, 0),
        }
    }

    pub fn choose(&mut self) -> u32 {
        self.random.below(self.revisions.len() as u64) as u32
    }

    /// Chooses an unlocked object and locks it. Panics if all are locked.
    pub fn lock_any(&mut self) -> u32 {
        let first = self.choose() as usize;
        let free = (first..self.is_locked.len()).chain(0..first).find(|object| !self.is_locked[*object]);
        let object = free.expect("fewer calls than objects are in flight");
        self.is_locked[object] = true;
        object as u32
    }

    pub fn unlock(&mut self, object: u32) {
        self.is_locked[object as usize] = false;
    }

    pub fn revision(&self, object: u32) -> u64 {
        self.revisions[object as usize]
    }

    pub fn set_revision(&mut self, object: u32, revision: u64) {
        self.revisions[object as usize] = revision;
    }

    /// Stores the revision of a listed key, if it belongs to an object.
    pub fn learn(&mut self, key: &[u8], revision: u64) {
        if let Some(known) = object_of(key).and_then(|object| self.revisions.get_mut(object as usize)) {
            *known = revision;
        }
    }

    /// The number of objects that are not known to exist.
    pub fn missing(&self) -> usize {
        self.revisions.iter().filter(|revision| **revision == 0).count()
    }
}

/// Builds values with two copies each. Values of at least 8 bytes are all different.
pub struct Values {
    sizes: Sizes,
    incompressible_percent: usize,
    random: Random,
    pool: Bytes,
    text: Vec<u8>,
    value: Vec<u8>,
}

impl Values {
    pub fn new(settings: &Settings, incompressible_percent: u8) -> Self {
        let size_max = settings.value_sizes.max();
        Self {
            sizes: Sizes::new(&settings.value_sizes),
            incompressible_percent: usize::from(incompressible_percent),
            random: Random::of(settings.seed, 1),
            pool: value_pool(POOL_BYTES + size_max, Random::of(settings.seed, 2)),
            text: TEXT.repeat((size_max as usize).div_ceil(TEXT.len())),
            value: Vec::new(),
        }
    }

    pub fn next(&mut self) -> &[u8] {
        let size = self.sizes.draw(&mut self.random) as usize;
        let random_bytes = size * self.incompressible_percent / 100;
        let offset = self.random.below(u64::from(POOL_BYTES)) as usize;
        self.value.clear();
        self.value.extend_from_slice(&self.pool[offset..offset + random_bytes]);
        self.value.extend_from_slice(&self.text[..size - random_bytes]);
        // The generator repeats no number.
        let stamp = self.random.next().to_le_bytes();
        let stamp_bytes = stamp.len().min(size);
        self.value[..stamp_bytes].copy_from_slice(&stamp[..stamp_bytes]);
        &self.value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_in_random_order_and_name_their_object() {
        let keys: Vec<Key> = (0..1000).map(key_of).collect();
        let ascending = keys.windows(2).filter(|pair| pair[0] < pair[1]).count();
        assert!((450..550).contains(&ascending), "{ascending}");
        assert!(keys.iter().all(|key| (PREFIX..PREFIX_END).contains(&&key[..])));
        assert_eq!(object_of(&key_of(99_999_999)), Some(99_999_999));
        assert_eq!((object_of(&TEMPLATE), object_of(PREFIX)), (None, None));
    }
}
