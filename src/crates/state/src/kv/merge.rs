//! Merges the frozen memtable of a shard with the table below it, and appends the frozen sessions.
//!
//! The merge reads every block of the old table once and in order. A step exceeds its budget by at most one
//! entry or one session.

use std::cmp::Ordering;
use std::ops::Bound;
use std::rc::Rc;

use bytes::Bytes;
use distribkv_base::ids::ShardId;

use super::codec::{put_session, put_sessions_header};
use super::sessions::FrozenSessions;
use crate::engine::memtable::{EntryView, Memtable};
use crate::engine::table::{Block, BlockHandle, EntryRef, TableIndex, TableMeta, TableWriter};
use crate::engine::{Frozen, FrozenContent, MergeError, MergeStep, Merger, RestoredAt, digest};

/// The cost of an entry in a step's budget in addition to its key and value.
const ENTRY_COST_BYTES: usize = 64;

/// A frozen state.
pub(super) struct Snapshot {
    pub(super) shard: ShardId,
    pub(super) meta: TableMeta,
    pub(super) memtable: Rc<Memtable>,
    pub(super) sessions: FrozenSessions,
}

impl Snapshot {
    pub(super) fn into_frozen(self) -> Frozen {
        Frozen::new(self.shard, self.meta.clone(), Rc::new(self))
    }
}

impl FrozenContent for Snapshot {
    fn memory_bytes(&self) -> usize {
        self.memtable.memory_bytes()
    }

    fn entries(&self) -> u64 {
        self.meta.sums.keys
    }

    fn chunks(&self) -> usize {
        1
    }

    fn restored_at(&self, at: RestoredAt) -> Frozen {
        let RestoredAt { applied, term: applied_term, revision, membership } = at;
        let sums = self.meta.sums;
        let digest = digest::of_state(revision, sums.digest, 0);
        let meta = TableMeta { applied, applied_term, revision, sums, digest, membership };
        Self { shard: self.shard, meta, memtable: Rc::clone(&self.memtable), sessions: Vec::new() }
            .into_frozen()
    }

    fn merger(self: Rc<Self>, table: Option<Rc<TableIndex>>) -> Box<dyn Merger> {
        Box::new(Merge { frozen: self, table, next_block: 0, block: None, last: None, next_session: None })
    }
}

/// A merge in progress.
struct Merge {
    frozen: Rc<Snapshot>,
    table: Option<Rc<TableIndex>>,
    /// The index of the next block of the old table.
    next_block: usize,
    /// The current block and the index of its next entry.
    block: Option<(Block, usize)>,
    /// The last merged key of the frozen memtable.
    last: Option<Bytes>,
    /// The index of the next session, once all entries are merged.
    next_session: Option<usize>,
}

/// The layer that has the next entry.
enum Source {
    Memory,
    Table,
    /// Both layers have the key. The memtable's entry takes precedence.
    Both,
}

impl Merger for Merge {
    fn step(
        &mut self,
        writer: &mut TableWriter,
        budget_bytes: usize,
    ) -> Result<Option<MergeStep>, MergeError> {
        if let Some(from) = self.next_session {
            return self.step_sessions(writer, from, budget_bytes);
        }
        let step = self.step_entries(writer, budget_bytes);
        self.next_session = step.is_none().then_some(0);
        Ok(step.or(Some(MergeStep::Again)))
    }

    fn feed(&mut self, block: Option<Block>) {
        assert!(self.block.is_none(), "block {} before the last block was merged", self.next_block);
        self.next_block += 1;
        self.block = block.map(|block| (block, 0));
    }

    fn next_block(&self, ahead: usize) -> Option<BlockHandle> {
        let (table, at) = (self.table.as_ref()?, self.next_block + ahead);
        (at < table.blocks()).then(|| table.handle(at))
    }
}

impl Merge {
    /// Merges entries. Returns `None` after the last one.
    fn step_entries(&mut self, writer: &mut TableWriter, budget_bytes: usize) -> Option<MergeStep> {
        let frozen = Rc::clone(&self.frozen);
        let after = self.last.clone();
        let start = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let mut records = frozen.memtable.range(start, Bound::Unbounded).peekable();
        let mut last: Option<&[u8]> = None;
        let mut processed = 0;
        let step = loop {
            if self.block.is_none()
                && let Some(handle) = self.next_block(0)
            {
                break Some(MergeStep::Block(handle));
            }
            if processed >= budget_bytes || writer.has_output() {
                break Some(MergeStep::Again);
            }
            let in_table = self.block.as_ref().map(|(block, at)| block.entry(*at));
            let in_memory = records.peek().map(|(key, _)| *key);
            let Some(source) = Source::of(in_memory, in_table.map(|entry| entry.key)) else { break None };
            processed += match source {
                Source::Table => in_table.map_or(0, |entry| push(writer, &entry)),
                Source::Memory | Source::Both => records.next().map_or(0, |(key, record)| {
                    last = Some(key);
                    record.view().map_or(ENTRY_COST_BYTES, |view| push(writer, &entry_of(key, view)))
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
    fn step_sessions(
        &mut self,
        writer: &mut TableWriter,
        from: usize,
        budget_bytes: usize,
    ) -> Result<Option<MergeStep>, MergeError> {
        let frozen = Rc::clone(&self.frozen);
        let sessions = &frozen.sessions;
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
        writer.push_session(&piece);
        self.next_session = Some(at);
        if at < sessions.len() {
            return Ok(Some(MergeStep::Again));
        }
        let meta = &frozen.meta;
        let (wanted, found) = (meta.sums, writer.sums());
        if found != wanted {
            return Err(MergeError { wanted, found });
        }
        writer.finish(TableMeta::clone(meta));
        Ok(None)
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
