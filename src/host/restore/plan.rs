//! Decides the content and the first numbers of each group of a restored node, and then writes the node.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;

use distribkv_archive::source::archived::{ArchivedCluster, ArchivedKeyspace};
use distribkv_archive::source::backup::{Backup, mirror_warning};
use distribkv_archive::source::{BackupFile, Image};
use distribkv_base::ids::{ClusterId, Index, LaneId, Revision, ShardId, Term};
use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_base::level::Level;
use distribkv_cluster::config::Settings;
use distribkv_cluster::members::Keyspaces;
use distribkv_cluster::members::placement::FirstRows;
use distribkv_cluster::place::system_group;
use distribkv_env::Env;
use distribkv_log::TableSet;
use distribkv_state::auth::Policy;
use distribkv_state::engine::RestoredAt;
use distribkv_state::engine::backup::BackupPart;
use distribkv_state::engine::table::BlockHandle;
use distribkv_state::etcd_snapshot::Contents;
use distribkv_state::mvcc::Stage;

use super::error::RestoreError;
use super::import::{Import, TERM, policy_entries};
use super::new_lane::{
    AHEAD, NewNode, OldPosition, TERMS_AHEAD, create_identity, create_lane, holds, write_snapshot,
};
use super::progress::WorkCounter;
use super::redistribute::{Redistributed, Redistribution};
use super::replay::NewShard;
use crate::host::open::{snapshots, stable_hash};

/// A restore whose source fits the settings. Nothing is written yet.
pub struct Plan<'a> {
    settings: &'a Settings,
    cluster: ClusterId,
    attempt: u64,
    elapsed_ms: u64,
    keyspaces: Keyspaces,
    level: Level,
    rows: Option<FirstRows>,
    /// Any other group starts as in a new cluster.
    groups: BTreeMap<ShardId, (OldPosition, Data<'a>)>,
}

enum Data<'a> {
    /// The part of the group with this id in the backup.
    Tables(&'a Backup, &'a dyn BackupFile, ShardId),
    /// The keys of its slots, from a backup with another number of shards.
    Slots(&'a Backup, &'a dyn BackupFile),
    Keys(&'a Contents, &'a dyn BackupFile),
    Archived(&'a ArchivedKeyspace, &'a File),
    Policy(&'a Policy),
    EmptyShard,
}

/// A group of the new node.
struct NewGroup<'a> {
    id: ShardId,
    /// The directory of its lane.
    dir: &'a Path,
    at: RestoredAt,
}

impl<'a> Plan<'a> {
    /// `redistribute` permits a backup with another number of shards. That of an archive is already checked.
    ///
    /// # Errors
    /// The number of shards differs, or a number of the source is too high.
    pub fn of(
        image: &'a Image,
        settings: &'a Settings,
        attempt: u64,
        redistribute: bool,
    ) -> Result<Self, RestoreError> {
        match image {
            Image::Backup(file, backup) => Self::of_backup(backup, file, settings, attempt, redistribute),
            Image::Snapshot(it) => Self::of_snapshot(&it.contents, &it.file, settings, attempt),
            Image::Cluster(cluster) => Self::of_archive(cluster, settings, attempt),
        }
    }

    /// Leaves out the ports of keyspaces. The cluster gets another id, so that its nodes have one catalog.
    pub fn remove_ports(&mut self) {
        if self.keyspaces.remove_ports() {
            self.cluster = ClusterId(stable_hash(&format!("{} without_ports", self.cluster.0)));
        }
    }

    /// Shortens the time to live of every native key. The cluster gets another id, like its state.
    pub fn subtract(&mut self, elapsed_ms: u64) {
        self.elapsed_ms = elapsed_ms;
        self.cluster = ClusterId(stable_hash(&format!("{} elapsed_ms={elapsed_ms}", self.cluster.0)));
    }

    /// Leaves out the shards that these rows give to other nodes. The cluster gets another id.
    pub fn spread(&mut self, rows: FirstRows) {
        self.cluster = ClusterId(stable_hash(&format!("{} rows={}", self.cluster.0, rows.origin())));
        self.rows = Some(rows);
    }

    #[must_use]
    pub fn keyspaces(&self) -> &Keyspaces {
        &self.keyspaces
    }

    fn new(settings: &'a Settings, source: &str, attempt: u64, keyspaces: Keyspaces) -> Self {
        let cluster = ClusterId(stable_hash(&format!("{} {source}", settings.cluster.origin())));
        Self {
            settings,
            cluster,
            attempt,
            keyspaces,
            level: Level::UNFINALIZED,
            elapsed_ms: 0,
            rows: None,
            groups: BTreeMap::new(),
        }
    }

