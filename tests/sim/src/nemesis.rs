//! The nemesis: injects faults that are drawn from the seed.
//!
//! Faults are injected one after another; most of them end after a random time. Power cuts and process
//! crashes lose only data that was never durable. At most one node at a time loses durable data, by a wiped
//! or corrupted disk: the next one is hit only after that node is recovered and whole. So a majority of nodes
//! always keeps its durable data, and after healing all nodes must become whole. The exception is an
//! [`Outage`], which may damage all nodes, but leaves a copy of every entry.
//!
//! While members change, data is lost only if three voters stay: two tolerate no loss. With created
//! keyspaces, a node is whole only if it has all their replicas, and would be a founder of the next one.

use std::collections::BTreeSet;
use std::time::Duration;

use distribkv_base::ids::{CoreId, NodeId};

use crate::cluster::{Cluster, EXIT_UNTRUSTED_DISK, Ending};
use crate::corruption::{Corruption, SilentLoss, corrupt};
use crate::disk::{Crash, Fault, Kind, Stall};
use crate::executor::{WorldHandle, WorldTime};
use crate::network::LinkState;
use crate::old_copy::OldCopy;
use crate::outage::Outage;
use crate::random::Random;

/// The kinds of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FaultKind {
    Kill,
    PowerCut,
    PowerCutAll,
    Outage,
    Partition,
    CutOneWay,
    HoldLink,
    Pause,
    StallDisk,
    FailWrite,
    FailRead,
    JumpClock,
    DriftClock,
    WipeDisk,
    OldCopy,
    Corrupt,
    CorruptAtRest,
    FillDisk,
}

/// All kinds but [`FaultKind::FillDisk`], which is injected in addition if it is enabled.
const FAULT_KINDS: [FaultKind; 18] = [
    FaultKind::Outage,
    FaultKind::Outage,
    FaultKind::Kill,
    FaultKind::PowerCut,
    FaultKind::PowerCutAll,
    FaultKind::Partition,
    FaultKind::CutOneWay,
    FaultKind::HoldLink,
    FaultKind::Pause,
    FaultKind::StallDisk,
    FaultKind::FailWrite,
    FaultKind::FailRead,
    FaultKind::JumpClock,
    FaultKind::DriftClock,
    FaultKind::WipeDisk,
    FaultKind::OldCopy,
    FaultKind::Corrupt,
    FaultKind::CorruptAtRest,
];

/// Injects faults into a cluster.
pub struct Nemesis {
    world: WorldHandle,
    cluster: Cluster,
    random: Random,
    /// A copy of a data directory that waits to be put back.
    old_copy: Option<OldCopy>,
    clocks_may_drift: bool,
    has_clock_jumped: bool,
    fills_disks: bool,
    /// The outage that the next fault completes.
    outage: Option<Outage>,
    /// The end of the last fault of the network, at which all links are healed.
    pub(crate) network_heals_at: WorldTime,
    /// The nodes that outages have damaged.
    damaged: BTreeSet<NodeId>,
    /// The node whose disk was wiped or corrupted last. Only clusters of three or more nodes have one.
    victim: Option<NodeId>,
    /// Whether the victim still runs on its corrupted disk.
    has_corruption: bool,
    /// Whether the victim can detect all of the corruption. If so, it must repair itself; if not, its disk is
    /// replaced by the end of the run.
    is_detectable: bool,
    /// What the changes of members allow.
    pub allowed: Loss,
}

/// The loss of data that a cluster must survive now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Loss {
    Nothing,
    OneNode,
    Outage,
}

/// The exit code of a node whose data directory is unknown to the other nodes.
const EXIT_UNKNOWN_DIRECTORY: i32 = 20;
const EXIT_DAMAGED: i32 = 17;

