//! The table of a cluster's Raft groups.
//!
//! The ids of the hashed shards come first. Two *additional groups* follow, which own no slots: the etcd
//! keyspace and the system group. A higher id belongs to a further keyspace, or is unknown.

use std::collections::BTreeMap;
use std::sync::Arc;

use distribkv_base::ids::{LaneId, ShardId};

use crate::route::place::{GroupKind, Layout, UnknownGroup};

/// A Raft group, and its place on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    pub kind: GroupKind,
    /// The name for operators. All hashed shards have the same one.
    pub name: Arc<str>,
    pub lane: LaneId,
}

/// The groups by id.
#[derive(Clone, Debug)]
pub struct Groups(BTreeMap<ShardId, Group>);

impl Groups {
    /// The groups that every cluster has.
    #[must_use]
    pub fn of(layout: &Layout) -> Self {
        let kinds = (0..).map(ShardId).map_while(|id| Some((id, GroupKind::find(id, layout.shards).ok()?)));
        let group = |(id, kind)| (id, Group { kind, name: kind.name().into(), lane: layout.lane_of(id) });
        Self(kinds.map(group).collect())
    }

    /// Adds an etcd keyspace. Panics if its id is in use.
    pub fn add_keyspace(&mut self, id: ShardId, name: &str, lane: LaneId) {
        let before = self.0.insert(id, Group { kind: GroupKind::Etcd, name: name.into(), lane });
        assert!(before.is_none(), "keyspace {name} has the id {id} of {before:?}");
    }

    pub fn get(&self, id: ShardId) -> Result<&Group, UnknownGroup> {
        self.0.get(&id).ok_or(UnknownGroup(id))
    }

    /// The ids, in order.
    pub fn ids(&self) -> impl Iterator<Item = ShardId> {
        self.0.keys().copied()
    }
}
