//! The numbers of live keys in the parts of a run, so that a count reads one block of each run for each
//! bound. The counted entries are the first ones of a run.
//!
//! ```text
//! counts  counted entries: u64 │ starts: list of u64 │ deltas: blob
//! ```
//!
//! `starts` has, for each block with counted entries, the number of entries before it. `deltas` is empty in a
//! full run. Otherwise it has an i8 for each counted entry: 1 if it adds a key to the older runs, 0 if it
//! replaces one, −1 if it removes one.

use distribkv_base::codec::{DecodeError, Reader, Sink};

/// The deltas between two running sums.
const STRIDE: usize = if cfg!(test) { 4 } else { 1024 };

/// The counts of one run.
#[derive(Default)]
pub(crate) struct Counts {
    has_deltas: bool,
    entries: u64,
    starts: Vec<u64>,
    deltas: Vec<u8>,
    /// The sum of the deltas up to the end of each stride.
    sums: Vec<i64>,
}

impl Counts {
    pub(crate) fn new(has_deltas: bool) -> Self {
        Self { has_deltas, ..Self::default() }
    }

    /// Adds the next counted entry, which is in the block with this number.
    pub(super) fn push(&mut self, block: u64, delta: i8) {
        if block == self.starts.len() as u64 {
            self.starts.push(self.entries);
        }
        self.entries += 1;
        if self.has_deltas {
            self.push_delta(delta.cast_unsigned());
        }
    }

    fn push_delta(&mut self, delta: u8) {
        self.deltas.push(delta);
        if self.deltas.len().is_multiple_of(STRIDE) {
            let stride = sum(&self.deltas[self.deltas.len() - STRIDE..]);
            self.sums.push(self.sums.last().unwrap_or(&0) + stride);
        }
    }

    /// The number of a block's first entry; `None` if the block has no counted entries.
    pub(crate) fn start_of(&self, block: usize) -> Option<u64> {
        self.starts.get(block).copied()
    }

    /// The delta of an entry of a block; 0 if it has none.
    pub(super) fn delta(&self, block: usize, at: usize) -> i8 {
        let delta = self.start_of(block).and_then(|start| self.deltas.get((start as usize).checked_add(at)?));
        delta.map_or(0, |delta| delta.cast_signed())
    }

    /// The number of keys that the entries before this number add.
    pub(crate) fn before(&self, entry: u64) -> i64 {
        if !self.has_deltas {
            return entry.min(self.entries).cast_signed();
        }
        let end = entry.min(self.deltas.len() as u64) as usize;
        let strides = end / STRIDE;
        self.sums[..strides].last().unwrap_or(&0) + sum(&self.deltas[strides * STRIDE..end])
    }

    /// The number of keys that the run adds.
    pub(crate) fn total(&self) -> i64 {
        self.before(u64::MAX)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        size_of_val(&self.starts[..]) + self.deltas.len() + size_of_val(&self.sums[..])
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.u64(self.entries);
        out.list(&self.starts, |out, start| out.u64(*start));
        out.blob(&self.deltas);
    }

    pub(crate) fn decode(reader: &mut Reader, has_deltas: bool) -> Result<Self, DecodeError> {
        let entries = reader.u64()?;
        let starts = reader.list(Reader::u64)?;
        let mut counts = Self { entries, starts, ..Self::new(has_deltas) };
        for delta in reader.blob()?.iter() {
            counts.push_delta(*delta);
        }
        Ok(counts)
    }
}

fn sum(deltas: &[u8]) -> i64 {
    deltas.iter().map(|delta| i64::from(delta.cast_signed())).sum()
}
