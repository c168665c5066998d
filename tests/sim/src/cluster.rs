//! A simulated cluster: machines, the processes of its nodes, and the network between them.
//!
//! A node runs the product's code from the start of its cores to their end:
//! [`NodeCore`]. Two parts are simulated: the links, which carry parcels as
//! packets that are lost, delayed, duplicated and reordered; and the edge, replaced by calls that run as
//! tasks of the node's process, so that a crash ends them too.
//!
//! Invariants:
//! - Everything that a node runs is a task of its current `Process`, so that a crash ends all of it at
//!   once.
//! - Nodes exchange state only through packets.

mod backups;
mod earlier_version;
mod finalizing;
pub mod heads;
mod instances;
mod keyspaces;
mod links;
mod members;
mod placement;
mod pressure;
mod site;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use distribkv::host::exit::Exit;
use distribkv::host::link::LinkStatus;
use distribkv::host::mesh::mesh;
use distribkv::host::node::NodeCore;
use distribkv::host::open::{NodeConfig, open_identity};
use distribkv::host::store::{NodeFacts, NodeStore};
use distribkv_base::ids::{ClusterId, CoreId, Instance, NodeId, ShardId};
use distribkv_base::planted::Planted;
use distribkv_cluster::admission::Rejection;
use distribkv_cluster::config::{Cluster as ClusterSettings, Node as NodeSettings, Settings};
use distribkv_cluster::members::MemberState;
use distribkv_env::Env;
use distribkv_env::metrics::{Metric, Readings};
use distribkv_env::signal::{AnswerReceiver, answer};
use distribkv_log::RecoveredAt;
use distribkv_shard::route::call::{Answered, Failure, FailureKind, Request};
use distribkv_shard::{BackupFacts, CoreStatus, Role, Runner, ShardLeader, TableFailure};

use crate::cluster::finalizing::Finalizing;
use crate::corruption::SilentLoss;
use crate::disk::{Crash, DiskConfig};
use crate::env::{Machine, SimEnv};
use crate::executor::{World, WorldHandle};
use crate::marks::{Mark, Marks};
use crate::network::{Network, NetworkConfig};
use crate::observer::{InvariantViolation, Observer};
pub(crate) use backups::InMemory;
pub use backups::RunningBackup;
pub use keyspaces::AdminStep;
use links::{CoreLinks, OpenLinks};
pub use members::Presence;
pub use placement::Order;
use site::Site;
pub use site::first_address;

/// The settings of a cluster.
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    /// Number of nodes: 1 to 7.
    pub nodes: u32,
    /// Cores per node.
    pub cores: u32,
    /// Number of shards.
    pub shards: u32,
    /// The disk of each node.
    pub disk: DiskConfig,
    pub network: NetworkConfig,
    /// The election timeout.
    pub election: Duration,
    /// Whether leaders answer reads under a lease.
    pub lease_reads: bool,
    /// Size of a log segment, in bytes.
    pub segment_bytes: u64,
    /// How long a log batch waits for more records, in microseconds.
    pub batch_delay_us: u64,
    /// Bytes of changes to a shard after which a table is written.
    pub snapshot_bytes_max: u64,
    /// Entries that a log keeps below the index of its shard's table.
    pub snapshot_keep_entries: u64,
    /// Size of a core's block cache, in bytes.
    pub block_cache_bytes: u64,
    /// The memory of a node. 0: that of the host, which the simulated data never reach.
    pub memory_bytes: u64,
    /// Cores of a node that may write tables at the same time.
    pub snapshots_at_once_max: u64,
    /// Cores of a node that may fetch tables at the same time.
    pub fetches_at_once_max: u64,
    /// Bytes that a core's scrub reads per second.
    pub scrub_bytes_per_s: u64,
    /// Seconds between two rounds of the scrub.
    pub scrub_interval_s: u64,
    /// The planted bug.
    pub planted: Planted,
}

