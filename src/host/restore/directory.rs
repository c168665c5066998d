//! Creates the data directory of a node from those of survivors, when a majority of a cluster is lost.
//!
//! ```text
//!   survivor ─► scan the logs, verify the tables ─► each shard: table + log ─► new table ─► identity, last
//! ```
//!
//! Every entry of the log is applied, also past the recorded commit index: that index lags, and the leader
//! may have acknowledged any entry that the survivor stored. A shard stops before its first lost entry,
//! because later entries may depend on it.
//!
//! The cluster id is a hash of the settings, the survivors' identities, the attempt, any elapsed time, the
//! list of keyspaces, and the position and digest of every shard. So only nodes with the same survivors and
//! state accept each other. With placement, it also covers the rows.
//!
//! Invariants:
//! - The survivors' directories are only read.
//! - Nothing is written before their logs and the chosen tables are verified.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use distribkv_archive::source::backup::mirror_warning;
use distribkv_base::ids::{ClusterId, Index, LaneId, NodeId, Revision, ShardId, Term};
use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_cluster::config::Settings;
use distribkv_cluster::members::Keyspace;
use distribkv_cluster::members::placement::FirstRows;
use distribkv_cluster::place::additional_groups;
use distribkv_env::Env;
use distribkv_log::Identity;
use distribkv_state::expiring::Expiring;
use distribkv_state::mvcc::Stage;

use super::error::RestoreError;
use super::guards::{ClientAddresses, check_system_group};
use super::new_lane::{AHEAD, NewNode, OldPosition, TERMS_AHEAD, create_identity, create_lane};
use super::plan::fence_text;
use super::progress::WorkCounter;
use super::replay::NewShard;
use super::report::{DirectoryReport, ShardReport};
use super::survivor::{Base, ShardSource};
#[doc(hidden)]
pub use super::survivor_catalog::SourceDirectories;
use super::survivor_catalog::Survivors;
use crate::host::open::stable_hash;

/// The data directory of a stopped node, as the source of a restore.
#[derive(Clone, Debug)]
pub struct SourceDirectory {
    /// The directory. No node may run in it.
    pub path: PathBuf,
    /// Whether to continue without the keys of damaged tables and of lanes without a manifest, and without
    /// access control if that is lost.
    pub skip_damaged: bool,
}

/// The result of [`restore_survivor`].
#[doc(hidden)]
#[derive(Clone, Debug)]
pub struct SurvivorReport {
    pub report: DirectoryReport,
    /// The node whose copy each group has.
    pub origins: BTreeMap<ShardId, NodeId>,
    pub expiring: Expiring,
}

/// How a new cluster differs from its source.
#[doc(hidden)]
#[derive(Clone, Debug, Default)]
pub struct Changes {
    pub without_ports: bool,
    /// The ports of the keyspaces must be free there.
    pub addresses: ClientAddresses,
    /// Whether it may lack the access control of its source.
    pub allow_public: bool,
    /// Not for a survivor.
    pub redistribute: bool,
    /// Subtracted from the time to live of each native key.
    pub elapsed_ms: Option<u64>,
    /// `None`: every node holds every shard.
    pub rows: Option<FirstRows>,
    /// The id that the new cluster must get.
    pub cluster: Option<ClusterId>,
}

/// Creates the data directory of a node from that of a survivor. The new directory must be empty, and no
/// other process may use it.
///
/// # Errors
/// See [`RestoreError`]. A node does not start with an incomplete directory.
pub async fn restore_directory<E: Env>(
    env: &E,
    settings: &Settings,
    cores: u32,
    from: &SourceDirectory,
    attempt: u64,
) -> Result<DirectoryReport, RestoreError> {
    let counter = WorkCounter::new(&drop);
    let changes = Changes { allow_public: from.skip_damaged, ..Changes::default() };
    let from = &SourceDirectories { skip_damaged: from.skip_damaged, ..SourceDirectories::one(&from.path) };
    Ok(restore_survivor(env, settings, cores, from, attempt, changes, &counter).await?.report)
}

