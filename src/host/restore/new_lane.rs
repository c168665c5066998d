//! Writes a lane of a restored node: one run for each shard, its value files, and a log that begins after it.

use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;

pub use distribkv_archive::source::AHEAD;
use distribkv_base::ids::{ClusterId, Index, LaneId, NodeId, Revision, ShardId, Term};
use distribkv_base::level::Level;
use distribkv_base::planted::Planted;
use distribkv_cluster::config::{CLUSTER_NODES_MAX, Settings};
use distribkv_cluster::members::placement::FirstRows;
use distribkv_cluster::members::{Catalog, Keyspace, Keyspaces};
use distribkv_cluster::place::Layout;
use distribkv_env::Env;
use distribkv_env::signal::Signal;
use distribkv_log::{Append, IdentityStore, Lane, TableRef, TableSet};
use distribkv_raft::{HardState, Membership, ReplicaId, Standing};
use distribkv_shard::tables::sink::{FileSink, SinkError};
use distribkv_shard::tables::{Snapshots, membership_of};
use distribkv_state::engine::table::{Block, BlockHandle, TableId};
use distribkv_state::engine::values::{LiveValues, ValueTable};
use distribkv_state::engine::{Frozen, Merge, MergeStep, RestoredAt};

use super::error::RestoreError;
use crate::host::open::{first_segment_bytes, fresh_identity, fresh_layout, lane_config, lane_dir};

/// The highest attempt: the restores since the backup was made, of this backup or another, including this
/// one.
pub const ATTEMPTS_MAX: u64 = 64;
/// The distance of new terms from those of the source.
pub const TERMS_AHEAD: u64 = 1 << 20;

/// The limit for old indexes, so that the new ones fit into a session id: see
/// [`distribkv_state::kv::session_id`].
const INDEX_MAX: u64 = 1 << 47;
/// The limit for old revisions, so that every client can represent the new ones.
const REVISION_MAX: u64 = 1 << 52;
/// The limit for old terms.
const TERM_MAX: u64 = 1 << 61;

/// The bytes of entries that are merged before the output is written.
const STEP_BYTES: usize = 1 << 20;

/// The node that a restore writes.
pub(super) struct NewNode<'a> {
    settings: &'a Settings,
    pub(super) layout: Layout,
    /// `None`: every node holds every shard.
    rows: Option<&'a FirstRows>,
}

impl<'a> NewNode<'a> {
    pub(super) fn new(
        settings: &'a Settings,
        cores: u32,
        rows: Option<&'a FirstRows>,
    ) -> Result<Self, RestoreError> {
        let nodes = settings.cluster.peers.len();
        if rows.is_none() && nodes > CLUSTER_NODES_MAX {
            let text = format!("at most {CLUSTER_NODES_MAX} nodes can hold all shards, not {nodes}");
            return Err(RestoreError::Read(std::io::Error::other(text)));
        }
        Ok(Self { settings, layout: fresh_layout(settings, cores), rows })
    }

    /// The first record of a group's log. The log begins after the table, in its term and without a vote.
    fn first_append(&self, shard: ShardId, table: Option<TableRef>) -> Option<Append> {
        let configuration = self.rows.map(|rows| rows.configuration(shard));
        let restart = table.map(|named| (named.index, named.term));
        let (commit, term) = restart.or(configuration.as_ref().map(|it| (Index(0), it.stamp.term)))?;
        let hard_state = Some(HardState { term, vote: None, commit });
        // A learner of a created keyspace is not among its founders, and would start as forgetful.
        let standing = configuration.is_some().then_some(Standing::Whole);
        let membership =
            configuration.map(|configuration| Membership { replica: ReplicaId(0), configuration }.into());
        Some(Append { shard, hard_state, standing, membership, restart, ..Append::default() })
    }
}

/// Whether the restored node of these settings has a replica of a group.
#[doc(hidden)]
#[must_use]
pub fn holds(settings: &Settings, rows: Option<&FirstRows>, group: ShardId) -> bool {
    rows.is_none_or(|rows| rows.holds(group, NodeId(settings.node.id)))
}

