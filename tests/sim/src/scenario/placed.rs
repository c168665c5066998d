//! The steps of a scenario with placement. Each one panics if it fails, or takes longer than [`LONG`].

use std::sync::Arc;
use std::time::Duration;

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_cluster::members::placement::{PlacementChange, Replicas};
use distribkv_cluster::members::{Add, Catalog, Change, MemberState};
use distribkv_edge::members::MemberError;
use distribkv_shard::{ReplicaStatus, Role};

use super::{LONG, Scenario};
use crate::cluster::{ClusterConfig, Order, Presence, first_address};

/// The members that a scenario can add.
const SPARES: u32 = 6;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const ORDER_TIMEOUT: Duration = Duration::from_secs(3);

impl Scenario {
    /// Starts a finalized cluster with one shard, and a founder for each of `zones`. "" is no zone.
    #[must_use]
    pub fn zoned(zones: &[&str], planted: Option<&str>, change: impl FnOnce(&mut ClusterConfig)) -> Self {
        let scenario = Self::with_spares(zones.len() as u32, SPARES, planted, change);
        scenario.found_in(zones);
        scenario
    }

    /// Starts the founders of a finalized cluster.
    pub fn found_in(&self, zones: &[&str]) {
        self.cluster.finalize_at_founding();
        for (node, zone) in (1..).map(NodeId).zip(zones) {
            self.cluster.set_zone(node, zone);
            self.cluster.boot(node);
        }
        self.wait(|it| it.cluster.nodes().into_iter().all(|node| it.cluster.is_healthy(node)));
    }

    /// Like [`Self::zoned`], settled with three replicas.
    #[must_use]
    pub fn placed(zones: &[&str], planted: Option<&str>, change: impl FnOnce(&mut ClusterConfig)) -> Self {
        let scenario = Self::zoned(zones, planted, change);
        scenario.place(PlacementChange::to(Replicas::Three));
        scenario.settle();
        scenario
    }

    /// The newest catalog of a running node.
    #[must_use]
    pub fn catalog(&self) -> Arc<Catalog> {
        self.cluster.catalog().expect("a node is up")
    }

    /// Tries an order at one member after another, until one accepts it.
    ///
    /// # Errors
    /// It is refused.
    pub fn order(&self, order: &Order) -> Result<Arc<Catalog>, MemberError> {
        let until = self.world.time() + LONG;
        for node in self.cluster.nodes().into_iter().cycle().take_while(|_| self.world.time() < until) {
            match self.finish(self.cluster.order(node.into(), order.clone(), ORDER_TIMEOUT), ORDER_TIMEOUT) {
                None | Some(Err(MemberError::Failed(_))) => self.pass(POLL_INTERVAL),
                Some(Err(error)) => return Err(error),
                Some(Ok(catalog)) => {
                    self.wait(|it| it.catalog().revision >= catalog.revision);
                    return Ok(catalog);
                }
            }
        }
        panic!("no member accepts {order:?}");
    }

    /// Sets the replicas, pauses or resumes. It does not wait for moves.
    pub fn place(&self, change: PlacementChange) {
        self.order(&Order::Placement(change)).expect("the change is possible");
    }

    /// Adds a member, and waits until it has caught up. Balancing begins with [`PlacementChange::Resume`].
    pub fn add_member(&self, zone: &str) -> NodeId {
        let mut machines = self.cluster.machines().into_iter();
        let node =
            machines.find(|it| self.cluster.presence(*it) == Presence::Spare).expect("a spare is left");
        let add = Add { peer_urls: vec![first_address(node)], ..Add::default() };
        self.order(&Order::Members(Change::Add(add))).expect("the cluster has room");
        self.cluster.set_zone(node, zone);
        self.cluster.set_presence(node, Presence::Member);
        self.cluster.boot(node);
        self.wait(|it| it.catalog().member(node).is_some_and(|it| it.state == MemberState::Voter));
        node
    }

    /// Removes a member, waits until it is drained, and destroys its machine.
    pub fn remove_member(&self, node: NodeId) {
        self.order(&Order::Members(Change::Remove(node))).expect("the member can be drained");
        self.wait(|it| it.catalog().has_removed(node));
        self.cluster.set_presence(node, Presence::Gone);
    }

    /// Pauses placement, so that the planner does not undo the move, and begins it.
    pub fn begin_move(&self, shard: ShardId, from: NodeId, to: NodeId) {
        self.place(PlacementChange::Pause);
        self.order(&Order::Move { shard, from, to }).expect("a move is never refused");
    }

    /// Like [`Self::begin_move`], and waits until the cluster has settled.
    pub fn move_shard(&self, shard: ShardId, from: NodeId, to: NodeId) {
        self.begin_move(shard, from, to);
        self.settle();
    }

    /// Checks the invariants until nothing is [unsettled](crate::cluster::Cluster::unsettled).
    pub fn settle(&self) {
        let until = self.world.time() + LONG;
        loop {
            self.cluster.check_invariants().expect("the invariants hold");
            let Some(reason) = self.cluster.unsettled() else { return };
            assert!(self.world.time() < until, "not settled after {LONG:?}: {reason}");
            self.pass(POLL_INTERVAL / 2);
        }
    }

    /// The wanted holders of a shard, with the preferred leader first.
    #[must_use]
    pub fn holders(&self, shard: ShardId) -> Vec<NodeId> {
        self.catalog().target_of(shard).voters
    }

    /// The first member that does not hold a shard.
    #[must_use]
    pub fn non_holder(&self, shard: ShardId) -> NodeId {
        let catalog = self.catalog();
        catalog.full_members().find(|node| !catalog.holds(shard, *node)).expect("a member lacks the shard")
    }

    #[must_use]
    pub fn replica_of(&self, shard: ShardId, node: NodeId) -> Option<ReplicaStatus> {
        self.cluster.replicas(node).into_iter().find(|replica| replica.shard == shard)
    }

    /// The running replica that leads a group in the highest term.
    #[must_use]
    pub fn leader_of(&self, shard: ShardId) -> Option<NodeId> {
        let replicas = self.cluster.nodes().into_iter().filter_map(|node| self.replica_of(shard, node));
        replicas.filter(|it| it.role == Role::Leader).max_by_key(|it| it.term)?.leader
    }
}
