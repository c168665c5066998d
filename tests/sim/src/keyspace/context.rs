//! How the clients of the keyspace reach the cores of the nodes.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use distribkv::host::store::NodeStore;
use distribkv_base::ids::{NodeId, Revision, ShardId};
use distribkv_edge::keyspace::Keyspace;
use distribkv_edge::watch::{Hub, WatchLimits};
use distribkv_env::signal::{AnswerReceiver, answer};
use distribkv_env::{Env, Instant};
use distribkv_shard::route::place::etcd_group;

use super::record::Record;
use crate::cluster::{Cluster, EdgeCore};
use crate::edges::Edges;
use crate::env::SimEnv;
use crate::executor::{Process, WorldHandle};
use crate::random::Random;

/// Node ids from here on belong to clients of the keyspace.
const FIRST_CLIENT: u32 = 2000;
const CALL_TIMEOUT: Duration = Duration::from_millis(700);

pub(super) type SimKeyspace = Keyspace<SimEnv, NodeStore<SimEnv>>;

/// A group of a created keyspace. Its clients select it by name, and keep their handles when it is replaced.
pub(crate) struct Tenant {
    pub(crate) edges: Rc<Edges>,
    pub(crate) name: &'static str,
    pub(crate) group: ShardId,
}

/// The state that all clients share.
pub(super) struct Context {
    pub(super) world: WorldHandle,
    pub(super) cluster: Cluster,
    pub(super) tenant: Option<Tenant>,
    record: RefCell<Record>,
    edges: RefCell<BTreeMap<(NodeId, usize), Edge>>,
    clients: Cell<u32>,
}

/// The keyspace and the watches of one core, for the life of its process.
#[derive(Clone)]
pub(super) struct Edge {
    process: Process,
    pub(super) env: SimEnv,
    pub(super) store: NodeStore<SimEnv>,
    pub(super) keyspace: SimKeyspace,
    pub(super) hub: Hub<SimEnv, SimKeyspace>,
}

impl Edge {
    /// The deadline of a call that starts now.
    pub(super) fn deadline(&self) -> Instant {
        self.env.now() + CALL_TIMEOUT
    }
}

impl Context {
    pub(super) fn new(world: &WorldHandle, cluster: &Cluster, tenant: Option<Tenant>) -> Self {
        let record = RefCell::new(Record { first: Revision(1), ..Record::default() });
        // The numbers of clients are part of their values, so no value occurs in two groups.
        let clients = Cell::new(tenant.as_ref().map_or(0, |tenant| 10_000 + 10 * tenant.group.0));
        Self {
            world: world.clone(),
            cluster: cluster.clone(),
            tenant,
            record,
            edges: RefCell::default(),
            clients,
        }
    }

    pub(super) fn record(&self) -> RefMut<'_, Record> {
        self.record.borrow_mut()
    }

    /// The highest revision of any running replica.
    pub(super) fn newest_revision(&self) -> Revision {
        let group = self.tenant.as_ref().map_or(etcd_group(self.cluster.config().shards), |it| it.group);
        let replicas = self.cluster.reports().into_iter().flat_map(|(_, core)| core.replicas);
        replicas
            .filter(|replica| replica.shard == group)
            .map(|replica| replica.revision)
            .max()
            .unwrap_or_default()
    }

    /// Runs a task on a core. The result is `None` if its node is down, or stops before the task ends.
    pub(super) fn run_on<T: 'static>(
        &self,
        at: EdgeCore,
        task: impl AsyncFnOnce(Edge) -> T + 'static,
    ) -> AnswerReceiver<T> {
        let (sender, receiver) = answer();
        if let Some(edge) = self.edge(at) {
            self.world.spawn(edge.process, async move { sender.send(task(edge).await) });
        }
        receiver
    }

    fn edge(&self, at: EdgeCore) -> Option<Edge> {
        let mut edges = self.edges.borrow_mut();
        if let Some(edge) = edges.get(&(at.node, at.core)).filter(|edge| self.world.is_alive(edge.process)) {
            return Some(edge.clone());
        }
        let (env, store) = self.cluster.store(at)?;
        let (keyspace, hub) = if let Some(Tenant { edges, name, group }) = &self.tenant {
            let selected = edges.select(at, name).filter(|it| it.keyspace().group() == *group)?;
            (selected.keyspace().clone(), selected.watches().clone())
        } else {
            let keyspace = Keyspace::with_planted(env.clone(), store.clone(), self.cluster.config().planted);
            let limits = if at.node == NodeId(2) { WatchLimits::DEFAULT } else { WatchLimits::TINY };
            let hub = Hub::new(env.clone(), keyspace.clone(), limits, self.cluster.config().planted);
            (keyspace, hub)
        };
        let edge = Edge { process: self.world.process_of(at.node)?, env, store, keyspace, hub };
        edges.insert((at.node, at.core), edge.clone());
        Some(edge)
    }
}

/// One client, with a process of its own.
pub(super) struct Client {
    pub(super) context: Rc<Context>,
    pub(super) number: u32,
    pub(super) random: Random,
    process: Process,
}

impl Client {
    pub(super) fn spawn<F: Future<Output = ()> + 'static>(context: &Rc<Context>, run: fn(Self) -> F) {
        let number = context.clients.replace(context.clients.get() + 1);
        let process = context.world.start(NodeId(FIRST_CLIENT + number));
        let random = context.world.random(0x6b65_7973_0000_0000 | u64::from(number));
        context.world.spawn(process, run(Self { context: Rc::clone(context), number, random, process }));
    }

    /// A client in the same process, for a concurrent call.
    pub(super) fn twin(&self) -> Self {
        let random = self.context.world.random(0x7477_696e_0000_0000 | u64::from(self.number));
        Self { context: Rc::clone(&self.context), random, ..*self }
    }

    /// A random core of a random node.
    pub(super) fn any_core(&mut self) -> EdgeCore {
        let nodes = self.context.cluster.nodes();
        let core = self.random.index(self.context.cluster.config().cores as usize);
        EdgeCore { node: nodes[self.random.index(nodes.len())], core }
    }

    /// Runs a call on a random core. `None`: no answer in time, although the call may still take effect.
    pub(super) async fn call<T: 'static>(
        &mut self,
        task: impl AsyncFnOnce(Edge) -> T + 'static,
    ) -> Option<T> {
        let at = self.any_core();
        let timeout = async {
            self.context.world.sleep(self.process, CALL_TIMEOUT).await;
            None
        };
        futures_lite::future::or(self.context.run_on(at, task), timeout).await
    }

    /// Sleeps for a random time.
    pub(super) async fn pause(&mut self, ms_max: u64) {
        let pause = Duration::from_micros(self.random.between(1, ms_max * 1000));
        self.context.world.sleep(self.process, pause).await;
    }
}