    pub(super) fn of_backup(
        backup: &'a Backup,
        file: &'a dyn BackupFile,
        settings: &'a Settings,
        attempt: u64,
        redistribute: bool,
    ) -> Result<Self, RestoreError> {
        let (summary, shards) = (&backup.summary, settings.cluster.shards);
        let old_shards = summary.header.shards;
        if old_shards != shards && !redistribute {
            return Err(RestoreError::Shards { backup: old_shards, settings: shards });
        }
        for omission in backup.keyspaces.omissions().chain(backup.warnings.iter().cloned()) {
            tracing::warn!(target: "distribkv::host::restore", "{omission}");
        }
        let again = if attempt > 1 { format!(" attempt={attempt}") } else { String::new() };
        let source = format!("restored_from={}{again}{}", summary.hash, fence_text(backup.has_fence));
        let mut plan = Self::new(settings, &source, attempt, backup.keyspaces.clone());
        plan.level = backup.is_finalized.into();
        plan.keyspaces.omit(|group| backup.omits(group));
        let mut add_part = |group, part: &BackupPart| {
            plan.groups.insert(group, (highest([part]), Data::Tables(backup, file, part.shard)));
        };
        for part in summary.groups().chain(summary.keyspaces()).filter(|part| !backup.omits(part.shard)) {
            add_part(ShardId((part.shard.0 - old_shards).saturating_add(shards)), part);
        }
        if old_shards == shards {
            for part in summary.shards() {
                add_part(part.shard, part);
            }
        } else {
            let old = highest(summary.shards());
            plan.groups.extend((0..shards).map(|shard| (ShardId(shard), (old, Data::Slots(backup, file)))));
            // The list is valid, so only an id can be out of range.
            let moved = plan.keyspaces.moved(old_shards, shards, |_| true);
            plan.keyspaces = moved.ok_or(RestoreError::NumbersTooHigh { shard: system_group(old_shards) })?;
        }
        plan.checked()
    }

    pub(super) fn of_snapshot(
        contents: &'a Contents,
        file: &'a dyn BackupFile,
        settings: &'a Settings,
        attempt: u64,
    ) -> Result<Self, RestoreError> {
        warn_of_fence(DEFAULT_NAME, contents.is_fenced);
        let fence = fence_text(contents.is_fenced);
        let source = format!("etcd_snapshot={} attempt={attempt}{fence}", hex(&contents.hash));
        let mut plan = Self::new(settings, &source, attempt, Keyspaces::default());
        // There is no earlier version to return to.
        plan.level = Level::LATEST;
        let old = imported_at(contents.revision, contents.key_count());
        plan.groups.insert(ShardId(settings.cluster.shards), (old, Data::Keys(contents, file)));
        plan.with_policy(&contents.policy, old).checked()
    }

    fn of_archive(
        from: &'a ArchivedCluster,
        settings: &'a Settings,
        attempt: u64,
    ) -> Result<Self, RestoreError> {
        let source = format!("archive={} attempt={attempt}", hex(&from.hash));
        let mut plan = Self::new(settings, &source, attempt, from.keyspaces.clone());
        let shards = settings.cluster.shards;
        plan.level = from.native.as_ref().is_some_and(|it| it.backup.is_finalized).into();
        // Only such a cluster has archived entries, and the new one must continue to archive them.
        if from.native.as_ref().is_some_and(|it| it.log.is_some()) {
            plan.level = Level::LOG_ARCHIVE;
        }
        let etcd = &from.groups[&ShardId(shards)];
        // An earlier restore has moved all groups ahead, but the archive may show that only for `etcd`. So
        // every group moves at least as far.
        let distance = etcd.floor.0 - etcd.revision.0;
        let raised = |number: u64| number.saturating_add(distance).max(etcd.floor.0);
        for (group, keyspace) in &from.groups {
            warn_of_fence(&keyspace.name, keyspace.is_fenced);
            let revision = keyspace.floor.max(Revision(raised(keyspace.revision.0)));
            let old = OldPosition { revision, ..imported_at(etcd.floor, keyspace.key_count()) };
            plan.groups.insert(*group, (old, Data::Archived(keyspace, &from.values)));
        }
        // The shards share one position, because their number may change.
        let saved = highest(from.native.iter().flat_map(|it| it.backup.summary.shards()));
        let old = OldPosition {
            index: Index(raised(saved.index.0)),
            term: Term(saved.term.0.saturating_add(etcd.floor.0 / AHEAD * TERMS_AHEAD)),
            revision: Revision(raised(saved.revision.0)),
        };
        let native = from.native.as_ref().filter(|it| it.backup.native_keys() > 0);
        for shard in (0..shards).map(ShardId) {
            let data = match native {
                None => Data::EmptyShard,
                Some(it) if it.backup.summary.header.shards == shards => {
                    Data::Tables(&it.backup, &it.file, shard)
                }
                Some(it) => Data::Slots(&it.backup, &it.file),
            };
            plan.groups.insert(shard, (old, data));
        }
        plan.with_policy(&from.policy, imported_at(etcd.floor, 1)).checked()
    }

    fn with_policy(mut self, policy: &'a Policy, old: OldPosition) -> Self {
        if *policy != Policy::default() {
            self.groups.insert(system_group(self.settings.cluster.shards), (old, Data::Policy(policy)));
        }
        self
    }

