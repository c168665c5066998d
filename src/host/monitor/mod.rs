//! Gathers the metrics of a node from its cores, and the summaries of all nodes for the status page.
//!
//! ```text
//! /metrics ─────► monitor ── mesh ──► the monitor of every core: runner, edge, links
//! /status.json ─► monitor ── link ──► a monitor of every other node ── mesh ──► its cores
//! ```
//!
//! Every core has a monitor. It does nothing until a client asks.
//!
//! Invariant: any message may be lost, and every wait has a timeout.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{CoreId, NodeId};
use distribkv_cluster::members::{Catalog, Member};
use distribkv_edge::scope::source::{Gathering, NodeView, Source};
use distribkv_env::backend::Backend;
use distribkv_env::metrics::summary::{NodeSummary, ReplicaSummary, SHARDS_LISTED};
use distribkv_env::metrics::{Metric, Problem, Readings};
use distribkv_env::occupancy::Occupancy;
use distribkv_env::os::time::unix_time_ms;
use distribkv_env::{Env, Instant};
use distribkv_shard::Questions;
use distribkv_shard::route::parcel::Report;
use futures_lite::future::{or, zip};

use crate::host::link::LinkStatus;
use crate::host::node::NodeCore;
use crate::host::open::NodeConfig;
use crate::host::traffic::Traffic;

pub mod item;
mod process;
mod rounds;

use item::MonitorItem;
use rounds::Rounds;

/// The time that the cores have to answer.
const CORES_TIMEOUT: Duration = Duration::from_secs(4);
/// The time after which the values of the kernel, or of another node, are left out.
const OPTIONAL_TIMEOUT: Duration = Duration::from_millis(1500);
/// The most requests of other nodes that a core works on. Further ones get no answer.
const PEER_REQUESTS_MAX: usize = 64;

/// The monitor of one core. Cloning is cheap: it is a handle.
#[derive(Clone)]
pub struct Monitor<E: Env>(Rc<Inner<E>>);

struct Inner<E: Env> {
    env: E,
    node: NodeCore<E>,
    config: Arc<NodeConfig>,
    started_at: Instant,
    started_unix: Duration,
    links: RefCell<BTreeMap<NodeId, Link>>,
    core_questions: RefCell<Questions<(Readings, Vec<ReplicaSummary>)>>,
    peer_questions: RefCell<Questions<Bytes>>,
    node_rounds: Rounds<Result<NodeState, String>>,
    cluster_rounds: Rounds<Result<Vec<NodeView>, String>>,
    /// The requests of other nodes in progress.
    peer_requests: Occupancy,
    /// The thread that asks the kernel. A hanging file system blocks only that thread.
    kernel_reader: Occupancy,
}

/// The link of this core to another node.
struct Link {
    error: Option<String>,
    /// Whether the error is that of a handshake.
    is_refused: bool,
    disconnects: u64,
    traffic: Rc<Traffic>,
}

#[derive(Clone)]
struct NodeState {
    readings: Arc<Readings>,
    replicas: Vec<ReplicaSummary>,
    uptime: Duration,
}

impl<E: Env> Monitor<E> {
    /// Creates the monitor of a core. It answers nothing before [`Self::run`].
    #[must_use]
    pub fn new(env: E, node: NodeCore<E>, config: Arc<NodeConfig>, started_at: Instant) -> Self {
        let catalog = node.runner.members();
        let monitor = Self(Rc::new(Inner {
            started_unix: Duration::from_millis(unix_time_ms()).saturating_sub(env.now().since(started_at)),
            links: RefCell::default(),
            core_questions: RefCell::default(),
            peer_questions: RefCell::default(),
            node_rounds: Rounds::new(),
            cluster_rounds: Rounds::new(),
            peer_requests: Occupancy::default(),
            kernel_reader: Occupancy::default(),
            env,
            node,
            config,
            started_at,
        }));
        monitor.follow(&catalog);
        monitor
    }

    /// Keeps the state of one link for each other member.
    pub(super) fn follow(&self, catalog: &Catalog) {
        let mut links = self.0.links.borrow_mut();
        links.retain(|peer, _| catalog.member(*peer).is_some());
        let link = || Link {
            error: Some("connecting".to_owned()),
            is_refused: false,
            disconnects: 0,
            traffic: Rc::default(),
        };
        for peer in catalog.listed().filter(|member| member.id != self.0.node.identity.node) {
            links.entry(peer.id).or_insert_with(link);
        }
    }

    /// Handles the messages for this core forever. `measure_edge` adds the metrics of the core's edge.
    pub async fn run(self, measure_edge: impl Fn(&mut Readings)) {
        let Inner { node, core_questions, .. } = &*self.0;
        loop {
            match node.mesh.next_monitor_item().await {
                MonitorItem::Ask { from, number } => {
                    let mut readings = self.0.measure();
                    measure_edge(&mut readings);
                    let replicas = node.runner.measure(&mut readings);
                    node.mesh.send_to_monitor(from, MonitorItem::Reply { number, readings, replicas });
                }
                MonitorItem::Reply { number, readings, replicas } => {
                    core_questions.borrow_mut().answer(number, (readings, replicas));
                }
                MonitorItem::Peer(report) => self.receive(report),
            }
        }
    }

