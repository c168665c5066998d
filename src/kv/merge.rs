//! Merges a frozen memtable and the table below it into the next table, in steps.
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
//! A merge reads every block of the old table once and in order. [`Merge::next_blocks`] returns the upcoming
//! blocks for read-ahead.
//!
//! Invariants:
//! - A step exceeds its budget by at most one entry or one session.
//! - The finished table has the same keys, bytes and digest as the frozen state. If the merge lost, changed
//!   or added an entry, it fails and produces no table.
//! - A cancelled merge leaves nothing behind except pages of an unreferenced file.
//!
//! The driver writes the files, chooses the salt and schedules the steps.

use std::cmp::Ordering;
use std::ops::Bound;
use std::rc::Rc;

use bytes::Bytes;

use super::codec::{put_session, put_sessions_header};
use super::digest;
use super::memtable::EntryView;
use super::merge_step::{MergeError, MergeStep, Merger};
use super::snapshot::Frozen;
use super::table::{
    Block, BlockHandle, Chunk, EntryRef, Footer, TableId, TableIndex, TableMeta, TableWriter,
};

/// The cost of an entry in a step's budget in addition to its key and value.
const ENTRY_COST_BYTES: usize = 64;
/// The chunks that a merge of the ordered keyspace writes at once. Its tables are the largest.
const ORDERED_CHUNKS: usize = 4;

/// A merge in progress.
pub struct Merge {
    frozen: Frozen,
    table: Option<Rc<TableIndex>>,
    writer: TableWriter,
    /// The index of the next block of the old table.
    next_block: usize,
    /// The block that was requested and not provided yet.
    requested: Option<BlockHandle>,
    /// The current block and the index of its next entry.
    block: Option<(Block, usize)>,
    /// The last merged key of the frozen memtable.
    last: Option<Bytes>,
    phase: Phase,
    /// Replaces the merge of entries and sessions if the state is of another state machine.
    merger: Option<Box<dyn Merger>>,
}

/// The progress of a merge.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Entries,
    /// Contains the index of the next session.
    Sessions(usize),
    Finished,
}

/// The layer that has the next entry.
enum Source {
    Memory,
    Table,
    /// Both layers have the key. The memtable's entry takes precedence.
    Both,
}

impl Merge {
    /// Starts a merge of a frozen state with the table below it. The new table gets the given salt.
    #[must_use]
    pub fn new(frozen: Frozen, table: Option<Rc<TableIndex>>, salt: u64) -> Self {
        let id = TableId { shard: frozen.shard(), salt };
        let old = table.as_ref().map(|table| table.salt());
        assert!(old != Some(salt), "the new table has the salt of the old one, {salt:016x}");
        let content = frozen.content();
        let mut writer =
            TableWriter::new(id, content.map_or(frozen.meta().sums.keys, |content| content.entries()));
        writer.scale_chunks(if content.is_some() { ORDERED_CHUNKS } else { 1 });
        Self {
            merger: content.map(|content| Rc::clone(content).merger()),
            frozen,
            table,
            writer,
            next_block: 0,
            requested: None,
            block: None,
            last: None,
            phase: Phase::Entries,
        }
    }

    /// Processes about `budget_bytes` of keys and values, or less if the merge needs a block or has output.
    pub fn step(&mut self, budget_bytes: usize) -> Result<MergeStep, MergeError> {
        if self.writer.has_output() {
            return Ok(MergeStep::Output);
        }
        if let (Some(merger), Phase::Entries) = (&mut self.merger, self.phase) {
            let step = merger.step(&mut self.writer, budget_bytes)?;
            match step {
                Some(MergeStep::Block(handle)) => self.requested = Some(handle),
                Some(_) => {}
                None => self.phase = Phase::Finished,
            }
            return Ok(step.unwrap_or(MergeStep::Again));
        }
        match self.phase {
            Phase::Entries => match self.step_entries(budget_bytes) {
                Some(step) => {
                    if let MergeStep::Block(handle) = step {
                        self.requested = Some(handle);
                    }
                    return Ok(step);
                }
                None => self.phase = Phase::Sessions(0),
            },
            Phase::Sessions(from) => self.step_sessions(from, budget_bytes)?,
            Phase::Finished if self.writer.footer().is_some() => return Ok(MergeStep::Done),
            Phase::Finished => return Ok(MergeStep::Output),
        }
        Ok(MergeStep::Again)
    }

    /// Provides the block that [`MergeStep::Block`] requested.
    pub fn feed(&mut self, block: Block) {
        let wanted = self.requested.take();
        assert!(wanted == Some(block.handle()), "{:?} instead of {wanted:?}", block.handle());
        if let Some(merger) = &mut self.merger {
            return merger.feed(Some(block));
        }
        assert!(self.block.is_none(), "{:?} before the last block was merged", block.handle());
        self.next_block += 1;
        self.block = Some((block, 0));
    }