impl Nemesis {
    /// Creates a nemesis for a cluster.
    #[must_use]
    pub fn new(world: &WorldHandle, cluster: &Cluster) -> Self {
        Self {
            world: world.clone(),
            cluster: cluster.clone(),
            random: world.random(0x6e65_6d65_7369_7300),
            old_copy: None,
            // Leases assume a bounded clock drift.
            clocks_may_drift: !cluster.config().lease_reads,
            has_clock_jumped: false,
            fills_disks: false,
            outage: None,
            network_heals_at: WorldTime(0),
            damaged: BTreeSet::new(),
            victim: None,
            has_corruption: false,
            is_detectable: false,
            allowed: if cluster.config().nodes >= 3 { Loss::Outage } else { Loss::Nothing },
        }
    }

    /// Sets whether full disks are injected as well.
    #[must_use]
    pub fn with_full_disks(self, fills_disks: bool) -> Self {
        Self { fills_disks, ..self }
    }

    /// Whether the files of a node may contain injected damage.
    #[must_use]
    pub fn has_damaged(&self, node: NodeId) -> bool {
        self.victim == Some(node) || self.damaged.contains(&node)
    }

    /// Whether the clock of a node has jumped.
    #[must_use]
    pub fn has_clock_jumped(&self) -> bool {
        self.has_clock_jumped
    }

    /// Draws the time until the next fault.
    pub fn pause(&mut self) -> Duration {
        Duration::from_millis(self.random.between(50, 1500))
    }

    /// Injects one random fault.
    pub fn inject_fault(&mut self) {
        if let Some(outage) = self.outage.take() {
            return self.damaged.extend(outage.complete(&self.world, &self.cluster, &mut self.random));
        }
        self.put_back_old_copy();
        let kind = match self.fills_disks && self.random.index(3) == 0 {
            true => FaultKind::FillDisk,
            false => FAULT_KINDS[self.random.index(FAULT_KINDS.len())],
        };
        self.world.record("trouble", &[kind as u64]);
        let node = self.any_node();
        let duration = Duration::from_millis(self.random.between(20, 3000));
        match kind {
            FaultKind::Kill => self.crash_and_restart(node, Crash::Process, duration),
            FaultKind::PowerCut => self.crash_and_restart(node, Crash::Power, duration),
            FaultKind::PowerCutAll => {
                for node in self.cluster.nodes() {
                    let duration = Duration::from_millis(self.random.between(1, 500));
                    self.crash_and_restart(node, Crash::Power, duration);
                }
            }
            FaultKind::Outage => self.begin_outage(node),
            FaultKind::Partition => self.partition(duration),
            FaultKind::CutOneWay => self.set_random_link(LinkState::Cut, duration),
            FaultKind::HoldLink => self.set_random_link(LinkState::Held, duration),
            FaultKind::Pause if duration.as_millis().is_multiple_of(2) => self.pause_node(node, duration),
            FaultKind::Pause => self.stall_core(node, duration),
            FaultKind::StallDisk => self.stall_disk(node, duration),
            FaultKind::FailWrite => self.fail_disk(node, Kind::Write),
            FaultKind::FailRead => self.fail_disk(node, Kind::Read),
            FaultKind::JumpClock => self.jump_clock(node, duration),
            FaultKind::DriftClock => {
                let ppm = i32::try_from(self.random.below(20_000)).expect("below 20,000") - 10_000;
                if self.cluster.is_running(node) && self.clocks_may_drift {
                    self.world.set_drift(node, ppm);
                }
            }
            FaultKind::WipeDisk => self.wipe(node),
            FaultKind::OldCopy => self.copy_directory(node),
            FaultKind::Corrupt => {
                let what = Corruption::ALL[self.random.index(Corruption::ALL.len())];
                self.corrupt(node, what);
            }
            FaultKind::CorruptAtRest => self.corrupt_at_rest(node),
            FaultKind::FillDisk => self.fill_disk(node, duration),
        }
    }

    /// Begins an outage, if this node may lose data and no shard moves. The next fault completes it.
    pub(crate) fn begin_outage(&mut self, node: NodeId) {
        let is_placed = self.cluster.catalog().is_some_and(|it| it.placement().is_some());
        if self.may_lose_data(node)
            && self.allowed == Loss::Outage
            && (!is_placed || self.cluster.unsettled().is_none())
        {
            self.outage = Some(Outage::begin(&self.cluster, &mut self.random));
        }
    }

