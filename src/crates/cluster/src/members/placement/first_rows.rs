//! The rows with which a restore founds a cluster.
//!
//! Version 0 of a configuration means that all founders vote. These groups skip it: each restored replica
//! stores version 1, with the voters of its row. So the cluster begins as if its moves had just ended, and no
//! wiped or added node needs to know the first rows.
//!
//! Invariants:
//! - The rows depend only on the number of shards, the number of replicas and the zones.
//! - The planner has no move for them, whatever lanes the members have.

use distribkv_base::ids::{ClusterId, NodeId, ShardId, Term};
use distribkv_base::planted::Planted;
use distribkv_raft::{Configuration, Member, ReplicaId, Stamp};

use super::announcement::{Announcements, Site};
use super::leaders;
use super::model::Model;
use super::rows::{Holder, Placement, Replicas, Row, Rows};
use crate::config::Cluster;
use crate::members::catalog::Catalog;

/// The revision of [`Catalog::restored`].
const REVISION: u64 = 1;

/// The placement of a cluster that is being restored.
#[derive(Clone, Debug)]
pub struct FirstRows(Placement);

impl FirstRows {
    /// `zones` has the zone of each founder, or is empty.
    ///
    /// # Panics
    /// The cluster has fewer founders than replicas.
    #[must_use]
    pub fn new(cluster: &Cluster, replicas: Replicas, zones: &[String]) -> Self {
        let (nodes, shards) = (cluster.peers.len(), cluster.shards as usize);
        assert!(replicas.count().is_some_and(|it| it <= nodes), "{replicas} replicas on {nodes} nodes");
        let catalog = Catalog::founding(ClusterId(0), cluster);
        // The controller records the real lanes when the members announce them.
        let site = |at| Site {
            zone: zones.get(at).map_or_else(String::new, String::clone),
            lanes: 1,
            is_spread: false,
        };
        let empty = Row { revision: REVISION, wanted: Vec::new(), leaving: Vec::new() };
        let sites = (1..).zip((0..nodes).map(site)).collect();
        let rows = Rows { shards: vec![empty.clone(); shards], shared: empty };
        let mut placement = Placement::new(replicas, sites, rows);
        even_out(&catalog, &mut placement);
        make_consecutive(&mut placement);
        let model = even_out(&catalog, &mut placement);
        leaders::even_out(&model, &mut placement.rows.shards);
        Self(placement)
    }

    #[must_use]
    pub fn placement(&self) -> &Placement {
        &self.0
    }

    /// The text that enters the cluster id. Nodes with other rows could form two quorums of one group.
    #[must_use]
    pub fn origin(&self) -> String {
        serde_json::to_string(&self.0).expect("all keys are strings or numbers")
    }

    /// Whether a founder has a replica of a group.
    #[must_use]
    pub fn holds(&self, group: ShardId, node: NodeId) -> bool {
        self.shard_row(group).is_none_or(|row| row.wants(node))
    }

    /// The configuration that every restored replica of a group stores. It meets the group's target. Its term
    /// has no leader, because no replica begins below it.
    #[must_use]
    pub fn configuration(&self, group: ShardId) -> Configuration {
        let row = self.shard_row(group).unwrap_or(self.0.shared());
        let nodes = self.0.sites.keys().map(|id| NodeId(*id)).filter(|node| self.holds(group, *node));
        let members = nodes.map(|node| Member { node, replica: ReplicaId(0), is_voter: row.wants(node) });
        Configuration {
            stamp: Stamp { term: Term(1), version: 1 },
            revision: REVISION,
            members: members.collect(),
        }
    }

    fn shard_row(&self, group: ShardId) -> Option<&Row> {
        self.0.rows.shards.get(group.0 as usize)
    }
}

/// Makes all moves of the planner at once, and lets the holders take turns as preferred leaders.
fn even_out(catalog: &Catalog, placement: &mut Placement) -> Model {
    let mut model = Model::new(catalog, placement, &Announcements::new(), Planted::NONE);
    model.even_out(usize::MAX);
    for (at, (row, holders)) in placement.rows.iter_mut().zip(&model.rows).enumerate() {
        let holder = |node: usize| Holder { node: model.nodes[node].id, since: 0, arrival: None };
        row.wanted = holders.iter().map(holder).collect();
        row.wanted.rotate_left(at % holders.len() as usize);
    }
    model
}

/// Deals the replicas out again, zone by zone, so that each member gets as many as before, of consecutive
/// shards. Those fill any number of lanes evenly, and need the fewest old shards in a redistribution.
fn make_consecutive(placement: &mut Placement) {
    let shards = placement.rows.shards.len();
    let mut all: Vec<Holder> =
        placement.rows.shards.iter_mut().flat_map(|row| row.wanted.drain(..)).collect();
    all.sort_by_key(|holder| (&placement.sites[&holder.node.0].zone, holder.node));
    for (at, holder) in all.into_iter().enumerate() {
        placement.rows.shards[at % shards].wanted.push(holder);
    }
}
