//! The holders of each group.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use distribkv_base::ids::{DirectoryId, NodeId, ShardId};
use distribkv_raft::{Target, VOTERS_MAX};
use serde::{Deserialize, Serialize};

use super::announcement::Site;
use crate::members::catalog::{Catalog, Member, is_default, node_id};
use crate::members::keyspaces::{first_group, keyspace_number};

/// The default of [`Placement::dead_after`]. It outlasts the reboot of a host.
const DEAD_AFTER: Duration = Duration::from_secs(15 * 60);

/// The number of holders of each shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Replicas {
    Three,
    Five,
    All,
}

/// The stored rows. They stay stored for [`Replicas::All`], because a derived row has no `since`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    pub replicas: Replicas,
    /// No move begins. Those that have begun continue.
    pub is_paused: bool,
    /// A member has just joined. Balancing waits, because others may follow.
    pub awaits_members: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) dead_after_ms: Option<u64>,
    /// The ids of the members that were silent for that time, and have not been heard since.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) dead: BTreeSet<u32>,
    /// The ids of the members that get no replica for some time, because they have made no progress.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) stalled: BTreeSet<u32>,
    /// The holders that have made no progress for `dead_after`: the number of a row, and the id of a member.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) failed: BTreeSet<(u32, u32)>,
    /// The ids of the members that were dead or had a failed replica, until they have worked for some time.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) on_trial: BTreeSet<u32>,
    /// By the id of a member, as it has last announced it.
    pub(super) sites: BTreeMap<u32, Site>,
    pub(super) rows: Rows,
}

/// It is stored as one list, in which the shared row is the last.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Vec<Row>")]
pub(super) struct Rows {
    pub(super) shards: Vec<Row>,
    pub(super) shared: Row,
}

/// The holders of a shard, or the voters of the shared groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Row {
    /// The revision of the catalog that last changed more than the order of the holders.
    pub revision: u64,
    /// The voters of the target. A shard's preferred leader comes first.
    pub wanted: Vec<Holder>,
    /// Those that may still vote. In a derived row, the learners too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leaving: Vec<Holder>,
}

/// A member with a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    #[serde(with = "node_id")]
    pub node: NodeId,
    /// The revision of the catalog that listed it. 0: it has held the shard since before placement.
    #[serde(default, skip_serializing_if = "is_default")]
    pub since: u64,
    /// Until the move that brings it has ended.
    #[serde(rename = "arrives_in", default, skip_serializing_if = "is_default")]
    pub(super) arrival: Option<Arrival>,
}

/// The data directory that a member had at the beginning of a move. It is stored as its id, or 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "u64", into = "u64")]
pub(super) enum Arrival {
    /// The member had not started.
    Unbound,
    In(DirectoryId),
}

impl From<u64> for Arrival {
    fn from(id: u64) -> Self {
        if id == 0 { Self::Unbound } else { Self::In(DirectoryId(id)) }
    }
}

impl From<Arrival> for u64 {
    fn from(arrival: Arrival) -> Self {
        match arrival {
            Arrival::Unbound => 0,
            Arrival::In(directory) => directory.0,
        }
    }
}

impl Replicas {
    /// `None` for all members.
    #[must_use]
    pub const fn count(self) -> Option<usize> {
        match self {
            Self::Three => Some(3),
            Self::Five => Some(5),
            Self::All => None,
        }
    }
}

impl fmt::Display for Replicas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.count() {
            Some(count) => count.fmt(f),
            None => f.write_str("all"),
        }
    }
}

impl std::str::FromStr for Replicas {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let all = [Self::Three, Self::Five, Self::All];
        all.into_iter().find(|it| it.to_string() == text).ok_or("the number of replicas is 3, 5 or all")
    }
}

impl Row {
    /// The wanted and the leaving holders.
    pub fn listed(&self) -> impl Iterator<Item = &Holder> + Clone {
        self.wanted.iter().chain(&self.leaving)
    }

    #[must_use]
    pub fn holder(&self, node: NodeId) -> Option<Holder> {
        self.listed().find(|holder| holder.node == node).copied()
    }

    #[must_use]
    pub fn wants(&self, node: NodeId) -> bool {
        self.wanted.iter().any(|holder| holder.node == node)
    }

    /// The members to which a move is bringing the replica.
    pub fn arriving(&self) -> impl Iterator<Item = NodeId> + Clone {
        self.wanted.iter().filter(|holder| holder.arrival.is_some()).map(|holder| holder.node)
    }

