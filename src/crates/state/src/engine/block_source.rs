//! A state machine reads no files: its driver lends it the cached blocks of its tables.

use super::table::{Block, BlockHandle};

/// A source of cached, verified blocks.
pub trait BlockSource {
    /// Returns a block if it is cached. Blocks that were loaded for an operation must stay cached until it
    /// runs again.
    fn block(&mut self, handle: &BlockHandle) -> Option<Block>;
}

/// An empty source, for a state without a table.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoBlocks;

impl BlockSource for NoBlocks {
    fn block(&mut self, _handle: &BlockHandle) -> Option<Block> {
        None
    }
}
