//! A state machine reads no files: its driver lends it the cached blocks of its tables.

use super::heads::SharedHeads;
use super::table::{Block, BlockHandle};

/// A source of cached, verified blocks and values.
pub trait BlockSource {
    /// Returns a block if it is cached. Blocks that were loaded for an operation must stay cached until it
    /// runs again.
    fn block(&mut self, handle: &BlockHandle) -> Option<Block>;

    /// The heads of the run with this salt, as far as they are in memory.
    #[doc(hidden)]
    fn heads(&self, _salt: u64) -> Option<SharedHeads> {
        None
    }

    /// Reports a missing block whose heads would have sufficed.
    #[doc(hidden)]
    fn head_missed(&mut self) {}

    /// Reports that the lookups so far will be repeated.
    #[doc(hidden)]
    fn search_restarted(&mut self) {}
}

/// An empty source, for a state without a table.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoBlocks;

impl BlockSource for NoBlocks {
    fn block(&mut self, _handle: &BlockHandle) -> Option<Block> {
        None
    }
}

/// The values that writes have replaced. They are unlikely to be read again, so the driver evicts them.
#[derive(Default)]
pub(crate) struct Released(Vec<BlockHandle>);

impl Released {
    /// More are forgotten, because a driver need not take them.
    const VALUES_MAX: usize = 4096;

    pub(crate) fn push(&mut self, handle: BlockHandle) {
        if self.0.len() < Self::VALUES_MAX {
            self.0.push(handle);
        }
    }

    pub(crate) fn take(&mut self) -> std::vec::Drain<'_, BlockHandle> {
        self.0.drain(..)
    }
}