    /// Accepts a request or an answer of another node.
    pub fn receive(&self, report: Report) {
        let inner = Rc::clone(&self.0);
        match report.summary {
            Some(summary) if report.core == inner.node.core => {
                inner.peer_questions.borrow_mut().answer(report.number, summary);
            }
            Some(_) => inner.node.mesh.send_to_monitor(report.core, MonitorItem::Peer(report)),
            None if inner.peer_requests.count() >= PEER_REQUESTS_MAX => {}
            None => {
                let slot = inner.peer_requests.acquire();
                self.0.env.spawn(async move {
                    inner.answer_peer(report).await;
                    drop(slot);
                });
            }
        }
    }

    /// Records the status of this core's link to another node.
    pub fn link_changed(&self, peer: NodeId, status: &LinkStatus) {
        let error = match status {
            LinkStatus::Up => None,
            LinkStatus::Down(reason) => Some(reason.clone()),
            LinkStatus::Tls(error) => Some(format!("TLS: {error}")),
            LinkStatus::Refused(_) | LinkStatus::RefusedByStranger(_) => {
                Some("it refuses this node, see the log".to_owned())
            }
            LinkStatus::PeerRefused(_) => Some("this node refuses it, see the log".to_owned()),
            LinkStatus::WrongNode(node) => Some(format!("node {node} answers at its address")),
        };
        if let Some(link) = self.0.links.borrow_mut().get_mut(&peer) {
            link.disconnects += u64::from(link.error.is_none() && error.is_some());
            if error.is_some() {
                link.traffic.fail();
            }
            link.error = error;
            link.is_refused = !matches!(status, LinkStatus::Up | LinkStatus::Down(_));
        }
    }

    /// The problems that delay the `ready` line. It does not wait for a full disk, because that needs an
    /// operator, who may wait for that line.
    pub(super) async fn unready_reasons(&self) -> Vec<String> {
        match self.readings().await {
            Ok(readings) if readings.problem_count(Problem::DiskFull) > 0 => Vec::new(),
            Ok(readings) => {
                readings.problems().filter(|(it, _)| it.prevents_readiness()).map(|(_, text)| text).collect()
            }
            Err(reason) => vec![reason],
        }
    }

    /// The counters of this core's links with another node.
    pub(super) fn traffic(&self, peer: NodeId) -> Rc<Traffic> {
        self.0.links.borrow().get(&peer).map(|link| Rc::clone(&link.traffic)).unwrap_or_default()
    }
}

impl<E: Env> Source for Monitor<E> {
    fn readings(&self) -> Gathering<'_, Arc<Readings>> {
        Box::pin(async { Ok(self.0.node_state().await?.readings) })
    }

    fn nodes(&self) -> Gathering<'_, Vec<NodeView>> {
        Box::pin(self.0.cluster_rounds.next(&self.0.env, self.0.gather_nodes()))
    }
}

impl<E: Env> Inner<E> {
    /// The metrics that the monitor of this core keeps itself.
    fn measure(&self) -> Readings {
        let (mut readings, identity) = (Readings::default(), &self.node.identity);
        let (cluster, node) = (format!("{:016x}", identity.cluster.0), identity.node.to_string());
        readings.add(Metric::Info, &[&cluster, &node, env!("CARGO_PKG_VERSION")], 1);
        readings.add(Metric::Zone, &[&self.config.settings.node.zone], 1);
        let version = distribkv_edge::ETCD_VERSION;
        readings.add(Metric::EtcdVersion, &[version], 1);
        readings.add(Metric::EtcdClusterVersion, &[version.rsplit_once('.').unwrap_or_default().0], 1);
        let local = format!("{:x}", identity.node.0);
        readings.add(Metric::EtcdId, &[&local], 1);
        readings.add(Metric::Cores, &[], 1);
        for backend in [Backend::IoUring, Backend::Epoll] {
            readings.add(Metric::Executors, &[backend.name()], (backend == Backend::of_thread()).into());
        }
        readings.add_time(Metric::StartTime, &[], self.started_unix);
        let catalog = self.node.runner.members();
        for state in ["voter", "learner", "unstarted", "joining", "promoting", "leaving"] {
            let count = catalog.listed().filter(|member| catalog.state_name(member) == state).count();
            readings.add(Metric::Members, &[state], count as u64);
        }
        for member in catalog.listed() {
            readings.add(Metric::EtcdKnownPeers, &[&local, &format!("{:x}", member.id.0)], 1);
        }
        let is_learner = catalog.member(identity.node).is_some_and(|own| own.is_learner);
        readings.add(Metric::EtcdIsLearner, &[], is_learner.into());
        // Each core has a link to each member. Any process may have the address of an unstarted one.
        if self.node.core == CoreId(0) {
            let links = self.links.borrow();
            let started = catalog.listed().filter(|it| catalog.has_started(it));
            let refused = started.filter(|member| links.get(&member.id).is_some_and(|link| link.is_refused));
            readings.add_problem(Problem::RefusedLink, "links", refused.count() as u64);
        }
        for (peer, link) in self.links.borrow().iter() {
            link.traffic.measure(*peer, &mut readings);
            let remote = format!("{:x}", peer.0);
            readings.add(Metric::EtcdActivePeers, &[&local, &remote], link.error.is_none().into());
            if self.node.core == CoreId(0) {
                readings.add(Metric::EtcdDisconnectedPeers, &[&local, &remote], link.disconnects);
            }
            let peer = peer.to_string();
            readings.add(Metric::PeerUp, &[&peer], link.error.is_none().into());
            readings.add(Metric::PeerDisconnects, &[&peer], link.disconnects);
            readings.add(Metric::FollowerLag, &[&peer], 0);
        }
        readings
    }

