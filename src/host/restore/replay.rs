//! Applies the log of a survivor's shard to its table, and writes the result as the shard's first table,
//! without sessions.
//!
//! Invariant: the survivor's files are only read.

use std::path::Path;
use std::rc::Rc;

use bytes::Bytes;
use distribkv_base::ids::{Revision, ShardId};
use distribkv_cluster::config::Settings;
use distribkv_env::Env;
use distribkv_log::TableSet;
use distribkv_log::read::read_only::EntryReader;
use distribkv_raft::{Entry, Standing};
use distribkv_shard::replay::{Replay, ReplayLimits};
use distribkv_shard::tables::GroupFiles;
use distribkv_state::engine::RestoredAt;
use distribkv_state::machine::{GroupState, Kind};
use distribkv_state::{kv, mvcc};

use super::error::RestoreError;
use super::new_lane::write_snapshot;
use super::progress::WorkCounter;
use super::replay_files::LaneFiles;
use super::report::{Loss, ShardReport};
use super::salvage::{self, Salvage};
use super::survivor::{Base, ShardSource};
use crate::host::open::{memory_plan, snapshots};

/// The entries of several batches of the log are applied together, up to this size.
const GATHERED_BYTES_MAX: usize = 256 << 10;

/// The memory that a replay for the node of these settings may take.
#[doc(hidden)]
#[must_use]
pub fn replay_limits(settings: &Settings) -> ReplayLimits {
    let cache_bytes_max = match settings.node.block_cache_bytes {
        0 => memory_plan(settings).replay_cache,
        bytes => usize::try_from(bytes).expect("validated to fit memory"),
    };
    ReplayLimits {
        memtable_bytes_max: settings.node.snapshot_bytes_max,
        cache_bytes_max,
        value_bytes_min: snapshots(&settings.node).value_bytes_min(),
    }
}

/// A group of the new node.
pub(super) struct NewShard<'a, E: Env> {
    pub(super) env: &'a E,
    pub(super) settings: &'a Settings,
    /// The directory of its lane.
    pub(super) dir: &'a Path,
    pub(super) shard: ShardId,
    pub(super) counter: &'a WorkCounter<'a>,
}

/// The state of one shard during a restore.
pub(super) struct ShardReplay<'a, E: Env>(pub(super) Replay<LaneFiles<'a, E>>);

impl<'a, E: Env> NewShard<'a, E> {
    pub(super) fn empty(&self) -> ShardReplay<'a, E> {
        self.continued(GroupState::new(self.kind(), self.config()), &GroupFiles::default())
    }

    /// Loads the base and applies all entries that follow it without a gap.
    pub(super) async fn replay(
        &self,
        source: &ShardSource,
    ) -> Result<(ShardReplay<'a, E>, ShardReport), RestoreError> {
        let ShardSource { lane, base, log, losses } = source;
        let (mut replay, mut losses) = (self.empty(), losses.clone());
        if let Some(lane) = lane {
            replay = self.load(&lane.dir, base, &mut losses).await?;
            // A crash during the installation of a leader's table leaves the log that the table replaces.
            if log.term_at(replay.state().applied()).is_none_or(|term| term == replay.0.term) {
                replay.apply_all(EntryReader::new(self.env, lane, self.shard, log)).await?;
                losses.extend(replay.0.refused.map(Loss::History));
                let first = replay.state().applied().next();
                losses
                    .extend((first <= log.known_end).then_some(Loss::Entries { first, last: log.known_end }));
            }
        }
        let (state, term) = (replay.state(), replay.0.term);
        let commit = base.table().map_or(log.commit, |table| table.index.max(log.commit));
        let lost_later_term =
            matches!(log.standing, Some(Standing::Damaged { last_term, .. }) if last_term > term);
        if lost_later_term && state.applied() > commit {
            losses.push(Loss::Replaced(commit.next()));
        }
        let report = ShardReport {
            shard: self.shard,
            index: state.applied(),
            term,
            revision: state.revision(),
            keys: state.keys(),
            digest: state.digest(),
            past_commit: state.applied().0.saturating_sub(commit.0),
            losses,
        };
        Ok((replay, report))
    }

    fn kind(&self) -> Kind {
        Kind::of(self.shard, self.settings.cluster.shards)
    }

    fn config(&self) -> kv::Config {
        kv::Config::new(self.shard, kv::Limits::DEFAULT)
    }

    fn continued(&self, state: GroupState, first: &GroupFiles<E>) -> ShardReplay<'a, E> {
        let files = LaneFiles::new(self.env, self.dir, self.shard, first, self.counter);
        let values = first.values().iter().map(|file| Rc::clone(&file.table)).collect();
        ShardReplay(Replay::new(self.config(), state, values, files, replay_limits(self.settings)))
    }

    async fn load(
        &self,
        old_dir: &Path,
        base: &Base,
        losses: &mut Vec<Loss>,
    ) -> Result<ShardReplay<'a, E>, RestoreError> {
        match base {
            Base::Empty => Ok(self.empty()),
            Base::Lost(named) => {
                let state = match self.kind() {
                    Kind::Kv => GroupState::Kv(kv::KvState::after_loss(self.config(), named.index)),
                    Kind::Mvcc => {
                        GroupState::Mvcc(mvcc::MvccState::after_loss(self.config(), named.index).into())
                    }
                };
                let mut replay = self.continued(state, &GroupFiles::default());
                (replay.0.term, replay.0.sessions_lost) = (named.term, named.index);
                Ok(replay)
            }
            Base::Files(salvage) => {
                let (state, files) =
                    salvage::open(self.env, old_dir, self.kind(), self.shard, &salvage.files).await?;
                let mut replay = self.continued(state, &files);
                replay.0.term = salvage.newest.term;
                if salvage.first_damage.is_some() {
                    replay.drop_damaged(salvage, losses).await?;
                }
                Ok(replay)
            }
        }
    }
}

