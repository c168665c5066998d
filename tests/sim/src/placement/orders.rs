//! The operator of the placement. It sends one order at a time, and each one once.

use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_cluster::members::Catalog;
use distribkv_cluster::members::placement::{Obstacle, Placement, PlacementChange, Replicas};
use distribkv_edge::members::MemberError;
use distribkv_env::signal::AnswerReceiver;
use futures_lite::FutureExt as _;

use super::ZONES;
use super::row_checks::zone_sizes;
use super::verdicts::controllers;
use crate::cluster::{Cluster, EdgeCore, Order};
use crate::executor::{WorldHandle, WorldTime};
use crate::marks::Mark;
use crate::nemesis::{Loss, Nemesis};
use crate::network::LinkState;
use crate::random::Random;

const TIMEOUT: Duration = Duration::from_millis(600);
const LONG_SILENCE: Duration = Duration::from_secs(60);

pub(super) struct Orders {
    world: WorldHandle,
    cluster: Cluster,
    random: Random,
    answering: Option<AnswerReceiver<Result<Arc<Catalog>, MemberError>>>,
    due: WorldTime,
    /// The reverse of the last forced move.
    way_back: Option<(ShardId, NodeId, NodeId)>,
    awaits_recovery: bool,
}

impl Orders {
    pub(super) fn new(world: &WorldHandle, cluster: &Cluster) -> Self {
        Self {
            world: world.clone(),
            cluster: cluster.clone(),
            random: world.random(0x6f72_6465_7273),
            answering: None,
            due: world.time(),
            way_back: None,
            awaits_recovery: false,
        }
    }

    /// Whether the cluster has not recovered from an outage yet.
    pub(super) fn awaits_recovery(&self) -> bool {
        self.awaits_recovery
    }

    pub(super) fn unfinished(&self) -> Option<String> {
        let is_running =
            self.cluster.catalog().is_some_and(|it| it.placement().is_some_and(|it| !it.is_paused));
        (self.answering.is_some() || !is_running).then(|| "placement is not set, or not resumed".into())
    }

    pub(super) fn step(&mut self, catalog: &Catalog, nemesis: &mut Nemesis, is_finishing: bool) {
        self.answering.take_if(|it| it.poll(&mut Context::from_waker(Waker::noop())).is_ready());
        self.awaits_recovery = nemesis.has_outage() || (self.awaits_recovery && !nemesis.is_intact());
        if self.answering.is_none() && self.due <= self.world.time() && !self.awaits_recovery {
            self.due = self.world.time() + Duration::from_millis(self.random.between(10, 300));
            match catalog.placement() {
                None => {
                    // In half of the runs, ordinary crashes and partitions are long enough for healing.
                    let dead_after_ms = (self.random.index(2) == 0).then(|| self.random.between(50, 300));
                    let replicas = Some(Replicas::Three);
                    self.send(Order::Placement(PlacementChange::Set { replicas, dead_after_ms }));
                }
                Some(placement) if is_finishing => self.clear_obstacles(catalog, placement),
                Some(placement) => self.choose(catalog, placement, nemesis),
            }
        }
        if self.answering.is_some() {
            nemesis.allowed = nemesis.allowed.min(Loss::OneNode);
        }
    }

    fn choose(&mut self, catalog: &Catalog, placement: &Placement, nemesis: &mut Nemesis) {
        if let Some((shard, from, to)) = self.way_back.take_if(|(shard, ..)| !catalog.row(*shard).is_moving())
        {
            return self.force(placement, shard, from, to);
        }
        let change = match self.random.index(24) {
            0 => PlacementChange::to(Replicas::Five),
            1 => PlacementChange::to(Replicas::All),
            2 => PlacementChange::Pause,
            3..6 => PlacementChange::Resume,
            6 => {
                let zone = ZONES[self.random.index(ZONES.len())];
                return self.change_zone(|_| zone.into());
            }
            7..10 => return nemesis.begin_outage(self.any_node()),
            10..14 if placement.dead_after() < LONG_SILENCE => return self.mute_any(nemesis),
            _ if placement.replicas != Replicas::Three && self.random.index(2) == 0 => {
                PlacementChange::to(Replicas::Three)
            }
            _ => return self.force_any(catalog, placement),
        };
        self.send(Order::Placement(change));
    }