    pub(crate) fn jump_clock(&mut self, node: NodeId, by: Duration) {
        if self.cluster.is_running(node) && self.clocks_may_drift {
            self.world.jump_clock(node, by);
            self.has_clock_jumped = true;
        }
    }

    /// Wipes a member as a rollout does, which knows only the readiness of all. Returns whether it did.
    pub(crate) fn wipe_if_ready(&mut self, node: NodeId) -> bool {
        let nodes = self.cluster.nodes();
        // The last victim comes first, because readiness is slow to measure.
        let mut probed = self.victim.iter().filter(|it| nodes.contains(it)).chain(&nodes);
        let is_allowed = self.allowed >= Loss::OneNode
            && !self.has_corruption
            && nodes.contains(&node)
            && nodes.iter().all(|it| self.cluster.is_healthy(*it))
            && probed.all(|it| self.cluster.is_ready(*it));
        if is_allowed {
            self.world.record("wipe", &[node.0.into()]);
            self.set_victim(node, false);
            self.cluster.crash(node, Crash::Process);
            self.replace_disk(node);
        }
        is_allowed
    }

    /// Ends all faults: every node runs, every link is open, every disk works. A node with a corrupted disk
    /// restarts on it if it can detect the corruption, and on an empty disk if not.
    pub fn heal(&mut self) {
        self.cluster.heal_network();
        self.outage = None;
        if let Some(victim) = self.victim.filter(|_| self.has_corruption) {
            self.cluster.crash(victim, Crash::Process);
            if !self.is_detectable {
                self.replace_disk(victim);
            }
        }
        for node in self.cluster.machines() {
            let disk = self.cluster.machine(node).disk();
            disk.heal();
            disk.configure(|config| config.capacity_bytes = u64::MAX);
            self.cluster.machine(node).resume_cores();
            if self.cluster.is_running(node) {
                self.world.resume(node);
            }
        }
        self.restart_ended();
    }

    /// Restarts the nodes that are down, as a supervisor or an operator would: with the recovery flag, on a
    /// new disk, or after the disk's faults are cleared, depending on the exit code.
    pub fn restart_ended(&mut self) {
        self.stop_if_all_are_damaged();
        for node in self.cluster.nodes() {
            if !self.cluster.is_running(node) {
                match self.cluster.ending(node) {
                    Ending::Exit { code: EXIT_UNKNOWN_DIRECTORY, .. } if self.cluster.has_old_copy(node) => {
                        if self.random.index(2) == 0 {
                            self.cluster.boot(node);
                        } else {
                            self.replace_disk(node);
                        }
                    }
                    Ending::Exit { code: EXIT_UNKNOWN_DIRECTORY, .. } => self.cluster.boot_to_recover(node),
                    Ending::Exit { code: EXIT_DAMAGED | EXIT_UNTRUSTED_DISK, .. }
                        if self.is_corrupted(node) && !self.is_detectable =>
                    {
                        self.replace_disk(node);
                    }
                    Ending::Exit { code: EXIT_DAMAGED, .. } | Ending::None => self.cluster.boot(node),
                    Ending::Exit { .. } => {
                        self.cluster.machine(node).disk().heal();
                        self.cluster.boot(node);
                    }
                }
            }
        }
    }

    /// With one or two voters, read errors may hit all replicas of a group. Each then waits for another's
    /// table, and a restart reads its own again.
    fn stop_if_all_are_damaged(&self) {
        let reports = self.cluster.reports();
        let replicas = reports.iter().flat_map(|(node, core)| core.replicas.iter().map(|it| (*node, it)));
        let (damaged, intact): (Vec<_>, Vec<_>) = replicas.partition(|(_, it)| it.is_state_damaged);
        for (node, replica) in damaged {
            let (members, voters) = (&replica.configuration, replica.configuration.voters().count());
            let is_source = |of| members.member(of).is_some_and(|it| it.is_voter || voters == 1);
            if voters < 3 && !intact.iter().any(|(of, it)| it.shard == replica.shard && is_source(*of)) {
                return self.cluster.crash(node, Crash::Process);
            }
        }
    }

