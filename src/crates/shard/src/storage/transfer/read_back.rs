//! Verifies the blocks of a table while it arrives, so that little is left to read at its end. Pure.
//!
//! The index arrives last, so each block's own header gives its length. The walk ends at the first bytes
//! that are no intact block. Only the index shows whether these are damage or the end of the blocks.
//!
//! Invariant: the bytes between the table's header and [`ReadBack::verified`] are intact blocks.

use bytes::Bytes;
use distribkv_state::engine::table::{Block, BlockHandle, PAGE_BYTES};

use crate::route::parcel::PART_BYTES_MAX;

/// More than a part, so that the walk catches up with the bytes of an earlier attempt.
const READ_BYTES: u64 = 4 * PART_BYTES_MAX as u64;

pub(crate) struct ReadBack {
    salt: u64,
    is_packed: bool,
    verified: u64,
    /// The bytes that the next block needs at least. `None`: the walk has ended.
    needed: Option<u64>,
}

impl ReadBack {
    pub(crate) fn new(salt: u64, is_packed: bool) -> Self {
        Self { salt, is_packed, verified: PAGE_BYTES as u64, needed: Some(1) }
    }

    /// The offset of the first block that is not verified.
    pub(crate) fn verified(&self) -> u64 {
        self.verified
    }

    /// The bytes to read from that offset on, if the file has enough for a further block.
    pub(crate) fn wanted(&self, file_bytes: u64) -> Option<usize> {
        let needed = self.needed?;
        let left = file_bytes.saturating_sub(self.verified);
        (left >= needed).then_some(left.min(needed.max(READ_BYTES)) as usize)
    }

    /// Verifies the whole blocks among the bytes of such a read.
    pub(crate) fn take(&mut self, mut bytes: Bytes) {
        self.needed = Some(1);
        while let Some(length) = Block::stated_length(&bytes, self.is_packed) {
            if bytes.len() < length as usize {
                self.needed = Some(length.into());
                return;
            }
            let handle = BlockHandle { table: self.salt, offset: self.verified, length };
            if Block::decode(handle, bytes.split_to(length as usize)).is_err() {
                self.needed = None;
                return;
            }
            self.verified += u64::from(length);
        }
    }
}
