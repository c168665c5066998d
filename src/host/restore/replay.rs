//! Applies the log of a survivor's shard to its table, and writes the result as the shard's first table.
//!
//! The sessions take part in the replay, so that a retried write in the log is applied once. The final table
//! has none.
//!
//! Invariants:
//! - Memory is bounded by the settings of the node. A memtable above `snapshot_bytes_max` is merged into an
//!   intermediate table in the new lane, and the block cache has `block_cache_bytes`.
//! - The resulting state does not depend on these settings.
//! - Only intermediate tables are removed.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use distribkv_base::ids::{Index, Revision, ShardId, Term};
use distribkv_env::Env;
use distribkv_log::TableRef;
use distribkv_log::read::read_only::EntryReader;
use distribkv_raft::{Entry, Standing};
use distribkv_shard::config::Settings;
use distribkv_shard::tables::TableFile;
use distribkv_shard::tables::cache::{BlockCache, CachedBlocks, Pinned, SharedCache};
use distribkv_state::engine::table::{Block, BlockHandle};
use distribkv_state::engine::{Frozen, RestoredAt};
use distribkv_state::kv::{self, Command, Resolved, session_id};
use distribkv_state::machine::{Kind, State};
use distribkv_state::mvcc::{self, Progress};

use super::error::RestoreError;
use super::new_lane::write_table;
use super::report::{Loss, ShardReport};
use super::survivor::{Base, ShardSource, open_recent, open_state};

/// The command of an entry.
enum Decoded {
    Kv(Command),
    Mvcc(mvcc::Command),
}

/// The state of one shard during a restore.
pub(super) struct Replay<'a, E: Env> {
    env: &'a E,
    /// The directory of the new lane.
    dir: &'a Path,
    shard: ShardId,
    kind: Kind,
    state: State,
    /// The term of the last applied entry.
    term: Term,
    /// The files of the state's tables, newest first.
    files: Vec<TableFile<E>>,
    /// The path of the table, if it is an intermediate table.
    intermediate: Option<PathBuf>,
    cache: SharedCache,
    memtable_bytes_max: u64,
}

impl<'a, E: Env> Replay<'a, E> {
    /// An empty shard whose tables are written to `dir`.
    pub(super) fn new(env: &'a E, settings: &Settings, dir: &'a Path, shard: ShardId, kind: Kind) -> Self {
        let node = &settings.node;
        Self {
            env,
            dir,
            shard,
            kind,
            state: State::new(kind, kv::Config::new(shard, kv::Limits::DEFAULT)),
            term: Term(0),
            files: Vec::new(),
            intermediate: None,
            cache: BlockCache::new(usize::try_from(node.block_cache_bytes).expect("validated to fit memory")),
            memtable_bytes_max: node.snapshot_bytes_max,
        }
    }

    /// Loads the base and applies all entries that follow it without a gap.
    pub(super) async fn run(&mut self, source: &ShardSource) -> Result<ShardReport, RestoreError> {
        let ShardSource { lane, base, log, losses } = source;
        let mut losses = losses.clone();
        if let Some(lane) = lane {
            self.load(&lane.dir, base).await?;
            // A crash during the installation of a leader's table leaves the log that the table replaces.
            if log.term_at(self.state.applied()).is_none_or(|term| term == self.term) {
                self.apply_all(EntryReader::new(self.env, lane, self.shard, log), base).await?;
                if self.state.applied() < log.known_end {
                    losses.push(Loss::Entries { first: self.state.applied().next(), last: log.known_end });
                }
            }
        }
        let commit = base.table().map_or(log.commit, |table| table.index.max(log.commit));
        let lost_later_term =
            matches!(log.standing, Some(Standing::Damaged { last_term, .. }) if last_term > self.term);
        if lost_later_term && self.state.applied() > commit {
            losses.push(Loss::Replaced(commit.next()));
        }
        Ok(ShardReport {
            shard: self.shard,
            index: self.state.applied(),
            term: self.term,
            revision: self.state.revision(),
            keys: self.state.keys(),
            digest: self.state.digest(),
            past_commit: self.state.applied().0.saturating_sub(commit.0),
            losses,
        })
    }

