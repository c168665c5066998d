//! The placement of shards: their lane, their core, and their preferred leader.
//!
//! Invariants:
//! - The lane of a shard is fixed when the data directory is created, and stored in its identity. Shards
//!   never move to another lane.
//! - The core of a lane depends on the current number of cores, which may change with every start.
//! - The lanes depend on the number of founders, so that shards keep them when the members change.
//! - A layout is local. The receiver of a parcel finds its core, so the nodes of a cluster may differ.
//!
//! A new directory has a lane for each core, and is *spread*. One of an earlier version keeps its rule, also
//! for keyspaces that are created later. With 3 founders, 8 shards and 8 lanes:
//!
//! ```text
//! group     0 1 2 3 4 5 6 7   etcd  system   created keyspaces
//! spread    0 1 2 3 4 5 6 7   0     0        1 2 3 4 5 6 7 0 …
//! earlier   0 0 0 1 1 1 2 2   2     3        3 4 5 6 7 0 1 2 …
//! ```

use std::fmt;

use distribkv_base::ids::{CoreId, LaneId, NodeId, ShardId};
use distribkv_base::memory::FULL_SHARES;
use distribkv_state::machine::Kind;

use crate::config::CLUSTER_NODES_MAX;
use crate::members::keyspace_number;

/// A core of a node: the source or destination of parcels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Place {
    pub node: NodeId,
    /// The core of that node.
    pub core: CoreId,
}

/// What a Raft group holds. It is displayed as its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupKind {
    /// A part of the native API's keys.
    Hashed,
    /// The etcd keyspace.
    Etcd,
    /// Users, roles and members.
    System,
}

/// An id that no group of the cluster has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the cluster has no shard {0}")]
pub struct UnknownGroup(pub ShardId);

impl GroupKind {
    /// The kind of a group that every cluster with this number of hashed shards has.
    pub fn find(group: ShardId, shards: u32) -> Result<Self, UnknownGroup> {
        match group.0.checked_sub(shards) {
            None => Ok(Self::Hashed),
            Some(0) => Ok(Self::Etcd),
            Some(1) => Ok(Self::System),
            Some(_) => Err(UnknownGroup(group)),
        }
    }

    #[deprecated(note = "use `find`, which refuses an unknown id")]
    pub fn of(group: ShardId, shards: u32) -> Self {
        Self::find(group, shards).unwrap_or(Self::System)
    }

    /// The state machine that the group runs.
    #[must_use]
    pub fn machine(self) -> Kind {
        if self == Self::Etcd { Kind::Mvcc } else { Kind::Kv }
    }

    /// The name for operators.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Hashed => "hashed",
            Self::Etcd => "etcd",
            Self::System => "system",
        }
    }
}

impl fmt::Display for GroupKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The Raft group of the etcd keyspace in a cluster with this number of hashed shards.
#[must_use]
pub fn etcd_group(shards: u32) -> ShardId {
    ShardId(shards)
}

/// The Raft group of users, roles and members in a cluster with this number of hashed shards.
#[must_use]
pub fn system_group(shards: u32) -> ShardId {
    ShardId(shards + 1)
}

/// The names of the [`additional_groups`], for operators.
pub const GROUP_NAMES: [&str; 2] = [GroupKind::Etcd.name(), GroupKind::System.name()];

/// The groups that follow this number of hashed shards, in order.
#[must_use]
pub fn additional_groups(shards: u32) -> [ShardId; 2] {
    [etcd_group(shards), system_group(shards)]
}

/// Explains the id of an additional group to operators, for a message that has only this id.
#[must_use]
pub fn legend(group: ShardId, shards: u32) -> Option<String> {
    match GroupKind::find(group, shards).ok()? {
        GroupKind::Hashed => None,
        GroupKind::Etcd => Some(format!("shard {group} is the etcd keyspace")),
        GroupKind::System => Some(format!("shard {group} is the system group")),
    }
}

/// The placement of a node's shards on its lanes and cores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    /// The number of nodes when the cluster was created.
    pub nodes: u32,
    /// The number of hashed shards in the cluster.
    pub shards: u32,
    /// The number of lanes on this node: its cores at creation. At most `shards`, unless it is spread.
    pub lanes: u32,
    /// Whether consecutive shards have different lanes.
    pub is_spread: bool,
    /// The number of cores in use since this start.
    pub cores: u32,
}

impl Layout {
    /// Creates the earlier layout. Panics if a number is 0, or if there are more lanes than shards.
    #[must_use]
    pub fn new(nodes: u32, shards: u32, lanes: u32, cores: u32) -> Self {
        assert!(
            nodes > 0 && shards > 0 && cores > 0,
            "invalid layout: {nodes} nodes, {shards} shards, {cores} cores"
        );
        assert!(lanes > 0 && lanes <= shards, "invalid layout: {lanes} lanes for {shards} shards");
        Self { nodes, shards, lanes, is_spread: false, cores }
    }

