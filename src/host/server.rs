//! Runs a node on glommio executors, one for each core, with links and an edge over TCP.
//!
//! ```text
//! caller      listeners ── executors ─────────────────────── wait for the result of each core
//! core 0      identity ─┬─ lanes ─ mesh ─ links ─ edge ── serve ── drain ── seal
//! core 1..    ──────────┴─ lanes ─ mesh ─ links ─ edge ── serve ── drain ── seal
//! ```
//!
//! [`Starting`] counts the cores that do not serve yet. Until it is zero, the process may exit at any moment:
//! acknowledged writes are durable, and the next recovery starts from the same files.

use std::cell::Cell;
use std::net::TcpListener;
use std::path::Path;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use distribkv_base::ids::{CoreId, LaneId, NodeId};
use distribkv_client::tls::NodeTls;
use distribkv_cluster::admission::PeerSettings;
use distribkv_cluster::members::Start;
use distribkv_edge::access::{Exposure, NodeAccess, create_root};
use distribkv_edge::connection::accept::Listeners;
use distribkv_edge::connection::moves::Passage;
use distribkv_edge::members::{Controller, Members};
use distribkv_edge::scope::port::Port;
use distribkv_edge::watch::WatchLimits;
use distribkv_edge::{ClientMemory, Edge, EdgeLimits, EdgeOptions, EtcdOptions, KeyspacePorts, Services};
use distribkv_env::executor::{CorePlacement, CoreThread, ExecutorOptions, start_executor};
use distribkv_env::os::signal::Notification;
use distribkv_env::ring::{RingEnv, blocking};
use distribkv_env::{Env, Instant};
use distribkv_log::metadata::two_copy_file::TwoCopyKind;
use distribkv_log::{Identity, IdentityStore, LostDirectory};
use distribkv_state::kv;

use crate::host::access::PolicyPoller;
use crate::host::cluster_file;
use crate::host::exit::{Exit, code};
use crate::host::incoming::IncomingLinks;
use crate::host::join::Contacts;
use crate::host::link::Links;
use crate::host::lone::LoneFounder;
use crate::host::mesh::{MeshEnds, mesh};
use crate::host::monitor::Monitor;
use crate::host::moves::{self, Moves};
use crate::host::node::NodeCore;
use crate::host::open::{self, NodeConfig};
use crate::host::outgoing::OutgoingLinks;
use crate::host::readiness::{Announce, report_reading_log, report_ready_with};
use crate::host::sources::Sources;
use crate::host::store::{NodeFacts, NodeStore};

#[doc(hidden)]
pub use crate::host::start::setup::Advertised;

/// The result of a core. An error, with exit code and text, ends the process.
type CoreResult = Result<(), (i32, String)>;

/// The number of cores that do not serve yet.
#[derive(Clone, Debug)]
pub struct Starting(Arc<AtomicUsize>);

impl Default for Starting {
    fn default() -> Self {
        Self(Arc::new(AtomicUsize::new(1)))
    }
}

impl Starting {
    /// Whether a core does not serve yet.
    #[must_use]
    pub fn is_starting(&self) -> bool {
        self.0.load(Ordering::SeqCst) > 0
    }
}

/// Everything that a server needs besides the configuration of its node.
pub struct ServerOptions {
    /// The name of the profile, for the status of the node.
    pub profile: String,
    /// The limit on connections of one core.
    pub connections_max: usize,
    /// The certificates for clients and links.
    pub tls: NodeTls,
    /// Replaces the password of the user root.
    pub new_root_password: Option<String>,
    /// How long idle executors poll before they sleep.
    pub spin: Duration,
    /// Counts the cores that do not serve yet.
    pub starting: Starting,
    /// Prints that the node is ready, or why it is not.
    pub announce: Announce,
    /// The text that explains to the operator why the process exits.
    pub exit_text: fn(&Exit) -> String,
}

