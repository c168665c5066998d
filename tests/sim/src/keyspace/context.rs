//! How the clients of the keyspace reach the cores of the nodes.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use distribkv::host::store::NodeStore;
use distribkv_base::ids::{NodeId, Revision, ShardId};
use distribkv_cluster::place::etcd_group;
use distribkv_edge::keyspace::Keyspace;
use distribkv_edge::watch::{Hub, WatchLimits};
use distribkv_env::signal::{AnswerReceiver, answer};
use distribkv_env::{Env, Instant};

use super::pair::Side;
use super::record::Record;
use crate::cluster::{Cluster, EdgeCore};
use crate::edges::Edges;
use crate::env::SimEnv;
use crate::executor::{Process, WorldHandle};
use crate::random::Random;

/// Node ids from here on belong to clients of the keyspace.
const FIRST_CLIENT: u32 = 2000;
const CALL_TIMEOUT: Duration = Duration::from_millis(700);
/// One of this number of calls goes to the mirror, where it waits for a promotion.
pub(super) const STRAY_CALLS: u64 = 16;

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
    edges: RefCell<BTreeMap<(NodeId, usize, Side), Edge>>,
    clients: Cell<u32>,
}

/// The keyspace and the watches of one core, for the life of its process.
#[derive(Clone)]
pub(super) struct Edge {
    process: Process,
    pub(super) env: SimEnv,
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

    /// The revisions of the running replicas, also those of a mirror.
    pub(super) fn revisions(&self) -> Vec<Revision> {
        let group = self.tenant.as_ref().map_or(etcd_group(self.cluster.config().shards), |it| it.group);
        let groups = [Some(group), self.record().pair.group];
        let replicas = self.cluster.reports().into_iter().flat_map(|(_, core)| core.replicas);
        replicas.filter(|replica| groups.contains(&Some(replica.shard))).map(|it| it.revision).collect()
    }

    /// Runs a task on a core. The result is `None` if its node is down, or stops before the task ends.
    pub(super) fn run_on<T: 'static>(
        &self,
        at: EdgeCore,
        side: Side,
        task: impl AsyncFnOnce(Edge) -> T + 'static,
    ) -> AnswerReceiver<T> {
        let (sender, receiver) = answer();
        if let Some(edge) = self.edge(at, side) {
            self.world.spawn(edge.process, async move { sender.send(task(edge).await) });
        }
        receiver
    }

    fn edge(&self, at: EdgeCore, side: Side) -> Option<Edge> {
        let (mut edges, place) = (self.edges.borrow_mut(), (at.node, at.core, side));
        if let Some(edge) = edges.get(&place).filter(|edge| self.world.is_alive(edge.process)) {
            return Some(edge.clone());
        }
        let (env, store) = self.cluster.store(at)?;
        let (keyspace, hub) = if let Some(Tenant { edges, name, group }) = &self.tenant {
            let selected = edges.select(at, name).filter(|it| it.keyspace().group() == *group)?;
            (selected.keyspace().clone(), selected.watches().clone())
        } else {
            let config = self.cluster.config();
            let group =
                if side == Side::First { etcd_group(config.shards) } else { self.record().pair.group? };
            let keyspace = Keyspace::of_group(env.clone(), store, group, config.planted);
            let limits = if at.node == NodeId(2) { WatchLimits::DEFAULT } else { WatchLimits::TINY };
            let hub = Hub::new(env.clone(), keyspace.clone(), limits, config.planted);
            (keyspace, hub)
        };
        let edge = Edge { process: self.world.process_of(at.node)?, env, keyspace, hub };
        edges.insert(place, edge.clone());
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

    /// Like [`Self::twin`], with other random numbers each time.
    pub(super) fn fork(&mut self) -> Self {
        Self { context: Rc::clone(&self.context), random: Random::new(self.random.draw()), ..*self }
    }

    /// The side that serves. With a mirror, it is the other one with a chance of one in `times`.
    pub(super) fn draw_side(&mut self, times: u64) -> Side {
        let pair = &self.context.record().pair;
        if pair.has_mirror && self.random.below(times) == 0 { pair.serving.other() } else { pair.serving }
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
        let (at, side) = (self.any_core(), self.draw_side(STRAY_CALLS));
        self.call_on(at, side, task).await
    }

    /// Like [`Self::call`], on a given core and side.
    pub(super) async fn call_on<T: 'static>(
        &self,
        at: EdgeCore,
        side: Side,
        task: impl AsyncFnOnce(Edge) -> T + 'static,
    ) -> Option<T> {
        let timeout = async {
            self.sleep(CALL_TIMEOUT).await;
            None
        };
        futures_lite::future::or(self.context.run_on(at, side, task), timeout).await
    }

    pub(super) async fn sleep(&self, duration: Duration) {
        self.context.world.sleep(self.process, duration).await;
    }

    /// Sleeps for a random time.
    pub(super) async fn pause(&mut self, ms_max: u64) {
        let pause = Duration::from_micros(self.random.between(1, ms_max * 1000));
        self.sleep(pause).await;
    }
}
