//! The blocks and values that an operation reads over several calls.
//!
//! The driver guarantees only the blocks of the last request, and its cache may keep nothing. An operation
//! therefore holds the last blocks that it had to wait for. It records its progress after fewer blocks than
//! it holds, so it always advances.

use std::collections::VecDeque;

use super::block_source::BlockSource;
use super::cursor::Fetched;
use super::table::{Block, BlockHandle, TableIndex};

/// The most blocks of one run that an operation needs between two records of its progress.
const NEEDED_OF_RUN_MAX: usize = 16;
/// The same for values.
const NEEDED_VALUES_MAX: usize = 2;
/// The most blocks and values of one request.
const REQUEST_MAX: usize = 128;
/// A request of this size gets nothing more. The held blocks that were read ahead take twice as much.
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// The blocks of a run that a scan reads ahead, unless it sets another number.
const READ_AHEAD: usize = 7;

/// The held and the requested blocks of one operation.
#[derive(Debug, Default)]
pub(crate) struct Held {
    needed: VecDeque<Block>,
    needed_values: VecDeque<Block>,
    ahead: VecDeque<Block>,
    ahead_bytes: usize,
    /// The first block is needed, the others are read ahead.
    request: Vec<BlockHandle>,
    request_bytes: usize,
    /// The blocks of a run that the next fetch reads ahead.
    pub(crate) read_ahead: Option<usize>,
}

impl Held {
    /// Takes the blocks of the last request, for an operation on this number of runs.
    pub(crate) fn receive(&mut self, source: &mut dyn BlockSource, runs: usize) {
        for (number, handle) in self.request.drain(..).enumerate() {
            let Some(block) = source.block(&handle) else { continue };
            let (blocks, max) = match handle.value_id() {
                _ if number > 0 => {
                    self.ahead_bytes += handle.length as usize;
                    (&mut self.ahead, usize::MAX)
                }
                Some(_) => (&mut self.needed_values, NEEDED_VALUES_MAX),
                None => (&mut self.needed, NEEDED_OF_RUN_MAX * runs),
            };
            blocks.push_back(block);
            blocks.drain(..blocks.len().saturating_sub(max));
        }
        while (self.ahead_bytes > 2 * REQUEST_BYTES_MAX || self.ahead.len() > 2 * REQUEST_MAX)
            && let Some(oldest) = self.ahead.pop_front()
        {
            self.ahead_bytes -= oldest.handle().length as usize;
        }
        self.request_bytes = 0;
    }

    /// Returns a block, or adds it to the request.
    pub(crate) fn get(&mut self, handle: BlockHandle, source: &mut dyn BlockSource) -> Option<Block> {
        let mut held = self.needed.iter().chain(&self.needed_values).chain(&self.ahead);
        let block = source.block(&handle).or_else(|| held.find(|block| block.handle() == handle).cloned());
        let fits = self.has_room() && self.request_bytes + handle.length as usize <= REQUEST_BYTES_MAX;
        if block.is_none() && (self.request.is_empty() || (fits && !self.request.contains(&handle))) {
            self.request.push(handle);
            self.request_bytes += handle.length as usize;
        }
        block
    }

    /// Provides a block to a cursor. If it is missing, the following blocks before the key `ahead` are
    /// requested too. An empty key is no bound.
    pub(crate) fn fetch(
        &mut self,
        index: &TableIndex,
        number: usize,
        ahead: Option<&[u8]>,
        source: &mut dyn BlockSource,
    ) -> Fetched {
        if let Some(block) = self.get(index.handle(number), source) {
            return Fetched::Block(block);
        }
        let is_wanted =
            |next: &usize| ahead.is_some_and(|end| end.is_empty() || index.first_key(*next) < end);
        for next in
            (number + 1..index.blocks()).take(self.read_ahead.unwrap_or(READ_AHEAD)).take_while(is_wanted)
        {
            self.get(index.handle(next), source);
        }
        Fetched::Missing
    }

    /// Whether the request can take more.
    pub(crate) fn has_room(&self) -> bool {
        self.request.len() < REQUEST_MAX && self.request_bytes < REQUEST_BYTES_MAX
    }

    /// The blocks that the driver has to load.
    pub(crate) fn request(&self) -> Vec<BlockHandle> {
        self.request.clone()
    }
}