/// The core that receives a client's request.
#[derive(Clone, Copy, Debug)]
pub struct EdgeCore {
    pub node: NodeId,
    /// Its number, modulo the number of cores.
    pub core: usize,
}

impl From<NodeId> for EdgeCore {
    fn from(node: NodeId) -> Self {
        Self { node, core: 0 }
    }
}

/// Whether and why a node's process exited.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    /// It is running, has not been started, or was crashed.
    None,
    /// It exited by itself.
    Exit {
        /// The exit code.
        code: i32,
        /// The error message.
        text: String,
    },
}

struct Node {
    machine: Machine,
    address: RefCell<String>,
    zone: RefCell<String>,
    cores: RefCell<Vec<NodeCore<SimEnv>>>,
    ending: RefCell<Ending>,
    /// How many disks the node has had, and the number of the current one.
    disks: Cell<u64>,
    disk: Cell<u64>,
    /// Whether corruption was injected into its files.
    expects_damage: Cell<bool>,
    /// Whether its data directory is an old copy that every peer must refuse.
    has_old_copy: Cell<bool>,
    links: RefCell<OpenLinks>,
    /// Overrides a setting that must be equal on all nodes.
    heartbeat_ms: Cell<Option<u64>>,
    join_bytes_per_s: Cell<u64>,
    /// Whether its next start reports that its data directory was lost.
    is_directory_lost: Cell<bool>,
    /// Whether it imitates the version without the additional groups.
    is_earlier_version: Cell<bool>,
    /// Whether it imitates a version without instances.
    lacks_instance: Cell<bool>,
    /// Whether its disk may have lost data without a trace.
    silent_loss: Cell<SilentLoss>,
    presence: Cell<Presence>,
    /// The messages of its last start.
    notes: RefCell<Vec<String>>,
    /// The configuration of its last start.
    config: RefCell<Option<Arc<NodeConfig>>>,
}

/// The exit code of a node that the simulator stops because its disk may have lost data without a trace.
pub const EXIT_UNTRUSTED_DISK: i32 = 90;

/// A handle to a cluster. Cloning is cheap.
#[derive(Clone)]
pub struct Cluster {
    inner: Rc<Inner>,
}

struct Inner {
    world: WorldHandle,
    config: ClusterConfig,
    site: Site,
    expects_mistakes: Cell<bool>,
    expects_archivers: Cell<bool>,
    /// The bits of the disks whose new directories get the layout of earlier versions.
    earlier_layouts: Cell<u64>,
    finalizing: Cell<Finalizing>,
    head_room: Cell<heads::HeadRoom>,
    varies_pressure: Cell<bool>,
    short_slice: Cell<Option<Duration>>,
    nodes: BTreeMap<NodeId, Node>,
    observer: RefCell<Observer>,
    marks: Marks,
    /// The first instance that a node was seen with.
    instance: OnceCell<Instance>,
    /// The rows that an [`Order::Move`] has tried to write, by their revisions.
    forced: RefCell<Vec<(ShardId, u64)>>,
    is_dropped: RefCell<Option<links::ParcelFilter>>,
}

impl Cluster {
    /// Creates a cluster with empty disks. No node runs yet.
    #[must_use]
    pub fn new(world: &World, config: ClusterConfig) -> Self {
        Self::with_spares(world, config, 0)
    }

    /// Like [`Self::new`], with machines for the nodes that join later. Only then do nodes change members.
    #[must_use]
    pub fn with_spares(world: &World, config: ClusterConfig, spares: u32) -> Self {
        Self::at_site(world, Site::new(Network::new(world, config.network)), config, spares)
    }

