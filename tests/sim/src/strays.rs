//! Stray nodes: those of an earlier cluster at the same addresses, which are started again by mistake.
//!
//! They run the product's code. A stray takes its old address from the node that has it now, or runs at
//! another one, from where it still contacts its peers. It meets only nodes that [know their
//! cluster](Cluster::knows_its_cluster).
//!
//! Checks, for both clusters: no node welcomes one of the other, adopts its catalog or its instance, or is
//! ended by it.

use std::time::Duration;

use distribkv_base::ids::{Instance, NodeId};
use distribkv_cluster::members::{Add, Change};

use crate::cluster::{Cluster, Presence, first_address};
use crate::disk::Crash;
use crate::executor::{World, WorldHandle, WorldTime};
use crate::marks::Mark;
use crate::random::Random;

/// The time between the end of a node and the start of a stray at its address.
const TAKEOVER_TIME: Duration = Duration::from_millis(20);
/// The pause between two checks of the earlier cluster's progress, and the most checks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const POLLS_MAX: u32 = 1000;

/// The history of the earlier cluster.
#[derive(Clone, Copy, Debug, Default)]
pub struct Past {
    /// Whether it had another name, and so another cluster id.
    pub has_other_name: bool,
    /// Whether its last founder was wiped and recovered. This needs three founders.
    pub has_recovered: bool,
    /// Whether a member was added.
    pub is_activated: bool,
    /// Whether it runs the last version without instances.
    pub lacks_instance: bool,
}

/// The earlier cluster.
pub struct Strays {
    world: WorldHandle,
    current: Cluster,
    earlier: Cluster,
    /// The instance of its catalog; 0 if it is not activated.
    instance: u64,
    /// The instance of its nodes.
    stored_instance: Option<Instance>,
    random: Random,
    /// The nodes of the current cluster that were killed for their addresses.
    displaced: Vec<NodeId>,
    /// The end of the running visit.
    leaves_at: Option<WorldTime>,
}

/// The address of a stray that does not take its old one.
#[must_use]
pub fn stray_address(node: NodeId) -> String {
    format!("stray-{node}:1")
}

impl Strays {
    /// Runs the earlier cluster through its past, and stops it. No node of `current` may run yet.
    #[must_use]
    pub fn found(world: &World, current: &Cluster, past: Past) -> Self {
        let earlier = current.twin(past.has_other_name.then_some("other"));
        let founders = current.config().nodes;
        if past.lacks_instance {
            earlier.machines().into_iter().for_each(|node| earlier.install_version_without_instance(node));
        }
        let is_identified = |node| past.lacks_instance || earlier.instance_of(node).is_some();
        let is_ready = |node| {
            is_identified(node)
                && earlier.knows_its_cluster(node)
                && earlier.is_whole(node)
                && earlier.is_healthy(node)
        };
        let settle = || wait(world, || earlier.nodes().into_iter().all(is_ready));
        earlier.nodes().into_iter().for_each(|node| earlier.boot(node));
        settle();
        if past.has_recovered && founders >= 3 {
            earlier.crash(NodeId(founders), Crash::Process);
            earlier.replace_data_dir(NodeId(founders));
            earlier.boot_to_recover(NodeId(founders));
            settle();
        }
        if past.is_activated {
            add_member(world, &earlier, NodeId(founders + 1));
            settle();
        }
        let instance = earlier.catalog().expect("the nodes run").instance;
        let stored_instance = earlier.instance_of(NodeId(1));
        earlier.nodes().into_iter().for_each(|node| earlier.crash(node, Crash::Process));
        earlier.expect_mistakes();
        current.expect_mistakes();
        let (random, current) = (world.random(0x7374_7261_7973_0000), current.clone());
        Self {
            world: world.handle(),
            current,
            earlier,
            instance,
            stored_instance,
            random,
            displaced: Vec::new(),
            leaves_at: None,
        }
    }

