//! The table of a cluster's Raft groups.
//!
//! The ids of the hashed shards come first. Two *additional groups* follow, which own no slots: the etcd
//! keyspace and the system group. A higher id belongs to a created keyspace, or is unknown.

use std::collections::BTreeMap;
use std::sync::Arc;

use distribkv_base::ids::{LaneId, NodeId, ShardId};
use distribkv_cluster::members::{Catalog, KeptHistory, KeyspaceGroup};
use distribkv_cluster::place::{GroupKind, Layout, UnknownGroup};
use distribkv_log::Holdings;

/// A Raft group, and its place on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    pub kind: GroupKind,
    /// The name for operators. All hashed shards have the same one.
    pub name: Arc<str>,
    pub lane: LaneId,
    /// `None`: every cluster has this group.
    pub created: Option<Created>,
    /// See [`Catalog::held_since`]. Only [`Groups::held_by`] sets it.
    pub since: u64,
}

/// What the catalog says about a group of a created keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Created {
    pub entry: KeyspaceGroup,
    /// Whether a restore still fills it.
    pub is_staged: bool,
    pub retention: Option<KeptHistory>,
}

/// The groups by id.
#[derive(Clone, Debug)]
pub struct Groups(BTreeMap<ShardId, Group>);

impl Groups {
    /// The groups that every cluster has.
    #[must_use]
    pub fn of(layout: &Layout) -> Self {
        let kinds = (0..).map(ShardId).map_while(|id| Some((id, GroupKind::find(id, layout.shards).ok()?)));
        let group = |(id, kind)| {
            (id, Group { kind, name: kind.name().into(), lane: layout.lane_of(id), created: None, since: 0 })
        };
        Self(kinds.map(group).collect())
    }

    /// These groups, and those of the keyspaces in a catalog.
    #[must_use]
    pub fn of_catalog(layout: &Layout, catalog: &Catalog) -> Self {
        let mut groups = Self::of(layout);
        for (keyspace, entry) in catalog.keyspaces().groups() {
            let is_staged = keyspace.group.as_ref() != Some(entry);
            let created =
                Some(Created { entry: entry.clone(), is_staged, retention: keyspace.settings.retention });
            let (name, lane) = (keyspace.name.as_str().into(), layout.lane_of(entry.id()));
            groups.0.insert(entry.id(), Group { kind: GroupKind::Etcd, name, lane, created, since: 0 });
        }
        groups
    }

    /// The groups of a catalog that have a replica on a node.
    #[must_use]
    pub fn held_by(node: NodeId, layout: &Layout, catalog: &Catalog) -> Self {
        let held = |(id, group)| Some((id, Group { since: catalog.held_since(id, node)?, ..group }));
        Self(Self::of_catalog(layout, catalog).0.into_iter().filter_map(held).collect())
    }

    /// The groups whose log is in a lane, in order.
    pub fn in_lane(&self, lane: LaneId) -> impl Iterator<Item = (ShardId, &Group)> {
        self.0.iter().filter(move |(_, group)| group.lane == lane).map(|(id, group)| (*id, group))
    }

    pub fn get(&self, id: ShardId) -> Result<&Group, UnknownGroup> {
        self.0.get(&id).ok_or(UnknownGroup(id))
    }

    /// The ids, in order.
    pub fn ids(&self) -> impl Iterator<Item = ShardId> {
        self.0.keys().copied()
    }
}

/// What a catalog says about the native shards in a lane of a node.
#[must_use]
pub fn holdings(node: NodeId, lane: LaneId, layout: &Layout, catalog: &Catalog) -> Holdings {
    let shards = (0..layout.shards).map(ShardId).filter(|shard| layout.lane_of(*shard) == lane);
    let since = shards.map(|shard| (shard, catalog.held_since(shard, node))).collect();
    Holdings { revision: catalog.revision, since }
}