    /// The number of Raft groups: the hashed shards and the additional groups.
    #[must_use]
    pub fn groups(&self) -> u32 {
        system_group(self.shards).0 + 1
    }

    #[deprecated(note = "use `Groups::get`, which refuses an unknown id")]
    pub fn kind_of(&self, group: ShardId) -> GroupKind {
        GroupKind::find(group, self.shards).unwrap_or(GroupKind::System)
    }

    /// The groups whose log is in a lane, in order, without those of created keyspaces.
    pub fn groups_in(&self, lane: LaneId) -> impl Iterator<Item = ShardId> + use<> {
        let layout = *self;
        (0..self.groups()).map(ShardId).filter(move |shard| layout.lane_of(*shard) == lane)
    }

    /// The lane whose log contains a shard. The nth created keyspace is n lanes after `etcd`.
    #[must_use]
    pub fn lane_of(&self, shard: ShardId) -> LaneId {
        if let Some(number) = keyspace_number(shard, self.shards) {
            return LaneId((self.lane_of(etcd_group(self.shards)).0 + 1 + number) % self.lanes);
        }
        if !self.is_spread {
            return LaneId((shard.0 / self.nodes) % self.lanes);
        }
        // The system group joins `etcd`, because a call with access control waits for both.
        let position = shard.min(etcd_group(self.shards)).0;
        // `shard % nodes` selects the leader. If nodes and lanes have a common divisor, a node would lead in
        // only some of its lanes. So the lanes shift by one whenever both cycles end together.
        let divisor = greatest_common_divisor(self.nodes, self.lanes);
        let shift = position / (self.nodes / divisor * self.lanes) % divisor;
        LaneId((position + shift) % self.lanes)
    }

    /// The number of cores that own a lane. Additional cores own none.
    #[must_use]
    pub fn cores_with_lanes(&self) -> u32 {
        self.lanes.min(self.cores)
    }

    /// The most cores that have groups, with this number of created keyspaces.
    #[must_use]
    pub fn cores_with_groups(&self, keyspaces: u32) -> u32 {
        self.cores_with_lanes().min(self.shards + 1 + keyspaces)
    }

    /// Whether a lane takes and reserves disk space only as it gets data. A large host has dozens of these,
    /// which hold nothing but created keyspaces.
    #[doc(hidden)]
    #[must_use]
    pub fn is_on_demand(&self, lane: LaneId) -> bool {
        lane.0 >= self.full_lanes()
    }

    /// The lanes below this number are not on demand. They include those of the shards and of `etcd`.
    #[doc(hidden)]
    pub fn full_lanes(&self) -> u32 {
        FULL_SHARES.max(self.shards + 1)
    }

    /// The core that owns a lane.
    #[must_use]
    pub fn core_of_lane(&self, lane: LaneId) -> CoreId {
        assert!(lane.0 < self.lanes, "lane {lane} does not exist, there are {}", self.lanes);
        CoreId(lane.0 % self.cores)
    }

    /// The core that owns a shard's replica.
    #[must_use]
    pub fn core_of(&self, shard: ShardId) -> CoreId {
        self.core_of_lane(self.lane_of(shard))
    }

    /// The lanes that a core owns, in order.
    pub fn lanes_of(&self, core: CoreId) -> impl Iterator<Item = LaneId> + use<> {
        (core.0..self.lanes).step_by(self.cores as usize).map(LaneId)
    }

    /// The groups whose replica is owned by a core, in order.
    pub fn shards_of(&self, core: CoreId) -> impl Iterator<Item = ShardId> + use<> {
        let layout = *self;
        (0..self.groups()).map(ShardId).filter(move |shard| layout.core_of(*shard) == core)
    }

    /// The preferred leader of a shard while the founders vote. It spreads leaders evenly over the nodes.
    #[must_use]
    pub fn preferred(&self, shard: ShardId) -> NodeId {
        NodeId(shard.0 % self.nodes + 1)
    }

    /// The founders, who vote in every shard until the members change. Only a restore with placement has
    /// more founders than a group has voters, and its groups begin with a later configuration.
    #[must_use]
    pub fn voters(&self) -> Vec<NodeId> {
        (1..=self.nodes).map(NodeId).take(CLUSTER_NODES_MAX).collect()
    }
}

