//! The faults of a run. At most one member has a fault of its own.

use std::collections::BTreeMap;
use std::time::Duration;

use distribkv_base::ids::NodeId;
use distribkv_cluster::members::placement::Placement;

use super::ELECTION;
use crate::disk::{Crash, DiskConfig, Latency, Stall};
use crate::executor::WorldTime;
use crate::network::LinkState;
use crate::random::Random;
use crate::scenario::Scenario;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Death(NodeId),
    StalledDisk(NodeId),
    /// The member is wiped, and recovers on a disk that may be too small.
    SmallDisk(NodeId),
    /// These three end after some time.
    SlowDisk(NodeId),
    SlowRecovery(NodeId),
    AllDisksStalled,
    Cut {
        from: NodeId,
        to: NodeId,
        is_mutual: bool,
    },
    /// The first member reaches only the second.
    OneNeighbour(NodeId, NodeId),
}

impl Fault {
    /// The faults of a run, in their order.
    pub(super) fn draw(story: &Scenario, random: &mut Random) -> Vec<Self> {
        let mut nodes = story.cluster.nodes();
        let mut pair = |random: &mut Random| {
            random.shuffle(&mut nodes);
            (nodes[0], nodes[1])
        };
        let (node, other) = pair(random);
        let mut faults = match random.index(12) {
            0 | 1 => vec![Self::Death(node)],
            2 | 3 => vec![Self::StalledDisk(node)],
            4 | 5 => vec![Self::SmallDisk(node)],
            6 => vec![Self::SlowDisk(node)],
            7 => vec![Self::SlowRecovery(node)],
            8 => return vec![Self::AllDisksStalled],
            9 => return vec![Self::OneNeighbour(node, other)],
            _ => Vec::new(),
        };
        let needs_links = matches!(faults[..], [Self::SmallDisk(_) | Self::SlowRecovery(_)]);
        for _ in 0..[0, 1, 1, 1, 2][random.index(5)].max(usize::from(faults.is_empty())) {
            let (from, to) = pair(random);
            // A recovery needs the other members as witnesses.
            if !needs_links || (from != node && to != node) {
                faults.push(Self::Cut { from, to, is_mutual: random.index(2) == 0 });
            }
        }
        random.shuffle(&mut faults);
        faults
    }
}

#[derive(Debug, Default)]
pub(super) struct Faults {
    /// The fault of a member, and its beginning.
    pub(super) of_member: Option<(NodeId, Fault, WorldTime)>,
    /// The time of each cut. Both orders of a pair are listed.
    cuts: BTreeMap<(NodeId, NodeId), WorldTime>,
}

impl Faults {
    pub(super) fn inject(&mut self, fault: Fault, story: &Scenario, random: &mut Random) {
        let cluster = &story.cluster;
        let disk = |node| cluster.machine(node).disk();
        let slow_down = |node, time: Duration| {
            let latency = Latency::between(time.as_micros() as u64 / 2, time.as_micros() as u64);
            disk(node).configure(|config| config.latencies.write = latency);
        };
        let node = match fault {
            Fault::Cut { from, to, is_mutual } => return self.cut(story, from, to, is_mutual),
            Fault::OneNeighbour(node, neighbour) => {
                let others = cluster.nodes().into_iter().filter(|it| *it != node && *it != neighbour);
                return others.for_each(|other| self.cut(story, node, other, true));
            }
            Fault::AllDisksStalled => {
                return cluster.nodes().into_iter().for_each(|node| disk(node).stall(Stall::Writes));
            }
            Fault::Death(node) | Fault::StalledDisk(node) | Fault::SlowDisk(node) => node,
            Fault::SmallDisk(node) | Fault::SlowRecovery(node) => node,
        };
        match fault {
            Fault::Death(_) => cluster.crash(node, Crash::Power),
            Fault::StalledDisk(_) => disk(node).stall([Stall::Writes, Stall::Everything][random.index(2)]),
            // A write that takes most of `dead_after` looks like a stall.
            Fault::SlowDisk(_) => {
                let dead_after = story.catalog().placement().map_or(Duration::MAX, Placement::dead_after);
                slow_down(node, (ELECTION * random.between(1, 8) as u32 / 4).min(dead_after / 2));
            }
            _ => {
                cluster.crash(node, Crash::Process);
                cluster.replace_data_dir(node);
                cluster.boot_to_recover(node);
            }
        }
        if let Fault::SmallDisk(_) = fault {
            let bytes = random.between(300 << 10, 900 << 10) * u64::from(cluster.config().cores);
            let capacity_bytes = disk(node).bytes_used_and_cached().0 + bytes;
            disk(node).configure(|config| config.capacity_bytes = capacity_bytes);
        } else if let Fault::SlowRecovery(_) = fault {
            // A node that does not start within `dead_after` is dead.
            story.pass(ELECTION / 4);
            slow_down(node, ELECTION / 2);
        }
        self.of_member = Some((node, fault, story.world.time()));
    }

    fn cut(&mut self, story: &Scenario, from: NodeId, to: NodeId, is_mutual: bool) {
        story.cluster.set_link(from, to, LinkState::Cut);
        if is_mutual {
            story.cluster.set_link(to, from, LinkState::Cut);
        }
        for pair in [(from, to), (to, from)] {
            self.cuts.entry(pair).or_insert(story.world.time());
        }
    }

    /// The disks continue within an election timeout.
    pub(super) fn end_stalls(&self, story: &Scenario, random: &mut Random) {
        for node in story.cluster.nodes() {
            let disk = story.cluster.machine(node).disk().clone();
            story.world.after(ELECTION * random.below(100) as u32 / 100, move || disk.stall(Stall::Nothing));
        }
    }

    pub(super) fn end_slowness(&mut self, story: &Scenario) {
        if let Some(node) = self.slow() {
            self.of_member = None;
            let latencies = DiskConfig::default().latencies;
            story.cluster.machine(node).disk().configure(|config| config.latencies = latencies);
        }
    }

    /// Since when a member may be unable to work.
    pub(super) fn broken_since(&self, node: NodeId) -> Option<WorldTime> {
        self.of_member.filter(|(of, ..)| *of == node && self.slow() != Some(node)).map(|(.., since)| since)
    }

    fn slow(&self) -> Option<NodeId> {
        match self.of_member? {
            (node, Fault::SlowDisk(_) | Fault::SlowRecovery(_), _) => Some(node),
            _ => None,
        }
    }

    /// Whether a member has no fault of its own.
    pub(super) fn is_sound(&self, node: NodeId) -> bool {
        self.of_member.is_none_or(|(of, ..)| of != node)
    }

    /// Whether a member certainly stores nothing.
    pub(super) fn is_lost(&self, node: NodeId) -> bool {
        matches!(self.of_member, Some((of, Fault::Death(_) | Fault::StalledDisk(_), _)) if of == node)
    }

    pub(super) fn cut_since(&self, one: NodeId, other: NodeId) -> Option<WorldTime> {
        self.cuts.get(&(one, other)).copied()
    }

    pub(super) fn are_linked(&self, one: NodeId, other: NodeId) -> bool {
        self.cut_since(one, other).is_none()
    }

    pub(super) fn cut_links(&self) -> usize {
        self.cuts.len() / 2
    }

    /// Whether one cut link is the only fault.
    pub(super) fn is_one_link(&self) -> bool {
        self.cut_links() == 1 && self.of_member.is_none()
    }
}