    /// Skips the block that [`MergeStep::Block`] requested. The totals of the frozen state must not include
    /// its entries: see [`State::freeze_part`](super::State::freeze_part).
    pub fn skip_block(&mut self) {
        assert!(self.requested.take().is_some(), "block {} was not requested", self.next_block);
        if let Some(merger) = &mut self.merger {
            return merger.feed(None);
        }
        self.next_block += 1;
    }

    /// The next blocks that the merge of a hashed shard will request, at most `count`, for read-ahead.
    pub fn next_blocks(&self, count: usize) -> impl Iterator<Item = BlockHandle> + '_ {
        let table = self.table.iter().filter(|_| self.merger.is_none());
        let handles = table.flat_map(|table| (self.next_block..table.blocks()).map(|at| table.handle(at)));
        handles.take(count)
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

    /// Merges entries. Returns `None` after the last one.
    fn step_entries(&mut self, budget_bytes: usize) -> Option<MergeStep> {
        let frozen = self.frozen.clone();
        let after = self.last.clone();
        let start = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let mut records = frozen.memtable().range(start, Bound::Unbounded).peekable();
        let mut last: Option<&[u8]> = None;
        let mut processed = 0;
        let step = loop {
            if self.block.is_none()
                && let Some(handle) = self.next_blocks(1).next()
            {
                break Some(MergeStep::Block(handle));
            }
            if processed >= budget_bytes || self.writer.has_output() {
                break Some(MergeStep::Again);
            }
            let in_table = self.block.as_ref().map(|(block, at)| block.entry(*at));
            let in_memory = records.peek().map(|(key, _)| *key);
            let Some(source) = Source::of(in_memory, in_table.map(|entry| entry.key)) else { break None };
            processed += match source {
                Source::Table => in_table.map_or(0, |entry| push(&mut self.writer, &entry)),
                Source::Memory | Source::Both => records.next().map_or(0, |(key, record)| {
                    last = Some(key);
                    record
                        .view()
                        .map_or(ENTRY_COST_BYTES, |view| push(&mut self.writer, &entry_of(key, view)))
                }),
            };
            match source {
                Source::Memory => {}
                Source::Table | Source::Both => self.advance_block(),
            }
        };
        if let Some(last) = last {
            self.last = Some(Bytes::copy_from_slice(last));
        }
        step
    }

    /// Advances past an entry of the current block that was merged or is hidden.
    fn advance_block(&mut self) {
        if let Some((block, at)) = &mut self.block {
            *at += 1;
            if *at == block.len() {
                self.block = None;
            }
        }
    }

    /// Writes the sessions starting with index `from`, and finishes the table after the last one.
    fn step_sessions(&mut self, from: usize, budget_bytes: usize) -> Result<(), MergeError> {
        let frozen = self.frozen.clone();
        let sessions = frozen.sessions();
        let mut piece = Vec::new();
        if from == 0 {
            put_sessions_header(sessions.len(), &mut piece);
        }
        let mut at = from;
        while at < sessions.len() && piece.len() < budget_bytes.max(1) {
            let (id, session) = &sessions[at];
            put_session(&session.image(*id), &mut piece);
            at += 1;
        }
        self.writer.push_session(&piece);
        self.phase = Phase::Sessions(at);
        if at < sessions.len() {
            return Ok(());
        }
        let meta = frozen.meta();
        let (wanted, found) = (meta.sums, self.writer.sums());
        if found != wanted {
            return Err(MergeError { wanted, found });
        }
        self.writer.finish(TableMeta::clone(meta));
        self.phase = Phase::Finished;
        Ok(())
    }
}

impl Source {
    /// The layer with the lower key; `None` if both are exhausted.
    fn of(in_memory: Option<&[u8]>, in_table: Option<&[u8]>) -> Option<Self> {
        match (in_memory, in_table) {
            (None, None) => None,
            (Some(_), None) => Some(Self::Memory),
            (None, Some(_)) => Some(Self::Table),
            (Some(memory), Some(table)) => Some(match memory.cmp(table) {
                Ordering::Less => Self::Memory,
                Ordering::Equal => Self::Both,
                Ordering::Greater => Self::Table,
            }),
        }
    }
}

/// Adds an entry to the new table. Returns its cost in the budget.
fn push(writer: &mut TableWriter, entry: &EntryRef<'_>) -> usize {
    writer.push(entry);
    ENTRY_COST_BYTES + entry.key.len() + entry.value.len()
}

/// Converts an entry of a memtable. The digest is recomputed from the value. If the value was corrupted in
/// memory, the digest differs from the accounted one and the merge fails, so that the corruption does not
/// reach a table or other replicas.
fn entry_of<'a>(key: &'a [u8], view: EntryView<'a>) -> EntryRef<'a> {
    let EntryView { create_revision, mod_revision, version, .. } = view;
    let value = view.value();
    let digest = digest::of_entry(key, digest::of_value(value), create_revision, mod_revision, version);
    EntryRef { key, value, create_revision, mod_revision, version, digest }
}