    /// Whether the state has never had a key, and has no lease.
    pub(super) fn is_unused(&self) -> bool {
        match &self.state {
            State::Kv(state) => state.revision() == Revision(1),
            State::Mvcc(state) => state.revision() == Revision(1) && state.leases().next().is_none(),
        }
    }

    /// Writes the first table of the new cluster.
    pub(super) async fn finish(mut self, at: RestoredAt) -> Result<TableRef, RestoreError> {
        let frozen = self.state.freeze(self.term, Bytes::new()).restored_at(at);
        self.merge(frozen, &BTreeSet::new()).await
    }

    async fn load(&mut self, old_dir: &Path, base: &Base) -> Result<(), RestoreError> {
        self.term = base.table().map_or(Term(0), |table| table.term);
        match base {
            Base::Empty => {}
            Base::Lost(named) => {
                let config = kv::Config::new(self.shard, kv::Limits::DEFAULT);
                self.state = match self.kind {
                    Kind::Kv => State::Kv(kv::State::after_loss(config, named.index)),
                    Kind::Mvcc => State::Mvcc(Box::new(mvcc::State::after_loss(config, named.index))),
                };
            }
            Base::Recent { named, damaged, full } => {
                self.load_both(old_dir, named, damaged.as_ref(), full).await?
            }
            Base::Table { named, damaged, sums } => {
                self.open(old_dir, named).await?;
                if !damaged.is_empty() {
                    let frozen = match &self.state {
                        State::Kv(state) => state.freeze_part(*sums),
                        State::Mvcc(state) => state.freeze_part(),
                    };
                    self.spill(frozen, damaged).await?;
                }
            }
        }
        Ok(())
    }

    /// Loads the readable parts of a recent table and of the full one below it. One of them can be opened.
    async fn load_both(
        &mut self,
        dir: &Path,
        recent: &TableRef,
        damaged: Option<&BTreeSet<BlockHandle>>,
        full: &Base,
    ) -> Result<(), RestoreError> {
        let (mut skipped, mut state) = (damaged.cloned().unwrap_or_default(), None);
        if let Base::Table { named, damaged, .. } = full {
            let (opened, file) = open_state(self.env, dir, self.kind, self.shard, named).await?;
            (state, self.files) = (Some(opened), vec![file]);
            skipped.extend(damaged);
        }
        if damaged.is_some() {
            let (opened, file) = open_recent(self.env, dir, self.shard, recent, state).await?;
            state = Some(opened);
            self.files.insert(0, file);
        }
        let Some(State::Mvcc(state)) = state else { panic!("no table of the keyspace can be opened") };
        let mut frozen = state.freeze_part();
        if damaged.is_none() {
            // The log continues after the lost table. Each of its entries may have taken a revision.
            let revision = Revision(state.revision().0 + (recent.index.0 - state.applied().0));
            let (applied, term) = (recent.index, recent.term);
            frozen = frozen.restored_at(RestoredAt { applied, term, revision, membership: Bytes::new() });
        }
        self.state = State::Mvcc(state);
        let is_intact = self.state.base_table().is_some() && skipped.is_empty();
        if is_intact { Ok(()) } else { self.spill(frozen, &skipped).await }
    }

    async fn apply_all(&mut self, mut reader: EntryReader<'_, E>, base: &Base) -> Result<(), RestoreError> {
        while let Some(entries) = reader.read(self.state.applied().next()).await? {
            for entry in entries {
                self.apply(entry, base).await?;
            }
        }
        Ok(())
    }

    async fn apply(&mut self, entry: Entry, base: &Base) -> Result<(), RestoreError> {
        let (shard, Entry { index, term, data }) = (self.shard, entry);
        self.term = term;
        if data.is_empty() {
            self.state.apply_noop(index);
            return Ok(());
        }
        let command =
            self.decode(data, base).map_err(|source| RestoreError::Command { shard, index, source })?;
        let mut pinned = Pinned::default();
        loop {
            match self.step(index, &command, &pinned) {
                Progress::Done(()) => break,
                Progress::Again => self.check_index()?,
                Progress::Missing(handles) => {
                    if self.kind == Kind::Mvcc {
                        // It holds the blocks that it still needs, and a range may cover the whole table.
                        pinned = Pinned::default();
                    }
                    for handle in handles {
                        let block = self.block(handle).await?;
                        self.cache.borrow_mut().insert(block.clone());
                        pinned.add(&[block]);
                    }
                }
            }
        }
        if self.state.memtable_bytes() as u64 > self.memtable_bytes_max {
            let frozen = self.state.freeze(term, Bytes::new());
            self.spill(frozen, &BTreeSet::new()).await?;
        }
        Ok(())
    }

