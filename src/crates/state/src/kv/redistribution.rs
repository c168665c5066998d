//! Moves the keys of hashed shards into other shards, for a restore with another number of them.
//!
//! ```text
//!   runs of old shards ─► LiveEntries ─► the driver chooses the shard ─► ShardWriter ─► run, value files
//! ```
//!
//! An entry's digest names neither its shard nor the id of its value, so it is copied. A separate value is
//! copied as it is stored, under a new id. The clock of a new shard starts at 0, so a deadline becomes the
//! remaining time.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::rc::Rc;

use super::codec::put_sessions_header;
use crate::engine::cursor::{Fetched, RunCursor};
use crate::engine::run::RunFacts;
use crate::engine::table::{
    Block, BlockHandle, TableId, TableMeta, TableWriter, Tuple, TupleValue, VALUE_ID_LIMIT,
};
use crate::engine::values::{Separation, Separator};
use crate::engine::{FileChunk, MergeError, NEVER, RestoredAt, Run, Sums, digest};

/// The live entries of several shards, in the order of their keys. It holds one block of each run.
pub struct LiveEntries<R> {
    /// For each shard, with its clock.
    cursors: Vec<(RunCursor, u64)>,
    /// The next entry of each shard.
    heads: BinaryHeap<LiveEntry>,
    /// The shards whose next entry is not among the heads yet.
    unread: Vec<usize>,
    read_block: R,
}

/// The newest entry of a key. The one with the lower key is greater, for the heap.
pub struct LiveEntry {
    /// The position of its shard among the inputs.
    pub input: usize,
    block: Block,
    at: usize,
    clock_ms: u64,
}

impl LiveEntry {
    #[must_use]
    pub fn tuple(&self) -> Tuple<'_> {
        self.block.tuple(self.at)
    }

    /// The tuple for its new shard.
    #[must_use]
    pub fn rebased(&self) -> Tuple<'_> {
        let tuple = self.tuple();
        if tuple.deadline == NEVER {
            tuple
        } else {
            tuple.with_deadline(tuple.deadline.saturating_sub(self.clock_ms))
        }
    }
}

impl Ord for LiveEntry {
    fn cmp(&self, other: &Self) -> Ordering {
        other.block.key(other.at).cmp(self.block.key(self.at))
    }
}

impl PartialOrd for LiveEntry {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for LiveEntry {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for LiveEntry {}

impl<E, R: FnMut(usize, BlockHandle) -> Result<Block, E>> LiveEntries<R> {
    /// Each input has all runs of a shard, newest first. `read_block` gets the position of the input.
    /// `elapsed_ms` is added to each clock.
    pub fn new<'a>(inputs: impl Iterator<Item = &'a [Rc<Run>]>, elapsed_ms: u64, read_block: R) -> Self {
        let clock_of = |runs: &[Rc<Run>]| {
            runs.first().map_or(0, |newest| newest.facts.deadlines.state.clock_ms).saturating_add(elapsed_ms)
        };
        let cursors: Vec<_> = inputs.map(|runs| (RunCursor::new(runs.iter(), &[]), clock_of(runs))).collect();
        Self { unread: (0..cursors.len()).collect(), cursors, heads: BinaryHeap::new(), read_block }
    }

    /// Returns `None` after the last entry.
    ///
    /// # Errors
    /// Those of `read_block`. They end the iteration.
    pub fn next_entry(&mut self) -> Result<Option<LiveEntry>, E> {
        while let Some(input) = self.unread.pop() {
            let head = self.next_of(input)?;
            self.heads.extend(head);
        }
        let lowest = self.heads.pop();
        self.unread.extend(lowest.as_ref().map(|entry| entry.input));
        Ok(lowest)
    }

    fn next_of(&mut self, input: usize) -> Result<Option<LiveEntry>, E> {
        let (cursor, clock_ms) = &mut self.cursors[input];
        loop {
            let mut failure = None;
            cursor.fill(&[], None, |index, number| match (self.read_block)(input, index.handle(number)) {
                Ok(block) => Fetched::Block(block),
                Err(error) => {
                    failure = Some(error);
                    Fetched::Missing
                }
            });
            if let Some(error) = failure {
                return Err(error);
            }
            let Some((block, at)) = cursor.head() else { return Ok(None) };
            let entry = LiveEntry { input, block: block.clone(), at, clock_ms: *clock_ms };
            cursor.advance();
            if !entry.tuple().is_tombstone() {
                return Ok(Some(entry));
            }
        }
    }
}

/// Writes the first files of a hashed shard: a full run without sessions, and its value files.
pub struct ShardWriter {
    run: TableWriter,
    values: Separator,
    meta: TableMeta,
}

impl ShardWriter {
    /// `sums` are the totals of the entries that will follow.
    #[must_use]
    pub fn new(id: TableId, at: RestoredAt, sums: Sums, value_file_bytes_max: u64) -> Self {
        let RestoredAt { applied, term: applied_term, revision, membership } = at;
        let digest = digest::of_state(revision, sums.digest, 0);
        let meta = TableMeta { applied, applied_term, revision, sums, digest, membership };
        let separation =
            Separation { value_bytes_min: 0, file_bytes_max: value_file_bytes_max, ids: 0..VALUE_ID_LIMIT };
        Self {
            run: TableWriter::new(id, sums.keys),
            values: Separator::new(separation, id, meta.clone()),
            meta,
        }
    }

    /// Adds an entry with a higher key than all before. If its value is separate, `stored` has the bytes of
    /// its record in the old value file. All output must have been taken.
    pub fn push(&mut self, mut tuple: Tuple<'_>, stored: &[u8]) {
        if let TupleValue::Separate(reference) = &mut tuple.value {
            reference.id = self.values.push_stored(stored, reference.length, reference.hash);
        }
        self.run.push_tuple(&tuple);
    }

    /// Ends the entries. All output must have been taken, and the rest is available afterwards.
    ///
    /// # Errors
    /// The entries do not have the announced totals.
    pub fn finish(&mut self) -> Result<(), MergeError> {
        let (wanted, found) = (self.meta.sums, self.run.sums());
        if wanted != found {
            return Err(MergeError { wanted, found });
        }
        self.values.finish_file();
        let referenced_bytes = self.run.referenced_bytes();
        let deadlines = self.run.take_deadlines();
        let mut trailer =
            RunFacts { referenced_bytes, deadlines, state: found, ..RunFacts::default() }.prefix();
        put_sessions_header(0, &mut trailer);
        self.run.push_session(&trailer);
        self.run.finish(self.meta.clone());
        Ok(())
    }

    /// The next finished pages of one of its files.
    pub fn take_chunk(&mut self) -> Option<FileChunk<'_>> {
        let writer = self.values.output().unwrap_or(&mut self.run);
        let salt = writer.salt();
        writer.take_chunk().map(|(chunk, is_last)| FileChunk { salt, chunk, is_last })
    }
}
