//! Opens the data directory of a node: its identity, and the lanes of each core.
//!
//! Core 0 opens the identity, which contains the number of lanes. Then each core opens and recovers its own
//! lanes and creates its replicas. The recovered state of a lane is durable before its replicas use it.
//!
//! # The first start of a directory of version 1
//!
//! Such a directory has no replicas of the additional groups. They would start as forgetful if the directory
//! is a recovered one or its log has a hole, and a forgetful majority never elects a leader. So core 0 first
//! records them as whole, and then raises the version of the identity. No replica runs before both steps are
//! durable, so a start after a crash can repeat them.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use distribkv_base::ids::{ClusterId, CoreId, LaneId, NodeId, ShardId};
use distribkv_base::memory::MemoryPlan;
use distribkv_base::planted::{Planted, PlantedBug};
use distribkv_cluster::admission::{Invitation, RecordedStarts};
use distribkv_cluster::config::{self, Settings};
use distribkv_cluster::members::{Catalog, Roster};
use distribkv_cluster::place::{Layout, Place, additional_groups};
use distribkv_env::Env;
use distribkv_env::os::cgroup;
use distribkv_log::metadata::identity::DIRECTORY_FORMAT;
use distribkv_log::metadata::identity::FreshIdentity;
use distribkv_log::metadata::two_copy_file::TwoCopyKind;
use distribkv_log::read::read_only::read_identity;
use distribkv_log::{
    self as log, Disagreement, Identity, IdentityConfig, IdentityStore, LANE_DIR_PREFIX, Lane, LaneConfig,
    LostDirectory, OnDamage, OpenError, OpenOptions,
};
use distribkv_raft as raft;
use distribkv_shard::route::groups::{Group, Groups, holdings};
use distribkv_shard::tables::{MemoryBudget, NodePermits, OpenSnapshot, Permits, Snapshots, TableReadError};
use distribkv_shard::{
    AutoCompaction, Config, Limits, NextTurns, ReplicaStart, RunEnd, Runner, Scrub, StartTable, Times,
    initial_standing,
};
use distribkv_state::kv;

use crate::host::exit::{Exit, code};
use crate::host::lone::LoneFounder;
use crate::host::startup_report::StartupReport;

/// The most bytes of appends that are queued for a lane's writer. Raft's own limits stop a leader far
/// earlier.
const LANE_QUEUE_BYTES_MAX: usize = 256 << 20;

/// An idle lane is sealed after this time, so that another batch covers its last one.
const SEAL_AFTER: Duration = Duration::from_millis(10);

/// The delay before a start that found the disk full is retried.
const DISK_FULL_RETRY: Duration = Duration::from_secs(1);

/// The configuration of a node, which all its cores share.
pub struct NodeConfig {
    pub settings: Settings,
    /// The number of cores.
    pub cores: u32,
    /// Describes a lost directory of this node, if the operator asked to recover from it.
    pub recovery: Option<LostDirectory>,
    /// The planted bug.
    pub planted: Planted,
    /// The password with which access control is turned on, if there is no user root yet.
    #[doc(hidden)]
    pub first_root_password: Option<String>,
    /// The most created keyspaces that the limit on open files allows.
    #[doc(hidden)]
    pub keyspaces_max: Option<usize>,
    /// Whether the node reads or creates the instance. Tests get old directories without it.
    #[doc(hidden)]
    pub asks_for_instance: bool,
    /// Whether the node can be finalized, and whether a cluster that it founds finalizes itself. Tests get
    /// the formats of the last release without them.
    #[doc(hidden)]
    pub can_finalize: bool,
    #[doc(hidden)]
    pub finalizes_new_cluster: bool,
    /// Whether a new directory is spread. Tests get the layout of old directories without it.
    #[doc(hidden)]
    pub spreads_groups: bool,
    /// Permits for work that only a limited number of cores may do at the same time.
    permits: NodePermits,
    next_turns: NextTurns,
    #[doc(hidden)]
    pub budget: MemoryBudget,
    /// The stored catalog at the start. Core 0 sets it before the other cores get the identity.
    members: OnceLock<Catalog>,
    pub(super) starts: RecordedStarts,
    /// Set as soon as the node learns of its removal, before it stores that.
    pub(super) is_removed: AtomicBool,
    pub(super) lone: LoneFounder,
}