    /// Drops the messages of a member to the controller, or to all.
    fn mute_any(&mut self, nemesis: &mut Nemesis) {
        let node = self.any_node();
        let deaf = if self.random.index(2) == 0 {
            self.cluster.nodes()
        } else {
            controllers(&self.cluster).collect()
        };
        for other in deaf.into_iter().filter(|other| *other != node) {
            self.cluster.set_link(node, other, LinkState::Cut);
        }
        nemesis.heal_network_after(Duration::from_millis(self.random.between(500, 2000)));
    }

    fn force_any(&mut self, catalog: &Catalog, placement: &Placement) {
        let mut moves = Vec::new();
        for (shard, row) in placement.shards().filter(|(_, row)| !row.is_moving()) {
            for to in catalog.full_members().filter(|node| !row.wants(*node)) {
                moves.extend(row.wanted.iter().map(|holder| (shard, holder.node, to)));
            }
        }
        moves.retain(|(shard, from, to)| keeps_zones(placement, *shard, *from, *to));
        if let Some(&(shard, from, to)) = self.random.pick(&moves) {
            self.way_back = self.way_back.or(Some((shard, to, from)));
            self.force(placement, shard, from, to);
        }
    }

    fn force(&mut self, placement: &Placement, shard: ShardId, from: NodeId, to: NodeId) {
        if keeps_zones(placement, shard, from, to) {
            self.send(Order::Move { shard, from, to });
        }
    }

    /// Does what the plan asks an operator for.
    fn clear_obstacles(&mut self, catalog: &Catalog, placement: &Placement) {
        // Otherwise every copy to a slow disk might be cancelled.
        if placement.dead_after() < LONG_SILENCE {
            let dead_after_ms = Some(LONG_SILENCE.as_millis() as u64);
            return self.send(Order::Placement(PlacementChange::Set { replicas: None, dead_after_ms }));
        }
        let has_trial = catalog.full_members().any(|it| placement.is_on_trial(it));
        if placement.is_paused || placement.awaits_members || has_trial {
            return self.send(Order::Placement(PlacementChange::Resume));
        }
        let moves = catalog.plan(&Default::default()).expect("the cluster is placed").moves;
        // With all members as holders, no zone may block a removal.
        if placement.replicas != Replicas::All && moves.iter().any(|it| it.1 == Some(Obstacle::NoDestination))
        {
            self.change_zone(|node| format!("of-{node}"));
        }
    }

    /// Restarts a random member in another zone.
    fn change_zone(&mut self, zone_of: impl Fn(NodeId) -> String) {
        let node = self.any_node();
        let (old, new) = (self.cluster.zone(node), zone_of(node));
        if !old.is_empty() && old != new && self.cluster.is_up(node) {
            self.cluster.marks().set(Mark::ZoneChanged);
            self.cluster.set_zone(node, &new);
            self.cluster.restart_at(node, self.cluster.address(node));
        }
    }

    fn any_node(&mut self) -> NodeId {
        *self.random.pick(&self.cluster.nodes()).expect("a cluster has a member")
    }

    fn send(&mut self, order: Order) {
        let at = EdgeCore { node: self.any_node(), core: self.random.index(2) };
        self.world.record(&format!("order {order:?}"), &[at.node.0.into()]);
        self.answering = Some(self.cluster.order(at, order, TIMEOUT));
    }
}

fn keeps_zones(placement: &Placement, shard: ShardId, from: NodeId, to: NodeId) -> bool {
    let (_, row) = placement.shards().nth(shard.0 as usize).expect("a native shard");
    let holders = || row.wanted.iter().map(|holder| holder.node);
    zone_sizes(placement, holders())
        == zone_sizes(placement, holders().map(|it| if it == from { to } else { it }))
}