    fn at_site(world: &WorldHandle, site: Site, config: ClusterConfig, spares: u32) -> Self {
        let nodes = (1..=config.nodes + spares).map(NodeId).map(|id| {
            site.listen(first_address(id), id);
            let machine = Machine::new(world, site.host(id), config.disk.clone());
            machine.disk().prepare_dir(&data_root());
            let node = Node {
                machine,
                address: RefCell::new(first_address(id)),
                zone: RefCell::default(),
                cores: RefCell::default(),
                ending: RefCell::new(Ending::None),
                disks: Cell::new(1),
                disk: Cell::new(0),
                expects_damage: Cell::new(false),
                has_old_copy: Cell::new(false),
                links: RefCell::default(),
                heartbeat_ms: Cell::new(None),
                join_bytes_per_s: NodeSettings::default().join_bytes_per_s.into(),
                is_directory_lost: Cell::new(false),
                is_earlier_version: Cell::new(false),
                lacks_instance: Cell::new(false),
                silent_loss: Cell::default(),
                presence: Cell::new(if id.0 <= config.nodes { Presence::Member } else { Presence::Spare }),
                notes: RefCell::default(),
                config: RefCell::default(),
            };
            (id, node)
        });
        let nodes = nodes.collect();
        let marks = Marks::default();
        let observer = RefCell::new(Observer::new(spares > 0, marks.clone()));
        Self {
            inner: Rc::new(Inner {
                world: world.clone(),
                config,
                site,
                expects_mistakes: Cell::new(false),
                expects_archivers: Cell::new(false),
                earlier_layouts: Cell::new(0),
                finalizing: Cell::default(),
                head_room: Cell::default(),
                varies_pressure: Cell::new(false),
                short_slice: Cell::default(),
                nodes,
                observer,
                marks,
                instance: OnceCell::new(),
                forced: RefCell::default(),
                is_dropped: RefCell::default(),
            }),
        }
    }

