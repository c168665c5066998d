//! The product's edge and policy poller on every node, and gRPC calls to them over a pipe in memory.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut as _, Bytes};
use distribkv::host::PolicyPoller;
use distribkv::host::store::NodeStore;
use distribkv_base::ids::NodeId;
use distribkv_edge::access::NodeAccess;
use distribkv_edge::{ClientInfo, Edge, EdgeLimits, EdgeOptions, EtcdOptions, Services};
use distribkv_env::Env as _;
use distribkv_env::signal::{AnswerReceiver, answer};
use distribkv_state::kv;
use futures_lite::future::or;

use crate::cluster::{Cluster, EdgeCore};
use crate::env::SimEnv;
use crate::executor::{Process, WorldHandle};

/// The code of a call that ended without a status.
pub(super) const UNKNOWN: i32 = 2;

type SimEdge = Edge<SimEnv, NodeStore<SimEnv>>;

/// A call with one request. Its user is named by a certificate, because tokens depend on the wall clock.
pub(super) struct Request {
    pub(super) user: &'static str,
    pub(super) path: &'static str,
    pub(super) message: Vec<u8>,
}

impl Request {
    pub(super) fn new(user: &'static str, path: &'static str, message: &impl prost::Message) -> Self {
        Self { user, path, message: message.encode_to_vec() }
    }
}

/// The first answer of a call, or its gRPC status code.
pub(super) type Outcome = Result<Bytes, i32>;

/// The edges of one process, by core.
struct Running {
    process: Process,
    cores: Vec<(SimEnv, SimEdge)>,
}

/// The edges of all nodes.
pub(super) struct Edges {
    world: WorldHandle,
    cluster: Cluster,
    nodes: RefCell<BTreeMap<NodeId, Running>>,
}

impl Edges {
    pub(super) fn new(world: &WorldHandle, cluster: &Cluster) -> Self {
        Self { world: world.clone(), cluster: cluster.clone(), nodes: RefCell::default() }
    }

    /// Starts access control on the nodes that have come up since the last call.
    pub(super) fn start_missing(&self) {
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
        let access = NodeAccess::simulated(config.planted);
        let options = EdgeOptions {
            limits: EdgeLimits { deadline_default: Duration::from_secs(2), ..EdgeLimits::DEFAULT },
            kv_limits: kv::Limits::DEFAULT,
            etcd: EtcdOptions { election_timeout: config.election, ..EtcdOptions::DEFAULT },
            services: Services::All,
        };
        let mut cores = Vec::new();
        for core in 0..config.cores as usize {
            let (runner, ..) = self.cluster.runner_at(node, core)?;
            let (env, store) = self.cluster.store(EdgeCore { node, core })?;
            cores.push((
                env.clone(),
                Edge::with_access(env.clone(), store.clone(), options, Arc::clone(&access)),
            ));
            let access = Arc::clone(&access);
            PolicyPoller { env, store, runner, access, has_peer_authentication: true }.start(None);
        }
        Some(Running { process, cores })
    }

    /// Makes a call, which waits while its node is paused. `None`: the node is down, or stops meanwhile.
    pub(super) fn call(&self, at: EdgeCore, request: Request) -> AnswerReceiver<Outcome> {
        let (sender, receiver) = answer();
        let nodes = self.nodes.borrow();
        let Some(running) = nodes.get(&at.node).filter(|running| self.world.is_alive(running.process)) else {
            return receiver;
        };
        let (env, edge) = running.cores[at.core].clone();
        self.world.spawn(running.process, async move {
            let (near, far) = tokio::io::duplex(16 << 10);
            let client = ClientInfo { common_name: Some(request.user.into()), ..ClientInfo::default() };
            env.spawn(async move { edge.serve_client(far, client).await });
            sender.send(exchange(near, request).await.unwrap_or(Err(UNKNOWN)));
        });
        receiver
    }
}

/// `None`: the connection failed.
async fn exchange(pipe: tokio::io::DuplexStream, request: Request) -> Option<Outcome> {
    let (mut sender, connection) = h2::client::handshake(pipe).await.ok()?;
    let head = http::Request::post(format!("http://node{}", request.path))
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    let (response, mut body) = sender.send_request(head.body(()).ok()?, false).ok()?;
    let mut frame = vec![0];
    frame.put_u32(u32::try_from(request.message.len()).ok()?);
    frame.extend(request.message);
    body.send_data(frame.into(), true).ok()?;
    let read = async {
        let (head, mut body) = response.await.ok()?.into_parts();
        if let Some(data) = body.data().await {
            return Some(Ok(data.ok()?.slice(5..)));
        }
        let trailers = body.trailers().await.ok()?.unwrap_or(head.headers);
        Some(Err(trailers.get("grpc-status")?.to_str().ok()?.parse().ok()?))
    };
    or(read, async { connection.await.ok().and(None) }).await
}
