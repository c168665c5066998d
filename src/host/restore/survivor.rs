//! Reads the data directory of one surviving node, and verifies its copy of a shard.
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
use std::path::{Path, PathBuf};
use std::rc::Rc;

use distribkv_base::ids::{Index, Instance, LaneId, ShardId, Term};
use distribkv_base::level::Level;
use distribkv_base::planted::Planted;
use distribkv_cluster::config::Settings;
use distribkv_cluster::members::placement::{CopyRole, ReplicaCopy};
use distribkv_cluster::members::{Catalog, Keyspaces};
use distribkv_env::Env;
use distribkv_log::metadata::instance::InstanceRecord;
use distribkv_log::metadata::two_copy_file::{Copies, TwoCopyFile, TwoCopyKind};
use distribkv_log::read::read_only::{
    ReadOnlyLane, ShardLog, is_old_copy, read_features, read_identity, read_members,
};
use distribkv_log::{Identity, OpenError, PeerDirectory, TableRef, table_name};
use distribkv_raft::Standing;
use distribkv_shard::tables::TableReadError;
use distribkv_state::machine::Kind;

use super::error::RestoreError;
use super::new_lane::groups_in;
use super::progress::WorkCounter;
use super::report::Loss;
use super::salvage::Salvage;
use crate::host::open::{lane_config, lane_dir, stored_layout};

/// The data directory of a stopped node.
pub(super) struct Survivor {
    pub(super) dir: PathBuf,
    pub(super) identity: Identity,
    pub(super) level: Level,
    /// The file `members`, unless it is absent or damaged.
    pub(super) catalog: Option<Catalog>,
    instance: Option<Instance>,
}

/// The logs of all survivors.
#[derive(Default)]
pub(super) struct Scan {
    pub(super) groups: BTreeMap<ShardId, Vec<FoundCopy>>,
    pub(super) damages: Vec<String>,
}

/// A copy whose tables are not verified yet.
pub(super) struct FoundCopy {
    pub(super) summary: ReplicaCopy,
    /// The lane, or the damage of its manifest.
    lane: Result<Rc<ReadOnlyLane>, String>,
    log: ShardLog,
}

/// A copy whose tables were read.
pub(super) struct VerifiedCopy {
    pub(super) source: ShardSource,
    pub(super) damage: Option<String>,
    /// Whether the damage costs keys.
    pub(super) is_lossy: bool,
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
    /// Reads the files outside of the lanes.
    pub(super) async fn open<E: Env>(env: &E, dir: &Path) -> Result<Self, RestoreError> {
        let failed = |error: OpenError| RestoreError::Source(error.into());
        let identity = read_identity(env, dir).await.map_err(failed)?.ok_or(RestoreError::NoIdentity)?;
        let level = read_features(env, dir).await.map_err(failed)?.level;
        let mut catalog = None;
        if identity.has_members() {
            match read_members(env, dir).await {
                Ok(payload) => catalog = Catalog::decode(&payload),
                Err(OpenError::Damaged(_)) => {}
                Err(error) => return Err(failed(error)),
            }
        }
        let instance = read_instance(env, dir, &identity).await;
        Ok(Self { dir: dir.into(), identity, level, catalog, instance })
    }

    /// Whether nothing tells the clusters apart. Two that were founded with the same settings have one id.
    pub(super) fn is_same_cluster(&self, other: &Self) -> bool {
        self.identity.cluster == other.identity.cluster
            && self.instance.zip(other.instance).is_none_or(|(a, b)| a.id == b.id)
            && self.catalog.as_ref().zip(other.catalog.as_ref()).is_none_or(|(a, b)| a.is_same_cluster(b))
    }

    /// Scans all logs, and adds a copy of each group that is restored.
    pub(super) async fn scan<E: Env>(
        &self,
        env: &E,
        settings: &Settings,
        keyspaces: &Keyspaces,
        scan: &mut Scan,
    ) -> Result<(), RestoreError> {
        let Self { dir, identity, .. } = self;
        if identity.shards != settings.cluster.shards {
            return Err(RestoreError::Shards { backup: identity.shards, settings: settings.cluster.shards });
        }
        let layout = stored_layout(identity, 1);
        if is_old_copy(env, dir, identity).await {
            scan.damages.push(format!("{} was refused as an old copy: a newer one exists", dir.display()));
        }
        if !identity.entitled {
            scan.damages.push(format!("{} never joined its cluster, and received no writes", dir.display()));
        }
        for id in (0..layout.lanes).map(LaneId) {
            let mut groups = groups_in(&layout, id, keyspaces);
            groups.retain(|group| identity.has_additional_groups() || group.0 < layout.shards);
            let config = lane_config(settings, &layout, id, true, Planted::NONE);
            let (lane, mut logs) =
                match ReadOnlyLane::open(env, dir.join(lane_dir(id)), config, &groups).await {
                    Ok((lane, logs)) => {
                        scan.damages.extend(lane.damages.iter().map(ToString::to_string));
                        (Ok(Rc::new(lane)), logs)
                    }
                    Err(OpenError::Damaged(damage)) => {
                        scan.damages.push(damage.to_string());
                        (Err(damage.to_string()), BTreeMap::new())
                    }
                    Err(error) => return Err(RestoreError::Source(error.into())),
                };
            for group in groups {
                let log = logs.remove(&group).unwrap_or_default();
                let summary = self.summary(group, lane.as_deref().ok(), &log, keyspaces);
                scan.groups.entry(group).or_default().push(FoundCopy { summary, lane: lane.clone(), log });
            }
        }
        Ok(())
    }