    /// The members that have a machine, sorted by id.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeId> {
        let is_member = |node: &NodeId| matches!(self.presence(*node), Presence::Member | Presence::Dead);
        self.machines().into_iter().filter(is_member).collect()
    }

    /// All nodes that ever may run, sorted by id.
    #[must_use]
    pub fn machines(&self) -> Vec<NodeId> {
        self.inner.nodes.keys().copied().collect()
    }

    /// The settings.
    #[must_use]
    pub fn config(&self) -> &ClusterConfig {
        &self.inner.config
    }

    /// The situations that it has reached.
    #[must_use]
    pub fn marks(&self) -> &Marks {
        &self.inner.marks
    }

    /// The machine of a node, for disk faults.
    #[must_use]
    pub fn machine(&self, node: NodeId) -> &Machine {
        &self.node(node).machine
    }

    /// Replaces the disk of a node by an empty one. Panics if the node is running.
    pub fn replace_data_dir(&self, node: NodeId) {
        let newest = self.node(node).disks.get();
        self.put_back_data_dir(node, newest);
        self.node(node).disks.set(newest + 1);
        self.node(node).silent_loss.set(SilentLoss::None);
        self.machine(node).disk().prepare_dir(&self.data_dir(node));
    }

    /// Gives a node one of its earlier disks back. Disks are numbered from 0. Panics if the node is running.
    pub fn put_back_data_dir(&self, node: NodeId, number: u64) {
        assert!(!self.is_running(node), "node {node} is running: its disk cannot be replaced");
        self.node(node).disk.set(number);
        self.node(node).has_old_copy.set(false);
    }

    /// Declares that every peer must refuse the node's data directory as an old copy.
    pub fn expect_refusal_of_old_copy(&self, node: NodeId) {
        self.node(node).has_old_copy.set(true);
    }

    /// Whether the node's current data directory was declared an old copy.
    #[must_use]
    pub fn has_old_copy(&self, node: NodeId) -> bool {
        self.node(node).has_old_copy.get()
    }

    /// Overrides `heartbeat_ms`, which must be equal on all nodes, from the node's next start on. `None`
    /// removes the override.
    pub fn set_heartbeat_ms(&self, node: NodeId, heartbeat_ms: Option<u64>) {
        self.node(node).heartbeat_ms.set(heartbeat_ms);
    }

    /// The data directory of a node, followed by those of its lanes.
    #[must_use]
    pub fn data_dirs(&self, node: NodeId) -> Vec<PathBuf> {
        let dir = self.data_dir(node);
        let lanes = (0..self.inner.config.cores).map(|lane| dir.join(format!("lane-{lane}")));
        std::iter::once(dir.clone()).chain(lanes).collect()
    }

    /// Records that the disk of a node may have lost data without a trace. This holds until the disk is
    /// replaced.
    pub fn assume_silent_loss(&self, node: NodeId, loss: SilentLoss) {
        self.expect_damage(node);
        let before = self.node(node).silent_loss.get();
        self.node(node).silent_loss.set(before.max(loss));
    }

    /// Declares that damage in this node's files was injected, so that the observer accepts it.
    pub fn expect_damage(&self, node: NodeId) {
        self.node(node).expects_damage.set(true);
    }

    /// Corrupts the in-memory state of every replica of a running node.
    #[cfg(debug_assertions)]
    pub fn corrupt_memory(&self, node: NodeId) {
        for NodeCore { runner, .. } in self.node(node).cores.borrow().iter() {
            for replica in runner.report().replicas {
                runner.corrupt(replica.shard);
            }
        }
    }

    /// Starts a stopped node with the recovery flag, which declares its data directory lost.
    pub fn boot_to_recover(&self, node: NodeId) {
        self.node(node).is_directory_lost.set(true);
        self.boot(node);
    }

    /// Starts a stopped node, unless its machine is destroyed or a node of another cluster has its address.
    pub fn boot(&self, node: NodeId) {
        if matches!(self.presence(node), Presence::Dead | Presence::Gone) {
            return;
        }
        assert!(!self.is_running(node), "node {node} is already running");
        if self.is_in_use(&self.address(node)) {
            return;
        }
        self.inner.site.listen(self.address(node), node);
        let entry = self.node(node);
        *entry.ending.borrow_mut() = Ending::None;
        entry.links.take();
        entry.notes.take();
        let process = entry.machine.boot();
        let (cluster, env) = (self.clone(), entry.machine.env(CoreId(0)));
        self.inner.world.spawn(process, async move { cluster.run_node(node, env).await });
    }

    /// Sets the slices of the cores that start from now on. The default is so long that no keyspace waits.
    pub fn set_short_slice(&self, slice: Duration) {
        self.inner.short_slice.set(Some(slice));
    }

    /// The sum of a metric over the cores of a node.
    #[must_use]
    pub fn metric(&self, node: NodeId, metric: Metric) -> u64 {
        let mut readings = Readings::default();
        for core in self.node(node).cores.borrow().iter() {
            core.runner.measure(&mut readings);
        }
        readings.total(metric).unwrap_or(0)
    }

    /// Kills a node's process, or cuts its power.
    pub fn crash(&self, node: NodeId, crash: Crash) {
        let reports = self.reports();
        let mut observer = self.observer();
        observer.record_durable(&reports);
        observer.process_ended(node);
        self.inner.site.network.detach(self.inner.site.host(node));
        self.close_links_to(node);
        self.node(node).cores.borrow_mut().clear();
        self.node(node).machine.crash(crash);
    }

    /// Reports closed links to the other nodes, each after a delay of its own.
    fn close_links_to(&self, down: NodeId) {
        for (at, node) in (1u64..).zip(self.machines()) {
            let cluster = self.clone();
            self.inner.world.after(Duration::from_micros(700 * at), move || {
                cluster.node(node).links.borrow_mut().close_ended(down, &cluster.inner.world);
                let cores = cluster.node(node).cores.borrow().clone();
                for core in cores.iter().filter(|_| node != down) {
                    core.runner.link_down(down);
                    core.mesh.report_link(down, LinkStatus::Down("closed".into()));
                }
            });
        }
    }

    /// Whether a node's process runs.
    #[must_use]
    pub fn is_running(&self, node: NodeId) -> bool {
        self.process_of(node).is_some()
    }

    /// Whether a node runs and enough other nodes have admitted it.
    #[must_use]
    pub fn may_vote(&self, node: NodeId) -> bool {
        let cores = self.node(node).cores.borrow();
        self.is_up(node) && !self.has_old_copy(node) && cores.iter().all(|core| core.mesh.is_entitled())
    }

    /// Whether a node is admitted, none of its replicas is recovering, and its lanes have no pending writes.
    #[must_use]
    pub fn is_whole(&self, node: NodeId) -> bool {
        let cores = self.node(node).cores.borrow();
        let Some(catalog) = self.catalog_of(node) else { return false };
        let may_learn = |group| match catalog.placement() {
            Some(_) => !catalog.row(group).wants(node),
            None => catalog.member(node).is_none_or(|it| it.state != MemberState::Voter),
        };
        let is_whole = |core: CoreStatus| {
            core.replicas
                .iter()
                .all(|it| it.role != Role::Recovering && (!it.is_learner || may_learn(it.shard)))
                && core.lanes.iter().all(|lane| lane.oldest_pending.is_zero())
        };
        self.may_vote(node) && cores.iter().all(|core| is_whole(core.runner.report()))
    }

    /// Whether a node has finished its start: its cores run.
    #[must_use]
    pub fn is_up(&self, node: NodeId) -> bool {
        self.is_running(node) && !self.node(node).cores.borrow().is_empty()
    }

    /// How the last process of a node exited.
    #[must_use]
    pub fn ending(&self, node: NodeId) -> Ending {
        self.node(node).ending.borrow().clone()
    }

    /// Cuts every link between two sets of nodes, in both directions.
    pub fn partition(&self, one: &[NodeId], other: &[NodeId]) {
        self.inner.site.network.partition(one, other);
    }

    /// Sets the state of the link from one node to another.
    pub fn set_link(&self, from: NodeId, to: NodeId, state: crate::network::LinkState) {
        self.inner.site.network.set_state(from, to, state);
    }

    /// Opens every link.
    pub fn heal_network(&self) {
        self.inner.site.network.heal();
    }

    /// From now on, an open link loses no packet, like a real one.
    pub fn end_losses(&self) {
        self.inner.site.network.configure(|config| config.link.loss = crate::random::Chance::NEVER);
    }

    /// The leader of each shard as a node knows it.
    #[must_use]
    pub fn directory(&self, node: NodeId) -> Vec<(ShardId, ShardLeader)> {
        let cores = self.node(node).cores.borrow();
        cores.first().map(|core| core.runner.directory()).unwrap_or_default()
    }

    /// The status of every core of every running node.
    #[must_use]
    pub fn reports(&self) -> Vec<(NodeId, CoreStatus)> {
        let mut reports = Vec::new();
        for (id, node) in &self.inner.nodes {
            reports.extend(node.cores.borrow().iter().map(|core| (*id, core.runner.report())));
        }
        reports
    }

    /// Checks the invariants across nodes.
    ///
    /// # Errors
    /// The first invariant that does not hold.
    pub fn check_invariants(&self) -> Result<(), InvariantViolation> {
        self.check_reports(&self.reports())
    }

    pub(crate) fn check_reports(&self, reports: &[(NodeId, CoreStatus)]) -> Result<(), InvariantViolation> {
        let is_placed = self.newest_catalog().is_some_and(|it| it.placement().is_some());
        for (node, core) in reports {
            if is_placed && let Some((runner, ..)) = self.runner_at(*node, core.stages.core.0 as usize) {
                self.inner.observer.borrow_mut().follow_arrivals(*node, core, &runner.members());
            }
        }
        self.observer().check(reports)?;
        self.check_instances()
    }

    /// Makes a backup of all shards through a node, as its edge does. Returns the bytes of the backup.
    #[must_use]
    pub fn backup(&self, at: EdgeCore) -> AnswerReceiver<Result<Vec<u8>, TableFailure>> {
        let (sender, receiver) = answer();
        let Some((runner, _, process)) = self.runner_at(at.node, at.core) else { return receiver };
        self.inner.world.spawn(process, async move {
            let mut backup = runner.backup(BackupFacts { cluster: ClusterId(1), made_ms: 1 });
            let mut file = Vec::new();
            loop {
                match backup.next().await {
                    Ok(Some(piece)) => file.extend_from_slice(&piece),
                    Ok(None) => return sender.send(Ok(file)),
                    Err(failure) => return sender.send(Err(failure)),
                }
            }
        });
        receiver
    }

    /// Makes a call at a node, as its edge does. The result is `None` if the node stops before it answers.
    #[must_use]
    pub fn call(
        &self,
        at: EdgeCore,
        shard: ShardId,
        request: Request,
        timeout: Duration,
    ) -> AnswerReceiver<Result<Answered, Failure>> {
        let (sender, receiver) = answer();
        let Some((runner, env, process)) = self.runner_at(at.node, at.core) else { return receiver };
        let marks = self.marks().clone();
        self.inner.world.spawn(process, async move {
            let deadline = env.now() + timeout;
            sender.send(marked(runner.call(shard, request, deadline).await, &marks));
        });
        receiver
    }

    /// Opens an ordered stream at a node and submits all requests on it without waiting.
    #[must_use]
    pub fn pipeline(
        &self,
        at: EdgeCore,
        requests: Vec<(ShardId, Request)>,
        timeout: Duration,
    ) -> Vec<AnswerReceiver<Result<Answered, Failure>>> {
        let (senders, receivers): (Vec<_>, Vec<_>) = requests.iter().map(|_| answer()).unzip();
        let Some((runner, env, process)) = self.runner_at(at.node, at.core) else { return receivers };
        self.inner.world.spawn(process, async move {
            let pipeline = runner.pipeline();
            let deadline = env.now() + timeout;
            for (number, (shard, request)) in (0..).zip(requests) {
                pipeline.submit(number, shard, request, deadline);
            }
            let mut senders: BTreeMap<u64, _> = (0..).zip(senders).collect();
            while !senders.is_empty() {
                let (number, outcome) = poll_fn(|context| pipeline.poll_answer(context)).await;
                senders.remove(&number).expect("every request is answered once").send(outcome);
            }
        });
        receivers
    }

    /// The store that the edge of a core uses, if its node is up.
    #[must_use]
    pub fn store(&self, at: EdgeCore) -> Option<(SimEnv, NodeStore<SimEnv>)> {
        let (runner, env, _) = self.runner_at(at.node, at.core)?;
        let facts = NodeFacts {
            cluster: ClusterId(1),
            node: at.node,
            shards: self.inner.config.shards,
            profile: String::new(),
            addresses: self.settings(at.node).cluster.peers,
            started_at: env.now(),
        };
        Some((env.clone(), NodeStore::new(env, runner, facts)))
    }

    /// The runner of a core, unless its node is down.
    #[must_use]
    pub fn runner_at(
        &self,
        node: NodeId,
        core: usize,
    ) -> Option<(Runner<SimEnv>, SimEnv, crate::executor::Process)> {
        let cores = self.node(node).cores.borrow();
        let at = core % cores.len().max(1);
        let runner = cores.get(at)?.runner.clone();
        let process = self.process_of(node)?;
        let core = CoreId(u32::try_from(at).expect("the core count fits 32 bits"));
        Some((runner, self.node(node).machine.env(core), process))
    }

    fn node(&self, node: NodeId) -> &Node {
        self.inner.nodes.get(&node).expect("a node of this cluster")
    }

    /// The data directory of a node.
    #[must_use]
    pub fn data_dir(&self, node: NodeId) -> PathBuf {
        data_root().join(format!("dir-{}", self.node(node).disk.get()))
    }

    #[must_use]
    pub fn settings(&self, node: NodeId) -> Settings {
        let config = &self.inner.config;
        let election_ms = u64::try_from(config.election.as_millis()).expect("a short time");
        Settings {
            cluster: ClusterSettings {
                name: self.inner.site.cluster_name.clone(),
                peers: (1..=config.nodes).map(NodeId).map(first_address).collect(),
                shards: config.shards,
                election_timeout_ms: election_ms,
                heartbeat_ms: self.node(node).heartbeat_ms.get().unwrap_or(election_ms / 10),
                lease_reads: config.lease_reads,
            },
            node: NodeSettings {
                id: node.0,
                zone: self.zone(node),
                data_dir: Some(self.data_dir(node)),
                segment_bytes: config.segment_bytes,
                batch_bytes_max: 32 << 10,
                batch_delay_us: config.batch_delay_us,
                snapshot_bytes_max: config.snapshot_bytes_max,
                snapshot_bytes_min: (config.snapshot_bytes_max / 8).max(64 << 10),
                snapshot_interval_s: 1,
                snapshot_keep_entries: config.snapshot_keep_entries,
                log_segments_max: 3,
                join_bytes_per_s: self.node(node).join_bytes_per_s.get(),
                memory_bytes: config.memory_bytes,
                block_cache_bytes: config.block_cache_bytes,
                snapshots_at_once_max: config.snapshots_at_once_max,
                fetches_at_once_max: config.fetches_at_once_max,
                scrub_bytes_per_s: config.scrub_bytes_per_s,
                scrub_interval_s: config.scrub_interval_s,
                ..NodeSettings::default()
            },
        }
    }

    /// Stops a running node in order, as a signal does: it hands its leaderships over, and then exits with
    /// code 0.
    pub fn stop(&self, node: NodeId) {
        let core = self.node(node).cores.borrow().first().cloned().expect("the node is up");
        let process = self.process_of(node).expect("the node is running");
        self.inner.world.spawn(process, async move { core.stop().await });
    }

    /// Runs a node's process from its start to its exit.
    async fn run_node(self, node: NodeId, env: SimEnv) {
        match self.start_node(node, env).await {
            Err(exit) => self.fail(node, &exit),
            Ok(Err(untrusted)) => self.exit(node, EXIT_UNTRUSTED_DISK, &untrusted),
            Ok(Ok(())) => {}
        }
    }

    /// Starts the cores of a node. Fails with a reason if its disk may have lost acknowledged data
    /// without a trace.
    async fn start_node(&self, node: NodeId, env: SimEnv) -> Result<Result<(), &'static str>, Exit> {
        let mut config = self.plan_start(node, &env).await?;
        config.planted = self.inner.config.planted;
        config.asks_for_instance = !self.lacks_instance(node);
        config.can_finalize = self.inner.finalizing.get() != Finalizing::Never;
        config.finalizes_new_cluster = self.inner.finalizing.get() == Finalizing::AtFounding;
        self.limit_heads(&env, &config.budget);
        self.start_pressure(&env, &config.budget);
        let config = Arc::new(config);
        self.node(node).config.replace(Some(Arc::clone(&config)));
        let (store, identity) = open_identity(&env, &config).await?;
        let cluster = self.clone();
        let mut first = Some((store, move |exit: Exit| cluster.fail(node, &exit)));
        let (mut cores, mut is_torn) = (Vec::new(), false);
        for ends in mesh(config.cores) {
            let env = self.machine(node).env(ends.core());
            let (core, report) = NodeCore::start(&env, &config, ends, identity.clone(), first.take()).await?;
            self.check_damage(node, &report.damages);
            is_torn |= report.torn_tails > 0;
            self.marks().set_if(Mark::TornTail, report.torn_tails > 0);
            self.marks().set_if(Mark::LogDamaged, !report.damages.is_empty());
            self.node(node).notes.borrow_mut().extend(report.notes.iter().map(|note| format!("{note:?}")));
            cores.push((env, core));
        }
        match self.node(node).silent_loss.get() {
            SilentLoss::Possible => return Ok(Err("the disk may have lost acknowledged data")),
            SilentLoss::IfTorn if is_torn => return Ok(Err("the last batch of a lane was corrupted")),
            SilentLoss::None | SilentLoss::IfTorn => {}
        }
        *self.node(node).cores.borrow_mut() = cores.iter().map(|(_, core)| core.clone()).collect();
        cores.iter().for_each(|(env, core)| self.spawn_core(node, core, env));
        Ok(Ok(()))
    }

    /// Reports damage in the log to the observer, unless corruption was injected.
    fn check_damage(&self, node: NodeId, damages: &[String]) {
        if let Some(first) = damages.first().filter(|_| !self.node(node).expects_damage.get()) {
            self.inner.observer.borrow_mut().report_damage(node, first.clone());
        }
    }

    fn report(&self, violation: InvariantViolation) {
        self.inner.observer.borrow_mut().report(violation);
    }

    fn fail(&self, node: NodeId, exit: &Exit) {
        self.check_exit(node, exit);
        self.mark_exit(node, exit);
        self.exit(node, exit.code(), exit);
    }

    fn mark_exit(&self, node: NodeId, exit: &Exit) {
        self.marks().set_if(Mark::LogWriteFailed, matches!(exit, Exit::LogWrite(_)));
        if let Exit::Refused { refused, .. } = exit {
            let lacks_witnesses =
                matches!(refused.rejection, Rejection::NoWitness { ours: RecoveredAt::NEVER, .. });
            self.marks().set_if(Mark::FounderWithoutWitnesses, lacks_witnesses);
            self.marks().set_if(Mark::OldCopyRefused, self.has_old_copy(node));
        }
    }

    fn exit(&self, node: NodeId, code: i32, message: &impl ToString) {
        *self.node(node).ending.borrow_mut() = Ending::Exit { code, text: message.to_string() };
        self.inner.world.record("exit", &[u64::from(node.0), u64::from(code.unsigned_abs())]);
        self.crash(node, Crash::Process);
    }

    /// Spawns the tasks of one core: its runner, its drain and its links.
    fn spawn_core(&self, node: NodeId, core: &NodeCore<SimEnv>, env: &SimEnv) {
        if let Some(slice) = self.inner.short_slice.get() {
            core.runner.set_short_slice(slice);
        }
        let (cluster, running) = (self.clone(), core.clone());
        env.spawn(async move {
            match running.run().await {
                Err(exit) => cluster.fail(node, &exit),
                Ok(()) => cluster.core_stopped(node, running.core),
            }
        });
        let draining = core.clone();
        env.spawn(async move { draining.drain(async |_| {}).await });
        CoreLinks::spawn(self, core, env);
        self.spawn_controller(core);
    }

    /// Ends the process when all its cores have stopped.
    fn core_stopped(&self, node: NodeId, core: CoreId) {
        self.node(node).cores.borrow_mut().retain(|running| running.core != core);
        if self.node(node).cores.borrow().is_empty() {
            self.exit(node, 0, &"stopped");
        }
    }
}

/// Returns the outcome of a call, after it has set the marks that this shows.
fn marked(outcome: Result<Answered, Failure>, marks: &Marks) -> Result<Answered, Failure> {
    if let Err(Failure { kind: FailureKind::DiskFull { .. } | FailureKind::QuorumDiskFull, .. }) = outcome {
        marks.set(Mark::WriteRefusedForSpace);
    }
    outcome
}

fn data_root() -> PathBuf {
    PathBuf::from("/data")
}
