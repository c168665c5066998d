//! Placement in a simulated cluster: the zones, the operator's requests, and the end of all moves.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{NodeId, ShardId};
use distribkv_cluster::members::placement::{Move, PlacementChange, Purpose};
use distribkv_cluster::members::{Catalog, Change, MemberState};
use distribkv_cluster::place::system_group;
use distribkv_edge::Store;
use distribkv_edge::members::{CatalogStore, MemberError};
use distribkv_env::metrics::Readings;
use distribkv_env::signal::{AnswerReceiver, answer};
use distribkv_env::{Env, Instant};
use distribkv_shard::ReplicaStatus;
use distribkv_shard::route::call::{Body, Consistency, Failure, FailureKind, Request};
use distribkv_state::kv;

use super::{Cluster, EdgeCore};

/// A request that changes the catalog.
#[derive(Clone, Debug)]
pub enum Order {
    /// It is answered when it has begun.
    Members(Change),
    Placement(PlacementChange),
    /// A move that the planner has not chosen. It ignores a pause, and fails at any other obstacle.
    Move {
        shard: ShardId,
        from: NodeId,
        to: NodeId,
    },
}

impl Cluster {
    /// The zone of a node's next start. Empty: it has none.
    #[must_use]
    pub fn zone(&self, node: NodeId) -> String {
        self.node(node).zone.borrow().clone()
    }

    pub fn set_zone(&self, node: NodeId, zone: &str) {
        self.node(node).zone.replace(zone.into());
    }

    /// Limits the copies to a node, from its next start on.
    pub fn set_copy_rate(&self, node: NodeId, bytes_per_s: u64) {
        self.node(node).join_bytes_per_s.set(bytes_per_s);
    }

    /// Sends an order to a node. The result is `None` if the node stops before it answers.
    #[must_use]
    pub fn order(
        &self,
        at: EdgeCore,
        order: Order,
        timeout: Duration,
    ) -> AnswerReceiver<Result<Arc<Catalog>, MemberError>> {
        let (sender, receiver) = answer();
        let (Some((env, store)), Some(process)) = (self.store(at), self.process_of(at.node)) else {
            return receiver;
        };
        let cluster = self.clone();
        self.inner.world.spawn(process, async move {
            let deadline = env.now() + timeout;
            let catalogs = CatalogStore::new(&env, &store, deadline);
            sender.send(match order {
                Order::Members(change) => catalogs.begin(&change).await.map(|(_, catalog)| catalog),
                Order::Placement(change) => catalogs.change_placement(change, false).await,
                Order::Move { shard, from, to } => {
                    let step =
                        Move { shard: Some(shard), from: vec![from], to: vec![to], purpose: Purpose::Drain };
                    let written = write_move(&cluster, &store, step, deadline).await;
                    written.ok_or_else(|| Failure::of(FailureKind::OutcomeUnknown).into())
                }
            });
        });
        receiver
    }

    /// Whether this revision of a row may be from an [`Order::Move`].
    pub(crate) fn was_forced(&self, shard: ShardId, revision: u64) -> bool {
        self.inner.forced.borrow().contains(&(shard, revision))
    }

    /// The newest catalog that a check has seen on any core, also of a node that is down now.
    pub(crate) fn newest_catalog(&self) -> Option<Arc<Catalog>> {
        self.inner.observer.borrow().newest_catalog()
    }

    /// The voters of the newest configuration that a check has seen.
    pub(crate) fn newest_voters(&self, group: ShardId) -> Vec<NodeId> {
        self.inner.observer.borrow().newest_voters(group)
    }

    /// The last leader that a check has seen.
    pub(crate) fn newest_leader(&self, group: ShardId) -> Option<NodeId> {
        self.inner.observer.borrow().newest_leader(group)
    }

    /// Whether a node has its first disk, without injected damage.
    pub(crate) fn has_intact_disk(&self, node: NodeId) -> bool {
        self.node(node).disk.get() == 0 && !self.node(node).expects_damage.get()
    }

