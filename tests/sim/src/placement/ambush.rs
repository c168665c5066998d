//! Faults that are aimed at the steps of a move. A step takes milliseconds, so random times rarely hit it.

use std::time::Duration;

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_cluster::members::Catalog;
use distribkv_cluster::place::system_group;
use distribkv_shard::route::parcel::Parcel;

use super::probes::Probes;
use crate::cluster::Cluster;
use crate::disk::Crash;
use crate::executor::{WorldHandle, WorldTime};
use crate::marks::Mark;
use crate::nemesis::Nemesis;
use crate::network::LinkState;
use crate::random::Random;

/// More crash points of a disk than the adoption of a catalog and a mark take.
const POINTS_MAX: u64 = 40;
/// Longer than the controller waits for a destination.
const STALL: Duration = Duration::from_secs(31);

/// What has just happened to a holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Listed,
    Dismissed,
    Started,
    Copying,
    VoteChanged,
    Unlisted,
    Deleted,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Event {
    pub(super) step: Step,
    pub(super) shard: ShardId,
    pub(super) node: NodeId,
}

pub(crate) struct Ambush {
    world: WorldHandle,
    cluster: Cluster,
    probes: Probes,
    random: Random,
    /// One in this number of events gets a fault.
    rarity: usize,
    /// The holder that crashes when its disk reaches a crash point.
    trap: Option<(Event, u64)>,
    /// When the controller's patience with a destination ends.
    stalls_at: Option<WorldTime>,
    /// The holders that are wiped one after another, each as soon as all members are ready.
    rollout: Vec<NodeId>,
}

impl Ambush {
    pub(super) fn new(world: &WorldHandle, cluster: &Cluster, probes: Probes) -> Self {
        let mut random = world.random(0x616d_6275_7368);
        let rarity = [4, 8, 16][random.index(3)];
        Self {
            world: world.clone(),
            cluster: cluster.clone(),
            probes,
            random,
            rarity,
            trap: None,
            stalls_at: None,
            rollout: Vec::new(),
        }
    }

    pub(super) fn disarm(&mut self) {
        self.trap = None;
    }

    /// Whether the simulation must stop now for a step.
    pub(crate) fn is_due(&self) -> bool {
        self.trap.is_some_and(|(event, point)| self.cluster.machine(event.node).disk().points() >= point)
    }

    pub(super) fn step(&mut self, events: &[Event], catalog: &Catalog, nemesis: &mut Nemesis) {
        for event in events {
            self.world.record(
                &format!("move {:?}", event.step),
                &[event.shard.0.into(), event.node.0.into(), catalog.revision],
            );
            if self.random.index(self.rarity) == 0 && self.cluster.nodes().contains(&event.node) {
                self.strike(*event, catalog, nemesis);
            }
        }
        if self.is_due()
            && let Some((event, _)) = self.trap.take()
        {
            self.cluster.marks().set(match event.step {
                Step::Listed | Step::Started => Mark::CrashAtArrival,
                Step::Copying => Mark::CrashDuringCopy,
                Step::Dismissed | Step::VoteChanged => Mark::CrashAtChangeOfVoters,
                Step::Unlisted | Step::Deleted => Mark::CrashAtDeletion,
            });
            let crash = [Crash::Power, Crash::Process][self.random.index(2)];
            nemesis.crash_and_restart(event.node, crash, Duration::from_millis(self.random.between(1, 200)));
        }
        if self.stalls_at.take_if(|at| *at <= self.world.time()).is_some()
            && let Some(node) = self.controller()
        {
            nemesis.jump_clock(node, STALL);
        }
        if let Some(&node) = self.rollout.last()
            && nemesis.wipe_if_ready(node)
        {
            self.rollout.pop();
            self.cluster.marks().set_if(Mark::TwoWipesInARow, self.rollout.is_empty());
        }
    }

    fn strike(&mut self, event: Event, catalog: &Catalog, nemesis: &mut Nemesis) {
        let Event { step, shard, node } = event;
        let (duration, kind) = (Duration::from_millis(self.random.between(20, 900)), self.random.index(20));
        let marks = self.cluster.marks();
        self.world.record("ambush", &[kind as u64, node.0.into(), duration.as_millis() as u64]);
        match kind {
            0 | 1 => {
                let victim = if kind == 0 { self.controller() } else { self.cluster.newest_leader(shard) };
                marks.set(if kind == 0 { Mark::ControllerLostInMove } else { Mark::LeaderLostInMove });
                nemesis.crash_and_restart(victim.unwrap_or(node), Crash::Power, duration);
            }
            2 if !self.cluster.zone(node).is_empty() => {
                marks.set(Mark::ZoneLost);
                for other in self
                    .cluster
                    .nodes()
                    .into_iter()
                    .filter(|it| self.cluster.zone(*it) == self.cluster.zone(node))
                {
                    nemesis.crash_and_restart(other, Crash::Power, duration);
                }
            }
            3 if self.rollout.is_empty() => {
                let other = self.random.pick(&catalog.row(shard).wanted).map_or(node, |holder| holder.node);
                self.rollout = vec![other, node];
            }
            4 | 5 => nemesis.stall_disk(node, duration),
            6 => nemesis.stall_core(node, duration),
            7..13 if step == Step::Listed => {
                let duration = duration + Duration::from_millis(400);
                if kind < 9 {
                    marks.set(Mark::DestinationFilled);
                    nemesis.fill_disk(node, duration);
                } else {
                    nemesis.crash_and_restart(node, Crash::Power, duration);
                }
                self.stalls_at = Some(self.world.time() + Duration::from_millis(400));
            }
            10.. if step == Step::Dismissed && self.cluster.newest_leader(shard) == Some(node) => {
                self.strand_proposal(node, shard)
            }
            // It still sends, so it stays present and its proposals commit. But it misses the catalogs.
            7..16 if kind == 7 || step == Step::Dismissed => {
                for other in self.cluster.nodes().into_iter().filter(|other| *other != node) {
                    self.cluster.set_link(other, node, LinkState::Cut);
                }
                nemesis.heal_network_after(2 * duration);
            }
            _ => {
                let points = self.random.below(POINTS_MAX) >> self.random.index(3);
                self.trap = Some((event, self.cluster.machine(node).disk().points() + points));
            }
        }
    }

    /// Lets a leaving leader propose an append, and lose all messages of its group until it is deleted.
    fn strand_proposal(&self, leader: NodeId, group: ShardId) {
        let (world, until) = (self.world.clone(), self.world.time() + Duration::from_millis(1500));
        self.cluster.drop_parcels(move |to, parcel| {
            to == leader
                && matches!(parcel, Parcel::Raft { shard, .. } if *shard == group)
                && world.time() < until
        });
        self.probes.append(leader, group);
    }

    fn controller(&self) -> Option<NodeId> {
        self.cluster.newest_leader(system_group(self.cluster.config().shards))
    }
}