impl NodeConfig {
    /// A node on this many cores, with an intact or a new data directory, and without a planted bug.
    #[must_use]
    pub fn new(settings: Settings, cores: u32) -> Self {
        let of = |max| Permits::new(u32::try_from(max).expect("validated to be few"), cores);
        let config::Node { snapshots_at_once_max, fetches_at_once_max, .. } = settings.node;
        let permits = NodePermits { snapshots: of(snapshots_at_once_max), fetches: of(fetches_at_once_max) };
        let budget = MemoryBudget::new(memory_plan(&settings));
        Self {
            settings,
            cores,
            recovery: None,
            planted: Planted::NONE,
            first_root_password: None,
            keyspaces_max: None,
            asks_for_instance: true,
            can_finalize: true,
            finalizes_new_cluster: true,
            spreads_groups: true,
            permits,
            next_turns: NextTurns::new(cores),
            budget,
            members: OnceLock::default(),
            starts: RecordedStarts::default(),
            is_removed: AtomicBool::default(),
            lone: LoneFounder::default(),
        }
    }

    /// What this node tells one that wants to join.
    #[doc(hidden)]
    #[must_use]
    pub fn invitation(&self, identity: &Identity, catalog: &Catalog) -> Invitation {
        Invitation::new(identity, &self.settings.cluster, catalog, &self.starts)
    }

    /// The identity that this node gives a new directory.
    fn fresh_identity(&self) -> FreshIdentity {
        let mut fresh = fresh_identity(&self.settings, self.cores);
        fresh.config.recovery = self.recovery;
        if !self.spreads_groups {
            fresh.config.lanes = fresh.config.lanes.min(fresh.config.shards);
            fresh.is_spread = false;
        }
        fresh
    }
}

/// Opens the identity of a node's data directory, or creates it. Fails if it is known to be an old copy.
pub async fn open_identity<E: Env>(env: &E, node: &NodeConfig) -> Result<(IdentityStore<E>, Identity), Exit> {
    let settings = &node.settings;
    let dir = settings.data_dir();
    let mut fresh = node.fresh_identity();
    let open = async |fresh| {
        let open = async || IdentityStore::open_or_create(env.clone(), &dir, fresh).await;
        retry_while_disk_full(env, open).await
    };
    let mut opened = open(fresh).await;
    // Refusing a directory does not change it. An older version may have hashed another spelling of the
    // peers, which the catalog does not have.
    if let Err(OpenError::Disagrees { what: Disagreement::Cluster { kept, .. }, .. }) = &opened
        && (is_older_id(settings, *kept)
            || matches!(read_identity(env, &dir).await, Ok(Some(it)) if it.has_members()))
    {
        fresh.config.cluster = *kept;
        opened = open(fresh).await;
    }
    let (mut store, identity) = opened.map_err(|source| Exit::Open { dir, source })?;
    if let Some(payload) = store.members() {
        let file = settings.data_dir().join(TwoCopyKind::Members.names()[0]);
        let text = || format!("{} has a format that this version cannot read", file.display());
        let catalog = Catalog::decode(payload)
            .ok_or_else(|| Exit::Message { code: code::UNKNOWN_FORMAT, text: text() })?;
        if node.members.get_or_init(|| catalog).has_removed(identity.node) {
            return Err(Exit::removed(identity.node));
        }
    }
    if let Some(proof) = store.starts().get().superseded {
        return Err(Exit::Refused { refused: Box::new(proof.into()), cluster: settings.cluster.clone() });
    }
    let failed = |source| Exit::Open { dir: settings.data_dir(), source };
    if identity.format < DIRECTORY_FORMAT {
        upgrade_directory(env, node, &mut store).await.map_err(failed)?;
    }
    // The last process may have ended between the writes of the members and of the identity.
    if let Some(catalog) = store.members().and_then(Catalog::decode) {
        let nodes = catalog.directories();
        retry_while_disk_full(env, async || Ok(store.follow_members(&nodes).await?)).await.map_err(failed)?;
        if catalog.keyspaces().are_enabled() {
            retry_while_disk_full(env, async || Ok(store.allow_keyspaces().await?)).await.map_err(failed)?;
        }
    }
    // The disk may be full by the time of the admission, which then only overwrites this file.
    if !identity.entitled {
        retry_while_disk_full(env, async || Ok(store.instance().create().await?)).await.map_err(failed)?;
    }
    let identity = store.identity().clone();
    node.lone.open(&identity, node.members.get());
    node.starts.instance().open(identity.directory, store.instance().get());
    Ok((store, identity))
}