    fn summary(
        &self,
        group: ShardId,
        lane: Option<&ReadOnlyLane>,
        log: &ShardLog,
        keyspaces: &Keyspaces,
    ) -> ReplicaCopy {
        let (node, mark) = (self.identity.node, lane.map(|lane| lane.marks.revision_of(group)));
        // In a recovered directory, a replica without a standing has not reached its peers yet.
        let began_empty = match keyspaces.groups().find(|(_, created)| created.id() == group) {
            Some((_, created)) => !created.is_founded_in(&self.identity),
            None => mark != Some(0) || self.identity.is_recovered() || node.0 > self.identity.nodes,
        };
        let is_forgetful = log.standing.map_or(began_empty, |it| matches!(it, Standing::Forgetful { .. }));
        let role = if is_forgetful || lane.is_none() {
            CopyRole::Forgetful
        } else if log.is_learner_on(node) {
            CopyRole::NonVoter
        } else {
            CopyRole::Voter
        };
        let end = replay_end(lane.and_then(|lane| lane.manifest.tables.get(&group)), log);
        let Identity { directory, recovered_at, .. } = self.identity;
        let directory = Some(PeerDirectory { directory, recovered_at });
        let is_lane_damaged = lane.is_none_or(|it| !it.damages.is_empty());
        ReplicaCopy { node, directory, mark, role, is_lane_damaged, end }
    }
}

/// `None`: the node had not learned the instance, or has lost the file.
async fn read_instance<E: Env>(env: &E, dir: &Path, identity: &Identity) -> Option<Instance> {
    let (_, payload, _) =
        TwoCopyFile::open(env.clone(), dir, TwoCopyKind::Instance, Copies::Both).await.ok()?;
    let record = InstanceRecord::decode(&payload?);
    record.filter(|it| it.belongs_to(identity.directory, identity.cluster))?.state.known()
}

/// The last entry that follows the table without a gap.
fn replay_end(table: Option<&TableRef>, log: &ShardLog) -> (Term, Index) {
    let (mut term, mut index) = table.map(|it| (it.term, it.index)).unwrap_or_default();
    // A crash during the installation of a leader's table leaves the log that the table replaces.
    if log.term_at(index).is_none_or(|logged| logged == term) {
        while index < log.known_end
            && let Some(next) = log.term_at(index.next())
        {
            (term, index) = (next, index.next());
        }
    }
    (term, index)
}

impl FoundCopy {
    /// Whether its node has recorded a later entry as committed. Damage may have taken that entry's term.
    pub(super) fn has_committed_after(&self, shard: ShardId, end: (Term, Index)) -> bool {
        let table = self.lane.as_ref().ok().and_then(|lane| lane.manifest.tables.get(&shard));
        let logged = self.log.term_at(self.log.commit).map(|term| (term, self.log.commit));
        let replayed = Some(self.summary.end).filter(|(_, index)| *index <= self.log.commit);
        let known = logged.max(replayed).max(table.map(|table| (table.term, table.index)));
        self.log.commit > end.1 || known > Some(end)
    }

    /// The last entry that it has, or that it had committed before a damage.
    pub(super) fn last_index(&self) -> Index {
        self.summary.end.1.max(self.log.commit)
    }

    /// Reads all blocks of the tables.
    pub(super) async fn verify<E: Env>(
        &self,
        env: &E,
        kind: Kind,
        shard: ShardId,
        counter: &WorkCounter<'_>,
    ) -> Result<VerifiedCopy, RestoreError> {
        let log = &self.log;
        let mut source =
            ShardSource { lane: self.lane.clone().ok(), log: log.clone(), ..ShardSource::default() };
        let lane = match &self.lane {
            Ok(lane) => lane,
            Err(damage) => {
                source.losses.push(Loss::Lane);
                return Ok(VerifiedCopy { source, damage: Some(damage.clone()), is_lossy: true });
            }
        };
        if let Some(named) = lane.manifest.tables.get(&shard)
            && let Err(damage) = source.check_tables(env, lane, kind, shard, counter).await
        {
            if let TableReadError::Io { source, .. } = &damage
                && source.kind() == ErrorKind::PermissionDenied
            {
                return Err(RestoreError::Read(std::io::Error::other(damage.to_string())));
            }
            let is_in_log = log.term_at(Index(1)).is_some() && log.term_at(named.index) == Some(named.term);
            if is_in_log {
                (source.base, source.losses) = (Base::Empty, Vec::new());
            }
            return Ok(VerifiedCopy { source, damage: Some(damage.to_string()), is_lossy: !is_in_log });
        }
        Ok(VerifiedCopy { source, damage: None, is_lossy: false })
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

#[cfg(test)]
pub(super) mod tests {
    use distribkv_base::ids::NodeId;

    use super::*;

    /// A copy whose damaged log has no term for its commit index.
    pub(in crate::host::restore) fn damaged_copy(end: (u64, u64), commit: u64) -> FoundCopy {
        let mut log = ShardLog::default();
        log.commit = Index(commit);
        let summary = ReplicaCopy {
            node: NodeId(1),
            directory: None,
            mark: None,
            role: CopyRole::Voter,
            is_lane_damaged: true,
            end: (Term(end.0), Index(end.1)),
        };
        FoundCopy { summary, lane: Err(String::new()), log }
    }

    #[test]
    fn a_damaged_log_proves_committed_entries_by_its_index_or_its_last_term() {
        let is_after =
            |copy: FoundCopy, term, index| copy.has_committed_after(ShardId(0), (Term(term), Index(index)));
        assert!(is_after(damaged_copy((1, 40), 100), 1, 50));
        assert!(!is_after(damaged_copy((1, 40), 100), 1, 100));
        // A deposed leader has a longer log of an older term.
        assert!(is_after(damaged_copy((2, 95), 100), 1, 120));
        assert!(!is_after(damaged_copy((2, 95), 90), 1, 120));
    }
}
