//! The steps of a merge, which are the same for every state machine.

use std::fmt;

use super::sums::Sums;
use super::table::{Block, BlockHandle, TableWriter};

/// Produces the content of a table for another state machine.
pub(crate) trait Merger {
    /// Writes about `budget_bytes`. Returns `None` once it has finished the writer.
    fn step(
        &mut self,
        writer: &mut TableWriter,
        budget_bytes: usize,
    ) -> Result<Option<MergeStep>, MergeError>;

    /// Provides the requested block, or skips it.
    fn feed(&mut self, block: Option<Block>);
}

/// The driver's next action for a merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MergeStep {
    /// Call `Merge::step` again: the budget is used up.
    Again,
    /// Read this block of the old table and pass it to `Merge::feed`.
    Block(BlockHandle),
    /// Call `Merge::take_output` until it returns `None`, and write each chunk.
    Output,
    /// The table is complete. `Merge::footer` returns its last page.
    Done,
}

/// The merged entries differ from the frozen state. Either the old table contradicts its footer in a way that
/// its checksums do not detect, or a value was corrupted in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MergeError {
    /// The totals of the frozen state.
    pub wanted: Sums,
    /// The totals of the merged entries.
    pub found: Sums,
}

impl fmt::Display for MergeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { wanted, found } = self;
        write!(f, "the merged entries have {found:?}, the frozen state has {wanted:?}")
    }
}

impl std::error::Error for MergeError {}
