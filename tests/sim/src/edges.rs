//! The product's edge and policy poller on every node, and gRPC calls to them over a pipe in memory.

use std::cell::Cell;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use distribkv::host::PolicyPoller;
use distribkv::host::store::NodeStore;
use distribkv_base::ids::NodeId;
use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_client::{shard_batch, status};
use distribkv_edge::access::NodeAccess;
use distribkv_edge::watch::WatchLimits;
use distribkv_edge::{
    ClientInfo, ClientMemory, Edge, EdgeLimits, EdgeOptions, EtcdOptions, KeyspacePorts, Services,
};
use distribkv_env::Env as _;
use distribkv_env::signal::{AnswerReceiver, answer};
use distribkv_state::auth::{Mode, Secret};
use distribkv_state::kv;
use futures_lite::future::or;

use crate::cluster::{Cluster, EdgeCore};
use crate::env::SimEnv;
use crate::executor::{Process, WorldHandle};

/// The code of a call that ended without a status.
pub const UNKNOWN: i32 = 2;
pub const FAILED_PRECONDITION: i32 = 9;
pub const OPEN: &str = "/distribkv.v1.Session/Open";
pub const KEEP_ALIVE: &str = "/distribkv.v1.Session/KeepAlive";
pub const CLOSE: &str = "/distribkv.v1.Session/Close";
/// The calls whose outcomes are read to their end.
pub const BATCH: &str = "/distribkv.v1.KV/Batch";
pub const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";

pub type SimEdge = Edge<SimEnv, NodeStore<SimEnv>>;

/// A call with one request. Random runs name its user by a certificate: tokens depend on the wall clock.
#[derive(Clone)]
pub struct Request {
    pub keyspace: &'static str,
    pub token: Option<String>,
    pub user: &'static str,
    pub path: &'static str,
    pub message: Vec<u8>,
    /// Receives the native API's description of a failure.
    pub error: Rc<Cell<Option<Bytes>>>,
}

impl Request {
    pub fn new(user: &'static str, path: &'static str, message: &impl prost::Message) -> Self {
        Self {
            keyspace: DEFAULT_NAME,
            token: None,
            user,
            path,
            message: message.encode_to_vec(),
            error: Rc::default(),
        }
    }
}

/// The first answer of a call, or its gRPC status code.
pub type Outcome = Result<Bytes, i32>;

/// The edges of one process, by core.
struct Running {
    process: Process,
    access: Arc<NodeAccess>,
    cores: Vec<(SimEnv, SimEdge)>,
}

/// The tasks that run beside the edges.
#[derive(Clone, Copy)]
pub struct Follows {
    pub policy: bool,
    pub keyspaces: bool,
}

/// The edges of all nodes.
pub struct Edges {
    world: WorldHandle,
    cluster: Cluster,
    pub follows: Follows,
    nodes: RefCell<BTreeMap<NodeId, Running>>,
    /// The number of secrets that the nodes have drawn. `None`: all secrets are the same.
    secrets: Option<Arc<AtomicU64>>,
}

fn secret(number: u64) -> Secret {
    let mut secret = Secret::default();
    secret.0[..8].copy_from_slice(&number.to_le_bytes());
    secret
}

impl Edges {
    #[must_use]
    pub fn new(world: &WorldHandle, cluster: &Cluster, follows: Follows) -> Self {
        Self {
            world: world.clone(),
            cluster: cluster.clone(),
            follows,
            nodes: RefCell::default(),
            secrets: None,
        }
    }

    /// Sets whether sessions pass through the edges. Each `auth enable` then needs a new secret.
    #[must_use]
    pub fn with_sessions(self, has_sessions: bool) -> Self {
        Self { secrets: has_sessions.then(Arc::default), ..self }
    }

    #[must_use]
    pub fn has_sessions(&self) -> bool {
        self.secrets.is_some()
    }

    /// The secrets that the nodes have drawn so far.
    pub fn secrets(&self) -> impl Iterator<Item = Secret> {
        self.secrets.iter().flat_map(|count| 1..=count.load(Ordering::Relaxed)).map(secret)
    }

    /// Starts the edges of the nodes that have come up since the last call.
    pub fn start_missing(&self) {
        let mut nodes = self.nodes.borrow_mut();
        nodes.retain(|_, running| self.world.is_alive(running.process));
        for node in self.cluster.machines() {
            if !nodes.contains_key(&node) {
                nodes.extend(self.start(node).map(|running| (node, running)));
            }
        }
    }

