//! Reads and verifies the data directory of a surviving node, and decides what each shard is restored from.
//!
//! | table of the shard | base of the replay |
//! |---|---|
//! | intact | the table |
//! | none; or damaged, and the log still has all entries | the empty state |
//! | damaged blocks | with `skip_damaged`: the other blocks |
//! | cannot be opened | with `skip_damaged`: the empty state at the table's index |
//!
//! If the etcd keyspace has two tables, `skip_damaged` uses the readable blocks of both.
//!
//! Invariant: nothing is written.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::Path;
use std::rc::Rc;

use distribkv_base::ids::{Index, LaneId, ShardId};
use distribkv_base::planted::Planted;
use distribkv_env::Env;
use distribkv_log::read::read_only::{ReadOnlyLane, ShardLog, is_old_copy, read_identity};
use distribkv_log::{Identity, OpenError, TableRef, table_name};
use distribkv_raft::Standing;
use distribkv_shard::config::Settings;
use distribkv_shard::route::place::{GroupKind, Layout};
use distribkv_shard::tables::{OpenTable, TableFile, TableReadError, open_table};
use distribkv_state::engine::Sums;
use distribkv_state::engine::table::BlockHandle;
use distribkv_state::machine::{Kind, State};
use distribkv_state::{kv, mvcc};

use super::error::RestoreError;
use super::report::Loss;
use crate::host::open::{lane_config, lane_dir};

/// The most ranges of lost keys that are reported for a table. Further keys are only counted.
const RANGES_MAX: usize = 100;

/// A verified data directory.
pub(super) struct Survivor {
    pub(super) identity: Identity,
    pub(super) shards: BTreeMap<ShardId, ShardSource>,
    pub(super) damages: Vec<String>,
}

/// The usable data of a shard.
#[derive(Default)]
pub(super) struct ShardSource {
    /// `None` if the lane is lost.
    pub(super) lane: Option<Rc<ReadOnlyLane>>,
    pub(super) base: Base,
    pub(super) log: ShardLog,
    pub(super) losses: Vec<Loss>,
}

/// The state that the log is applied to.
#[derive(Default)]
pub(super) enum Base {
    #[default]
    Empty,
    /// A table, without its `damaged` blocks. `sums` are the totals of the others.
    Table { named: TableRef, damaged: BTreeSet<BlockHandle>, sums: Sums },
    /// The empty state in place of this table.
    Lost(TableRef),
    /// A recent table over a `full` one. `damaged` is `None` if it cannot be opened.
    Recent { named: TableRef, damaged: Option<BTreeSet<BlockHandle>>, full: Box<Base> },
}

impl Base {
    pub(super) fn table(&self) -> Option<&TableRef> {
        match self {
            Self::Empty => None,
            Self::Table { named, .. } | Self::Lost(named) | Self::Recent { named, .. } => Some(named),
        }
    }
}

impl Survivor {
    /// Scans all logs and verifies all tables.
    pub(super) async fn read<E: Env>(
        env: &E,
        settings: &Settings,
        dir: &Path,
        skip_damaged: bool,
    ) -> Result<Self, RestoreError> {
        let identity = read_identity(env, dir).await.map_err(|error| RestoreError::Source(error.into()))?;
        let identity = identity.ok_or(RestoreError::NoIdentity)?;
        if identity.shards != settings.cluster.shards {
            return Err(RestoreError::Shards { backup: identity.shards, settings: settings.cluster.shards });
        }
        let layout = Layout::new(identity.nodes, identity.shards, identity.lanes, 1);
        let mut survivor = Self { identity, shards: BTreeMap::new(), damages: Vec::new() };
        if is_old_copy(env, dir, &survivor.identity).await {
            survivor
                .damages
                .push(format!("{} was refused as an old copy: a newer one exists", dir.display()));
        }
        if !survivor.identity.entitled {
            survivor
                .damages
                .push(format!("{} never joined its cluster, and received no writes", dir.display()));
        }
        for id in (0..layout.lanes).map(LaneId) {
            let has_groups = survivor.identity.has_additional_groups();
            let shards = layout
                .groups_in(id)
                .filter(|shard| has_groups || layout.kind_of(*shard) == GroupKind::Hashed);
            let shards: Vec<ShardId> = shards.collect();
            let config = lane_config(settings, &layout, id, true, Planted::NONE);
            match ReadOnlyLane::open(env, dir.join(lane_dir(id)), config, &shards).await {
                Ok((lane, logs)) => survivor.add_lane(env, Rc::new(lane), logs, skip_damaged).await?,
                Err(OpenError::Damaged(damage)) if skip_damaged || shards.is_empty() => {
                    survivor.damages.push(damage.to_string());
                    let lost = || ShardSource { losses: vec![Loss::Lane], ..ShardSource::default() };
                    survivor.shards.extend(shards.iter().map(|shard| (*shard, lost())));
                }
                Err(OpenError::Damaged(damage)) => return Err(RestoreError::Damaged(damage.to_string())),
                Err(error) => return Err(RestoreError::Source(error.into())),
            }
        }
        Ok(survivor)
    }