/// Creates the data directory of a node that joins an activated cluster. Its settings have the node's id, and
/// the founders of the invitation.
#[doc(hidden)]
pub async fn create_joined<E: Env>(env: &E, node: &NodeConfig, invitation: &Invitation) -> Result<(), Exit> {
    let dir = node.settings.data_dir();
    let mut fresh = node.fresh_identity();
    fresh.config.cluster = ClusterId(invitation.origin);
    let (members, starts) = (invitation.catalog.encode(), invitation.starts(fresh.config.node));
    let config = (fresh, invitation.catalog.cluster());
    let create = async || IdentityStore::create_joined(env.clone(), &dir, config, &members, &starts).await;
    retry_while_disk_full(env, create).await.map_err(|source| Exit::Open { dir: dir.clone(), source })
}

/// Raises a directory to the newest version. One of version 1 gets the additional groups first.
async fn upgrade_directory<E: Env>(
    env: &E,
    node: &NodeConfig,
    store: &mut IdentityStore<E>,
) -> Result<(), OpenError> {
    let identity = store.identity();
    let layout = stored_layout(identity, node.cores);
    let mut added: BTreeMap<LaneId, Vec<ShardId>> = BTreeMap::new();
    // A directory that was never admitted may replace a lost one of version 2, whose replicas have voted.
    // Peers that knew such a directory admit no program that creates one of version 1.
    if identity.entitled && !identity.has_additional_groups() {
        for group in additional_groups(identity.shards) {
            added.entry(layout.lane_of(group)).or_default().push(group);
        }
    }
    for (lane, groups) in added {
        let (began, path) = (env.now(), node.settings.data_dir().join(lane_dir(lane)));
        let config = lane_config(&node.settings, &layout, lane, true, node.planted);
        let add = async || Lane::add_shards(env, &path, &config, &groups).await;
        let recovery = retry_while_disk_full(env, add).await?;
        let mut report = StartupReport::default();
        report.add_lane(lane, &recovery, env.now().since(began));
        report.log(layout.core_of_lane(lane));
    }
    retry_while_disk_full(env, async || Ok(store.upgrade().await?)).await?;
    tracing::info!(
        "data directory upgraded to version {DIRECTORY_FORMAT}: earlier versions of kvserver cannot open it"
    );
    Ok(())
}

/// Whether an older version derived this id from the same settings.
pub(super) fn is_older_id(settings: &Settings, id: ClusterId) -> bool {
    settings.older_origins().iter().any(|origin| ClusterId(stable_hash(origin)) == id)
}

/// Retries `open` while the disk is full. A failed attempt leaves the files unchanged, or in a state that the
/// next attempt continues from, as after a crash.
async fn retry_while_disk_full<E: Env, T>(
    env: &E,
    mut open: impl AsyncFnMut() -> Result<T, OpenError>,
) -> Result<T, OpenError> {
    let mut is_logged = false;
    loop {
        match open().await {
            Err(OpenError::DiskFull(failure)) if failure.may_pass() => {
                if !std::mem::replace(&mut is_logged, true) {
                    tracing::error!(%failure, "disk full: the start waits until there is free space");
                }
                env.sleep(DISK_FULL_RETRY).await;
            }
            opened => return opened,
        }
    }
}

