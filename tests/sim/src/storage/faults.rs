//! The faults of a storage run: power failures, long absences, interrupted transfers, leader changes, and
//! changes of the disks' latencies. None of them damages a file.

use std::time::Duration;

use distribkv_base::ids::NodeId;
use distribkv_shard::CoreStatus;
use distribkv_shard::route::call::Request;

use super::ETCD;
use crate::cluster::Cluster;
use crate::disk::{Crash, DiskConfig, Latencies, Latency};
use crate::executor::{World, WorldTime};
use crate::marks::Mark;
use crate::random::{Chance, Random};
use crate::scenario::{SHARD, Scenario};

/// Injects one fault at a time.
pub(super) struct Faults {
    random: Random,
    /// When the current outage ends, or else when the next fault is due.
    next: WorldTime,
    has_outage: bool,
    isolated: Option<NodeId>,
    /// Whether a node crashes during the next transfer.
    interrupts_transfer: bool,
}

impl Faults {
    pub(super) fn new(world: &World) -> Self {
        let (next, has_outage, isolated, interrupts_transfer) = Default::default();
        Self { random: world.random(0x6661_756c), next, has_outage, isolated, interrupts_transfer }
    }

    /// The node that runs without a network.
    pub(super) fn isolated(&self) -> Option<NodeId> {
        self.isolated
    }

    /// Starts or ends a fault if that is due.
    pub(super) fn advance(&mut self, scenario: &Scenario, reports: &[(NodeId, CoreStatus)]) {
        let Scenario { world, cluster } = scenario;
        let transfer = reports.iter().find_map(|(node, core)| {
            let replica = core.replicas.iter().find(|it| it.fetch.is_some_and(|it| it.bytes_done > 0))?;
            Some([*node, *node, replica.leader?])
        });
        let ms = if let Some(nodes) = transfer.filter(|_| self.interrupts_transfer && !self.has_outage) {
            cluster.marks().set(Mark::TransferInterrupted);
            self.interrupts_transfer = false;
            let node = nodes[self.random.index(nodes.len())];
            self.crash(cluster, &[node])
        } else if world.time() < self.next {
            return;
        } else if self.has_outage {
            self.end_outage(cluster);
            self.random.between(200, 900)
        } else {
            self.inject(cluster)
        };
        self.next = world.time() + Duration::from_millis(ms);
    }

    /// Starts all nodes, and makes network and disks normal.
    pub(super) fn heal(&mut self, cluster: &Cluster) {
        self.end_outage(cluster);
        for node in cluster.nodes() {
            cluster.machine(node).disk().configure(|disk| disk.latencies = DiskConfig::default().latencies);
        }
    }

    /// Starts a fault. Returns the milliseconds until the next change.
    fn inject(&mut self, cluster: &Cluster) -> u64 {
        let nodes = cluster.nodes();
        let node = nodes[self.random.index(nodes.len())];
        for node in &nodes {
            let latencies = self.draw_latencies();
            cluster.machine(*node).disk().configure(|disk| disk.latencies = latencies);
        }
        match self.random.below(if nodes.len() == 1 { 4 } else { 9 }) {
            0 => self.crash(cluster, &nodes),
            1 => self.crash(cluster, &[node]),
            2 | 3 => self.random.between(100, 500),
            4 => {
                let (group, transfer) = ([SHARD, ETCD][self.random.index(2)], Request::Transfer { to: None });
                drop(cluster.call(node.into(), group, transfer, Duration::from_secs(1)));
                self.random.between(100, 500)
            }
            5 | 6 => {
                self.interrupts_transfer = self.random.below(3) > 0;
                self.crash(cluster, &[node]) + self.random.between(500, 1000)
            }
            _ => {
                // Unlike a crashed node, this one installs the snapshot with a warm cache.
                let others: Vec<_> = nodes.into_iter().filter(|other| *other != node).collect();
                cluster.partition(&[node], &others);
                (self.isolated, self.has_outage) = (Some(node), true);
                self.random.between(500, 1000)
            }
        }
    }

    /// Crashes nodes. Returns the milliseconds of a short outage.
    fn crash(&mut self, cluster: &Cluster, nodes: &[NodeId]) -> u64 {
        let crash = if self.random.below(4) == 0 { Crash::Process } else { Crash::Power };
        nodes.iter().for_each(|node| cluster.crash(*node, crash));
        self.has_outage = true;
        self.random.between(10, 100)
    }

    fn end_outage(&mut self, cluster: &Cluster) {
        cluster.heal_network();
        let stopped = cluster.nodes().into_iter().filter(|node| !cluster.is_running(*node));
        stopped.for_each(|node| cluster.boot(node));
        (self.isolated, self.has_outage) = (None, false);
    }

    /// Slow reads delay merges but not flushes, so that a flush may end before a merge has read its trailer.
    fn draw_latencies(&mut self) -> Latencies {
        let normal = DiskConfig::default().latencies;
        let erratic = |usual, slow_us_max| Latency { slow: Chance::per_mille(100), slow_us_max, ..usual };
        match self.random.below(5) {
            0 => normal,
            1 => Latencies { read: Latency::between(500, 8000), ..normal },
            2 => Latencies { read: erratic(normal.read, 60_000), ..normal },
            3 => Latencies { sync: erratic(normal.sync, 80_000), ..normal },
            _ => Latencies { write: Latency::between(200, 3000), names: Latency::between(5, 3000), ..normal },
        }
    }
}