/// The listeners of a node, and the URLs under which clients know the nodes.
#[doc(hidden)]
pub struct Network {
    pub listeners: Vec<(Port, Listeners)>,
    pub members: Members,
    pub own: Advertised,
    /// Nodes that may know the members better than the data directory does.
    pub contacts: Vec<String>,
    pub exposure: Exposure,
}

/// The listeners of one core.
type CoreListeners = Vec<(Port, TcpListener)>;

/// The ways in which connections reach one core.
type CoreSockets = (CoreListeners, Passage);

/// State that all cores share from the start.
struct Shared {
    node: Arc<NodeConfig>,
    options: ServerOptions,
    access: Arc<NodeAccess>,
    memory: ClientMemory,
    members: Members,
    own: Advertised,
    contacts: Vec<String>,
    moves: Moves,
    sources: Sources,
    results: mpsc::Sender<CoreResult>,
}

impl Shared {
    /// Ends the process for this reason.
    fn fail(&self, exit: &Exit) {
        // Without a receiver the process is already exiting.
        let _ = self.results.send(Err((exit.code(), (self.options.exit_text)(exit))));
    }

    /// Why access control keeps a starting node from serving. Ends the process if it never could serve.
    fn access_obstacle(&self) -> Option<&'static str> {
        if self.access.awaits_root() {
            return Some("the root password needs all members to turn access control on: start them");
        }
        let refusal = self.access.exposure().without_users.as_ref()?;
        if self.access.is_off() {
            self.fail(&Exit::Usage(refusal.clone()));
        }
        let is_on = self.access.policy().is_some_and(|stored| stored.policy.is_enabled());
        (!is_on).then_some("it serves only logins, and access control is not known to be on")
    }
}

/// Runs a node until it has stopped, which `stop_signal` requests, or until it fails.
pub fn run(
    node: NodeConfig,
    options: ServerOptions,
    placements: Vec<CorePlacement>,
    listeners: Listeners,
    stop_signal: Notification,
) -> Result<(), Exit> {
    let members = Members::new(vec![None; node.settings.cluster.peers.len()]);
    let own = Advertised { address: node.settings.listen().to_owned(), ..Advertised::default() };
    let listeners = vec![(Port::default(), listeners)];
    let network = Network { listeners, members, own, contacts: Vec::new(), exposure: Exposure::default() };
    run_on(node, options, placements, network, stop_signal)
}

/// Like [`run`], with several ports.
#[doc(hidden)]
pub fn run_on(
    mut node: NodeConfig,
    options: ServerOptions,
    placements: Vec<CorePlacement>,
    Network { listeners: ports, members, own, contacts, exposure }: Network,
    stop_signal: Notification,
) -> Result<(), Exit> {
    let mut listeners: Vec<CoreListeners> = placements.iter().map(|_| Vec::new()).collect();
    for (port, bound) in ports {
        for (all, of_core) in listeners.iter_mut().zip(bound.cores) {
            all.extend(of_core.into_iter().map(|listener| (port, listener)));
        }
    }
    node.lone = LoneFounder::new(node.settings.data_dir(), &own.address, options.tls.clone())?;
    let (sender, results) = mpsc::channel();
    options.starting.0.store(placements.len(), Ordering::SeqCst);
    let access = NodeAccess::new(Duration::from_secs(node.settings.node.auth_token_ttl_s));
    access.set_exposure(exposure);
    if node.first_root_password.is_some() {
        access.expect_root();
    }
    let memory = ClientMemory::of_node(&node.budget.node_memory);
    let shared = Arc::new(Shared {
        node: Arc::new(node),
        options,
        access,
        memory,
        members,
        own,
        contacts,
        moves: Moves::default(),
        sources: Sources::default(),
        results: sender,
    });
    let threads = start_cores(&shared, placements, listeners, stop_signal)?;
    match distribkv_env::backend::fallback_reason() {
        Some(reason) => tracing::warn!(reason, "using epoll in place of io_uring, with the same guarantees"),
        None => tracing::info!("using {}", distribkv_env::backend::Backend::of_process().name()),
    }
    let dir = shared.node.settings.data_dir();
    // The first error ends the node.
    for _ in 0..threads.len() {
        match results.recv() {
            Ok(Ok(())) => {}
            // `kubeadm reset` deletes the directory right after the removal, while the node drains.
            Ok(Err(_)) if shared.node.is_removed.load(Ordering::Relaxed) => {
                return Err(Exit::removed(NodeId(shared.node.settings.node.id)));
            }
            Ok(Err((code, _))) if !shared.options.starting.is_starting() && is_deleted(&dir) => {
                let text =
                    format!("data directory {} was deleted or moved while the node ran", dir.display());
                return Err(Exit::Message { code, text });
            }
            Ok(Err((code, text))) => return Err(Exit::Message { code, text }),
            Err(_) => {
                return Err(Exit::Message {
                    code: code::FAILURE,
                    text: "a core ended without a result".into(),
                });
            }
        }
    }
    Ok(())
}

