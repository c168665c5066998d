//! Applies log entries to the tables of a group without a replica, for a restore.
//!
//! ```text
//!   entries ─► memtable ─► temporary runs and value files ─► merged in tiers, as on a node
//! ```
//!
//! The sessions take part, so that a resent write is applied once.
//!
//! Invariants:
//! - The state depends only on the first tables and the entries, not on the [`ReplayLimits`].
//! - Apart from indexes and filters, memory stays within those limits.
//! - An entry is rewritten a logarithmic number of times, and a large value never.

mod files;
mod tables;

use std::rc::Rc;

use bytes::Bytes;
use distribkv_base::ids::{Index, Revision, Term};
use distribkv_raft::Entry;
use distribkv_state::engine::table::BlockHandle;
use distribkv_state::engine::values::ValueTable;
use distribkv_state::kv::{self, Command, Peek, Resolved, session_id};
use distribkv_state::machine::GroupState;
use distribkv_state::mvcc::{self, Progress, Refusal};

use crate::storage::files::cache::{CachedBlocks, Pinned};
pub use files::{ReplayFault, ReplayFiles, ReplayLimits};
pub use tables::ReplayTables;

/// The entries that are decoded at once, and whose missing blocks are read together.
const WINDOW_ENTRIES: usize = 64;
/// The most blocks of later entries that are read with those of the current one, and their total size.
const LOOK_AHEAD_BLOCKS_MAX: usize = 64;
const LOOK_AHEAD_BYTES_MAX: usize = 4 << 20;

/// The command of an entry.
enum Decoded {
    Noop,
    Kv(Command),
    Mvcc(mvcc::Command),
}

/// The state of one group during a restore.
pub struct Replay<F> {
    pub tables: ReplayTables<F>,
    /// The term of the last applied entry.
    pub term: Term,
    /// The sessions up to this index are lost, so their writes are applied without a check.
    pub sessions_lost: Index,
    /// The history up to this revision was dropped together with damaged blocks.
    pub history_lost: Option<Revision>,
    /// The first transaction that was refused for that reason.
    pub refused: Option<Index>,
}

impl<F: ReplayFiles> Replay<F> {
    /// Continues a state whose runs and value files `files` can read.
    pub fn new(
        config: kv::Config,
        state: GroupState,
        values: Vec<Rc<ValueTable>>,
        files: F,
        limits: ReplayLimits,
    ) -> Self {
        let term = state.table().map_or(Term(0), |table| table.meta().applied_term);
        let tables = ReplayTables::new(config, state, values, files, limits);
        Self { tables, term, sessions_lost: Index(0), history_lost: None, refused: None }
    }

    pub fn state(&self) -> &GroupState {
        &self.tables.state
    }

    /// Applies entries that follow the last applied one without a gap.
    pub async fn apply(&mut self, entries: &[Entry]) -> Result<(), F::Error> {
        for window in entries.chunks(WINDOW_ENTRIES) {
            if let GroupState::Kv(state) = self.state() {
                state.warm(window.iter().filter_map(|entry| Some(Peek::of(&entry.data)?.key)));
            }
            let commands = window.iter().map(|entry| self.decode(entry)).collect::<Result<Vec<_>, _>>()?;
            let mut unseen = commands.iter();
            for (at, (entry, command)) in window.iter().zip(&commands).enumerate() {
                if unseen.len() == commands.len() - at {
                    unseen.next();
                }
                self.term = entry.term;
                self.apply_one(entry.index, command, &mut unseen).await?;
            }
        }
        Ok(())
    }

    /// Writes the memtable, so that the tables have the whole state.
    pub async fn flush(&mut self) -> Result<(), F::Error> {
        if self.state().table().is_some_and(|table| table.meta().applied == self.state().applied()) {
            return Ok(());
        }
        self.tables.flush(self.term).await
    }

    /// The value of a key of a native group.
    pub async fn get(&self, key: Bytes) -> Result<Option<Bytes>, F::Error> {
        let GroupState::Kv(state) = self.state() else { panic!("the group is a keyspace") };
        let (query, mut pinned) = (kv::Query::Get { key }, Pinned::default());
        let base = loop {
            let resolved =
                state.resolve_query(&query, &mut kv::ScanRun::default(), &mut self.tables.blocks(&pinned));
            match resolved {
                Resolved::Done(base) => break base,
                Resolved::Missing(handles) => pinned.add(&self.tables.load(&handles).await?),
            }
        };
        let Ok((_, kv::QueryAnswer::Get(found))) = state.query(&query, &base) else {
            panic!("a Get has no other outcome")
        };
        Ok(found.map(|found| found.value))
    }