/// The position of a shard in the old cluster.
#[derive(Clone, Copy)]
pub(super) struct OldPosition {
    pub(super) index: Index,
    pub(super) term: Term,
    pub(super) revision: Revision,
}

impl OldPosition {
    /// Includes the revisions that the catalog has reserved for a created keyspace.
    pub(super) fn in_keyspace(self, keyspace: Option<&Keyspace>) -> Self {
        Self { revision: self.revision.max(keyspace.map_or(Revision(0), Keyspace::highest_start)), ..self }
    }

    /// Refuses a position that leaves no room for the numbers of the new cluster.
    pub(super) fn check(self, shard: ShardId) -> Result<(), RestoreError> {
        let fits = self.index.0 < INDEX_MAX && self.revision.0 < REVISION_MAX && self.term.0 < TERM_MAX;
        if fits { Ok(()) } else { Err(RestoreError::NumbersTooHigh { shard }) }
    }

    /// The position at which the new cluster starts.
    pub(super) fn ahead(self, attempt: u64, layout: &Layout) -> RestoredAt {
        assert!((1..=ATTEMPTS_MAX).contains(&attempt), "attempt {attempt}");
        RestoredAt {
            applied: Index(self.index.0 + attempt * AHEAD),
            term: Term(self.term.0 + attempt * TERMS_AHEAD),
            revision: Revision(self.revision.0 + attempt * AHEAD),
            membership: membership_of(&layout.voters()),
        }
    }
}

/// The groups of a lane that a restore keeps, in order.
pub(super) fn groups_in(layout: &Layout, lane: LaneId, keyspaces: &Keyspaces) -> Vec<ShardId> {
    let created = keyspaces.restored_groups().into_keys().filter(|group| layout.lane_of(*group) == lane);
    layout.groups_in(lane).chain(created).collect()
}

/// Creates a lane with the groups that the node holds. `table_of` writes the files of one into the given
/// directory, or none if it starts empty. Everything is durable on return.
pub(super) async fn create_lane<E: Env>(
    env: &E,
    node: &NewNode<'_>,
    id: LaneId,
    keyspaces: &Keyspaces,
    mut table_of: impl AsyncFnMut(ShardId, &Path) -> Result<Option<TableSet>, RestoreError>,
) -> Result<(), RestoreError> {
    let NewNode { settings, layout, rows } = node;
    let dir = settings.data_dir().join(lane_dir(id));
    let config = lane_config(settings, layout, id, false, Planted::NONE);
    let mut groups = groups_in(layout, id, keyspaces);
    groups.retain(|group| holds(settings, *rows, *group));
    let first_bytes = first_segment_bytes(settings, layout, id, !groups.is_empty());
    let (lane, _) = Lane::open_growing(env.clone(), &dir, config, first_bytes).await?;
    let ended = Signal::default();
    let (running, raised) = (lane.clone(), ended.clone());
    env.spawn(async move {
        running.run().await;
        raised.raise();
    });
    for (number, shard) in (1..).zip(groups) {
        let files = table_of(shard, &dir).await.map_err(|error| error.named(shard, keyspaces))?;
        let Some(first) = node.first_append(shard, files.as_ref().map(|it| it.runs[0])) else { continue };
        if let Some(files) = files
            && lane.switch_snapshot(shard, files).await.is_none()
        {
            break;
        }
        let appended = lane.append(Append { number, ..first });
        assert!(appended.is_ok() || lane.failed().is_some(), "an idle lane refused an append");
        // The completions are not needed: a failure is reported when the lane is closed.
        drop(lane.completions());
    }
    lane.close();
    ended.wait().await;
    lane.failed().map_or(Ok(()), |failure| Err(RestoreError::Log(failure)))
}