/// The identity of a new directory with these settings.
pub(super) fn fresh_identity(settings: &Settings, cores: u32) -> FreshIdentity {
    let config = IdentityConfig {
        node: NodeId(settings.node.id),
        cluster: ClusterId(stable_hash(&settings.cluster.origin())),
        nodes: nodes_of(settings),
        shards: settings.cluster.shards,
        lanes: cores,
        cluster_hash: stable_hash(&settings.cluster.agreement()),
        recovery: None,
    };
    // One lane is the same in both layouts, so earlier versions may open such a directory.
    FreshIdentity { config, is_spread: cores > 1 }
}

/// The layout of an existing directory on this number of cores.
pub(super) fn stored_layout(identity: &Identity, cores: u32) -> Layout {
    let Identity { nodes, shards, lanes, is_spread, .. } = *identity;
    Layout { nodes, shards, lanes, is_spread, cores }
}

/// The layout of a new directory with these settings.
pub(super) fn fresh_layout(settings: &Settings, cores: u32) -> Layout {
    let FreshIdentity { config: IdentityConfig { nodes, shards, lanes, .. }, is_spread } =
        fresh_identity(settings, cores);
    Layout { nodes, shards, lanes, is_spread, cores }
}

/// The size of a lane's first segment. A lane without groups or on demand ignores a raised setting, because
/// a large host has dozens of them.
pub(super) fn first_segment_bytes(
    settings: &Settings,
    layout: &Layout,
    lane: LaneId,
    has_groups: bool,
) -> u64 {
    let is_full = has_groups && !layout.is_on_demand(lane);
    if is_full { settings.node.segment_bytes_min } else { config::Node::default().segment_bytes_min }
}

/// Opens one core's lanes and creates its replicas.
pub async fn open_core<E: Env>(
    env: &E,
    node: &NodeConfig,
    identity: &Identity,
    core: CoreId,
) -> Result<(Runner<E>, StartupReport), Exit> {
    let settings = &node.settings;
    let dir = settings.data_dir();
    let layout = stored_layout(identity, node.cores);
    let mut report = StartupReport::default();
    let mut lanes = BTreeMap::new();
    let mut starts = Vec::new();
    let members = node.members.get().cloned();
    let members = members.unwrap_or_else(|| Catalog::founding(identity.cluster, &settings.cluster));
    let has_peers = members.has_other_voter(identity.node);
    let (groups, is_deleted) = (Groups::held_by(identity.node, &layout, &members), members.deleted_groups());
    let may_lose = |(_, group): &(_, &Group)| {
        group.created.is_none() || !node.planted.is(PlantedBug::LostLaneFoundsAgain)
    };
    for lane in layout.lanes_of(core) {
        let began = env.now();
        let lane_config = LaneConfig {
            damage: on_damage(has_peers, groups.in_lane(lane).filter(may_lose).map(|(shard, _)| shard)),
            ..lane_config(settings, &layout, lane, identity.entitled, node.planted)
        };
        let path = dir.join(lane_dir(lane));
        let first_bytes = first_segment_bytes(settings, &layout, lane, groups.in_lane(lane).next().is_some());
        let holdings = holdings(identity.node, lane, &layout, &members);
        let options = OpenOptions { first_bytes, is_deleted: &is_deleted, holdings };
        let open = async || Lane::open_with(env.clone(), &path, lane_config.clone(), &options).await;
        let opened = retry_while_disk_full(env, open).await;
        let (opened, recovery) = opened.map_err(|source| Exit::Open { dir: dir.clone(), source })?;
        // It would be founded again, without its votes and entries.
        if let Some(id) =
            recovery.shards.keys().chain(recovery.tables.keys()).find(|id| groups.get(**id).is_err())
        {
            let text = format!("{} has shard {id}, but the file members is older than it", path.display());
            return Err(Exit::Message { code: code::DAMAGED, text });
        }
        let recovered = env.now();
        report.add_lane(lane, &recovery, recovered.since(began));
        let standing = |group: &Group| initial_standing(group, identity, node.planted, || env.random());
        let lane_starts =
            replica_starts(env, has_peers, groups.in_lane(lane), standing, &opened, recovery).await?;
        report.add_shards(&lane_starts, env.now().since(recovered));
        starts.extend(lane_starts);
        if layout.is_on_demand(lane) {
            opened.use_small_cache();
        }
        lanes.insert(lane, opened);
    }
    let place = Place { node: identity.node, core };
    let config = runner_config(node, identity, place, layout, members);
    let runner = Runner::new(env.clone(), config, lanes, starts);
    let runner = runner.map_err(|source| Exit::Unreadable { dir, source })?;
    runner.set_identity(identity.clone());
    runner.set_zone(&settings.node.zone);
    runner.watch_cores(node.next_turns.clone());
    runner.set_recorded(node.starts.clone());
    let cache_bytes = usize::try_from(settings.node.block_cache_bytes).ok().filter(|bytes| *bytes > 0);
    runner.set_memory_budget(node.budget.clone(), cache_bytes);
    Ok((runner, report))
}

