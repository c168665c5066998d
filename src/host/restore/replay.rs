//! Applies the log of a survivor's shard to its table, and writes the result as the shard's first table.
//!
//! The sessions take part in the replay, so that a retried write in the log is applied once. The final table
//! has none.
//!
//! Invariants:
//! - Memory is bounded by the settings of the node. A memtable above `snapshot_bytes_max` is merged into an
//!   intermediate table in the new lane, or spilled within an entry. The block cache has a fixed size.
//! - The resulting state does not depend on these settings.
//! - Only intermediate tables are removed.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use bytes::Bytes;
use distribkv_base::ids::{Index, Revision, ShardId, Term};
use distribkv_env::Env;
use distribkv_log::read::read_only::EntryReader;
use distribkv_log::{TableSet, table_name};
use distribkv_raft::{Entry, Standing};
use distribkv_shard::config::Settings;
use distribkv_shard::tables::cache::{BlockCache, CachedBlocks, Pinned, SharedCache};
use distribkv_shard::tables::load::read_all;
use distribkv_shard::tables::{GroupFiles, OpenSnapshot};
use distribkv_state::engine::table::{Block, BlockHandle};
use distribkv_state::engine::{Frozen, RestoredAt, Run};
use distribkv_state::expiring::Expiring;
use distribkv_state::kv::{self, Command, Resolved, session_id};
use distribkv_state::machine::{GroupState, Kind, Machine};
use distribkv_state::mvcc::{self, Progress, Refusal};

use super::error::RestoreError;
use super::new_lane::{copy_values, write_run};
use super::progress::WorkCounter;
use super::report::{Loss, ShardReport};
use super::salvage::{self, Salvage};
use super::survivor::{Base, ShardSource};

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
    state: GroupState,
    /// The term of the last applied entry.
    term: Term,
    /// The state's runs, and the survivor's value files.
    files: GroupFiles<E>,
    /// The blocks of these files that cannot be read.
    damaged: BTreeSet<BlockHandle>,
    /// The sessions up to this index are lost.
    sessions_lost: Index,
    /// The history up to this revision was dropped together with damaged blocks.
    history_lost: Option<Revision>,
    /// The first transaction that was refused for that reason.
    refused: Option<Index>,
    /// The path of the table, if it is an intermediate table.
    intermediate: Option<PathBuf>,
    cache: SharedCache,
    memtable_bytes_max: u64,
    counter: &'a WorkCounter<'a>,
}

impl<'a, E: Env> Replay<'a, E> {
    /// An empty shard whose tables are written to `dir`.
    pub(super) fn new(
        env: &'a E,
        settings: &Settings,
        dir: &'a Path,
        shard: ShardId,
        kind: Kind,
        counter: &'a WorkCounter<'a>,
    ) -> Self {
        let node = &settings.node;
        Self {
            env,
            dir,
            shard,
            kind,
            state: GroupState::new(kind, kv::Config::new(shard, kv::Limits::DEFAULT)),
            term: Term(0),
            files: GroupFiles::default(),
            damaged: BTreeSet::new(),
            sessions_lost: Index(0),
            history_lost: None,
            refused: None,
            intermediate: None,
            cache: BlockCache::new(
                usize::try_from(node.nominal_cache_bytes()).expect("validated to fit memory"),
            ),
            memtable_bytes_max: node.snapshot_bytes_max,
            counter,
        }
    }

