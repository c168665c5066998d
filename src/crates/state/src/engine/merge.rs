//! Writes new files from old ones, in steps: a run from a frozen state, or a value file from others.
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
//! Invariants:
//! - If a merge lost, changed or added an entry, it fails and produces no table.
//! - A cancelled merge leaves nothing behind except pages of unreferenced files.
//!
//! The driver writes the files, chooses the salt and schedules the steps.

use std::ops::Range;
use std::rc::Rc;

use super::frozen::Frozen;
use super::run_merge::RunMerge;
use super::step::{MergeError, MergeStep};
use super::table::{Block, BlockHandle, Chunk, Footer, TableId, TableIndex, TableWriter};
use super::values::{Collection, LiveValues, Separation, Separator, ValueTable};

/// A merge in progress.
pub struct Merge {
    work: Work,
    /// The block that was requested and not provided yet.
    requested: Option<BlockHandle>,
    is_finished: bool,
}

enum Work {
    Runs(Box<RunMerge>),
    Values(Box<Collection>),
}

/// Finished pages of one of the files that a merge writes.
pub struct FileChunk<'a> {
    pub salt: u64,
    pub chunk: Chunk<'a>,
    /// Whether the pages end with the file's footer.
    pub is_last: bool,
}

impl Merge {
    /// Starts to merge a frozen state into a run with the given salt. `table` is the state's newest table.
    #[must_use]
    pub fn new(frozen: Frozen, table: Option<Rc<TableIndex>>, salt: u64) -> Self {
        let old = table.as_ref().map(|table| table.salt());
        assert!(old != Some(salt), "the new table has the salt of the old one, {salt:016x}");
        Self { work: Work::Runs(Box::new(RunMerge::new(frozen, salt))), requested: None, is_finished: false }
    }

    /// Starts to copy the values of neighbouring files into one, except those that `live_values` knows to be
    /// dead.
    #[must_use]
    pub fn of_values(inputs: Vec<Rc<ValueTable>>, live_values: Option<Rc<LiveValues>>, id: TableId) -> Self {
        let work = Work::Values(Box::new(Collection::new(inputs, live_values, id)));
        Self { work, requested: None, is_finished: false }
    }

    fn runs(&mut self) -> &mut RunMerge {
        let Work::Runs(merge) = &mut self.work else { panic!("this merge writes no run") };
        merge
    }

    /// Makes a new merge write large values to value files. The driver must use [`Self::take_chunk`].
    pub fn separate(&mut self, separation: Separation) {
        let merge = self.runs();
        let run = TableId { shard: merge.frozen().shard(), salt: merge.output.writer.salt() };
        merge.output.separator = Some(Separator::new(separation, run, merge.frozen().meta().clone()));
    }

    /// Makes a new merge write blocks of one page if its entries are small.
    #[doc(hidden)]
    pub fn use_small_blocks(&mut self) {
        self.runs().output.writer.use_small_blocks();
    }

    /// Makes a new full merge mark the values that its run refers to.
    pub fn mark(&mut self, live_values: LiveValues) {
        assert!(self.runs().frozen().is_full(), "only a full merge sees all references");
        self.runs().output.live_values = Some(live_values);
    }

    /// Makes a new merge drop the entries whose values have these ids, which are sorted.
    pub fn skip_values(&mut self, ids: Vec<Range<u64>>) {
        self.runs().output.lost_values = ids;
    }

    /// Processes about `budget_bytes` of keys and values, or less if the merge needs a block or has output.
    pub fn step(&mut self, budget_bytes: usize) -> Result<MergeStep, MergeError> {
        let has_output = match &self.work {
            Work::Runs(merge) => merge.output.has_output(),
            Work::Values(collection) => collection.writer().has_output(),
        };
        if has_output {
            return Ok(MergeStep::Output);
        }
        if self.is_finished {
            return Ok(if self.footer().is_some() { MergeStep::Done } else { MergeStep::Output });
        }
        let step = match &mut self.work {
            Work::Runs(merge) => merge.step(budget_bytes.max(1))?,
            Work::Values(collection) => collection.step()?,
        };
        match step {
            Some(MergeStep::Block(handle)) => self.requested = Some(handle),
            Some(_) => {}
            None => self.is_finished = true,
        }
        Ok(step.unwrap_or(MergeStep::Again))
    }

    /// Provides the block that [`MergeStep::Block`] requested.
    pub fn feed(&mut self, block: Block) {
        let wanted = self.requested;
        assert!(wanted == Some(block.handle()), "{:?} instead of {wanted:?}", block.handle());
        self.answer(Some(block));
    }

    /// Skips the block that [`MergeStep::Block`] requested. The totals of the frozen state must not include
    /// its entries.
    pub fn skip_block(&mut self) {
        self.answer(None);
    }

    fn answer(&mut self, block: Option<Block>) {
        let Some(handle) = self.requested.take() else { panic!("no block was requested") };
        match &mut self.work {
            Work::Runs(merge) => merge.feed(handle, block),
            Work::Values(collection) => collection.feed(block.as_ref()),
        }
    }

    /// The next blocks of its newest run that the merge will request, at most `count`.
    #[deprecated(note = "read ahead by the index of each input")]
    pub fn next_blocks(&self, count: usize) -> impl Iterator<Item = BlockHandle> + '_ {
        (0..count).map_while(|ahead| match &self.work {
            Work::Runs(merge) => merge.next_block(ahead),
            Work::Values(_) => None,
        })
    }

    /// The next finished pages of the new table. The caller must copy them before the next call.
    pub fn take_output(&mut self) -> Option<Chunk<'_>> {
        self.take_chunk().map(|output| output.chunk)
    }

    /// The same for a merge that may write several files.
    pub fn take_chunk(&mut self) -> Option<FileChunk<'_>> {
        let writer: &mut TableWriter = match &mut self.work {
            Work::Runs(merge) => {
                let output = &mut merge.output;
                output.separator.as_mut().and_then(Separator::output).unwrap_or(&mut output.writer)
            }
            Work::Values(collection) => collection.writer_mut(),
        };
        let salt = writer.salt();
        writer.take_chunk().map(|(chunk, is_last)| FileChunk { salt, chunk, is_last })
    }

    /// The values from memory that were separated since the last call, and that clients are likely to read.
    pub fn take_separated(&mut self) -> Vec<Block> {
        if let Work::Runs(merge) = &mut self.work {
            std::mem::take(&mut merge.output.separated)
        } else {
            Vec::new()
        }
    }

    /// The live values of a finished merge.
    pub fn take_live_values(&mut self) -> Option<LiveValues> {
        if let Work::Runs(merge) = &mut self.work { merge.output.live_values.take() } else { None }
    }

    /// The last page of the new table, once the table is complete and all output was taken.
    #[must_use]
    pub fn footer(&self) -> Option<&Footer> {
        match &self.work {
            Work::Runs(merge) => merge.output.writer.footer(),
            Work::Values(collection) => collection.writer().footer(),
        }
    }
}
