//! One core of a node: starts it, connects it to the node's other cores, and stops it.
//!
//! ```text
//! core 0    open_identity ─┬─ NodeCore::start ── run ── drain ─┬─ lanes sealed: run returns
//! core 1..  ───────────────┴─ NodeCore::start ── run ── drain ─┘
//!                                  core 0: NodeCore::stop ─┘
//! ```
//!
//! Core 0 also runs the admission of the node: see [`distribkv_cluster::admission`]. A node votes only after
//! core 0 has told every core that it may.
//!
//! `kvserver` runs each core on an executor of its own, with links over TCP and an edge:
//! [`server`](crate::host::server). The simulator runs the same code, and carries the parcels as packets.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use distribkv_base::ids::CoreId;
use distribkv_cluster::admission::{Admission, AdmissionConfig, Hello, Standing};
use distribkv_cluster::members::Catalog;
use distribkv_cluster::place::system_group;
use distribkv_env::Env;
use distribkv_log::{Identity, IdentityStore};
use distribkv_shard::{ReplicaStatus, Runner};
use futures_lite::future::or;

use crate::host::exit::{Exit, REMOVED_IN_ETCD};
use crate::host::finalize::FinalizeTask;
use crate::host::instance::InstanceTask;
use crate::host::mesh::{AdmissionService, Mesh, MeshEnds};
use crate::host::open::{NodeConfig, open_core};
use crate::host::peers::Peers;
use crate::host::startup_report::StartupReport;

/// During a drain, the maximum time for transferring leaderships to other nodes.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// During a drain, the maximum time for clients to finish their streams.
const STREAMS_TIMEOUT: Duration = Duration::from_secs(5);
/// The time in which the clients of a removed node can still learn the other members from it.
const SERVE_AFTER_REMOVAL: Duration = Duration::from_secs(2);
/// How often a start checks whether replicas have caught up, and a drain whether they are drained.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// How often a long replay of the log reports its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The catalog is resent one election timeout later for each multiple of this number of keyspaces.
const KEYSPACES_PER_INTERVAL: u32 = 20;

/// One core of a running node. Cloning is cheap.
#[derive(Clone)]
pub struct NodeCore<E: Env> {
    env: E,
    /// The core's number.
    pub core: CoreId,
    /// The identity of the data directory at the start.
    pub identity: Identity,
    /// The replicas of the core.
    pub runner: Runner<E>,
    /// The connection to the other cores.
    pub mesh: Mesh<E>,
    /// Only on core 0.
    pub admission: Option<AdmissionService<E>>,
}