fn greatest_common_divisor(one: u32, other: u32) -> u32 {
    if other == 0 { one } else { greatest_common_divisor(other, one % other) }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn spread(nodes: u32, shards: u32, lanes: u32) -> Layout {
        Layout { nodes, shards, lanes, is_spread: true, cores: lanes }
    }

    fn lanes(layout: &Layout, groups: impl Iterator<Item = u32>) -> Vec<u32> {
        groups.map(|group| layout.lane_of(ShardId(group)).0).collect()
    }

    /// These numbers are part of the format: with others, a directory would lose its groups.
    #[test]
    fn the_lanes_of_groups_never_change() {
        let first = |layout| lanes(&layout, 0..16);
        assert_eq!(first(Layout::new(3, 8, 8, 8)), [0, 0, 0, 1, 1, 1, 2, 2, 2, 3, 3, 4, 5, 6, 7, 0]);
        assert_eq!(first(spread(3, 8, 8)), [0, 1, 2, 3, 4, 5, 6, 7, 0, 0, 1, 2, 3, 4, 5, 6]);
        assert_eq!(first(spread(3, 12, 3)), [0, 1, 2, 1, 2, 0, 2, 0, 1, 0, 1, 2, 1, 1, 2, 0]);
        assert_eq!(first(spread(4, 13, 6)), [0, 1, 2, 3, 4, 5, 0, 1, 2, 3, 4, 5, 1, 2, 2, 3]);
        assert_eq!(first(spread(3, 2, 64)), [0, 1, 2, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14]);
        assert_eq!(lanes(&spread(3, 8, 64), [11, 1011].into_iter()), [10, 10], "a restored keyspace stays");
    }

    #[test]
    fn shards_keyspaces_and_leaders_spread_evenly() {
        for (nodes, count) in (1..=7).flat_map(|nodes| (1..=64).map(move |count| (nodes, count))) {
            let assert_even = |layout: Layout, groups: Vec<u32>| {
                let mut loads = vec![0; count as usize];
                for lane in lanes(&layout, groups.iter().copied()) {
                    loads[lane as usize] += 1;
                }
                let even = groups.len() / loads.len()..=groups.len().div_ceil(loads.len());
                assert!(loads.iter().all(|load| even.contains(load)), "{layout:?}, {groups:?}: {loads:?}");
            };
            for shards in [1, 8, count, 100] {
                let layout = spread(nodes, shards, count);
                assert_even(layout, (0..=shards).collect());
                assert_even(layout, (shards + 2..shards + 34).chain([shards]).collect());
                for node in 0..nodes {
                    assert_even(layout, (node..shards).step_by(nodes as usize).collect());
                }
                let used: BTreeSet<_> = lanes(&layout, 0..layout.groups() + 3).into_iter().collect();
                assert!(used.iter().all(|lane| *lane < layout.cores_with_groups(3)), "{layout:?}");
                assert!((0..layout.groups()).all(|id| !layout.is_on_demand(layout.lane_of(ShardId(id)))));
            }
        }
    }

    #[test]
    fn the_additional_groups_follow_the_hashed_shards() {
        let kind = |group| GroupKind::find(group, 8).expect("a group of every cluster");
        let kinds = [0, 7, 8, 9].map(|id| kind(ShardId(id)));
        assert_eq!(kinds, [GroupKind::Hashed, GroupKind::Hashed, GroupKind::Etcd, GroupKind::System]);
        assert_eq!(additional_groups(8).map(|group| kind(group).name()), GROUP_NAMES);
        assert_eq!(legend(ShardId(7), 8), None);
        assert_eq!(legend(ShardId(8), 8).as_deref(), Some("shard 8 is the etcd keyspace"));
        for group in (0..10).map(ShardId) {
            assert_eq!(kind(group).machine(), Kind::of(group, 8), "group {group}");
        }
    }

    #[test]
    fn every_shard_has_exactly_one_core() {
        for (nodes, shards, lanes, cores) in [(3, 8, 2, 2), (1, 1, 1, 4), (5, 64, 8, 3), (3, 8, 2, 1)] {
            let layout = Layout::new(nodes, shards, lanes, cores);
            let mut seen = Vec::new();
            for core in 0..cores {
                let lanes: Vec<LaneId> = layout.lanes_of(CoreId(core)).collect();
                for shard in layout.shards_of(CoreId(core)) {
                    assert!(lanes.contains(&layout.lane_of(shard)), "{shard} on core {core}");
                    seen.push(shard);
                }
            }
            let with_lanes = (0..cores).filter(|core| layout.lanes_of(CoreId(*core)).next().is_some());
            assert_eq!(with_lanes.count(), layout.cores_with_lanes() as usize);
            seen.sort();
            assert_eq!(seen, (0..shards + 2).map(ShardId).collect::<Vec<_>>());
        }
    }

    #[test]
    fn preferred_leaders_are_spread_over_all_lanes() {
        let layout = Layout::new(3, 12, 4, 4);
        for node in layout.voters() {
            let lanes: BTreeSet<LaneId> = (0..12)
                .map(ShardId)
                .filter(|shard| layout.preferred(*shard) == node)
                .map(|shard| layout.lane_of(shard))
                .collect();
            assert_eq!(lanes.len(), 4, "node {node}: {lanes:?}");
        }
    }
}
