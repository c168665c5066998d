//! Merges frozen memtables and runs into one run, and moves large values to value files.
//!
//! Invariants:
//! - Every entry from memory and every value that is moved is checked against its digest, so that corruption
//!   in memory does not reach a file.
//! - The merge has seen every entry of its input runs, unless it was told to skip blocks.
//! - A full run has exactly the totals of the state.

use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use distribkv_base::planted::PlantedBug;

use super::counts::Counts;
use super::cursor::{Fetched, RunCursor};
use super::deadlines::Expiry;
use super::frozen::Frozen;
use super::memtable::{Record, WARM_KEYS, warm_records};
use super::run::RunFacts;
use super::step::{MergeError, MergeStep};
use super::sums::Sums;
use super::table::{Block, BlockHandle, Data, TableId, TableMeta, TableWriter, Tuple, TupleValue};
use super::values::{LiveValues, Separator};

/// The cost of an entry in a step's budget in addition to its key and inline value.
const ENTRY_COST_BYTES: usize = 64;

/// The decisions of a state machine in a merge.
pub(crate) trait Merger {
    /// Decides about the newest entry of a key. `delta` is the sum of the key's deltas in the input runs.
    fn decide(&mut self, tuple: &Tuple<'_>, delta: i8, is_in_memory: bool) -> Fate;

    /// Ends the entries. Returns the metadata of the state, and the pieces of its part of the trailer.
    fn finish(&mut self, writer: &mut TableWriter, counts: &Counts) -> Result<Ending, MergeError>;

    /// The time of the state, if its keys can expire.
    fn expiry(&self) -> Expiry {
        Expiry::default()
    }
}

/// The metadata of a state, and the pieces of its part of a trailer.
pub(crate) type Ending = (TableMeta, Box<dyn Iterator<Item = Bytes>>);

/// What a merge does with an entry.
#[derive(Clone, Copy)]
pub(crate) enum Fate {
    Dropped,
    /// It is kept, and clients are likely to read its value.
    Live,
    /// The same, and it has this delta in the run's [`Counts`].
    Counted(i8),
    /// It is kept, and rarely read.
    History,
    /// It is kept with its value inline, whatever its length.
    Inline,
}

/// A merge of runs in progress.
pub(super) struct RunMerge {
    cursor: RunCursor,
    /// The answer to the last request for a block.
    fed: Option<(BlockHandle, Option<Block>)>,
    /// The next key of the memtables; `None` after the last one.
    next: Option<Vec<u8>>,
    /// The totals of the entries that were read from runs. `None` after a skipped block.
    read: Option<Sums>,
    pub(super) output: Output,
    /// After the last entry: the unwritten rest of a piece of the trailer, and what follows it.
    tail: Option<(Bytes, Ending)>,
}

/// The files that a merge writes.
pub(super) struct Output {
    frozen: Frozen,
    merger: Box<dyn Merger>,
    pub(super) writer: TableWriter,
    counts: Counts,
    pub(super) separator: Option<Separator>,
    pub(super) live_values: Option<LiveValues>,
    /// Values from memory that were separated, for the cache.
    pub(super) separated: Vec<Block>,
    /// Entries that refer to these ids are dropped. They are sorted.
    pub(super) lost_values: Vec<Range<u64>>,
}

impl RunMerge {
    pub(super) fn new(frozen: Frozen, salt: u64) -> Self {
        let entries = if frozen.is_full() { frozen.meta().sums.keys } else { frozen.entries() };
        let output = Output {
            merger: Rc::clone(frozen.content()).merger(&frozen),
            writer: TableWriter::new(TableId { shard: frozen.shard(), salt }, entries.min(frozen.entries())),
            counts: Counts::new(!frozen.is_full()),
            separator: None,
            live_values: None,
            separated: Vec::new(),
            lost_values: Vec::new(),
            frozen,
        };
        let cursor = RunCursor::new(output.frozen.inputs().iter(), &[]);
        Self { cursor, fed: None, next: Some(Vec::new()), read: Some(Sums::default()), output, tail: None }
    }

    pub(super) fn frozen(&self) -> &Frozen {
        &self.output.frozen
    }