    /// Whether a node passes the probe for which a rollout waits.
    #[must_use]
    pub fn is_ready(&self, node: NodeId) -> bool {
        let mut readings = Readings::default();
        for core in self.node(node).cores.borrow().iter() {
            core.runner.measure(&mut readings);
        }
        self.may_vote(node)
            && self.is_healthy(node)
            && readings.problems().all(|(it, _)| !it.prevents_readiness())
    }

    /// The replicas of a node; none if it is down.
    #[must_use]
    pub fn replicas(&self, node: NodeId) -> Vec<ReplicaStatus> {
        self.node(node).cores.borrow().iter().flat_map(|core| core.runner.report().replicas).collect()
    }

    /// What keeps the cluster from rest: a change of members, a move, or a running member whose replicas or
    /// files differ from the catalog. A paused cluster may have moves that have not begun.
    #[must_use]
    pub fn unsettled(&self) -> Option<String> {
        let Some(catalog) = self.catalog() else { return Some("no node is up".into()) };
        if let Some(it) =
            catalog.listed().find(|it| !matches!(it.state, MemberState::Voter | MemberState::Learner))
        {
            return Some(format!("member {} is {}", it.id, it.state.name()));
        }
        if let Some(placement) = catalog.placement().filter(|it| it.is_moving()) {
            return Some(format!("a move runs: {placement:?}"));
        }
        catalog.listed().find_map(|member| self.unsettled_at(member.id, &catalog))
    }

    fn unsettled_at(&self, node: NodeId, catalog: &Catalog) -> Option<String> {
        let (_, store) = self.store(node.into())?;
        if store.catalog().revision != catalog.revision {
            return Some(format!("node {node} has not adopted catalog {}", catalog.revision));
        }
        if let Some(plan) = catalog.plan(&store.announced())
            && !plan.outcome.is_paused
            && (!plan.moves.is_empty() || Some(&plan.outcome) != catalog.placement())
        {
            return Some(format!("the plan is not done: {plan:?}"));
        }
        let replicas = self.replicas(node);
        let groups: BTreeSet<_> = replicas.iter().map(|replica| replica.shard).collect();
        if groups != self.groups_of(node) {
            return Some(format!("node {node} has the groups {groups:?}"));
        }
        let has_voters = |it: &ReplicaStatus| {
            let voters: BTreeSet<_> = it.configuration.voters().map(|voter| voter.node).collect();
            voters == catalog.target_of(it.shard).voters.into_iter().collect()
        };
        if let Some(replica) = replicas.iter().find(|it| !has_voters(it) || it.leader.is_none()) {
            return Some(format!("node {node} has not reached the target: {replica:?}"));
        }
        let files = self.files_of_deleted_groups(node);
        (!files.is_empty()).then(|| format!("node {node} keeps files of departed shards: {files:?}"))
    }
}

async fn write_move(
    cluster: &Cluster,
    store: &impl Store,
    step: Move,
    deadline: Instant,
) -> Option<Arc<Catalog>> {
    let (key, group) =
        (Bytes::from(Catalog::key(store.identity().cluster)), system_group(store.catalog().founding.shards));
    let read =
        Request::Query { query: kv::Query::Get { key: key.clone() }, consistency: Consistency::Linearizable };
    let Body::Query(kv::QueryAnswer::Get(Some(found))) = store.call(group, read, deadline).await.ok()?.body
    else {
        return None;
    };
    let shard = step.shard?;
    let next =
        Arc::new(Catalog::decode(&found.value)?.with_move(step, &store.announced(), store.planted())?);
    cluster.inner.forced.borrow_mut().push((shard, next.revision));
    let (value, if_mod_revision) = (next.encode().into(), Some(found.mod_revision));
    let write = kv::Write::Put { key, value, if_mod_revision, return_previous: kv::Previous::Omit };
    let answered =
        store.call(group, Request::Command(kv::Command::Write { id: None, write }), deadline).await;
    let Body::Command(kv::Answer::Put { succeeded: true, .. }) = answered.ok()?.body else { return None };
    store.offer_catalog(Arc::clone(&next));
    store.send_catalog(&next);
    Some(next)
}