    async fn add_lane<E: Env>(
        &mut self,
        env: &E,
        lane: Rc<ReadOnlyLane>,
        logs: BTreeMap<ShardId, ShardLog>,
        skip_damaged: bool,
    ) -> Result<(), RestoreError> {
        self.damages.extend(lane.damages.iter().map(ToString::to_string));
        for (shard, log) in logs {
            let mut source = ShardSource { lane: Some(Rc::clone(&lane)), log, ..ShardSource::default() };
            let kind = GroupKind::of(shard, self.identity.shards).machine();
            if let Some(named) = lane.manifest.tables.get(&shard)
                && let Err(damage) = source.check_tables(env, &lane, kind, shard, *named).await
            {
                if let TableReadError::Io { source, .. } = &damage
                    && source.kind() == ErrorKind::PermissionDenied
                {
                    return Err(RestoreError::Read(std::io::Error::other(damage.to_string())));
                }
                let log = &source.log;
                if log.term_at(Index(1)).is_some() && log.term_at(named.index) == Some(named.term) {
                    (source.base, source.losses) = (Base::Empty, Vec::new());
                } else if !skip_damaged {
                    return Err(RestoreError::Damaged(damage.to_string()));
                }
                self.damages.push(damage.to_string());
            }
            // In a recovered directory, a replica without a standing has not reached its peers yet.
            let is_forgetful = |standing| matches!(standing, Standing::Forgetful { .. });
            if source.log.standing.map_or(self.identity.is_recovered(), is_forgetful) {
                source.losses.push(Loss::UnknownEnd);
            }
            self.shards.insert(shard, source);
        }
        Ok(())
    }
}

impl ShardSource {
    /// Reads the table of a shard, and the full one below it if it is a recent table. Returns the first
    /// damage.
    async fn check_tables<E: Env>(
        &mut self,
        env: &E,
        lane: &ReadOnlyLane,
        kind: Kind,
        shard: ShardId,
        named: TableRef,
    ) -> Result<(), TableReadError> {
        let full = lane.manifest.bases.get(&shard).filter(|_| kind == Kind::Mvcc);
        let mut result = self.check_table(env, lane, kind, shard, *full.unwrap_or(&named)).await;
        let Some(full) = full else { return result };
        let loss = Loss::RecentTable { first: full.index.next(), last: named.index };
        let full = Box::new(std::mem::take(&mut self.base));
        let (state, file) = match open_recent(env, &lane.dir, shard, &named, None).await {
            Ok(opened) => opened,
            Err(error) => {
                self.losses.push(loss);
                let is_lost = matches!(*full, Base::Lost(_));
                self.base =
                    if is_lost { Base::Lost(named) } else { Base::Recent { named, damaged: None, full } };
                return result.and(Err(error));
            }
        };
        let index = state.table().expect("the state was opened from a table");
        let (mut damaged, mut has_lost_keys) = (BTreeSet::new(), false);
        for at in 0..index.blocks() {
            if let Err(error) = file.block(index.handle(at)).await {
                has_lost_keys |= at == 0 || mvcc::live_key(index.first_key(at)).is_some();
                damaged.insert(index.handle(at));
                result = result.and(Err(error));
            }
        }
        self.losses.extend(has_lost_keys.then_some(loss));
        self.base = Base::Recent { named, damaged: Some(damaged), full };
        result
    }

