//! Appends without a session, and stale reads, at random nodes. No call waits for another, so some are in
//! flight during each step of a move.
//!
//! Checks: a read has each append at most once, none that was refused, and exactly those acknowledged ones
//! that its revision includes. At the end, every member answers a stale read of every shard with all of them.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{NodeId, Revision, ShardId};
use distribkv_shard::route::call::{Answered, Body, Consistency, Request};
use distribkv_state::kv::{Command, Query, QueryAnswer, Write};

use crate::cluster::{Cluster, EdgeCore};
use crate::executor::{Process, WorldHandle};
use crate::marks::Mark;
use crate::scenario::key_of;
use crate::workload::is_never_executed;

const CLIENT: NodeId = NodeId(3500);
const TIMEOUT: Duration = Duration::from_secs(3);
/// The revision of an append that was refused.
const NEVER: Revision = Revision(u64::MAX);

#[derive(Clone)]
pub(crate) struct Probes(Rc<Shared>);

struct Shared {
    world: WorldHandle,
    process: Process,
    cluster: Cluster,
    /// The revision of each append with a definite outcome.
    appends: RefCell<BTreeMap<(ShardId, u16), Revision>>,
    begun: Cell<u16>,
    violation: RefCell<Option<String>>,
    is_stopped: Cell<bool>,
    /// The final read that has no current answer yet.
    awaited: Cell<Option<(NodeId, ShardId)>>,
}

impl Probes {
    pub(crate) fn start(world: &WorldHandle, cluster: &Cluster, pause_max: Duration) -> Self {
        let shared = Rc::new(Shared {
            world: world.clone(),
            process: world.start(CLIENT),
            cluster: cluster.clone(),
            appends: RefCell::default(),
            begun: Cell::new(0),
            violation: RefCell::default(),
            is_stopped: Cell::new(false),
            awaited: Cell::new(Some((NodeId(1), ShardId(0)))),
        });
        world.spawn(shared.process, Rc::clone(&shared).run(pause_max.as_millis() as u64));
        Self(shared)
    }

    /// Makes a further append now.
    pub(super) fn append(&self, node: NodeId, shard: ShardId) {
        let shared = Rc::clone(&self.0);
        self.0.world.spawn(self.0.process, async move { shared.append(node.into(), shard).await });
    }

    pub(crate) fn appends(&self) -> usize {
        self.0.begun.get().into()
    }

    pub(crate) fn stop(&self) {
        self.0.is_stopped.set(true);
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        self.0.violation.take().map_or(Ok(()), Err)
    }

    pub(super) fn unfinished(&self) -> Option<String> {
        self.0
            .awaited
            .get()
            .map(|(node, shard)| format!("node {node} answers no current stale read of shard {shard}"))
    }
}

impl Shared {
    async fn run(self: Rc<Self>, pause_ms_max: u64) {
        let (mut random, shards) = (self.world.random(0x7072_6f62_6500), self.cluster.config().shards);
        let pause = |ms| self.world.sleep(self.process, Duration::from_millis(ms));
        for number in (0..u16::MAX).take_while(|_| !self.is_stopped.get()) {
            let (nodes, shard) = (self.cluster.nodes(), ShardId(random.below(shards.into()) as u32));
            let at = EdgeCore { node: nodes[random.index(nodes.len())], core: random.index(2) };
            let shared = Rc::clone(&self);
            self.world.spawn(self.process, async move {
                if number % 3 == 0 {
                    shared.read(at, shard).await;
                } else {
                    shared.append(at, shard).await;
                }
            });
            pause(random.below(pause_ms_max)).await;
        }
        for node in self.cluster.machines() {
            for shard in (0..shards).map(ShardId) {
                self.awaited.set(Some((node, shard)));
                while self.cluster.nodes().contains(&node) && !self.read(node.into(), shard).await {
                    pause(pause_ms_max).await;
                }
            }
        }
        self.awaited.set(None);
    }

    fn key(&self, shard: ShardId) -> Bytes {
        key_of(shard, self.cluster.config().shards, "probe")
    }

    async fn append(&self, at: EdgeCore, shard: ShardId) {
        let number = self.begun.replace(self.begun.get() + 1);
        let value = Bytes::copy_from_slice(&number.to_le_bytes());
        let write = Write::Append { key: self.key(shard), value, if_mod_revision: None };
        let request = Request::Command(Command::Write { id: None, write });
        let revision = match self.cluster.call(at, shard, request, TIMEOUT).await {
            Some(Ok(answered)) => answered.revision,
            Some(Err(failure)) if is_never_executed(failure.kind) => NEVER,
            _ => return,
        };
        self.appends.borrow_mut().insert((shard, number), revision);
    }

    /// Returns whether the answer has all acknowledged appends.
    async fn read(&self, at: EdgeCore, shard: ShardId) -> bool {
        let request =
            Request::Query { query: Query::Get { key: self.key(shard) }, consistency: Consistency::Stale };
        let Some(Ok(Answered { node, revision, body: Body::Query(QueryAnswer::Get(found)), .. })) =
            self.cluster.call(at, shard, request, TIMEOUT).await
        else {
            return false;
        };
        self.cluster.marks().set_if(Mark::StaleReadForwarded, node != at.node);
        let value = found.map(|found| found.value).unwrap_or_default();
        let numbers: BTreeSet<_> = value.as_chunks().0.iter().copied().map(u16::from_le_bytes).collect();
        let appends = self.appends.borrow();
        let mut known = appends.range((shard, 0)..=(shard, u16::MAX));
        if 2 * numbers.len() != value.len() {
            self.violation.replace(Some(format!("shard {shard} has executed an append twice")));
        } else if let Some(wrong) =
            known.clone().find(|((_, number), made)| numbers.contains(number) != (**made <= revision))
        {
            self.violation.replace(Some(format!(
                "revision {revision} on node {node} contradicts the append {wrong:?}"
            )));
        }
        known.all(|(_, made)| *made <= revision || *made == NEVER)
    }
}