    async fn node_state(&self) -> Result<NodeState, String> {
        self.node_rounds.next(&self.env, self.gather_cores()).await
    }

    async fn gather_cores(&self) -> Result<NodeState, String> {
        let began = self.env.now();
        let ask = |core| {
            let (number, answer) = self.core_questions.borrow_mut().ask();
            self.node.mesh.send_to_monitor(CoreId(core), MonitorItem::Ask { from: self.node.core, number });
            answer
        };
        let answers: Vec<_> = (0..self.node.mesh.cores()).map(ask).collect();
        let mut readings = self.until(began + OPTIONAL_TIMEOUT, self.ask_kernel()).await.unwrap_or_default();
        let mut replicas = Vec::new();
        for (core, answer) in answers.into_iter().enumerate() {
            let answer = self.until(began + CORES_TIMEOUT, answer).await;
            let late =
                || format!("core {core} did not answer within {CORES_TIMEOUT:?}: it is starting or stuck");
            let (of_core, listed) = answer.ok_or_else(late)?;
            readings.merge(of_core);
            replicas.extend(listed);
        }
        readings.add_etcd_names(self.config.settings.node.quota_backend_bytes);
        // The two groups after the hashed shards are always listed.
        replicas.sort_by_key(|replica| (replica.shard < self.node.identity.shards, replica.shard));
        replicas.truncate(2 + 2 * SHARDS_LISTED);
        Ok(NodeState { readings: Arc::new(readings), replicas, uptime: began.since(self.started_at) })
    }

    async fn ask_kernel(&self) -> Option<Readings> {
        let slot = self.kernel_reader.try_acquire(1)?;
        let data_dir = self.config.settings.data_dir();
        let read = move || {
            let _slot = slot;
            Some(process::measure(&data_dir))
        };
        self.env.offload(read).await
    }

    async fn summary(&self) -> Result<NodeSummary, String> {
        let NodeState { readings, replicas, uptime } = self.node_state().await?;
        Ok(NodeSummary::of(&readings, replicas, u64::try_from(uptime.as_millis()).unwrap_or(u64::MAX)))
    }

    async fn answer_peer(&self, request: Report) {
        let Ok(summary) = self.summary().await else { return };
        let summary = Some(serde_json::to_vec(&summary).expect("all keys are strings").into());
        self.node
            .runner
            .send_report(request.from, Report { from: self.node.identity.node, summary, ..request });
    }

    async fn gather_nodes(&self) -> Result<Vec<NodeView>, String> {
        let (own, mut summaries) = zip(self.summary(), self.ask_peers()).await;
        summaries.insert(self.node.identity.node, own?);
        let (links, catalog) = (self.links.borrow(), self.node.runner.members());
        let view = |member: &Member| NodeView {
            id: member.id.0,
            name: member.name.clone(),
            state: catalog.state_name(member),
            address: member.address(),
            link_error: links.get(&member.id).and_then(|link| link.error.clone()),
            summary: summaries.remove(&member.id),
        };
        Ok(catalog.listed().map(view).collect())
    }

    /// The summaries of the other nodes that have a link and answer in time.
    async fn ask_peers(&self) -> BTreeMap<NodeId, NodeSummary> {
        let ask = |(peer, _): (&NodeId, &Link)| {
            let (number, answer) = self.peer_questions.borrow_mut().ask();
            let request =
                Report { from: self.node.identity.node, core: self.node.core, number, summary: None };
            self.node.runner.send_report(*peer, request);
            (*peer, answer)
        };
        let answers: Vec<_> =
            self.links.borrow().iter().filter(|(_, link)| link.error.is_none()).map(ask).collect();
        let (due, mut summaries) = (self.env.now() + OPTIONAL_TIMEOUT, BTreeMap::new());
        for (peer, answer) in answers {
            let summary = self.until(due, answer).await.and_then(|json| serde_json::from_slice(&json).ok());
            summaries.extend(summary.map(|summary| (peer, summary)));
        }
        summaries
    }

    async fn until<T>(&self, due: Instant, answer: impl Future<Output = Option<T>>) -> Option<T> {
        let late = async {
            self.env.sleep(due.since(self.env.now())).await;
            None
        };
        or(answer, late).await
    }
}