    /// Reads a whole table, and makes its readable part the base. Returns the first damage.
    async fn check_table<E: Env>(
        &mut self,
        env: &E,
        lane: &ReadOnlyLane,
        kind: Kind,
        shard: ShardId,
        named: TableRef,
    ) -> Result<(), TableReadError> {
        let (state, file) = open_state(env, &lane.dir, kind, shard, &named).await.inspect_err(|_| {
            self.base = Base::Lost(named);
            self.losses.push(Loss::Table(named.index));
        })?;
        let index = state.table().expect("the state was opened from a table");
        let (mut sums, mut damaged, mut result) = (Sums::default(), BTreeSet::new(), Ok(()));
        let mut last_key: Option<Vec<u8>> = None;
        for handle in (0..index.blocks()).map(|at| index.handle(at)) {
            match file.block(handle).await {
                Ok(block) => {
                    for entry in block.iter() {
                        let Some(key) = live_key(kind, entry.key) else { continue };
                        end_lost_range(&mut self.losses, key);
                        key.clone_into(last_key.get_or_insert_default());
                        sums.keys += 1;
                        sums.bytes += (entry.key.len() + entry.value.len()) as u64;
                        sums.digest = sums.digest.wrapping_add(entry.digest);
                    }
                }
                Err(error) => {
                    let is_adjacent = matches!(self.losses.last(), Some(Loss::Keys { before: None, .. }));
                    if !is_adjacent && self.losses.len() < RANGES_MAX {
                        self.losses.push(Loss::Keys { after: last_key.take(), before: None });
                    }
                    damaged.insert(handle);
                    result = result.and(Err(error));
                }
            }
        }
        if sums.keys == state.keys() {
            // Any damaged blocks held history, which is not restored anyway.
            self.losses.clear();
        } else if !damaged.is_empty() {
            self.losses.push(Loss::KeyCount(state.keys().saturating_sub(sums.keys)));
        }
        self.base = Base::Table { named, damaged, sums };
        if lane.manifest.doubted.contains(&shard) {
            self.losses.push(Loss::Diverged);
            return Err(TableReadError::Doubted { path: lane.dir.join(table_name(shard, named.generation)) });
        }
        result
    }
}

/// Records the first readable key after damaged blocks.
fn end_lost_range(losses: &mut [Loss], key: &[u8]) {
    if let Some(Loss::Keys { before: before @ None, .. }) = losses.last_mut() {
        *before = Some(key.to_vec());
    }
}

/// The client's key of a table entry. `None`: the entry belongs to the history or to a lease.
fn live_key(kind: Kind, stored: &[u8]) -> Option<&[u8]> {
    match kind {
        Kind::Kv => Some(stored),
        Kind::Mvcc => mvcc::live_key(stored),
    }
}

/// Opens a table and the state that it holds.
pub(super) async fn open_state<E: Env>(
    env: &E,
    dir: &Path,
    kind: Kind,
    shard: ShardId,
    named: &TableRef,
) -> Result<(State, TableFile<E>), TableReadError> {
    let OpenTable { file, index, sessions } = open_table(env, dir, shard, named).await?;
    let state = State::from_table(kind, kv::Config::new(shard, kv::Limits::DEFAULT), index, &sessions);
    Ok((state.map_err(|source| file.damaged(source))?, file))
}

/// Opens a recent table of the etcd keyspace, over the state of its full table if there is one.
pub(super) async fn open_recent<E: Env>(
    env: &E,
    dir: &Path,
    shard: ShardId,
    named: &TableRef,
    full: Option<State>,
) -> Result<(State, TableFile<E>), TableReadError> {
    let OpenTable { file, index, sessions } = open_table(env, dir, shard, named).await?;
    let state = match full {
        Some(State::Mvcc(full)) => full.with_recent(index, &sessions),
        Some(State::Kv(_)) | None => {
            mvcc::State::without_base(kv::Config::new(shard, kv::Limits::DEFAULT), index, &sessions)
        }
    };
    Ok((State::Mvcc(Box::new(state.map_err(|source| file.damaged(source))?)), file))
}