fn is_deleted(dir: &Path) -> bool {
    TwoCopyKind::Identity.names().into_iter().all(|name| matches!(dir.join(name).try_exists(), Ok(false)))
}

fn start_cores(
    shared: &Arc<Shared>,
    placements: Vec<CorePlacement>,
    listeners: Vec<CoreListeners>,
    stop_signal: Notification,
) -> Result<Vec<CoreThread<()>>, Exit> {
    let (identity_senders, mut identity_receivers): (Vec<_>, Vec<_>) =
        (1..placements.len()).map(|_| mpsc::channel()).unzip();
    identity_receivers.reverse();
    let mut first = Some((identity_senders, stop_signal));
    let mut threads = Vec::new();
    let sockets = listeners.into_iter().zip(Passage::of_cores(placements.len()));
    for ((placement, sockets), ends) in placements.into_iter().zip(sockets).zip(mesh(shared.node.cores)) {
        let name = format!("kv-core-{}", ends.core());
        let options = ExecutorOptions { spin: shared.options.spin, ..ExecutorOptions::new(&name, placement) };
        let shared = Arc::clone(shared);
        let role = match first.take() {
            Some((identity_senders, stop_signal)) => StartRole::First(identity_senders, stop_signal),
            None => StartRole::Other(identity_receivers.pop().expect("one for each core but the first")),
        };
        let started = start_executor(options, move || run_core(shared, role, sockets, ends));
        threads.push(started.map_err(Exit::Executor)?);
    }
    Ok(threads)
}

/// The role of a core at the start.
enum StartRole {
    /// Opens the identity, sends it to the other cores, and receives the stop signal.
    First(Vec<mpsc::Sender<Identity>>, Notification),
    /// Receives the identity.
    Other(mpsc::Receiver<Identity>),
}

async fn run_core(shared: Arc<Shared>, role: StartRole, sockets: CoreSockets, ends: MeshEnds) {
    match serve_core(&shared, role, sockets, ends).await {
        // Without a receiver the process is already exiting.
        Ok(()) => drop(shared.results.send(Ok(()))),
        Err(exit) => shared.fail(&exit),
    }
}