/// The initial state of each replica of a lane, from its log and its table.
async fn replica_starts<E: Env>(
    env: &E,
    has_peers: bool,
    groups: impl Iterator<Item = (ShardId, &Group)>,
    initial_standing: impl Fn(&Group) -> raft::Standing,
    opened: &Lane<E>,
    mut recovery: log::Recovery,
) -> Result<Vec<ReplicaStart<E>>, Exit> {
    let mut starts = Vec::new();
    for (shard, group) in groups {
        let held = recovery.shards.remove(&shard).unwrap_or_default();
        let recovered = raft::Recovered {
            hard_state: held.hard_state,
            standing: held.standing.unwrap_or_else(|| initial_standing(group)),
            terms: held.terms,
            last_index: held.last_index,
            fragments: held.fragments,
            membership: held.membership,
            ..raft::Recovered::default()
        };
        let table = match recovery.tables.get(&shard) {
            None => StartTable::None,
            Some(named) if recovery.doubted.contains(&shard) && has_peers => {
                let path = opened.dir().join(log::table_name(shard, named.generation));
                StartTable::Lost { named: *named, source: TableReadError::Doubted { path } }
            }
            Some(named) => {
                let files = &recovery.snapshots[&shard];
                match OpenSnapshot::open_as(group.kind.machine(), env, opened.dir(), shard, files).await {
                    Ok(snapshot) => StartTable::Snapshot(snapshot),
                    Err(source) if has_peers && !source.is_out_of_file_handles() => {
                        StartTable::Lost { named: *named, source }
                    }
                    Err(source) => return Err(Exit::Table(RunEnd::Table { shard, source })),
                }
            }
        };
        starts.push(ReplicaStart { shard, recovered, table });
    }
    Ok(starts)
}

fn runner_config(
    node: &NodeConfig,
    identity: &Identity,
    place: Place,
    layout: Layout,
    members: Catalog,
) -> Config {
    let NodeConfig { settings, permits, planted, budget, .. } = node;
    let cluster = &settings.cluster;
    Config {
        place,
        incarnation: identity.start_id,
        layout,
        members: Roster::new(Arc::new(members)),
        times: Times::of(
            Duration::from_millis(cluster.election_timeout_ms),
            Duration::from_millis(cluster.heartbeat_ms),
        ),
        limits: Limits {
            calls_max: usize::try_from(settings.node.calls_max).expect("validated to be small"),
            ..Limits::default()
        },
        read_mode: if cluster.lease_reads { raft::ReadMode::Lease } else { raft::ReadMode::ReadIndex },
        kv: kv::Limits::DEFAULT,
        snapshots: busy_snapshots(&settings.node, budget.node_memory.plan()),
        permits: permits.clone(),
        disk_reserve_bytes: settings.node.disk_reserve_bytes,
        auto_compaction: match settings.node.retention().expect("the settings are validated") {
            None => AutoCompaction::Off,
            Some(config::Retention::Period(period)) => AutoCompaction::Periodic(period),
            Some(config::Retention::Revisions(count)) => AutoCompaction::Revisions(count),
        },
        scrub: Scrub {
            bytes_per_s: settings.node.scrub_bytes_per_s,
            round_min: Duration::from_secs(settings.node.scrub_interval_s),
        },
        planted: *planted,
    }
}

