//! Deterministic inputs of the benchmarks: a seed gives the same keys and values in every run.

use bytes::Bytes;
use distribkv_state::kv::{Command, Previous, Write};

pub const KEY_BYTES: usize = 16;

pub const VALUE_BYTES: usize = 256;

/// A pseudorandom number generator (splitmix64), with its seed.
pub struct Numbers(pub u64);

impl Numbers {
    pub fn draw(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }

    pub fn bytes(&mut self, count: usize) -> Bytes {
        let words = (0..count.div_ceil(8)).flat_map(|_| self.draw().to_le_bytes());
        words.take(count).collect()
    }
}

/// Random keys, unsorted.
pub fn keys(count: u64, seed: u64) -> Vec<Bytes> {
    let mut numbers = Numbers(seed);
    (0..count).map(|_| numbers.bytes(KEY_BYTES)).collect()
}

/// An unconditional Put.
pub fn put(key: &Bytes, value: &Bytes) -> Write {
    let (key, value) = (key.clone(), value.clone());
    Write::Put { key, value, if_mod_revision: None, return_previous: Previous::Omit }
}

/// An unconditional Put without a session.
pub fn put_command(key: &Bytes, value: &Bytes) -> Command {
    Command::Write { id: None, write: put(key, value) }
}