    /// Whether a move, also a cancelled one, is bringing the replica to this directory of a node. A later
    /// directory does not count, because the group may have relied on the vote of the lost one.
    #[must_use]
    pub fn arrives_at(&self, node: NodeId, directory: DirectoryId) -> bool {
        self.listed().any(|holder| holder.node == node && holder.arrival == Some(Arrival::In(directory)))
    }

    /// Whether a stored row waits for its group to settle.
    #[must_use]
    pub fn is_moving(&self) -> bool {
        !self.leaving.is_empty() || self.arriving().next().is_some()
    }

    fn is_valid(&self, catalog: &Catalog) -> bool {
        let mut seen = BTreeSet::new();
        self.revision <= catalog.revision
            && (1..=VOTERS_MAX).contains(&self.wanted.len())
            && self.listed().all(|it| it.since <= self.revision && seen.insert(it.node))
            && self.wanted.iter().all(|it| catalog.member(it.node).is_some())
            && self.leaving.iter().all(|it| catalog.node(it.node).is_some())
    }
}

impl Rows {
    pub(super) fn iter(&self) -> impl Iterator<Item = &Row> {
        self.shards.iter().chain([&self.shared])
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Row> {
        self.shards.iter_mut().chain([&mut self.shared])
    }

    /// The row of a shard, or the shared one.
    pub(super) fn of(&self, shard: Option<ShardId>) -> &Row {
        shard.map_or(&self.shared, |shard| &self.shards[shard.0 as usize])
    }

    pub(super) fn of_mut(&mut self, shard: Option<ShardId>) -> &mut Row {
        shard.map_or(&mut self.shared, |shard| &mut self.shards[shard.0 as usize])
    }
}

impl TryFrom<Vec<Row>> for Rows {
    type Error = &'static str;

    fn try_from(mut shards: Vec<Row>) -> Result<Self, Self::Error> {
        let shared = shards.pop().ok_or("the shared groups have no row")?;
        Ok(Self { shards, shared })
    }
}

impl Serialize for Rows {
    fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(self.iter())
    }
}

impl Placement {
    pub(super) fn new(replicas: Replicas, sites: BTreeMap<u32, Site>, rows: Rows) -> Self {
        Self {
            replicas,
            is_paused: false,
            awaits_members: false,
            dead_after_ms: None,
            dead: BTreeSet::new(),
            stalled: BTreeSet::new(),
            failed: BTreeSet::new(),
            on_trial: BTreeSet::new(),
            sites,
            rows,
        }
    }

    /// The time without progress after which a holder is replaced.
    #[must_use]
    pub fn dead_after(&self) -> Duration {
        self.dead_after_ms.map_or(DEAD_AFTER, Duration::from_millis)
    }

    #[must_use]
    pub fn is_dead(&self, node: NodeId) -> bool {
        self.dead.contains(&node.0)
    }

    /// Whether the replica of a group is to be replaced, although its member may run.
    #[must_use]
    pub fn has_failed(&self, group: ShardId, node: NodeId) -> bool {
        self.failed.contains(&(group.0.min(self.rows.shards.len() as u32), node.0))
    }

    /// Whether a member gets no replica for balance yet.
    #[must_use]
    pub fn is_on_trial(&self, node: NodeId) -> bool {
        self.on_trial.contains(&node.0)
    }

    #[must_use]
    pub fn has_stalled(&self, node: NodeId) -> bool {
        self.stalled.contains(&node.0)
    }

    #[must_use]
    pub fn site(&self, node: NodeId) -> Option<&Site> {
        self.sites.get(&node.0)
    }

    /// The rows of the native shards.
    pub fn shards(&self) -> impl Iterator<Item = (ShardId, &Row)> {
        (0..).map(ShardId).zip(&self.rows.shards)
    }

    /// All rows. The first of the shared groups stands for theirs.
    pub fn rows(&self) -> impl Iterator<Item = (ShardId, &Row)> {
        (0..).map(ShardId).zip(self.rows.iter())
    }

    /// The row of the shared groups.
    #[must_use]
    pub fn shared(&self) -> &Row {
        &self.rows.shared
    }

    /// Whether any row has this member.
    #[must_use]
    pub fn lists(&self, node: NodeId) -> bool {
        self.rows.iter().any(|row| row.holder(node).is_some())
    }

