//! Archivers that follow the logs of the shards, and restores of what they claim to have stored.
//!
//! Checks:
//! - A position has every entry that was applied before the question. So has a base.
//! - A node serves only entries that it has applied.
//! - A hold names only stored entries, and only a recorded gap breaks the stored entries.
//! - A restore has the writes from before the claimed time and none from after the claim, in a state that a
//!   replica had. With another digest in its mark, it fails.

mod archiver;
mod objects;
mod restore;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use distribkv::host::store::NodeStore;
use distribkv_archive::time::Time;
use distribkv_base::ids::{Index, NodeId, ShardId};
use distribkv_env::Env;
use distribkv_env::signal::answer;
use distribkv_shard::Runner;
use distribkv_shard::route::call::{Body, Request};
use distribkv_shard::route::log::{LogAnswer, LogRange, LogRequest, header_of};

use self::objects::Objects;
use crate::cluster::{Cluster, EdgeCore};
use crate::env::SimEnv;
use crate::executor::{Process, WorldHandle};
use crate::random::Random;

/// The machine of the archivers.
const MACHINE: NodeId = NodeId(1960);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// A handle to the running archivers.
pub struct ArchiveWorkload(Rc<Shared>);

struct Shared {
    world: WorldHandle,
    process: Process,
    cluster: Cluster,
    random: RefCell<Random>,
    objects: Objects,
    bases: RefCell<Vec<Rc<Base>>>,
    claims: RefCell<Vec<Claim>>,
    /// For each question for the positions, the highest index of each shard that was applied before.
    applied: RefCell<BTreeMap<Time, Vec<u64>>>,
    healed_at: Cell<Option<Time>>,
    archivers: usize,
    running: Cell<usize>,
    violation: RefCell<Option<String>>,
}

struct Base {
    time: Time,
    indexes: Vec<u64>,
    file: Vec<u8>,
}

/// At `time`, an archiver had stored the writes of a shard from before `covered`.
struct Claim {
    base: Rc<Base>,
    shard: ShardId,
    covered: Time,
    time: Time,
    /// The highest index that was applied at `time`.
    applied: u64,
}

/// A core of a running node.
struct Core {
    node: NodeId,
    env: SimEnv,
    store: NodeStore<SimEnv>,
    runner: Runner<SimEnv>,
}

impl ArchiveWorkload {
    #[must_use]
    pub fn start(world: &WorldHandle, cluster: &Cluster) -> Self {
        let (process, mut random) = (world.start(MACHINE), world.random(0x6172_6368_6976));
        let archivers = 1 + usize::from(random.index(3) == 0);
        // Without a hold, there are gaps.
        let holds = random.index(3) > 0;
        let shared = Rc::new(Shared {
            world: world.clone(),
            process,
            cluster: cluster.clone(),
            objects: Objects::new(world, process, random.fork(1)),
            random: random.into(),
            bases: RefCell::default(),
            claims: RefCell::default(),
            applied: RefCell::default(),
            healed_at: Cell::default(),
            archivers,
            running: archivers.into(),
            violation: RefCell::default(),
        });
        for _ in 0..archivers {
            world.spawn(process, archiver::run(Rc::clone(&shared), holds));
        }
        world.spawn(process, Rc::clone(&shared).keep_probing());
        Self(shared)
    }

    /// Each archiver ends once it has stored a point from after this call.
    pub fn stop(&self) {
        self.0.healed_at.set(Some(self.0.now()));
        self.0.objects.heal();
    }

    #[must_use]
    pub fn is_done(&self) -> bool {
        self.0.running.get() == 0
    }

    /// # Errors
    /// The first failed check.
    pub fn check(&self) -> Result<(), String> {
        self.0.violation.borrow().clone().map_or(Ok(()), Err)
    }

    /// # Errors
    /// A restore has failed, or has a wrong state.
    pub fn check_restores(&self) -> Result<(), String> {
        restore::check_claims(&self.0)
    }
}

impl Shared {
    fn now(&self) -> Time {
        Time(self.world.time().0)
    }

    fn below(&self, bound: u64) -> u64 {
        self.random.borrow_mut().below(bound)
    }

    async fn pause(&self, ms_max: u64) {
        self.world.sleep(self.process, Duration::from_millis(1 + self.below(ms_max))).await;
    }

    fn fail(&self, violation: String) {
        self.violation.borrow_mut().get_or_insert(violation);
    }

    /// The highest applied index of each shard on these nodes.
    fn applied_on(&self, nodes: &[NodeId]) -> Vec<u64> {
        let mut highest = vec![0; self.cluster.config().shards as usize];
        for replica in nodes.iter().flat_map(|node| self.cluster.replicas(*node)) {
            if let Some(index) = highest.get_mut(replica.shard.0 as usize) {
                *index = replica.applied_index.0.max(*index);
            }
        }
        highest
    }

    /// Runs a call on any node. `None`: the node is down, or has not answered in time.
    async fn on_node<T: 'static>(&self, call: impl AsyncFnOnce(Core) -> Option<T> + 'static) -> Option<T> {
        let nodes = self.cluster.nodes();
        let at =
            EdgeCore { node: nodes[self.below(nodes.len() as u64) as usize], core: self.below(2) as usize };
        let ((env, store), (runner, _, process)) =
            self.cluster.store(at).zip(self.cluster.runner_at(at.node, at.core))?;
        let (sender, receiver) = answer();
        let core = Core { node: at.node, env, store, runner };
        self.world.spawn(process, async move { sender.send(call(core).await) });
        let silence = async {
            self.world.sleep(self.process, 2 * CALL_TIMEOUT).await;
            None
        };
        futures_lite::future::or(receiver, silence).await.flatten()
    }

    /// Asks nodes for more entries than they have applied.
    async fn keep_probing(self: Rc<Self>) {
        while self.healed_at.get().is_none() {
            self.pause(60).await;
            let shared = Rc::clone(&self);
            self.on_node(async move |core| shared.probe(&core).await).await;
        }
    }

    async fn probe(&self, core: &Core) -> Option<()> {
        let (node, shard) = (core.node, ShardId(self.below(self.cluster.config().shards.into()) as u32));
        let applied = || self.applied_on(&[node])[shard.0 as usize];
        let range = LogRange { first: Index(applied().max(1)), last: Index(u64::MAX), offset: 0 };
        let request = Request::Log(LogRequest::Entries(node, range));
        let answered = core.runner.call(shard, request, core.env.now() + CALL_TIMEOUT / 10).await.ok()?;
        let Body::Log(LogAnswer::Entries(chunk)) = answered.body else { return None };
        let (mut rest, mut last) = (&chunk[..], range.first.0 - 1);
        while let Some((_, length)) = header_of(rest) {
            (rest, last) = (&rest[length..], last + 1);
        }
        if (1..last).contains(&applied()) {
            self.fail(format!("node {node} serves entry {last} of shard {shard}, which it has not applied"));
        }
        Some(())
    }
}