    /// A read error is no loss of data, so it may hit a second node while the first recovers. If only that
    /// node has the latest entries, its group needs the restart that the node's log asks for.
    pub fn restart_second_victim(&self) {
        let reports = self.cluster.reports();
        let replicas = || reports.iter().flat_map(|(node, core)| core.replicas.iter().map(|it| (*node, it)));
        for (node, replica) in replicas().filter(|(_, it)| it.is_state_damaged && it.leader.is_none()) {
            if replicas().any(|(of, it)| of != node && it.shard == replica.shard && !it.is_whole) {
                return self.cluster.crash(node, Crash::Process);
            }
        }
    }

    /// Whether this node may lose durable data now. No other corrupted disk may be in use, and all nodes must
    /// be up and whole. Every shard must have committed an entry, because the first start of a cluster needs
    /// all data directories.
    pub fn may_lose_data(&self, node: NodeId) -> bool {
        self.allowed >= Loss::OneNode && self.is_intact() && self.cluster.is_up(node)
    }

    /// Whether no node has lost data that it still lacks, or is about to.
    #[must_use]
    pub fn is_intact(&self) -> bool {
        let (reports, nodes) = (self.cluster.reports(), self.cluster.nodes());
        let of_members: Vec<_> = reports.iter().filter(|(node, _)| nodes.contains(node)).collect();
        let has_begun =
            of_members.iter().all(|(_, core)| core.replicas.iter().all(|it| it.commit_index.0 > 0));
        let all_are_up = of_members.len() == nodes.len() * self.cluster.config().cores as usize;
        let all_are_whole = nodes.iter().all(|node| self.cluster.is_whole(*node));
        let has_corruption = nodes.iter().any(|node| self.is_corrupted(*node));
        !has_corruption
            && self.outage.is_none()
            && all_are_up
            && all_are_whole
            && has_begun
            && self.cluster.follows_catalog()
    }

    /// Whether an outage has begun, and its damage is still to come.
    #[must_use]
    pub fn has_outage(&self) -> bool {
        self.outage.is_some()
    }

    /// Restarts a node with an empty data directory. The other nodes know it by its old one, so it must be
    /// recovered: at once, or after it was refused.
    fn wipe(&mut self, node: NodeId) {
        if self.may_lose_data(node) && self.random.index(2) == 0 {
            self.set_victim(node, false);
            self.cluster.crash(node, Crash::Process);
            self.cluster.replace_data_dir(node);
            if self.random.index(2) == 0 {
                self.cluster.boot_to_recover(node);
            } else {
                self.cluster.boot(node);
            }
        }
    }

    fn copy_directory(&mut self, node: NodeId) {
        if self.may_lose_data(node) {
            self.old_copy = Some(OldCopy::with_restarts(&self.world, &self.cluster, node, &mut self.random));
        }
    }

    fn put_back_old_copy(&mut self) {
        let Some(copy) = &self.old_copy else { return };
        if self.cluster.nodes().contains(&copy.node())
            && self.may_lose_data(copy.node())
            && copy.is_detectable(&self.cluster)
        {
            copy.inject(&self.cluster, &mut self.random);
            self.old_copy = None;
        }
    }

    /// Corrupts the disk of a running node.
    fn corrupt(&mut self, node: NodeId, what: Corruption) {
        if self.may_lose_data(node) && self.random.index(2) == 0 {
            self.set_victim(node, true);
            let silent_loss = corrupt(&self.cluster, node, what, &mut self.random);
            self.cluster.assume_silent_loss(node, silent_loss);
            self.is_detectable = silent_loss == SilentLoss::None;
        }
    }