    /// Writes about `budget_bytes`. Returns `None` once it has finished the writer.
    pub(super) fn step(&mut self, budget_bytes: usize) -> Result<Option<MergeStep>, MergeError> {
        let Some((piece, (meta, pieces))) = &mut self.tail else {
            let step = self.step_entries(budget_bytes)?;
            if step.is_none() {
                self.check_inputs()?;
                self.tail = Some(self.output.finish()?);
            }
            return Ok(step.or(Some(MergeStep::Again)));
        };
        let (writer, mut left) = (&mut self.output.writer, budget_bytes);
        while left > 0 {
            let part = piece.split_to(piece.len().min(left));
            writer.push_session(&part);
            left -= part.len();
            if piece.is_empty() {
                let Some(next) = pieces.next() else {
                    writer.finish(meta.clone());
                    return Ok(None);
                };
                *piece = next;
            }
        }
        Ok(Some(MergeStep::Again))
    }

    /// Provides the requested block, or skips it.
    pub(super) fn feed(&mut self, handle: BlockHandle, block: Option<Block>) {
        if block.is_none() {
            self.read = None;
        }
        self.fed = Some((handle, block));
    }

    /// The block of the newest input that will be requested after `ahead` others.
    pub(super) fn next_block(&self, ahead: usize) -> Option<BlockHandle> {
        let (index, next) = self.cursor.first_input()?;
        let is_fed = self.fed.as_ref().is_some_and(|(handle, _)| handle.table == index.salt());
        let number = next + ahead + usize::from(is_fed);
        (number < index.blocks()).then(|| index.handle(number))
    }

    /// Loads the next entry of each run. Returns the block that it has to wait for.
    fn fill(&mut self) -> Option<BlockHandle> {
        let mut wanted = None;
        self.cursor.fill(&[], None, |index, number| {
            let handle = index.handle(number);
            match self.fed.take_if(|(fed, _)| *fed == handle) {
                Some((_, block)) => block.map_or(Fetched::Skipped, Fetched::Block),
                None => {
                    wanted.get_or_insert(handle);
                    Fetched::Missing
                }
            }
        });
        wanted
    }

    /// Merges entries. Returns `None` after the last one.
    fn step_entries(&mut self, budget_bytes: usize) -> Result<Option<MergeStep>, MergeError> {
        let content = Rc::clone(self.frozen().content());
        let start = self.next.take();
        let from = |start| content.memtables().iter().flat_map(move |memtable| memtable.iter_from(start));
        let mut records = start.as_deref().into_iter().flat_map(from).peekable();
        let mut ahead = start.as_deref().into_iter().flat_map(from).map(|(_, record)| record);
        let (mut processed, mut taken) = (0, 0_usize);
        let step = loop {
            // The smallest key is known only when every run has its next entry in memory.
            if let Some(handle) = self.fill() {
                break Some(MergeStep::Block(handle));
            }
            if processed >= budget_bytes || self.output.has_output() {
                break Some(MergeStep::Again);
            }
            let in_runs = self.cursor.head().map(|(block, at)| block.key(at));
            let in_memory = records.next_if(|(key, _)| in_runs.is_none_or(|other| *key <= other));
            if in_memory.is_some() {
                if taken.is_multiple_of(WARM_KEYS) {
                    warm_records(&mut ahead);
                }
                taken += 1;
            }
            let is_in_runs = in_runs.is_some_and(|other| in_memory.is_none_or(|(key, _)| key == other));
            // Of the entries with this key, the newest wins: that in memory, else that of the first run. The
            // others are still counted, so that `check_inputs` can prove that none was missed.
            let mut newest = in_memory.map(|(key, record)| record.tuple(key));
            let mut delta = 0_i8;
            for (block, at, of_run) in is_in_runs.then(|| self.cursor.heads()).into_iter().flatten() {
                let tuple = block.tuple(at);
                self.read = self.read.map(|read| read.plus(tuple.sums()));
                (newest, delta) = (newest.or(Some(tuple)), delta.wrapping_add(of_run));
            }
            let Some(tuple) = newest else { break None };
            processed += ENTRY_COST_BYTES + tuple.key.len() + tuple.value.inline().map_or(0, <[u8]>::len);
            self.output.push(tuple, delta, in_memory.map(|(_, record)| record))?;
            if is_in_runs {
                self.cursor.advance();
            }
        };
        // The iterator borrows the memtables, so the next step resumes by key.
        self.next = records.next().map(|(key, _)| key.to_vec());
        Ok(step)
    }