pub(super) fn memory_plan(settings: &Settings) -> MemoryPlan {
    MemoryPlan::new(settings.memory_bytes(cgroup::memory_bytes), settings.node.heap_ready_bytes)
}

/// Lets busy shards flush less often, as far as the node's memory permits. Up to 512 MiB, nothing changes.
/// Settings that ask for earlier flushes, or for another size of memtables, are obeyed.
fn busy_snapshots(node: &config::Node, plan: &MemoryPlan) -> Snapshots {
    let defaults = config::Node::default();
    let mut snapshots = snapshots(node);
    if node.snapshot_bytes_min >= defaults.snapshot_bytes_min {
        snapshots.busy_bytes = plan.busy_memtable;
        if node.snapshot_bytes_max == defaults.snapshot_bytes_max {
            snapshots.memtable_factor = (snapshots.busy_bytes * 4 / snapshots.changes_bytes_max).clamp(1, 4);
        }
    }
    snapshots
}

pub(super) fn snapshots(node: &config::Node) -> Snapshots {
    let bytes = |bytes| usize::try_from(bytes).expect("validated to fit memory");
    let defaults = Snapshots::default();
    let changes_bytes_max = bytes(node.snapshot_bytes_max);
    Snapshots {
        changes_bytes_max,
        changes_bytes_min: changes_bytes_max.min(bytes(node.snapshot_bytes_min)),
        every: Duration::from_secs(node.snapshot_interval_s),
        keep_entries: node.snapshot_keep_entries,
        join_bytes_per_s: node.join_bytes_per_s,
        log_segments_max: usize::try_from(node.log_segments_max).expect("validated to be few"),
        cache_bytes_max: bytes(node.nominal_cache_bytes()),
        ..defaults
    }
}

pub(super) fn lane_config(
    settings: &Settings,
    layout: &Layout,
    lane: LaneId,
    was_there: bool,
    planted: Planted,
) -> LaneConfig {
    LaneConfig {
        lane,
        segment_bytes: settings.node.segment_file_bytes(),
        batch_bytes_max: usize::try_from(settings.node.batch_bytes_max).expect("validated to be below 1 GiB"),
        batch_delay: Duration::from_micros(settings.node.batch_delay_us),
        queue_bytes_max: LANE_QUEUE_BYTES_MAX,
        seal_after: SEAL_AFTER,
        damage: on_damage(settings.cluster.peers.len() > 1, layout.groups_in(lane)),
        was_there,
        planted,
    }
}

/// Peers can replace a lost part of the log. A single node has none, so it stops.
fn on_damage(has_peers: bool, groups: impl Iterator<Item = ShardId>) -> OnDamage {
    if has_peers { OnDamage::Lose(groups.collect()) } else { OnDamage::Stop }
}

fn nodes_of(settings: &Settings) -> u32 {
    u32::try_from(settings.cluster.peers.len()).expect("validated to be few")
}

pub(super) fn lane_dir(lane: LaneId) -> impl AsRef<Path> {
    format!("{LANE_DIR_PREFIX}{lane}")
}

/// A hash that is the same on every machine and in every version.
#[must_use]
pub fn stable_hash(text: &str) -> u64 {
    xxhash_rust::xxh3::xxh3_64(text.as_bytes())
}
