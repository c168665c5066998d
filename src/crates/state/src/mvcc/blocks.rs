//! The blocks of tables that an operation reads over several calls.
//!
//! The driver guarantees only the blocks of the last request, and its cache may keep nothing. An operation
//! therefore holds the last blocks that it had to wait for. It records its progress after at most 12 blocks,
//! which is fewer than it holds, so it always advances.

use std::collections::VecDeque;

use crate::engine::BlockSource;
use crate::engine::table::{Block, BlockHandle};

/// The most held blocks that the operation waited for.
const NEEDED_MAX: usize = 16;
/// The most held blocks that were read ahead.
const AHEAD_MAX: usize = 64;
/// The most blocks of one request.
const REQUEST_MAX: usize = 32;
/// Longer blocks are not read ahead.
const AHEAD_BLOCK_BYTES_MAX: u32 = 64 << 10;

/// The held and the requested blocks of one operation.
#[derive(Default)]
pub(super) struct Held {
    needed: VecDeque<Block>,
    ahead: VecDeque<Block>,
    /// The first block is needed, the others are read ahead.
    request: Vec<BlockHandle>,
}

impl Held {
    /// Takes the blocks of the last request.
    pub(super) fn receive(&mut self, source: &mut dyn BlockSource) {
        for (number, handle) in self.request.drain(..).enumerate() {
            let (blocks, max) =
                if number == 0 { (&mut self.needed, NEEDED_MAX) } else { (&mut self.ahead, AHEAD_MAX) };
            blocks.extend(source.block(&handle));
            if blocks.len() > max {
                blocks.pop_front();
            }
        }
    }

    /// Returns a block, or adds it to the request.
    pub(super) fn get(&mut self, handle: BlockHandle, source: &mut dyn BlockSource) -> Option<Block> {
        let held = || self.needed.iter().chain(&self.ahead).find(|block| block.handle() == handle).cloned();
        let block = source.block(&handle).or_else(held);
        let has_room = self.request.len() < REQUEST_MAX && handle.length <= AHEAD_BLOCK_BYTES_MAX;
        if block.is_none() && (self.request.is_empty() || (has_room && !self.request.contains(&handle))) {
            self.request.push(handle);
        }
        block
    }

    /// The blocks that the driver has to load.
    pub(super) fn request(&self) -> Vec<BlockHandle> {
        self.request.clone()
    }
}