    /// Loads the base and applies all entries that follow it without a gap.
    pub(super) async fn run(&mut self, source: &ShardSource) -> Result<ShardReport, RestoreError> {
        let ShardSource { lane, base, log, losses } = source;
        let mut losses = losses.clone();
        if let Some(lane) = lane {
            self.load(&lane.dir, base, &mut losses).await?;
            // A crash during the installation of a leader's table leaves the log that the table replaces.
            if log.term_at(self.state.applied()).is_none_or(|term| term == self.term) {
                self.apply_all(EntryReader::new(self.env, lane, self.shard, log)).await?;
                losses.extend(self.refused.map(Loss::History));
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
            GroupState::Kv(state) => state.revision() == Revision(1),
            GroupState::Mvcc(state) => state.revision() == Revision(1) && state.leases().next().is_none(),
        }
    }

    /// Whether it is a keyspace that was closed for a deletion or a switch.
    pub(super) fn is_closed(&self) -> bool {
        matches!(&self.state, GroupState::Mvcc(state) if state.is_closed())
    }

    pub(super) fn expiring(&self) -> Expiring {
        Expiring::of(&self.state)
    }

    pub(super) fn mirror_stage(&self) -> mvcc::Stage {
        self.state.mirror_stage()
    }

    /// The value of a key of the system group.
    pub(super) async fn get(&self, key: Bytes) -> Result<Option<Bytes>, RestoreError> {
        let GroupState::Kv(state) = &self.state else { panic!("shard {} is a keyspace", self.shard) };
        let (query, mut pinned) = (kv::Query::Get { key }, Pinned::default());
        let base = loop {
            let blocks = &mut CachedBlocks::new(self.shard, &self.cache, &pinned);
            match state.resolve_query(&query, &mut kv::ScanRun::default(), blocks) {
                Resolved::Done(base) => break base,
                Resolved::Missing(handles) => pinned.add(&read_all(self.env, &self.files, &handles).await?),
            }
        };
        let Ok((_, kv::QueryAnswer::Get(found))) = state.query(&query, &base) else {
            panic!("a Get has no other outcome")
        };
        Ok(found.map(|found| found.value))
    }

    /// Writes the first files of the new cluster. `elapsed_ms` counts only now, because the log may have
    /// renewed or compared a key that it ends.
    pub(super) async fn finish(mut self, at: RestoredAt, elapsed_ms: u64) -> Result<TableSet, RestoreError> {
        let frozen = self.state.freeze(self.term, Bytes::new()).restored_as(self.shard, at, elapsed_ms);
        let mut files = self.merge(frozen, &[]).await?;
        let values = self.files.values().iter().map(|values| &values.table);
        files.values =
            copy_values(self.env, self.dir, self.shard, values, async |handle| self.block(handle).await)
                .await?;
        Ok(files)
    }

    async fn load(
        &mut self,
        old_dir: &Path,
        base: &Base,
        losses: &mut Vec<Loss>,
    ) -> Result<(), RestoreError> {
        self.term = base.table().map_or(Term(0), |table| table.term);
        match base {
            Base::Empty => {}
            Base::Lost(named) => {
                let config = kv::Config::new(self.shard, kv::Limits::DEFAULT);
                self.sessions_lost = named.index;
                self.state = match self.kind {
                    Kind::Kv => GroupState::Kv(kv::KvState::after_loss(config, named.index)),
                    Kind::Mvcc => {
                        GroupState::Mvcc(Box::new(mvcc::MvccState::after_loss(config, named.index)))
                    }
                };
            }
            Base::Files(salvage) => {
                (self.state, self.files) =
                    salvage::open(self.env, old_dir, self.kind, self.shard, &salvage.files).await?;
                if salvage.first_damage.is_some() {
                    self.drop_damaged(salvage, losses).await?;
                }
            }
        }
        Ok(())
    }

    /// Continues from a run of the keys that are intact.
    async fn drop_damaged(&mut self, salvage: &Salvage, losses: &mut Vec<Loss>) -> Result<(), RestoreError> {
        let (Salvage { newest, damaged, lost_ids, .. }, keys) = (salvage, self.state.keys());
        let mut frozen = self.state.freeze_salvage();
        if self.state.applied() < newest.index {
            // The log continues after the lost run. Each of its entries may have taken revisions.
            let of_entry = if self.kind == Kind::Kv { kv::BATCH_OPERATIONS_MAX as u64 } else { 1 };
            let revision =
                Revision(self.state.revision().0 + (newest.index.0 - self.state.applied().0) * of_entry);
            let (applied, term) = (newest.index, newest.term);
            frozen = frozen.restored_at(RestoredAt { applied, term, revision, membership: Bytes::new() });
            self.sessions_lost = applied;
        }
        self.damaged.clone_from(damaged);
        self.rewrite(frozen, lost_ids).await?;
        self.history_lost = Some(self.state.revision());
        if !lost_ids.is_empty() && self.state.keys() < keys {
            losses.retain(|loss| !matches!(loss, Loss::KeyCount(_)));
            losses.push(Loss::KeyCount(keys - self.state.keys()));
        }
        Ok(())
    }

    async fn apply_all(&mut self, mut reader: EntryReader<'_, E>) -> Result<(), RestoreError> {
        while let Some(entries) = reader.read(self.state.applied().next()).await? {
            for entry in entries {
                self.apply(entry).await?;
                self.counter.applied();
            }
        }
        Ok(())
    }

    pub(super) async fn apply(&mut self, entry: Entry) -> Result<(), RestoreError> {
        let (shard, Entry { index, term, data }) = (self.shard, entry);
        self.term = term;
        if data.is_empty() {
            self.state.apply_noop(index);
            return Ok(());
        }
        let command = self.decode(data).map_err(|source| RestoreError::Command { shard, index, source })?;
        let (mut pinned, mut steps) = (Pinned::default(), kv::Steps::default());
        loop {
            match self.step(index, &command, &pinned, &mut steps) {
                Progress::Done(()) => break,
                Progress::Again => self.check_index()?,
                Progress::Missing(handles) => {
                    if self.kind == Kind::Mvcc {
                        // It holds the blocks that it still needs, and a range may cover the whole table.
                        pinned = Pinned::default();
                    }
                    pinned.release_consumed(&mut steps);
                    for block in read_all(self.env, &self.files, &handles).await? {
                        self.cache.borrow_mut().insert(shard, block.clone());
                        pinned.add(&[block]);
                    }
                }
            }
            if self.state.is_applying() && self.is_memtable_full() {
                self.spill().await?;
            }
        }
        if self.is_memtable_full() || !self.spills().is_empty() {
            let frozen = self.state.freeze(term, Bytes::new());
            self.rewrite(frozen, &[]).await?;
        }
        Ok(())
    }

    fn is_memtable_full(&self) -> bool {
        self.state.memtable_bytes() as u64 > self.memtable_bytes_max
    }

    fn spills(&self) -> &[Rc<Run>] {
        if let GroupState::Mvcc(state) = &self.state { Machine::spills(&**state) } else { &[] }
    }

    fn decode(&self, data: Bytes) -> Result<Decoded, kv::DecodeError> {
        if self.kind == Kind::Mvcc {
            return mvcc::Command::decode(data).map(Decoded::Mvcc);
        }
        let mut command = Command::decode(data)?;
        if let Command::Write { id, .. } | Command::Batch { id, .. } = &mut command
            && self.sessions_lost > Index(0)
        {
            // The sessions of a lost table are unknown, so their writes would be refused.
            id.take_if(|id| id.session <= session_id(self.shard, self.sessions_lost));
        }
        Ok(Decoded::Kv(command))
    }

    /// Continues to apply a command. A refusal is a valid outcome, and no client waits for the answer.
    fn step(
        &mut self,
        index: Index,
        command: &Decoded,
        pinned: &Pinned,
        steps: &mut kv::Steps,
    ) -> Progress<()> {
        let blocks = &mut CachedBlocks::new(self.shard, &self.cache, pinned);
        match (&mut self.state, command) {
            (GroupState::Kv(state), Decoded::Kv(command)) => match state
                .resolve_in_steps(command, steps, usize::MAX, blocks)
                .expect("no size exceeds the limit")
            {
                Resolved::Done(resolved) => {
                    let _ = state.apply(index, command, &resolved);
                    Progress::Done(())
                }
                Resolved::Missing(handles) => Progress::Missing(handles),
            },
            (GroupState::Mvcc(state), Decoded::Mvcc(command)) => match state.apply(index, command, blocks) {
                Progress::Done(Err(Refusal::Compacted { compacted }))
                    if Some(compacted) == self.history_lost
                        && matches!(command.inner(), mvcc::Command::Txn(_)) =>
                {
                    self.refused.get_or_insert(index);
                    Progress::Done(())
                }
                Progress::Done(_) => Progress::Done(()),
                Progress::Missing(handles) => Progress::Missing(handles),
                Progress::Again => Progress::Again,
            },
            _ => panic!("entry {index} was not decoded for a state of kind {:?}", self.kind),
        }
    }

    /// Fails if the mapped index of the table could not be read.
    fn check_index(&self) -> Result<(), RestoreError> {
        let mut indexes = self.state.runs().iter().chain(self.spills()).map(|run| run.index());
        let lost = indexes.find(|index| index.is_lost()).and_then(|index| self.files.run(index.salt()));
        lost.map_or(Ok(()), |file| Err(file.lost().into()))
    }

    /// Moves the memtable to a temporary file, within an entry.
    async fn spill(&mut self) -> Result<(), RestoreError> {
        let frozen = self.state.freeze_flush(self.term, Bytes::new());
        let inputs: Vec<_> = frozen.inputs().iter().map(|run| run.index().salt()).collect();
        let named =
            write_run(self.env, self.dir, frozen, &[], async |handle| self.block(handle).await).await?;
        self.check_index()?;
        let mut opened = OpenSnapshot::open(self.env, self.dir, self.shard, &TableSet::of_run(named)).await?;
        let run = opened.runs.remove(0);
        let path = run.file.path().to_owned();
        self.files.edit(&inputs, Some(run.file), Vec::new());
        drop(self.state.install_table(run.index));
        self.env.remove(&path).await.map_err(|source| RestoreError::Write { path, source })
    }

    /// Writes an intermediate run, and continues from it.
    async fn rewrite(&mut self, frozen: Frozen, lost_ids: &[Range<u64>]) -> Result<(), RestoreError> {
        let named = self.merge(frozen, lost_ids).await?;
        let (state, mut files) = salvage::open(self.env, self.dir, self.kind, self.shard, &named).await?;
        files.edit(&[], None, self.files.values().to_vec());
        (self.state, self.files) = (state, files);
        self.intermediate = Some(self.dir.join(table_name(self.shard, named.runs[0].generation)));
        Ok(())
    }

    /// Writes a full run, and removes the intermediate one that it replaces.
    async fn merge(&mut self, frozen: Frozen, lost_ids: &[Range<u64>]) -> Result<TableSet, RestoreError> {
        let named =
            write_run(self.env, self.dir, frozen, lost_ids, async |handle| self.block(handle).await).await?;
        self.check_index()?;
        for run in self.state.tables() {
            self.cache.borrow_mut().remove_table(run.salt());
        }
        self.remove_intermediate().await?;
        Ok(TableSet::of_run(named))
    }

    pub(super) async fn remove_intermediate(&mut self) -> Result<(), RestoreError> {
        let Some(path) = self.intermediate.take() else { return Ok(()) };
        self.env.remove(&path).await.map_err(|source| RestoreError::Write { path, source })
    }

    /// A block of a run or a value file; `None` if it is damaged.
    async fn block(&self, handle: BlockHandle) -> Result<Option<Block>, RestoreError> {
        self.counter.copied(handle);
        if self.damaged.contains(&handle) {
            return Ok(None);
        }
        let file = self.files.iter().find(|file| file.salt() == handle.table);
        Ok(Some(file.expect("a merge needs blocks only of the shard's files").block(handle).await?))
    }
}