/// Completes a node whose lanes are durable. `starts` has the new revision of each created keyspace.
pub(super) async fn create_identity<E: Env>(
    env: &E,
    node: &NewNode<'_>,
    cluster: ClusterId,
    keyspaces: &Keyspaces,
    starts: &BTreeMap<ShardId, Revision>,
    level: Level,
) -> Result<(), RestoreError> {
    let (settings, placement) = (node.settings, node.rows.map(FirstRows::placement));
    let (dir, fresh) = (settings.data_dir(), fresh_identity(settings, node.layout.cores));
    let level = if placement.is_some() { level.max(Level::PLACEMENT) } else { level };
    let members = (keyspaces.are_enabled() || placement.is_some())
        .then(|| Catalog::restored(cluster, &settings.cluster, keyspaces, starts, placement).encode());
    IdentityStore::create_copy(env.clone(), &dir, fresh, cluster, members.as_deref(), level).await?;
    Ok(())
}

/// Merges all runs of a frozen state into a durable one in `dir`, and copies the values that it refers to.
/// `read_block` returns a block of an input, or `None` if it is damaged.
pub(super) async fn write_snapshot<E: Env>(
    env: &E,
    dir: &Path,
    frozen: Frozen,
    values: &[Rc<ValueTable>],
    read_block: impl AsyncFn(BlockHandle) -> Result<Option<Block>, RestoreError>,
) -> Result<TableSet, RestoreError> {
    let (shard, mut values) = (frozen.shard(), values.to_vec());
    values.sort_by_key(|file| (file.ids().start, file.ids().end));
    let mut merge = Merge::new(frozen, None, env.random().max(1));
    merge.mark(LiveValues::new(values.iter().map(|file| file.ids().start), u64::MAX));
    let runs = write(FileSink::new(env, dir, shard), shard, &mut merge, &read_block).await?;
    let (live_values, mut copies) =
        (Rc::new(merge.take_live_values().expect("the merge was given its live values")), Vec::new());
    for inputs in joined_files(values, &live_values) {
        let id = TableId { shard, salt: env.random().max(1) };
        let mut merge = Merge::of_values(inputs, Some(Rc::clone(&live_values)), id);
        copies.extend(write(FileSink::new(env, dir, shard), shard, &mut merge, &read_block).await?);
    }
    Ok(TableSet { runs, values: copies })
}

/// Groups the value files that have live values into files of the default size, so that their number stays
/// within the limit of any node.
fn joined_files(files: Vec<Rc<ValueTable>>, live_values: &LiveValues) -> Vec<Vec<Rc<ValueTable>>> {
    let (mut groups, mut room) = (Vec::<Vec<_>>::new(), 0);
    for file in files {
        let live = live_values.live_in(&file.ids()).unwrap_or(file.content());
        if live.values == 0 {
            continue;
        }
        match groups.last_mut() {
            Some(group) if live.bytes <= room => group.push(file),
            _ => {
                groups.push(vec![file]);
                room = Snapshots::default().value_file_bytes_max();
            }
        }
        room = room.saturating_sub(live.bytes);
    }
    groups
}

pub(super) fn not_written(SinkError { path, source }: SinkError) -> RestoreError {
    RestoreError::Write { path, source }
}

/// Runs a merge, and returns its files.
pub(super) async fn write<E: Env>(
    mut sink: FileSink<'_, E>,
    shard: ShardId,
    merge: &mut Merge,
    read_block: impl AsyncFn(BlockHandle) -> Result<Option<Block>, RestoreError>,
) -> Result<Vec<TableRef>, RestoreError> {
    loop {
        match merge.step(STEP_BYTES).map_err(|source| RestoreError::Merge { shard, source })? {
            MergeStep::Again => {}
            MergeStep::Block(handle) => match read_block(handle).await? {
                Some(block) => merge.feed(block),
                None => merge.skip_block(),
            },
            MergeStep::Output => {
                while let Some(output) = merge.take_chunk() {
                    sink.write(&output).await.map_err(not_written)?;
                }
            }
            MergeStep::Done => return sink.finish().await.map_err(not_written),
        }
    }
}