    fn checked(mut self) -> Result<Self, RestoreError> {
        let created = self.keyspaces.restored_groups();
        for (group, (old, _)) in &mut self.groups {
            *old = old.in_keyspace(created.get(group).copied());
            old.check(*group).map_err(|error| error.named(*group, &self.keyspaces))?;
        }
        Ok(self)
    }

    /// The id of the new cluster.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Creates the data directory. It must be empty, and no other process may use it. `on_progress` receives
    /// the number of keys that are stored so far.
    ///
    /// # Errors
    /// See [`RestoreError`]. A node does not start with an incomplete directory.
    pub async fn write<E: Env>(
        &self,
        env: &E,
        cores: u32,
        on_progress: &dyn Fn(u64),
        counter: &WorkCounter<'_>,
    ) -> Result<(), RestoreError> {
        let node = NewNode::new(self.settings, cores, self.rows.as_ref())?;
        let (mut starts, mut stored) = (BTreeMap::new(), 0);
        let mut on_keys = |keys| {
            stored += keys;
            on_progress(stored);
        };
        let redistributed = OnceCell::new();
        for lane in (0..node.layout.lanes).map(LaneId) {
            let table_of = async |group: ShardId, dir: &Path| {
                let Some((old, _)) = self.groups.get(&group) else { return Ok(None) };
                let at = old.ahead(self.attempt, &node.layout);
                starts.insert(group, at.revision);
                let group = NewGroup { id: group, dir, at };
                self.write_group(env, group, &redistributed, &mut on_keys, counter).await.map(Some)
            };
            create_lane(env, &node, lane, &self.keyspaces, table_of).await?;
        }
        create_identity(env, &node, self.cluster, &self.keyspaces, &starts, self.level).await
    }

    async fn write_group<E: Env>(
        &self,
        env: &E,
        NewGroup { id: group, dir, at }: NewGroup<'_>,
        redistributed: &OnceCell<Redistributed>,
        on_keys: &mut dyn FnMut(u64),
        counter: &WorkCounter<'_>,
    ) -> Result<TableSet, RestoreError> {
        let import = || Import::new(env, dir, group, snapshots(&self.settings.node));
        let empty = || NewShard { env, settings: self.settings, dir, shard: group, counter }.empty();
        match self.groups[&group].1 {
            Data::Slots(backup, file) => {
                // The first lane exists by now, so after a crash no node starts among these files.
                let (data_dir, shards) = (self.settings.data_dir(), self.settings.cluster.shards);
                let all = if let Some(all) = redistributed.get() {
                    all
                } else {
                    let all = Redistribution { backup, file, shards, at, elapsed_ms: self.elapsed_ms }
                        .run(env, &data_dir, |shard| holds(self.settings, self.rows.as_ref(), shard), on_keys)
                        .await?;
                    redistributed.get_or_init(|| all)
                };
                all.move_shard(env, group, &data_dir, dir).await
            }
            Data::Tables(backup, file, old_id) => {
                let mut part = backup.open(file, old_id)?;
                let frozen = part.freeze().restored_as(group, at, self.elapsed_ms);
                let read_block = async |handle: BlockHandle| {
                    counter.copied(handle.length as usize);
                    Ok(Some(part.block(handle)?))
                };
                let files = write_snapshot(env, dir, frozen, part.values(), read_block).await?;
                on_keys(part.key_count());
                Ok(files)
            }
            Data::Keys(contents, file) => import().run(contents, file, at, on_keys).await,
            Data::Archived(keyspace, file) => {
                let contents =
                    keyspace.contents(file).map_err(|it| RestoreError::EtcdSnapshot(it.to_string()))?;
                import().run(&contents, file, at, on_keys).await
            }
            Data::Policy(policy) => {
                let mut replay = empty();
                replay.0.apply(&Vec::from_iter(policy_entries(policy))).await?;
                replay.finish(at, 0).await
            }
            Data::EmptyShard => empty().finish(at, 0).await,
        }
    }
}

/// The part of a cluster id that separates its nodes from those that were restored without their fences.
pub(super) fn fence_text(has_fence: bool) -> &'static str {
    if has_fence { " fenced" } else { "" }
}

fn warn_of_fence(keyspace: &str, is_fenced: bool) {
    if is_fenced && let Some(warning) = mirror_warning(keyspace, Stage::Fenced) {
        tracing::warn!(target: "distribkv::host::restore", "{warning}");
    }
}

/// The highest index, term and revision of some parts.
fn highest<'a>(parts: impl IntoIterator<Item = &'a BackupPart>) -> OldPosition {
    let zero = OldPosition { index: Index(0), term: Term(0), revision: Revision(0) };
    parts.into_iter().fold(zero, |old, part| OldPosition {
        index: old.index.max(part.index),
        term: old.term.max(part.term),
        revision: old.revision.max(part.revision),
    })
}

/// Each revision of a group has an entry. Each run of an import takes one too, and has at least one key.
fn imported_at(revision: Revision, keys: u64) -> OldPosition {
    OldPosition { index: Index(revision.0.max(keys + 1)), term: TERM, revision }
}

fn hex(hash: &[u8]) -> String {
    hash.iter().map(|byte| format!("{byte:02x}")).collect()
}
