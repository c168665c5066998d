//! What a run records about entries that expire. A deadline is a time on the shard's clock, in milliseconds.
//!
//! ```text
//! deadlines   clock: u64 │ expiring keys of the state: u64 │ list of (second: u32 │ block: u32)
//! ```
//!
//! The list has the earliest deadline of each block that has one. A search for expired keys reads no other
//! block.

use distribkv_base::codec::{DecodeError, Reader, Sink};

/// The deadline of an entry that does not expire.
pub const NEVER: u64 = u64::MAX;

/// The memory of a listed block, with its place in the queue of a search.
const BLOCK_MEMORY_BYTES: usize = 20;

/// The time of a state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Expiry {
    /// An entry is expired if its deadline is not above this.
    pub(crate) clock_ms: u64,
    /// The stored keys with a deadline, expired or not.
    pub(crate) keys: u64,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Deadlines {
    pub(crate) state: Expiry,
    /// The [second](second_of) of the earliest deadline, and the number of its block.
    pub(crate) blocks: Vec<(u32, u32)>,
}

impl Deadlines {
    /// Counts the next entry with a deadline.
    pub(super) fn push(&mut self, block: u64, deadline: u64) {
        let block = u32::try_from(block).expect("a run is smaller than 16 TiB");
        self.state.keys += 1;
        match self.blocks.last_mut() {
            Some((second, last)) if *last == block => *second = second_of(deadline).min(*second),
            _ => self.blocks.push((second_of(deadline), block)),
        }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.u64(self.state.clock_ms);
        out.u64(self.state.keys);
        out.list(&self.blocks, |out, (second, block)| {
            out.u32(*second);
            out.u32(*block);
        });
    }

    pub(super) fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let state = Expiry { clock_ms: reader.u64()?, keys: reader.u64()? };
        Ok(Self { state, blocks: reader.list(|reader| Ok((reader.u32()?, reader.u32()?)))? })
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.blocks.len() * BLOCK_MEMORY_BYTES
    }
}

/// The first whole second at which a deadline has passed.
pub(crate) fn second_of(deadline: u64) -> u32 {
    deadline.div_ceil(1000).try_into().unwrap_or(u32::MAX)
}
