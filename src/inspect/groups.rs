//! The Raft groups of a data directory, according to its identity and its catalog.

use std::io;

use distribkv_base::ids::{LaneId, ShardId};
use distribkv_cluster::members::Catalog;
use distribkv_cluster::place::{GroupKind, Layout, legend};
use distribkv_log::metadata::identity::FORMAT_WITH_KEYSPACES;
use distribkv_log::metadata::two_copy_file::TwoCopyKind;
use distribkv_log::{Holdings, Identity, ShardMarks};
use distribkv_shard::route::groups::{Groups, holdings};

use super::files::Files;
use super::members::{check_members, identity_of};
use super::two_copy_file::FileCopies;

/// Stands for the name of a keyspace that was deleted or replaced. No keyspace can have it.
const DELETED: &str = "(deleted)";

pub(super) struct StoredGroups {
    identity: Identity,
    layout: Layout,
    catalog: Option<Catalog>,
    table: Groups,
    is_deleted: Box<dyn Fn(ShardId) -> bool>,
}

impl StoredGroups {
    pub(super) fn new(identity: &Identity, catalog: Option<&Catalog>) -> Self {
        let Identity { nodes, shards, lanes, is_spread, .. } = *identity;
        let layout = Layout { nodes, shards, lanes, is_spread, cores: 1 };
        let deleted = catalog.map(Catalog::deleted_groups);
        Self {
            identity: identity.clone(),
            layout,
            catalog: catalog.cloned(),
            table: catalog
                .map_or_else(|| Groups::of(&layout), |it| Groups::held_by(identity.node, &layout, it)),
            is_deleted: Box::new(move |group| deleted.as_ref().is_some_and(|test| test(group))),
        }
    }

    /// `None`: the identity cannot be read.
    pub(super) fn read(files: &impl Files) -> Option<Self> {
        let identity = identity_of(&FileCopies::read(files, "", TwoCopyKind::Identity)).ok()??;
        Some(Self::new(&identity, check_members(files, &identity, &mut Vec::new()).as_ref()))
    }

    /// The groups whose entries a start expects in a lane.
    pub(super) fn in_lane(&self, lane: LaneId) -> Vec<ShardId> {
        let ids = self.table.in_lane(lane).map(|(id, _)| id);
        ids.filter(|id| id.0 < self.identity.shards || self.identity.has_additional_groups()).collect()
    }

    /// What the catalog says about the shards of a lane.
    pub(super) fn holdings(&self, lane: LaneId) -> Holdings {
        let of = |catalog| holdings(self.identity.node, lane, &self.layout, catalog);
        self.catalog.as_ref().map(of).unwrap_or_default()
    }

    /// Whether a start ignores the records of a group, and removes its tables.
    pub(super) fn is_deleted(&self, group: ShardId, marks: &ShardMarks) -> bool {
        let is_other =
            |it: &Catalog| it.held_since(group, self.identity.node) != Some(marks.revision_of(group));
        (self.is_deleted)(group) || self.catalog.as_ref().is_some_and(is_other)
    }

    /// The kind of a group, even if it is deleted or the catalog is lost.
    pub(super) fn kind(&self, group: ShardId) -> Option<GroupKind> {
        let created = (self.identity.format >= FORMAT_WITH_KEYSPACES).then_some(GroupKind::Etcd);
        GroupKind::find(group, self.identity.shards).ok().or(created)
    }

    /// The name of a group other than a hashed shard.
    pub(super) fn name(&self, group: ShardId) -> Option<&str> {
        match self.table.get(group) {
            Ok(found) => (found.kind != GroupKind::Hashed).then_some(&*found.name),
            Err(_) => (self.is_deleted)(group).then_some(DELETED),
        }
    }

    /// Explains the id of a group other than a hashed shard.
    pub(super) fn legend(&self, id: ShardId) -> Option<String> {
        let group = self.table.get(id).ok()?;
        let Some(created) = &group.created else { return legend(id, self.identity.shards) };
        let role = if created.is_staged { "an unfinished restore of " } else { "" };
        Some(format!("shard {id} is {role}keyspace {}", group.name))
    }
}

/// The id of the group `etcd` or `system`, or of a created keyspace. `None` for another name, or without a
/// readable identity.
///
/// # Errors
/// The directory cannot be listed.
pub fn group_named(files: &impl Files, name: &str) -> io::Result<Option<ShardId>> {
    files.list("")?;
    let Some(groups) = StoredGroups::read(files) else { return Ok(None) };
    // The serving group of a keyspace has a lower id than its staged one.
    Ok(groups.table.ids().find(|id| groups.name(*id) == Some(name)))
}