impl<E: Env> NodeCore<E> {
    /// Recovers the lanes of a core and connects it to the others. Its replicas do nothing before
    /// [`Self::run`].
    ///
    /// Core 0 passes the store of the node's identity, and a function that ends the process if admission
    /// fails.
    pub async fn start(
        env: &E,
        config: &Arc<NodeConfig>,
        ends: MeshEnds,
        identity: Identity,
        first: Option<(IdentityStore<E>, impl FnOnce(Exit) + 'static)>,
    ) -> Result<(Self, Rc<StartupReport>), Exit> {
        let core = ends.core();
        let (runner, report) = open_core(env, config, &identity, core).await?;
        report.log(core);
        let admission = first.map(|(store, on_failure)| run_admission(env, config, store, on_failure));
        let mesh = Mesh::connect(env.clone(), ends, runner.clone(), admission.clone());
        let started = Self { env: env.clone(), core, identity, runner, mesh, admission };
        let report = Rc::new(report);
        started.report_catch_up(Rc::clone(&report));
        started.grant_votes(Arc::clone(config));
        if core == CoreId(0) {
            env.spawn(started.clone().adopt_members(Arc::clone(config)));
        }
        if let Some(AdmissionService { admission, .. }) = started.admission.clone()
            && config.asks_for_instance
        {
            let system_group = system_group(started.identity.shards);
            let runner = started.runner.clone();
            let call_timeout = 2 * Duration::from_millis(config.settings.cluster.election_timeout_ms);
            if config.can_finalize {
                let (runner, admission) = (runner.clone(), admission.clone());
                env.spawn(FinalizeTask { env: env.clone(), runner, admission, system_group }.run());
            }
            env.spawn(
                InstanceTask {
                    env: env.clone(),
                    runner,
                    admission,
                    system_group,
                    call_timeout,
                    may_finalize: config.finalizes_new_cluster,
                    is_restored: started.identity.cluster != started.identity.origin,
                }
                .run(),
            );
        }
        Ok((started, report))
    }

    /// Reports to core 0 when the core's replicas have applied the entries that their logs held as committed
    /// at the start, and then when one of them is a mirror.
    fn report_catch_up(&self, report: Rc<StartupReport>) {
        let node = self.clone();
        self.env.spawn(async move {
            let began = node.env.now();
            let entries_behind = |replica: &ReplicaStatus| {
                let wanted = report.committed.get(&replica.shard).copied().unwrap_or_default();
                wanted.0.saturating_sub(replica.applied_index.0)
            };
            let (mut logged_at, mut logged_left) = (began, report.entries_to_replay);
            while let left @ 1.. = node.runner.report().replicas.iter().map(entries_behind).sum::<u64>() {
                if left != logged_left && node.env.now().since(logged_at) >= PROGRESS_INTERVAL {
                    tracing::info!(core = %node.core, entries_left = left, "replaying the log");
                    (logged_at, logged_left) = (node.env.now(), left);
                }
                node.env.sleep(CHECK_INTERVAL).await;
            }
            report.log_replayed(node.core, node.env.now().since(began));
            node.mesh.caught_up();
            node.runner.mirror_found().wait().await;
            node.mesh.mirror_found();
        });
    }

    /// Core 0: informs admission when all lanes are open, and all cores when admission lets the node vote.
    fn grant_votes(&self, config: Arc<NodeConfig>) {
        let Some(AdmissionService { admission, .. }) = &self.admission else { return };
        let (mesh, entitled) = (self.mesh.clone(), admission.entitled());
        self.env.spawn(async move {
            entitled.wait().await;
            mesh.entitle_all();
        });
        let (mesh, env, admission) = (self.mesh.clone(), self.env.clone(), admission.clone());
        self.env.spawn(async move {
            while mesh.cores_catching_up() > 0 {
                env.sleep(CHECK_INTERVAL).await;
            }
            config.lone.wait(&env).await;
            admission.lanes_are_open();
        });
    }

    /// Core 0: adopts newer catalogs, and stops the node when it is removed. Sends the catalog to the peers
    /// after each change and each election timeout, because parcels may be lost.
    async fn adopt_members(self, config: Arc<NodeConfig>) {
        let interval = Duration::from_millis(config.settings.cluster.election_timeout_ms);
        let Some(AdmissionService { admission, peers }) = &self.admission else { return };
        loop {
            let before = self.runner.members();
            peers.borrow_mut().follow(&before);
            let due = async {
                match before.is_activated() {
                    true => {
                        self.env
                            .sleep(
                                interval
                                    * (1 + before.keyspaces().all().len() as u32 / KEYSPACES_PER_INTERVAL),
                            )
                            .await
                    }
                    false => std::future::pending().await,
                }
                None
            };
            if let Some(catalog) = or(async { Some(self.runner.offered_members().await) }, due).await {
                config.is_removed.fetch_or(catalog.has_removed(self.identity.node), Ordering::Relaxed);
                config.lone.follow(&catalog);
                let Some(closes) = admission.adopt(Arc::clone(&catalog)).await else { continue };
                log_members(&before, &catalog);
                self.mesh.set_members(&catalog, closes);
                if catalog.has_removed(self.identity.node) && !before.has_removed(self.identity.node) {
                    tracing::warn!("this node was removed from its cluster, and stops ({REMOVED_IN_ETCD})");
                    let node = self.clone();
                    self.env.spawn(async move {
                        node.env.sleep(SERVE_AFTER_REMOVAL).await;
                        node.stop().await;
                    });
                }
                // The writer has sent it, and it may be large.
                let may_be_large = catalog.keyspaces().are_enabled() || catalog.placement().is_some();
                if may_be_large && catalog.members == before.members {
                    continue;
                }
            }
            self.runner.send_members(&self.runner.members());
        }
    }

    /// The hello of this core's links. The node may have become entitled since the start.
    #[must_use]
    pub fn hello(&self) -> Hello {
        let own = Hello::of(&self.identity);
        let standing = if self.mesh.is_entitled() { Standing::Entitled } else { own.standing };
        Hello { core: self.core, standing, ..own }
    }

    /// Drives the replicas until the node is stopped and the lanes are sealed, or a lane fails.
    pub async fn run(&self) -> Result<(), Exit> {
        self.runner.clone().run().await.map_err(Exit::from)
    }

    /// Waits until the node stops. Then hands the leaderships of this core over, and lets clients finish:
    /// `close_streams` waits for their streams for at most the given time.
    pub async fn drain(&self, close_streams: impl AsyncFnOnce(Duration)) {
        self.mesh.draining().wait().await;
        if !self.mesh.is_entitled() {
            // A node that may not vote yet cannot serve the pending calls. They fail now instead of at their
            // deadlines.
            self.runner.refuse_calls();
        }
        let began = self.env.now();
        while !self.runner.is_drained() && self.env.now().since(began) < TRANSFER_TIMEOUT {
            self.env.sleep(CHECK_INTERVAL).await;
        }
        close_streams(STREAMS_TIMEOUT).await;
        self.runner.refuse_calls();
        self.mesh.drained();
    }

    /// Core 0: stops the node. Drains all cores, and then seals their lanes.
    pub async fn stop(&self) {
        self.mesh.drain_all();
        let limit = TRANSFER_TIMEOUT + STREAMS_TIMEOUT + Duration::from_secs(1);
        or(self.mesh.all_drained().wait(), self.env.sleep(limit)).await;
        self.mesh.stop_all();
    }
}

/// Logs the members that have changed.
fn log_members(before: &Catalog, after: &Catalog) {
    if after.keyspaces().are_enabled() && !before.keyspaces().are_enabled() {
        tracing::info!("keyspaces are enabled: earlier versions of kvserver cannot open this data directory");
    } else if !before.is_activated() {
        tracing::info!(
            "the members have changed: earlier versions of kvserver cannot open this data directory"
        );
    }
    for member in &after.members {
        let (state, address) = (after.state_name(member), member.address());
        if before
            .node(member.id)
            .is_none_or(|old| before.state_name(old) != state || old.address() != address)
        {
            tracing::info!(node = %member.id, name = member.name, address, state, "member changed");
        }
    }
    if after.voters().count() == 2 && before.voters().count() != 2 {
        tracing::warn!("the cluster has two voters: it needs both, and both data directories");
    }
}

/// Runs the admission of the node until it fails.
fn run_admission<E: Env>(
    env: &E,
    config: &Arc<NodeConfig>,
    store: IdentityStore<E>,
    on_failure: impl FnOnce(Exit) + 'static,
) -> AdmissionService<E> {
    let node = &config.settings.node;
    let scrub_interval = (node.scrub_bytes_per_s > 0).then(|| Duration::from_secs(node.scrub_interval_s));
    let settings = AdmissionConfig { scrub_interval, planted: config.planted };
    let admission = Admission::with_starts(store, settings, config.starts.clone());
    if !config.settings.cluster.lease_reads {
        let mut with_leases = config.settings.cluster.clone();
        with_leases.lease_reads = true;
        admission.allow_other_timeouts(crate::host::open::stable_hash(&with_leases.agreement()));
    }
    let peers = Rc::new(RefCell::new(Peers::new(config.settings.cluster.clone())));
    let (running, config) = (admission.clone(), Arc::clone(config));
    env.spawn(async move {
        let end = running.run().await;
        on_failure(Exit::of_admission(end, &config.settings.cluster));
    });
    AdmissionService { admission, peers }
}