impl<E: Env> ShardReplay<'_, E> {
    pub(super) fn state(&self) -> &GroupState {
        self.0.state()
    }

    /// Whether the state has never had a key, and has no lease.
    pub(super) fn is_unused(&self) -> bool {
        match self.state() {
            GroupState::Kv(state) => state.revision() == Revision(1),
            GroupState::Mvcc(state) => {
                state.revision() == Revision(1) && state.leases().next().is_none() && state.mirror().is_none()
            }
        }
    }

    /// Whether it is a keyspace that was closed for a deletion or a switch.
    pub(super) fn is_closed(&self) -> bool {
        matches!(self.state(), GroupState::Mvcc(state) if state.is_closed())
    }

    /// Writes the first files of the new cluster. `elapsed_ms` counts only now, because the log may have
    /// renewed or compared a key that it ends.
    pub(super) async fn finish(self, at: RestoredAt, elapsed_ms: u64) -> Result<TableSet, RestoreError> {
        let Replay { mut tables, term, .. } = self.0;
        let LaneFiles { env, dir, shard, .. } = tables.files;
        let frozen = tables.state.freeze(term, Bytes::new()).restored_as(shard, at, elapsed_ms);
        let read_block = async |handle| tables.next_block(handle).await;
        let files = write_snapshot(env, dir, frozen, tables.values(), read_block).await?;
        tables.check_indexes().map(|()| files)
    }

    /// Continues from a run of the keys that are intact.
    async fn drop_damaged(&mut self, salvage: &Salvage, losses: &mut Vec<Loss>) -> Result<(), RestoreError> {
        let (Salvage { newest, damaged, lost_ids, .. }, state) = (salvage, self.state());
        let (mut frozen, keys) = (state.freeze_salvage(), state.keys());
        if state.applied() < newest.index {
            // The log continues after the lost run. Each of its entries may have taken revisions.
            let of_entry = if let GroupState::Kv(_) = state { kv::BATCH_OPERATIONS_MAX as u64 } else { 1 };
            let revision = Revision(state.revision().0 + (newest.index.0 - state.applied().0) * of_entry);
            let (applied, term) = (newest.index, newest.term);
            frozen = frozen.restored_at(RestoredAt { applied, term, revision, membership: Bytes::new() });
            self.0.sessions_lost = applied;
        }
        self.0.tables.damaged.clone_from(damaged);
        self.0.tables.rewrite(frozen, lost_ids).await?;
        self.0.history_lost = Some(self.state().revision());
        if !lost_ids.is_empty() && self.state().keys() < keys {
            losses.retain(|loss| !matches!(loss, Loss::KeyCount(_)));
            losses.push(Loss::KeyCount(keys - self.state().keys()));
        }
        Ok(())
    }

    async fn apply_all(&mut self, mut reader: EntryReader<'_, E>) -> Result<(), RestoreError> {
        loop {
            let (mut entries, mut bytes) = (Vec::<Entry>::new(), 0);
            while bytes < GATHERED_BYTES_MAX {
                let last = entries.last().map_or(self.state().applied(), |entry| entry.index);
                let Some(batch) = reader.read(last.next()).await? else { break };
                bytes += batch.iter().map(|entry| size_of::<Entry>() + entry.data.len()).sum::<usize>();
                entries.extend(batch);
            }
            if entries.is_empty() {
                return Ok(());
            }
            self.0.apply(&entries).await?;
            self.0.tables.files.counter.applied(entries.len());
        }
    }
}