/// Like [`restore_directory`], with changes and progress. The id of the cluster is known only when the lanes
/// are written. If it is not the expected one, they get no identity, and the caller has to remove them.
#[doc(hidden)]
pub async fn restore_survivor<E: Env>(
    env: &E,
    settings: &Settings,
    cores: u32,
    from: &SourceDirectories,
    attempt: u64,
    changes: Changes,
    counter: &WorkCounter<'_>,
) -> Result<SurvivorReport, RestoreError> {
    let mut survivors = read_survivors(env, settings, from, &changes, counter).await?;
    let restores = earlier_restores(&survivors)?;
    let node = NewNode::new(settings, cores, changes.rows.as_ref())?;
    let layout = node.layout;
    let created = survivors.keyspaces.restored_groups();
    let (mut shards, mut starts, mut warnings) = (Vec::new(), BTreeMap::new(), Vec::new());
    let (mut expiring, mut has_fence) = (Expiring::default(), false);
    for lane in (0..layout.lanes).map(LaneId) {
        let table_of = async |shard: ShardId, dir: &Path| {
            let Some(source) = survivors.shards.get(&shard) else { return Ok(None) };
            let keyspace = created.get(&shard).copied();
            let (replay, report) = NewShard { env, settings, dir, shard, counter }.replay(source).await?;
            let stage = replay.state().mirror_stage();
            warnings.extend(mirror_warning(keyspace.map_or(DEFAULT_NAME, |it| &it.name), stage));
            if stage == Stage::Loading {
                return Ok(None);
            }
            has_fence |= stage != Stage::Serving;
            warnings.extend(keyspace.and_then(|it| warning(it, &report, replay.is_closed())));
            // An additional group that has never had a key is left out.
            if additional_groups(layout.shards).contains(&shard)
                && replay.is_unused()
                && report.losses.is_empty()
            {
                return Ok(None);
            }
            let old = OldPosition {
                index: report.index.max(Index(restores * AHEAD)),
                term: report.term.max(Term(restores * TERMS_AHEAD)),
                revision: report.revision.max(Revision(restores * AHEAD)),
            };
            let old = old.in_keyspace(keyspace);
            old.check(shard)?;
            shards.push(report);
            let ahead = old.ahead(attempt, &layout);
            starts.insert(shard, ahead.revision);
            expiring += Expiring::of(replay.state());
            replay.finish(ahead, changes.elapsed_ms.unwrap_or(0)).await.map(Some)
        };
        create_lane(env, &node, lane, &survivors.keyspaces, table_of).await?;
    }
    survivors.keyspaces.omit(|group| !starts.contains_key(&group));
    shards.sort_by_key(|report| report.shard);
    let origin = origin_of(settings, &survivors, &shards, attempt, &changes);
    let cluster = ClusterId(stable_hash(&(origin + fence_text(has_fence))));
    let Survivors { identities, level, keyspaces, origins, mut damages, .. } = survivors;
    damages.append(&mut warnings);
    if changes.cluster.is_none_or(|expected| expected == cluster) {
        create_identity(env, &node, cluster, &keyspaces, &starts, level).await?;
    }
    let groups = shards.split_off(shards.partition_point(|report| report.shard.0 < layout.shards));
    let Identity { cluster: old_cluster, node: survivor, .. } = identities[0];
    let report = DirectoryReport { cluster, old_cluster, survivor, damages, shards, groups };
    Ok(SurvivorReport { report, origins, expiring })
}

/// Fails if the copies, with these changes, would lose their protection or take the ports of their original.
async fn read_survivors<E: Env>(
    env: &E,
    settings: &Settings,
    from: &SourceDirectories,
    changes: &Changes,
    counter: &WorkCounter<'_>,
) -> Result<Survivors, RestoreError> {
    let mut survivors = from.read(env, settings, counter).await?;
    if changes.without_ports {
        survivors.keyspaces.remove_ports();
    }
    changes.addresses.check_free(&survivors.keyspaces)?;
    if !changes.allow_public {
        check_system_group(env, settings, &survivors, counter).await?;
    }
    Ok(survivors)
}

/// The warning if the survivor's replica of a keyspace is ahead of its catalog, or behind it.
fn warning(keyspace: &Keyspace, report: &ShardReport, is_closed: bool) -> Option<String> {
    let start = keyspace.groups().find(|group| group.id() == report.shard)?.start;
    let text = if is_closed {
        "was about to be deleted or replaced, and has the keys from before that"
    } else if report.index == Index(0) || report.revision.0 < start {
        "may lack some or all of its keys, because the survivor had not received them"
    } else {
        return None;
    };
    Some(format!("keyspace {} {text}", keyspace.name))
}

/// How many times earlier restores have moved the numbers of the old cluster ahead. A shard that lost all its
/// data must start above these too. Fails if an index is too high for another restore.
fn earlier_restores(survivors: &Survivors) -> Result<u64, RestoreError> {
    let mut restores = 0;
    for (shard, source) in &survivors.shards {
        let index = source.base.table().map_or(Index(0), |table| table.index).max(source.log.known_end);
        OldPosition { index, term: Term(0), revision: Revision(0) }.check(*shard)?;
        restores = restores.max(index.0 / AHEAD);
    }
    Ok(restores)
}

/// What decides the restored state of a shard: its files, their damage, and the usable entries. With
/// placement, it stands for the digest in the cluster id, because only the holders replay a shard.
fn input_of(ShardSource { base, log, .. }: &ShardSource) -> String {
    let flushed = base.table().map_or(Index(0), |table| table.index);
    let usable = (flushed.0 + 1..).map_while(|index| Some((index, log.term_at(Index(index))?.0)));
    let mut text = format!(" {flushed}/{:?}/{:?}", log.term_at(flushed).map(|term| term.0), usable.last());
    if let Base::Files(salvage) = base {
        text.extend(salvage.files.iter().map(|file| format!("+{}", file.footer_checksum)));
        text.extend(salvage.damaged.iter().map(|block| format!("-{}@{}", block.table, block.offset)));
    }
    text
}

/// The input of the cluster id.
fn origin_of(
    settings: &Settings,
    survivors: &Survivors,
    shards: &[ShardReport],
    attempt: u64,
    changes: &Changes,
) -> String {
    let mut text = settings.cluster.origin();
    for Identity { cluster, node, directory, .. } in &survivors.identities {
        text += &format!(" survivor={}/{}/{}", cluster.0, node.0, directory.0);
    }
    text += &format!(" attempt={attempt}");
    text.extend(changes.elapsed_ms.map(|ms| format!(" elapsed_ms={ms}")));
    let mut on_all_nodes = shards;
    if let Some(rows) = &changes.rows {
        let end = ShardId(settings.cluster.shards);
        text += &rows.origin();
        text.extend(survivors.shards.range(..end).map(|(_, source)| input_of(source)));
        on_all_nodes = &shards[shards.partition_point(|report| report.shard < end)..];
    }
    text.extend(
        on_all_nodes.iter().map(|shard| format!(" {}/{}/{}", shard.index.0, shard.term.0, shard.digest)),
    );
    text += &String::from_utf8_lossy(&survivors.keyspaces.encode());
    text
}