    fn decode(&self, data: Bytes, base: &Base) -> Result<Decoded, kv::DecodeError> {
        if self.kind == Kind::Mvcc {
            return mvcc::Command::decode(data).map(Decoded::Mvcc);
        }
        let mut command = Command::decode(data)?;
        if let (Base::Lost(table), Command::Write { id, .. }) = (base, &mut command) {
            // The sessions of a lost table are unknown, so their writes would be refused.
            id.take_if(|id| id.session <= session_id(self.shard, table.index));
        }
        Ok(Decoded::Kv(command))
    }

    /// Continues to apply a command. A refusal is a valid outcome, and no client waits for the answer.
    fn step(&mut self, index: Index, command: &Decoded, pinned: &Pinned) -> Progress<()> {
        let blocks = &mut CachedBlocks { cache: &self.cache, pinned };
        match (&mut self.state, command) {
            (State::Kv(state), Decoded::Kv(command)) => match state.resolve(command, blocks) {
                Resolved::Done(resolved) => {
                    let _ = state.apply(index, command, &resolved);
                    Progress::Done(())
                }
                Resolved::Missing(handles) => Progress::Missing(handles),
            },
            (State::Mvcc(state), Decoded::Mvcc(command)) => match state.apply(index, command, blocks) {
                Progress::Done(_) => Progress::Done(()),
                Progress::Missing(handles) => Progress::Missing(handles),
                Progress::Again => Progress::Again,
            },
            _ => panic!("entry {index} was not decoded for a state of kind {:?}", self.kind),
        }
    }

    /// Fails if the mapped index of the table could not be read.
    fn check_index(&self) -> Result<(), RestoreError> {
        let lost = self.state.tables().zip(&self.files).find(|(index, _)| index.is_lost());
        lost.map_or(Ok(()), |(_, file)| Err(file.lost().into()))
    }

    /// Writes an intermediate table, and continues from it.
    async fn spill(&mut self, frozen: Frozen, skipped: &BTreeSet<BlockHandle>) -> Result<(), RestoreError> {
        let named = self.merge(frozen, skipped).await?;
        self.open(self.dir, &named).await?;
        self.intermediate = self.files.first().map(|table| table.path().to_owned());
        Ok(())
    }

    /// Writes a table without the `skipped` blocks, and removes the intermediate table that it replaces.
    async fn merge(
        &mut self,
        frozen: Frozen,
        skipped: &BTreeSet<BlockHandle>,
    ) -> Result<TableRef, RestoreError> {
        let read_block = async |handle| match skipped.contains(&handle) {
            true => Ok(None),
            false => self.block(handle).await.map(Some),
        };
        let named = write_table(self.env, self.dir, frozen, self.state.table().cloned(), read_block).await?;
        self.check_index()?;
        for table in self.files.drain(..) {
            self.cache.borrow_mut().remove_table(table.salt());
        }
        if let Some(path) = self.intermediate.take() {
            self.env.remove(&path).await.map_err(|source| RestoreError::Write { path, source })?;
        }
        Ok(named)
    }

    async fn open(&mut self, dir: &Path, named: &TableRef) -> Result<(), RestoreError> {
        let (state, file) = open_state(self.env, dir, self.kind, self.shard, named).await?;
        (self.state, self.files) = (state, vec![file]);
        Ok(())
    }

    async fn block(&self, handle: BlockHandle) -> Result<Block, RestoreError> {
        let table = self.files.iter().find(|file| file.salt() == handle.table);
        let table = table.expect("a state needs blocks only of its tables");
        Ok(table.block(handle).await?)
    }
}
