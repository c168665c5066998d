//! Merges a frozen state and the tables below it into the next table, in steps.
//!
//! ```text
//!             ┌────────── feed(block) ◄── Block(handle): the driver reads it ──┐
//!             ▼                                                                │
//!  Merge ── step(budget) ──────────────────────────────────────────────────────┤
//!   ▲                                                                          ├─ Output: take_output, write
//!   └──────────────────────────────────────── Again: yield to other tasks ◄────┤
//!                                                                              └─ Done: read back, install
//! ```
//!
//! The state machine produces the entries, as a `Merger`. [`Merge::next_blocks`] returns the upcoming blocks
//! for read-ahead.
//!
//! Invariants:
//! - The finished table has the same keys, bytes and digest as the frozen state. If the merge lost, changed
//!   or added an entry, it fails and produces no table.
//! - A cancelled merge leaves nothing behind except pages of an unreferenced file.
//!
//! The driver writes the files, chooses the salt and schedules the steps.

use std::rc::Rc;

use super::frozen::Frozen;
use super::sums::Sums;
use super::table::{Block, BlockHandle, Chunk, Footer, TableId, TableIndex, TableWriter};

/// A merge in progress.
pub struct Merge {
    merger: Box<dyn Merger>,
    writer: TableWriter,
    /// The block that was requested and not provided yet.
    requested: Option<BlockHandle>,
    is_finished: bool,
}

impl Merge {
    /// Starts a merge of a frozen state with the table below it. The new table gets the given salt.
    #[must_use]
    pub fn new(frozen: Frozen, table: Option<Rc<TableIndex>>, salt: u64) -> Self {
        let old = table.as_ref().map(|table| table.salt());
        assert!(old != Some(salt), "the new table has the salt of the old one, {salt:016x}");
        let content = frozen.content();
        let mut writer = TableWriter::new(TableId { shard: frozen.shard(), salt }, content.entries());
        writer.scale_chunks(content.chunks());
        Self { merger: Rc::clone(content).merger(table), writer, requested: None, is_finished: false }
    }

    /// Processes about `budget_bytes` of keys and values, or less if the merge needs a block or has output.
    pub fn step(&mut self, budget_bytes: usize) -> Result<MergeStep, MergeError> {
        if self.writer.has_output() {
            return Ok(MergeStep::Output);
        }
        if self.is_finished {
            return Ok(if self.writer.footer().is_some() { MergeStep::Done } else { MergeStep::Output });
        }
        let step = self.merger.step(&mut self.writer, budget_bytes)?;
        match step {
            Some(MergeStep::Block(handle)) => self.requested = Some(handle),
            Some(_) => {}
            None => self.is_finished = true,
        }
        Ok(step.unwrap_or(MergeStep::Again))
    }

    /// Provides the block that [`MergeStep::Block`] requested.
    pub fn feed(&mut self, block: Block) {
        let wanted = self.requested.take();
        assert!(wanted == Some(block.handle()), "{:?} instead of {wanted:?}", block.handle());
        self.merger.feed(Some(block));
    }

    /// Skips the block that [`MergeStep::Block`] requested. The totals of the frozen state must not include
    /// its entries.
    pub fn skip_block(&mut self) {
        assert!(self.requested.take().is_some(), "no block was requested");
        self.merger.feed(None);
    }

    /// The next blocks that the merge will request, at most `count`, if its state machine knows them.
    pub fn next_blocks(&self, count: usize) -> impl Iterator<Item = BlockHandle> + '_ {
        (0..count).map_while(|ahead| self.merger.next_block(ahead))
    }

    /// The next finished pages of the new table. The caller must copy them before the next call.
    pub fn take_output(&mut self) -> Option<Chunk<'_>> {
        self.writer.take_output()
    }

    /// The last page of the new table, once the table is complete and all output was taken.
    #[must_use]
    pub fn footer(&self) -> Option<&Footer> {
        self.writer.footer()
    }
}

/// Produces the content of a table.
pub(crate) trait Merger {
    /// Writes about `budget_bytes`. Returns `None` once it has finished the writer.
    fn step(
        &mut self,
        writer: &mut TableWriter,
        budget_bytes: usize,
    ) -> Result<Option<MergeStep>, MergeError>;

    /// Provides the requested block, or skips it.
    fn feed(&mut self, block: Option<Block>);

    /// The block that will be requested after `ahead` others, if that is known.
    fn next_block(&self, _ahead: usize) -> Option<BlockHandle> {
        None
    }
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
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the merged entries have {found:?}, the frozen state has {wanted:?}")]
pub struct MergeError {
    /// The totals of the frozen state.
    pub wanted: Sums,
    /// The totals of the merged entries.
    pub found: Sums,
}