    fn check_inputs(&self) -> Result<(), MergeError> {
        let sums = self.frozen().inputs().iter().map(|run| run.index.meta().sums);
        let wanted = sums.fold(Sums::default(), Sums::plus);
        self.read.filter(|found| *found != wanted).map_or(Ok(()), |found| Err(MergeError { wanted, found }))
    }
}

impl Output {
    pub(super) fn has_output(&self) -> bool {
        self.writer.has_output() || self.separator.as_ref().is_some_and(Separator::has_output)
    }

    /// Writes the newest entry of a key unless it is obsolete. `record` is its place in a memtable.
    fn push(&mut self, mut tuple: Tuple<'_>, delta: i8, record: Option<&Record>) -> Result<(), MergeError> {
        let planted = self.frozen.planted();
        if planted.is(PlantedBug::NeededTombstoneDropped) && tuple.is_tombstone() {
            return Ok(());
        }
        // A tombstone hides its key in older runs. Only a full merge leaves no such run.
        if (tuple.is_tombstone() && self.frozen.is_full()) || self.is_lost(&tuple) {
            return Ok(());
        }
        let fate = self.merger.decide(&tuple, delta, record.is_some());
        if matches!(fate, Fate::Dropped) {
            return Ok(());
        }
        let separator = if matches!(fate, Fate::Inline) { None } else { self.separator.as_mut() };
        let separated = separator.zip(tuple.value.inline()).filter(|(to, value)| to.takes(value));
        // No checksum of a block protects an entry in memory, and a moved value gets a new one. So corruption
        // has to be found now, before a file makes it look valid.
        if record.is_some() || separated.is_some() {
            let hash = tuple.value.hash();
            let computed = tuple.with_digest_of(hash);
            if computed.digest != tuple.digest && !tuple.is_tombstone() {
                return Err(MergeError { wanted: tuple.sums(), found: computed.sums() });
            }
            tuple = computed;
            if let Some((separator, value)) = separated {
                let reference = separator.push(value, hash);
                tuple.value = TupleValue::Separate(reference);
                if let (Some(Record::Live(entry)), Fate::Live | Fate::Counted(_)) = (record, fate)
                    && let Data::Inline(value) = entry.data()
                {
                    self.separated.push(Block::of_value(reference.handle(), value));
                }
            }
        }
        // Only entries that reach the output are marked. A collection may free the values of the others.
        if let (Some(live_values), TupleValue::Separate(reference)) = (&mut self.live_values, &tuple.value) {
            live_values.mark(reference);
        }
        self.writer.push_tuple(&tuple);
        if let Fate::Counted(delta) = fate {
            self.counts.push(self.writer.block_number(), delta);
        }
        Ok(())
    }

    fn is_lost(&self, tuple: &Tuple<'_>) -> bool {
        let Some(id) = tuple.value.reference().map(|reference| reference.id) else { return false };
        let lost = self.lost_values.get(self.lost_values.partition_point(|ids| ids.end <= id));
        lost.is_some_and(|ids| ids.contains(&id))
    }

    /// Checks the totals. Returns the start of the trailer, the footer's metadata, and the rest of the
    /// trailer.
    fn finish(&mut self) -> Result<(Bytes, Ending), MergeError> {
        let (meta, pieces) = self.merger.finish(&mut self.writer, &self.counts)?;
        let (wanted, found) = (meta.sums, self.writer.sums());
        // Any other run has only a part of the state, so its totals cannot be compared.
        if self.frozen.is_full() && wanted != found {
            return Err(MergeError { wanted, found });
        }
        if let Some(separator) = &mut self.separator {
            separator.finish_file();
        }
        let mut deadlines = self.writer.take_deadlines();
        let Expiry { clock_ms, keys } = self.merger.expiry();
        // A full merge has counted the keys itself. There are fewer if it has skipped damaged blocks.
        deadlines.state =
            Expiry { clock_ms, keys: if self.frozen.is_full() { deadlines.state.keys } else { keys } };
        let facts = RunFacts {
            deadlines,
            below: self.frozen.below(),
            referenced_bytes: self.writer.referenced_bytes(),
            state: meta.sums,
            counts: std::mem::take(&mut self.counts),
        };
        let prefix = facts.prefix().into();
        self.frozen.set_written(facts);
        Ok((prefix, (TableMeta { sums: found, ..meta }, pieces)))
    }
}
