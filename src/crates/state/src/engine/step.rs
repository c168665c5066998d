//! The results of a step of a merge.

use super::sums::Sums;
use super::table::BlockHandle;

/// The driver's next action for a merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MergeStep {
    /// Call `Merge::step` again: the budget is used up.
    Again,
    /// Read this block of an input and pass it to `Merge::feed`.
    Block(BlockHandle),
    /// Call `Merge::take_output` until it returns `None`, and write each chunk.
    Output,
    /// The table is complete. `Merge::footer` returns its last page.
    Done,
}

/// The merged entries differ from the frozen state. Either the old table contradicts its footer in a way that
/// its checksums do not detect, or a value was corrupted in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the merged entries have {found:?}, the frozen state has {wanted:?}")]
pub struct MergeError {
    /// The totals of the frozen state.
    pub wanted: Sums,
    /// The totals of the merged entries.
    pub found: Sums,
}
