//! Reads and verifies the data directory of a surviving node, and decides what each shard is restored from.
//!
//! | files of the shard | base of the replay |
//! |---|---|
//! | intact | its files |
//! | none; or damaged, and the log still has all entries | the empty state |
//! | damaged blocks | with `skip_damaged`: the other blocks |
//! | no run can be opened | with `skip_damaged`: the empty state at the table's index |
//!
//! [`Salvage`] describes what damaged files lose.
//!
//! Invariant: nothing is written.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;
use std::rc::Rc;

use distribkv_base::ids::{Index, LaneId, ShardId};
use distribkv_base::planted::Planted;
use distribkv_env::Env;
use distribkv_log::read::read_only::{ReadOnlyLane, ShardLog, is_old_copy};
use distribkv_log::{Identity, OpenError, TableRef, table_name};
use distribkv_raft::Standing;
use distribkv_shard::config::Settings;
use distribkv_shard::members::Keyspaces;
use distribkv_shard::tables::TableReadError;
use distribkv_state::machine::Kind;

use super::error::RestoreError;
use super::new_lane::groups_in;
use super::progress::WorkCounter;
use super::report::Loss;
use super::salvage::Salvage;
use crate::host::open::{lane_config, lane_dir, stored_layout};

/// A verified data directory.
pub(super) struct Survivor {
    pub(super) identity: Identity,
    pub(super) keyspaces: Keyspaces,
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
    /// The readable parts of the shard's files.
    Files(Box<Salvage>),
    /// The empty state in place of this table.
    Lost(TableRef),
}

impl Base {
    pub(super) fn table(&self) -> Option<&TableRef> {
        match self {
            Self::Empty => None,
            Self::Files(salvage) => Some(&salvage.newest),
            Self::Lost(named) => Some(named),
        }
    }
}

impl Survivor {
    pub(super) fn new(identity: Identity, keyspaces: Keyspaces) -> Self {
        Self { identity, keyspaces, shards: BTreeMap::new(), damages: Vec::new() }
    }

    /// Scans all logs, and verifies the tables of all groups that are restored.
    pub(super) async fn read<E: Env>(
        mut self,
        env: &E,
        settings: &Settings,
        dir: &Path,
        skip_damaged: bool,
        counter: &WorkCounter<'_>,
    ) -> Result<Self, RestoreError> {
        let identity = &self.identity;
        if identity.shards != settings.cluster.shards {
            return Err(RestoreError::Shards { backup: identity.shards, settings: settings.cluster.shards });
        }
        let layout = stored_layout(identity, 1);
        if is_old_copy(env, dir, &self.identity).await {
            self.damages.push(format!("{} was refused as an old copy: a newer one exists", dir.display()));
        }
        if !self.identity.entitled {
            self.damages.push(format!("{} never joined its cluster, and received no writes", dir.display()));
        }
        for id in (0..layout.lanes).map(LaneId) {
            let has_groups = self.identity.has_additional_groups();
            let mut shards = groups_in(&layout, id, &self.keyspaces);
            shards.retain(|shard| has_groups || shard.0 < layout.shards);
            let config = lane_config(settings, &layout, id, true, Planted::NONE);
            match ReadOnlyLane::open(env, dir.join(lane_dir(id)), config, &shards).await {
                Ok((lane, logs)) => self.add_lane(env, Rc::new(lane), logs, skip_damaged, counter).await?,
                Err(OpenError::Damaged(damage)) if skip_damaged || shards.is_empty() => {
                    self.damages.push(damage.to_string());
                    let lost = || ShardSource { losses: vec![Loss::Lane], ..ShardSource::default() };
                    self.shards.extend(shards.iter().map(|shard| (*shard, lost())));
                }
                Err(OpenError::Damaged(damage)) => return Err(RestoreError::Damaged(damage.to_string())),
                Err(error) => return Err(RestoreError::Source(error.into())),
            }
        }
        Ok(self)
    }

    async fn add_lane<E: Env>(
        &mut self,
        env: &E,
        lane: Rc<ReadOnlyLane>,
        logs: BTreeMap<ShardId, ShardLog>,
        skip_damaged: bool,
        counter: &WorkCounter<'_>,
    ) -> Result<(), RestoreError> {
        self.damages.extend(lane.damages.iter().map(ToString::to_string));
        for (shard, log) in logs {
            let mut source = ShardSource { lane: Some(Rc::clone(&lane)), log, ..ShardSource::default() };
            let kind = Kind::of(shard, self.identity.shards);
            if let Some(named) = lane.manifest.tables.get(&shard)
                && let Err(damage) = source.check_tables(env, &lane, kind, shard, counter).await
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
                    return Err(RestoreError::Damaged(damage.to_string()).named(shard, &self.keyspaces));
                }
                self.damages.push(damage.to_string());
            }
            // In a recovered directory, a replica without a standing has not reached its peers yet.
            let is_forgetful = |standing| matches!(standing, Standing::Forgetful { .. });
            let is_learner = source.log.is_learner_on(self.identity.node);
            let began_empty = match self.keyspaces.groups().find(|(_, group)| group.id() == shard) {
                Some((_, group)) => !group.is_founded_in(&self.identity),
                None if lane.marks.revision_of(shard) > 0 => true,
                None => self.identity.is_recovered() || self.identity.node.0 > self.identity.nodes,
            };
            if is_learner || source.log.standing.map_or(began_empty, is_forgetful) {
                source.losses.push(Loss::UnknownEnd);
            }
            self.shards.insert(shard, source);
        }
        Ok(())
    }
}

impl ShardSource {
    /// Reads the files of a shard, and makes their readable parts the base. Returns the first damage.
    async fn check_tables<E: Env>(
        &mut self,
        env: &E,
        lane: &ReadOnlyLane,
        kind: Kind,
        shard: ShardId,
        counter: &WorkCounter<'_>,
    ) -> Result<(), TableReadError> {
        let mut salvage =
            Salvage::read(env, &lane.dir, kind, shard, &lane.manifest.snapshot(shard), counter).await;
        let (newest, damage) = (salvage.newest, salvage.first_damage.clone());
        self.losses.append(&mut salvage.losses);
        self.base =
            if salvage.files.runs.is_empty() { Base::Lost(newest) } else { Base::Files(Box::new(salvage)) };
        if lane.manifest.doubted.contains(&shard) && matches!(self.base, Base::Files(_)) {
            self.losses.push(Loss::Diverged);
            return Err(TableReadError::Doubted {
                path: lane.dir.join(table_name(shard, newest.generation)),
            });
        }
        damage.map_or(Ok(()), Err)
    }
}