async fn serve_core(
    shared: &Arc<Shared>,
    role: StartRole,
    sockets: CoreSockets,
    ends: MeshEnds,
) -> Result<(), Exit> {
    let env = RingEnv::new().map_err(|source| Exit::Io { what: "starting an executor".into(), source })?;
    let started_at = env.now();
    let is_read = Rc::new(Cell::new(false));
    if ends.core() == CoreId(0) {
        let settings = shared.node.settings.clone();
        let reading = report_reading_log(env.clone(), settings, Rc::clone(&is_read), shared.options.announce);
        env.spawn(reading);
    }
    let (store, stop_signal, identity) = match role {
        StartRole::First(identity_senders, stop_signal) => {
            // Reported before the senders are dropped: the other cores then fail too, and the first reason
            // wins.
            let opened = open_identity(&shared.node, &env).await;
            if let Err(exit) = &opened {
                shared.fail(exit);
            }
            let (store, identity) = opened?;
            log_recovery(shared.node.recovery, &identity);
            for sender in &identity_senders {
                // Fails if the core has ended. It has reported the reason.
                drop(sender.send(identity.clone()));
            }
            (Some(store), Some(stop_signal), identity)
        }
        StartRole::Other(receiver) => {
            let gone = |_| Exit::Message { code: code::FAILURE, text: "core 0 failed during startup".into() };
            (None, None, receiver.recv().map_err(gone)?)
        }
    };
    let failing = Arc::clone(shared);
    let first = store.map(|store| (store, move |exit| failing.fail(&exit)));
    let (node, _) = NodeCore::start(&env, &shared.node, ends, identity, first).await?;
    is_read.set(true);
    let monitor = Monitor::new(env.clone(), node.clone(), Arc::clone(&shared.node), started_at);
    let core = ServingCore { shared: Arc::clone(shared), env, node, monitor, started_at };
    core.serve(stop_signal, sockets).await
}

/// Opens the identity of the data directory, and writes the cluster settings to a readable file next to it.
async fn open_identity(node: &NodeConfig, env: &RingEnv) -> Result<(IdentityStore<RingEnv>, Identity), Exit> {
    let (dir, cluster) = (node.settings.data_dir(), node.settings.cluster.clone());
    match open::open_identity(env, node).await {
        Ok(opened) => {
            blocking(move || cluster_file::write_or_warn(&dir, &cluster)).await;
            Ok(opened)
        }
        // The plan of `kvserver` has refused other settings, but programs may call `run` without one. This
        // blocks: the error cannot be sent to another thread, and no other task runs on this one yet.
        Err(exit) => Err(cluster_file::explained(exit, &cluster)),
    }
}

/// Logs that the node is recovering, or that `--recover` is unnecessary.
fn log_recovery(requested: Option<LostDirectory>, identity: &Identity) {
    if !identity.is_recovered() {
        return;
    }
    match (requested, identity.entitled) {
        (_, false) => tracing::warn!(
            "recovering: this node neither votes nor acknowledges entries until enough other nodes have \
             recorded its directory and reported their terms"
        ),
        (Some(_), true) => tracing::info!("already recovered: --recover is needed for one start only"),
        (None, true) => {}
    }
}

/// One core that serves: its edge, and its links to the other nodes.
struct ServingCore {
    shared: Arc<Shared>,
    env: RingEnv,
    node: NodeCore<RingEnv>,
    monitor: Monitor<RingEnv>,
    started_at: Instant,
}

impl ServingCore {
    /// Serves until the node ends. Core 0 receives the stop signal, and measures the memory for clients.
    async fn serve(
        self,
        stop_signal: Option<Notification>,
        (listeners, passage): CoreSockets,
    ) -> Result<(), Exit> {
        let edge = self.new_edge();
        edge.set_tls(self.shared.options.tls.clone());
        edge.set_gateway(self.shared.node.settings.node.enable_grpc_gateway);
        edge.set_source(self.monitor.clone());
        let measured = edge.clone();
        let pools = stop_signal.is_some().then(|| self.shared.memory.clone());
        self.env.spawn(self.monitor.clone().run(move |readings| {
            measured.measure(readings);
            if let Some(pools) = &pools {
                pools.measure(readings);
            }
        }));
        let addresses =
            listeners.iter().filter_map(|(port, it)| Some((it.local_addr().ok()?, *port))).collect();
        let NodeConfig { settings, keyspaces_max, .. } = &*self.shared.node;
        let ports = KeyspacePorts {
            addresses,
            offset: settings.node.keyspace_port_offset,
            keyspaces_max: *keyspaces_max,
        };
        self.env.spawn(edge.clone().serve_keyspaces(ports));
        let incoming =
            IncomingLinks { node: self.node.clone(), links: self.links(), monitor: self.monitor.clone() };
        let serve_peer = incoming.start(&edge, passage);
        for (port, listener) in listeners {
            let (edge, serve_peer) = (edge.clone(), serve_peer.clone());
            self.env.spawn(async move { edge.accept_on(listener, port, serve_peer).await });
        }
        self.start_links();
        self.report_ready();
        if let Some(stop_signal) = stop_signal {
            let node = self.node.clone();
            self.env.spawn(async move {
                stop_signal.rung().await;
                node.stop().await;
            });
        }
        let node = self.node.clone();
        self.env.spawn(async move { node.drain(async move |limit| edge.drain(limit).await).await });
        self.shared.options.starting.0.fetch_sub(1, Ordering::SeqCst);
        self.node.runner.expect_log_holds();
        self.node.run().await
    }