    /// Whether a move has begun, and not ended.
    #[must_use]
    pub fn is_moving(&self) -> bool {
        self.rows.iter().any(Row::is_moving)
    }

    /// Drops the nodes that the catalog no longer has. Those that a row still lists were learners.
    pub(in crate::members) fn retain(&mut self, members: &[Member]) {
        let is_known = |id: u32| members.iter().any(|member| member.id.0 == id);
        self.sites.retain(|id, _| is_known(*id));
        for row in self.rows.iter_mut() {
            row.leaving.retain(|holder| is_known(holder.node.0));
        }
    }

    pub(in crate::members) fn is_valid(&self, catalog: &Catalog) -> bool {
        self.rows.shards.len() == catalog.founding.shards as usize
            && self.rows.iter().all(|row| row.is_valid(catalog))
            && self.sites.iter().all(|(id, site)| catalog.node(NodeId(*id)).is_some() && site.is_valid())
    }
}

impl Catalog {
    /// `None` until an operator has set a number of replicas.
    #[must_use]
    pub fn placement(&self) -> Option<&Placement> {
        Option::as_ref(&self.placement)
    }

    /// The row of a group. Without placement it lists all nodes, and each call allocates.
    #[must_use]
    pub fn row(&self, group: ShardId) -> Cow<'_, Row> {
        if let Some(placement) = self.placement() {
            return Cow::Borrowed(self.placed_row(group).unwrap_or(placement.shared()));
        }
        let holders = |nodes: Vec<NodeId>| -> Vec<Holder> {
            nodes.into_iter().map(|node| Holder { node, since: 0, arrival: None }).collect()
        };
        let Target { revision, mut voters, learners } = self.target();
        let preferred = group.0 as usize % voters.len();
        voters.rotate_left(preferred);
        Cow::Owned(Row { revision, wanted: holders(voters), leaving: holders(learners) })
    }

    /// The row of a group that is not on all nodes.
    fn placed_row(&self, group: ShardId) -> Option<&Row> {
        self.placement()?.rows.shards.get(group.0 as usize)
    }

    /// The [`Holder::since`] of a node, if it has a replica of an existing group.
    #[must_use]
    pub fn held_since(&self, group: ShardId, node: NodeId) -> Option<u64> {
        self.placed_row(group).map_or(Some(0), |row| Some(row.holder(node)?.since))
    }

    /// Whether a node has a replica of an existing group.
    #[must_use]
    pub fn holds(&self, group: ShardId, node: NodeId) -> bool {
        self.held_since(group, node).is_some()
    }

    /// The nodes that a group should have.
    #[must_use]
    pub fn target_of(&self, group: ShardId) -> Target {
        let Some(row) = self.placed_row(group) else { return self.target() };
        let voters = row.wanted.iter().map(|holder| holder.node).collect();
        Target { revision: row.revision, voters, learners: Vec::new() }
    }

    /// The groups that follow [`Self::target`]: the shared ones, and without placement the shards too.
    pub fn groups_on_all_nodes(&self) -> impl Iterator<Item = ShardId> {
        let shards = (0..self.founding.shards).map(ShardId).filter(|it| self.placed_row(*it).is_none());
        let created = self.keyspaces().groups().map(|(_, group)| group.id());
        let additional = (self.founding.shards..first_group(self.founding.shards)).map(ShardId);
        shards.chain(additional).chain(created)
    }

    /// Whether a move of this shard has begun, and not ended.
    #[must_use]
    pub fn is_moving(&self, group: ShardId) -> bool {
        self.placed_row(group).is_some_and(Row::is_moving)
    }

    /// The voter that should lead a group, so that the leaders are spread evenly.
    #[must_use]
    pub fn preferred_leader(&self, group: ShardId) -> NodeId {
        if let Some(row) = self.placed_row(group) {
            return row.wanted[0].node;
        }
        let voters = self.voters().count() as u32;
        // The remainder of a keyspace's number selects its lane. The sum of its digits is independent of it.
        let digit_sum = |number| {
            std::iter::successors(Some(number), |rest| Some(rest / voters.max(2)))
                .take_while(|rest| *rest > 0)
                .map(|rest| rest % voters)
                .sum()
        };
        let position = keyspace_number(group, self.founding.shards).map_or(group.0, digit_sum);
        self.voters().nth((position % voters) as usize).expect("a catalog has a voter")
    }
}