    fn decode(&self, entry: &Entry) -> Result<Decoded, F::Error> {
        let unknown = |source| self.tables.files.explain(ReplayFault::Command(entry.index, source));
        if entry.data.is_empty() {
            return Ok(Decoded::Noop);
        }
        if let GroupState::Mvcc(_) = self.state() {
            return mvcc::Command::decode(entry.data.clone()).map(Decoded::Mvcc).map_err(unknown);
        }
        let mut command = Command::decode(entry.data.clone()).map_err(unknown)?;
        if let Command::Write { id, .. } | Command::Batch { id, .. } = &mut command
            && self.sessions_lost > Index(0)
        {
            id.take_if(|id| id.session <= session_id(self.tables.config.shard, self.sessions_lost));
        }
        Ok(Decoded::Kv(command))
    }

    /// `unseen` are the later commands whose blocks were not requested yet.
    async fn apply_one(
        &mut self,
        index: Index,
        command: &Decoded,
        unseen: &mut std::slice::Iter<'_, Decoded>,
    ) -> Result<(), F::Error> {
        let (mut pinned, mut steps) = (Pinned::default(), kv::Steps::default());
        loop {
            match self.step(index, command, &pinned, &mut steps) {
                Progress::Done(()) => break,
                Progress::Again => self.tables.check_indexes()?,
                Progress::Missing(mut handles) => {
                    if let Decoded::Mvcc(_) = command {
                        // It holds the blocks that it still needs, and a range may cover the whole table.
                        pinned = Pinned::default();
                    }
                    pinned.release_consumed(&mut steps);
                    let needed = handles.len();
                    self.tables.read_heads_if_due().await?;
                    self.look_ahead(unseen, &mut handles);
                    pinned.add(&self.tables.load(&handles).await?[..needed]);
                }
            }
            if self.state().is_applying() && self.tables.is_memtable_full() {
                self.tables.flush(self.term).await?;
            }
        }
        if self.tables.is_memtable_full() || !self.tables.spills().is_empty() {
            self.tables.flush(self.term).await?;
        }
        Ok(())
    }

    /// Appends the blocks that later commands need, so that many entries share one wait.
    fn look_ahead(&self, unseen: &mut std::slice::Iter<'_, Decoded>, handles: &mut Vec<BlockHandle>) {
        let (GroupState::Kv(state), pinned) = (self.state(), Pinned::default()) else { return };
        let mut bytes = 0;
        while handles.len() < LOOK_AHEAD_BLOCKS_MAX
            && let Some(later) = unseen.next()
        {
            let Decoded::Kv(later) = later else { continue };
            let Resolved::Missing(more) = state.resolve(later, &mut self.tables.blocks(&pinned)) else {
                continue;
            };
            for handle in more {
                bytes += handle.length as usize;
                if bytes > LOOK_AHEAD_BYTES_MAX {
                    return;
                }
                if !handles.contains(&handle) {
                    handles.push(handle);
                }
            }
        }
    }

    /// Continues to apply a command. A refusal is a valid outcome, and no client waits for the answer.
    fn step(
        &mut self,
        index: Index,
        command: &Decoded,
        pinned: &Pinned,
        steps: &mut kv::Steps,
    ) -> Progress<()> {
        let ReplayTables { config, state, cache, .. } = &mut self.tables;
        let blocks = &mut CachedBlocks::new(config.shard, cache, pinned);
        match (state, command) {
            (state, Decoded::Noop) => state.apply_noop(index),
            (GroupState::Kv(state), Decoded::Kv(command)) => {
                let resolved = state.resolve_in_steps(command, steps, usize::MAX, blocks);
                match resolved.expect("no size exceeds the limit") {
                    Resolved::Done(resolved) => drop(state.apply(index, command, &resolved)),
                    Resolved::Missing(handles) => return Progress::Missing(handles),
                }
            }
            (GroupState::Mvcc(state), Decoded::Mvcc(command)) => match state.apply(index, command, blocks) {
                Progress::Done(Err(Refusal::Compacted { compacted }))
                    if Some(compacted) == self.history_lost
                        && matches!(command.inner(), mvcc::Command::Txn(_)) =>
                {
                    self.refused.get_or_insert(index);
                }
                Progress::Done(_) => {}
                Progress::Missing(handles) => return Progress::Missing(handles),
                Progress::Again => return Progress::Again,
            },
            _ => panic!("entry {index} was decoded for another kind of state"),
        }
        Progress::Done(())
    }
}