    fn new_edge(&self) -> Edge<RingEnv, NodeStore<RingEnv>> {
        let identity = &self.node.identity;
        let facts = NodeFacts {
            cluster: identity.cluster,
            node: identity.node,
            shards: identity.shards,
            profile: self.shared.options.profile.clone(),
            addresses: self.shared.node.settings.cluster.peers.clone(),
            started_at: self.started_at,
        };
        let store = NodeStore::new(self.env.clone(), self.node.runner.clone(), facts);
        let store = store.with_members(self.shared.members.clone());
        let store = store.with_scratch_dir(&self.shared.node.settings.data_dir());
        if self.node.core == CoreId(0) {
            self.env.spawn(self.shared.members.clone().maintain(self.env.clone(), store.clone()));
            self.env
                .spawn(Controller { env: self.env.clone(), store: store.clone(), start: self.start() }.run());
        }
        self.start_access_control(&store);
        let connections_max = self.shared.options.connections_max;
        let settings = &self.shared.node.settings;
        let progress_notify_interval = Duration::from_millis(settings.node.watch_progress_notify_interval_ms);
        let options = EdgeOptions {
            limits: EdgeLimits::for_connections(connections_max),
            kv_limits: kv::Limits::DEFAULT,
            etcd: EtcdOptions {
                request_bytes_max: settings.node.max_request_bytes as usize,
                txn_ops_max: settings.node.max_txn_ops as usize,
                quota_bytes: Some(settings.node.quota_backend_bytes).filter(|bytes| *bytes > 0),
                election_timeout: Duration::from_millis(settings.cluster.election_timeout_ms),
                watches: WatchLimits { progress_notify_interval, ..WatchLimits::DEFAULT },
                ..EtcdOptions::DEFAULT
            },
            services: Services::All,
        };
        let (access, memory) = (Arc::clone(&self.shared.access), self.shared.memory.clone());
        Edge::with_memory(
            self.env.clone(),
            store,
            memory.limit(options, self.shared.node.cores as usize),
            access,
            memory,
        )
    }

    /// The entry of this node in the catalog.
    fn start(&self) -> Start {
        let Advertised { name, address, client_urls } = self.shared.own.clone();
        Start {
            name,
            address,
            client_urls,
            directory: self.node.hello().peer_directory(),
            port_offset: self.shared.node.settings.node.keyspace_port_offset,
        }
    }

    fn start_access_control(&self, store: &NodeStore<RingEnv>) {
        let poller = PolicyPoller {
            env: self.env.clone(),
            store: store.clone(),
            runner: self.node.runner.clone(),
            access: Arc::clone(&self.shared.access),
            has_peer_authentication: self.shared.options.tls.authenticates_peers()
                || self.shared.access.exposure().refuses_links,
        };
        if self.node.core == CoreId(0)
            && let Some(password) = self.shared.node.first_root_password.clone()
        {
            self.env.spawn(create_root(
                self.env.clone(),
                store.clone(),
                Arc::clone(&self.shared.access),
                password,
            ));
        }
        let (shared, mesh) = (Arc::clone(&self.shared), self.node.mesh.clone());
        self.env.spawn(async move {
            // A node without a policy serves no key, so a new lone founder answers no stale read yet.
            while shared.node.lone.may_stop() && !mesh.is_entitled() {
                poller.env.sleep(Duration::from_millis(5)).await;
            }
            poller.start(shared.options.new_root_password.clone());
        });
    }