    fn start(&self, node: NodeId) -> Option<Running> {
        let process = self.world.process_of(node).filter(|_| self.cluster.is_up(node))?;
        let config = self.cluster.config();
        let drawn = self.secrets.clone();
        let new_secret =
            move || secret(drawn.as_ref().map_or(0, |it| it.fetch_add(1, Ordering::Relaxed) + 1));
        let access = if self.follows.policy {
            NodeAccess::simulated(config.planted, Box::new(new_secret))
        } else {
            NodeAccess::off()
        };
        let watches = if node == NodeId(2) { WatchLimits::DEFAULT } else { WatchLimits::TINY };
        let options = EdgeOptions {
            limits: EdgeLimits { deadline_default: Duration::from_secs(2), ..EdgeLimits::DEFAULT },
            kv_limits: kv::Limits::DEFAULT,
            etcd: EtcdOptions { election_timeout: config.election, watches, ..EtcdOptions::DEFAULT },
            services: Services::All,
        };
        let node_memory = self.cluster.budget(node).node_memory;
        let mut cores = Vec::new();
        for core in 0..config.cores as usize {
            let (runner, ..) = self.cluster.runner_at(node, core)?;
            let (env, store) = self.cluster.store(EdgeCore { node, core })?;
            let memory = ClientMemory::of_options(&options, &node_memory);
            let edge = Edge::with_memory(env.clone(), store.clone(), options, Arc::clone(&access), memory);
            if self.follows.keyspaces {
                env.spawn(edge.clone().serve_keyspaces(KeyspacePorts::default()));
            }
            cores.push((env.clone(), edge));
            if self.follows.policy {
                let access = Arc::clone(&access);
                PolicyPoller { env, store, runner, access, has_peer_authentication: true }.start(None);
            }
        }
        Some(Running { process, access, cores })
    }

    /// The handle that a new connection to a keyspace gets. `None`: it is refused, or the node is down.
    pub fn select(&self, at: EdgeCore, name: &str) -> Option<SimEdge> {
        let nodes = self.nodes.borrow();
        nodes.get(&at.node).filter(|running| self.world.is_alive(running.process))?.cores[at.core]
            .1
            .select(name)
    }

    /// The ids of the keyspaces that have users or roles in the policy of a node.
    pub fn keyspaces_with_accounts(&self, node: NodeId) -> Vec<u64> {
        let stored = self.nodes.borrow().get(&node).and_then(|running| running.access.policy());
        stored.unwrap_or_default().policy.tenants.keys().copied().collect()
    }

    /// Whether a user has a role in the policy of a node. `None`: it is down, or enforces no policy.
    pub fn has_role(&self, node: NodeId, user: &str) -> Option<bool> {
        let nodes = self.nodes.borrow();
        let stored =
            nodes.get(&node).filter(|running| self.world.is_alive(running.process))?.access.policy()?;
        let user = stored.policy.users.get(user).filter(|_| stored.policy.mode == Mode::On)?;
        Some(!user.roles.is_empty())
    }

    /// Makes a call, which waits while its node is paused. `None`: the node is down, or stops meanwhile.
    pub fn call(&self, at: EdgeCore, request: Request) -> AnswerReceiver<Outcome> {
        let (sender, receiver) = answer();
        self.connect(at, request.keyspace, request.user, async move |pipe| {
            sender.send(exchange(pipe, request).await.unwrap_or(Err(UNKNOWN)));
        });
        receiver
    }

    /// Runs a client on a new connection, in the node's process. It is dropped if the node is down.
    pub(crate) fn connect(
        &self,
        at: EdgeCore,
        keyspace: &str,
        user: &'static str,
        client: impl AsyncFnOnce(tokio::io::DuplexStream) + 'static,
    ) {
        let nodes = self.nodes.borrow();
        let Some(running) = nodes.get(&at.node).filter(|running| self.world.is_alive(running.process)) else {
            return;
        };
        let (env, edge) = running.cores[at.core].clone();
        let Some(edge) = edge.select(keyspace) else { return };
        self.world.spawn(running.process, async move {
            let (near, far) = tokio::io::duplex(16 << 10);
            let info = ClientInfo { common_name: Some(user.into()), ..ClientInfo::default() };
            env.spawn(async move { edge.serve_client(far, info).await });
            client(near).await;
        });
    }
}

/// The head of a call of gRPC.
pub(crate) fn head(path: &str) -> http::request::Builder {
    let head = http::Request::post(format!("http://node{path}"));
    head.header("content-type", "application/grpc").header("te", "trailers")
}

/// A message with its prefix.
pub(crate) fn frame(message: &[u8]) -> Bytes {
    [&[0], &(message.len() as u32).to_be_bytes()[..], message].concat().into()
}

/// `None`: the connection failed.
async fn exchange(pipe: tokio::io::DuplexStream, request: Request) -> Option<Outcome> {
    let (mut sender, connection) = h2::client::handshake(pipe).await.ok()?;
    let mut head = head(request.path);
    if let Some(token) = &request.token {
        head = head.header("token", token);
    }
    let (response, mut body) = sender.send_request(head.body(()).ok()?, false).ok()?;
    body.send_data(frame(&request.message), true).ok()?;
    let read = async {
        let (head, mut body) = response.await.ok()?.into_parts();
        if let Some(data) = body.data().await {
            let mut answers = data.ok()?[5..].to_vec();
            while [SNAPSHOT, BATCH, shard_batch::PATH].contains(&request.path)
                && let Some(data) = body.data().await
            {
                answers.extend(data.ok()?);
                let window = body.flow_control();
                window.release_capacity(window.used_capacity()).ok()?;
            }
            return Some(Ok(answers.into()));
        }
        let trailers = body.trailers().await.ok()?.unwrap_or(head.headers);
        let metadata = tonic::metadata::MetadataMap::from_headers(trailers.clone());
        request.error.set(metadata.get_bin(status::TRAILER).and_then(|value| value.to_bytes().ok()));
        Some(Err(trailers.get("grpc-status")?.to_str().ok()?.parse().ok()?))
    };
    or(read, async { connection.await.ok().and(None) }).await
}