    #[must_use]
    pub fn cluster(&self) -> &Cluster {
        &self.earlier
    }

    /// Starts a stray at its [other address](stray_address).
    pub fn start_elsewhere(&self, node: NodeId) {
        self.earlier.restart_at(node, stray_address(node));
    }

    /// Starts a stray at its old address, and kills the node that runs there.
    pub fn start_in_place(&mut self, node: NodeId) {
        if self.current.is_running(node) && self.current.address(node) == first_address(node) {
            self.current.crash(node, Crash::Process);
            self.displaced.push(node);
            self.current.marks().set(Mark::StrayDisplacesNode);
        }
        let earlier = self.earlier.clone();
        self.world.after(TAKEOVER_TIME, move || earlier.restart_at(node, first_address(node)));
    }

    /// Stops all strays, and starts the displaced nodes.
    pub fn leave(&mut self) {
        self.leaves_at = None;
        self.earlier.nodes().into_iter().for_each(|node| self.earlier.crash(node, Crash::Process));
        for node in self.displaced.drain(..) {
            if !self.current.is_running(node) && self.current.presence(node) == Presence::Member {
                self.current.boot(node);
            }
        }
    }

    /// Ends a visit when it is due, or begins one about every 300th call.
    pub fn step(&mut self, may_begin: bool) {
        match self.leaves_at {
            Some(at) if at <= self.world.time() => self.leave(),
            None if may_begin && self.random.index(300) == 0 => self.visit(),
            _ => {}
        }
    }

    fn visit(&mut self) {
        self.leaves_at = Some(self.world.time() + Duration::from_millis(self.random.between(100, 700)));
        let takes_addresses = self.random.index(2) == 0;
        self.world.record("strays", &[takes_addresses.into()]);
        for node in self.earlier.nodes() {
            match self.random.index(3) {
                0 => {}
                _ if takes_addresses => self.start_in_place(node),
                _ => self.start_elsewhere(node),
            }
        }
    }

    /// Checks the catalogs of both clusters, and the invariants of the earlier one.
    ///
    /// # Errors
    /// The first violation.
    pub fn check(&self) -> Result<(), String> {
        for node in self.current.machines() {
            if self.stored_instance.is_some() && self.current.instance_of(node) == self.stored_instance {
                return Err(format!("node {node} has taken the instance of the strays"));
            }
            if self
                .current
                .catalog_of(node)
                .is_some_and(|it| it.is_activated() && it.instance == self.instance)
            {
                return Err(format!("node {node} has adopted the catalog of the strays"));
            }
        }
        for node in self.earlier.nodes() {
            if self.earlier.catalog_of(node).is_some_and(|it| it.instance != self.instance) {
                return Err(format!("stray {node} has adopted the catalog of the cluster"));
            }
        }
        self.earlier.check_invariants().map_err(|violation| format!("among the strays: {violation}"))
    }
}

/// Adds a learner, and waits until every node has a catalog with all directories.
fn add_member(world: &World, cluster: &Cluster, node: NodeId) {
    let add = Change::Add(Add { peer_urls: vec![first_address(node)], is_learner: true, ..Add::default() });
    wait(world, || {
        // A repeated request is refused.
        drop(cluster.change_members(NodeId(1).into(), Some(add.clone()), Duration::from_secs(1)));
        cluster.catalog().is_some_and(|catalog| catalog.member(node).is_some())
    });
    cluster.set_presence(node, Presence::Member);
    cluster.boot(node);
    let is_complete =
        |of| cluster.catalog_of(of).is_some_and(|all| all.listed().all(|it| it.binding.is_some()));
    wait(world, || cluster.nodes().into_iter().all(is_complete));
}

fn wait(world: &World, holds: impl Fn() -> bool) {
    for _ in 0..POLLS_MAX {
        if holds() {
            return;
        }
        world.run_for(POLL_INTERVAL);
    }
    panic!("the earlier cluster makes no progress");
}