    fn links(&self) -> Links<RingEnv> {
        let cluster = &self.shared.node.settings.cluster;
        let election = Duration::from_millis(cluster.election_timeout_ms);
        let mut links = Links::new(self.env.clone(), self.node.runner.clone(), election);
        links.settings = Some(PeerSettings::of(cluster));
        links.sources = self.shared.sources.clone();
        let monitor = self.monitor.clone();
        links.on_report = Rc::new(move |report| monitor.receive(report));
        let (config, node) = (Arc::clone(&self.shared.node), self.node.clone());
        let invite = Rc::new(move || config.invitation(&node.identity, &node.runner.members()));
        links.invite = Some(invite.clone());
        let (moves, own) = (self.shared.moves.clone(), self.node.identity.node);
        links.on_move = Rc::new(move |hello, address| moves.record(&hello, address, own, &invite()));
        let (shared, env, node) = (Arc::clone(&self.shared), self.env.clone(), self.node.clone());
        links.on_greeting = Rc::new(move |greeting| {
            if let Some(members) = shared.node.lone.greeted(&node.identity, greeting) {
                let shared = Arc::clone(&shared);
                env.spawn(blocking(move || shared.fail(&shared.node.lone.stop(&members))));
            }
            !shared.node.lone.is_stopped()
        });
        links
    }

    /// Keeps a link to every other node.
    fn start_links(&self) {
        let (tls, contacts) = (self.shared.options.tls.clone(), &self.shared.contacts);
        if self.node.core == CoreId(0) {
            self.env.spawn(Contacts::new(contacts, &tls).refresh(self.env.clone(), self.node.runner.clone()));
            let address = self.shared.own.address.clone();
            self.env.spawn(moves::announce(self.env.clone(), self.node.clone(), tls.clone(), address));
        }
        let links = OutgoingLinks {
            node: self.node.clone(),
            links: self.links(),
            monitor: self.monitor.clone(),
            tls,
            founders: self.shared.members.clone(),
            moves: self.shared.moves.clone(),
        };
        self.env.spawn(links.run(contacts.clone()));
    }

    /// Core 0: announces when the node is ready.
    fn report_ready(&self) {
        let Some(service) = self.node.admission.clone() else { return };
        let (env, node, shared) = (self.env.clone(), self.node.clone(), Arc::clone(&self.shared));
        let (start, monitor) = (self.start(), self.monitor.clone());
        self.env.spawn(async move {
            let Shared { members, options, .. } = &*shared;
            let is_publishing = || match node.runner.members() {
                catalog if catalog.is_activated() => catalog.started(node.identity.node, &start).is_some(),
                _ => members.is_publishing(node.identity.node),
            };
            let reasons = async || {
                let mut reasons = monitor.unready_reasons().await;
                reasons.extend(shared.access_obstacle().map(Into::into));
                if reasons.is_empty() && node.runner.finalization().is_pending() {
                    reasons.push("the formats of the cluster are not decided yet".into());
                }
                reasons.extend(is_publishing().then(|| "its client URLs are not published yet".to_owned()));
                reasons
            };
            report_ready_with(&env, (&node, &service), reasons, &shared.node.settings, options.announce)
                .await;
            let dir = shared.node.settings.data_dir();
            let lanes = (0..node.identity.lanes).map(|lane| dir.join(open::lane_dir(LaneId(lane)))).collect();
            // Only the tools for etcd copy a running node.
            if shared.own.name.is_some()
                && let Err(error) = blocking(|| distribkv_env::copies::watch(lanes)).await
            {
                tracing::info!(%error, "cannot use inotify: a copy of the running node may miss files");
            }
        });
    }
}