    /// Corrupts the disk of a node and restarts it, so that it finds the corruption at its start.
    fn corrupt_at_rest(&mut self, node: NodeId) {
        let what = [Corruption::BitFlip, Corruption::Sector, Corruption::BadBlock, Corruption::MissingFile]
            [self.random.index(4)];
        self.corrupt(node, what);
        if self.is_corrupted(node) {
            self.cluster.crash(node, Crash::Process);
            self.cluster.boot(node);
        }
    }

    fn set_victim(&mut self, node: NodeId, has_corruption: bool) {
        (self.victim, self.has_corruption) = (Some(node), has_corruption);
    }

    fn is_corrupted(&self, node: NodeId) -> bool {
        self.has_corruption && self.victim == Some(node)
    }

    /// Gives a stopped node an empty disk and starts its recovery.
    fn replace_disk(&mut self, node: NodeId) {
        self.has_corruption = false;
        self.cluster.machine(node).disk().heal();
        self.cluster.replace_data_dir(node);
        self.cluster.boot_to_recover(node);
    }

    fn any_node(&mut self) -> NodeId {
        let nodes = self.cluster.nodes();
        nodes[self.random.index(nodes.len())]
    }

    pub(crate) fn crash_and_restart(&mut self, node: NodeId, crash: Crash, duration: Duration) {
        if !self.cluster.is_running(node) && crash == Crash::Process {
            return;
        }
        self.cluster.crash(node, crash);
        let cluster = self.cluster.clone();
        self.world.after(duration, move || {
            if !cluster.is_running(node) {
                cluster.boot(node);
            }
        });
    }

    fn partition(&mut self, duration: Duration) {
        let mut nodes = self.cluster.nodes();
        self.random.shuffle(&mut nodes);
        let at = self.random.index(nodes.len());
        self.cluster.partition(&nodes[..at], &nodes[at..]);
        self.heal_network_after(duration);
    }

    fn set_random_link(&mut self, state: LinkState, duration: Duration) {
        let (from, to) = (self.any_node(), self.any_node());
        if from != to {
            self.cluster.set_link(from, to, state);
        }
        self.heal_network_after(duration);
    }

    pub(crate) fn heal_network_after(&mut self, duration: Duration) {
        self.network_heals_at = self.network_heals_at.max(self.world.time() + duration);
        let cluster = self.cluster.clone();
        self.world.after(duration, move || cluster.heal_network());
    }

    fn pause_node(&self, node: NodeId, duration: Duration) {
        let Some(process) = self.world.process_of(node) else { return };
        self.world.pause(node);
        let world = self.world.clone();
        self.world.after(duration, move || {
            if world.is_alive(process) {
                world.resume(node);
            }
        });
    }

    pub(crate) fn stall_core(&self, node: NodeId, duration: Duration) {
        let machine = self.cluster.machine(node).clone();
        machine.stall_core(CoreId(duration.subsec_millis() / 2 % self.cluster.config().cores));
        self.world.after(duration, move || machine.resume_cores());
    }

    pub(crate) fn stall_disk(&self, node: NodeId, duration: Duration) {
        let disk = self.cluster.machine(node).disk().clone();
        disk.stall(Stall::Writes);
        self.world.after(duration, move || disk.stall(Stall::Nothing));
    }

    /// Limits a disk to its used bytes plus less than 256 KiB, and removes the limit after `duration`.
    pub(crate) fn fill_disk(&mut self, node: NodeId, duration: Duration) {
        const LEFT_BYTES_MAX: u64 = 256 << 10;
        let left = self.random.below(LEFT_BYTES_MAX) * self.random.below(2);
        let disk = self.cluster.machine(node).disk().clone();
        let (used, _) = disk.bytes_used_and_cached();
        disk.configure(|config| config.capacity_bytes = used + left);
        self.world.after(duration, move || disk.configure(|config| config.capacity_bytes = u64::MAX));
    }

    fn fail_disk(&mut self, node: NodeId, kind: Kind) {
        let after = self.random.below(20);
        self.cluster.machine(node).disk().fail(Fault::Once { kind, after });
    }
}
