//! The product's Clerk in the simulator: the real client policy over simulated calls.
//!
//! A [`SimClerk`] runs in a process of its own. A request can be lost before it reaches a node, an answer on
//! its way back, and the node can crash in between. `combining_clerk` has a client with concurrent calls.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{NodeId, ShardId};
use distribkv_base::slot;

use distribkv_client::{
    Action, Answer, AttemptId, Config, Error, Event, Policy, Reason, Refusal, Request, ShardPlace, Spec,
    Table,
};
use distribkv_env::signal::Signal;
use distribkv_shard::route::call::{self, Answered, Body, Consistency, Failure, FailureKind};
use distribkv_state::kv::{Command, Query, RequestId, Write};
use futures_lite::future::or;

use crate::cluster::{Cluster, EdgeCore};

use crate::executor::{Process, WorldHandle};

use crate::random::{Chance, Random};
use crate::strangers::{Connections, ENDPOINT};

/// The operation of a call.
#[derive(Clone, Debug)]
pub enum Payload {
    /// A change.
    Write(Write),
    /// A linearizable read.
    Query(Query),
}

/// A client of the cluster.
pub struct SimClerk {
    policy: Policy<Payload, Answered>,
    transport: Transport<Answered>,
}

/// A client's way to the nodes. `A` is the answer to a call.
pub(crate) struct Transport<A> {
    pub(crate) world: WorldHandle,
    pub(crate) cluster: Cluster,
    pub(crate) process: Process,
    pub(crate) random: Random,
    pub(crate) events: Rc<Events<A>>,
    pub(crate) loss: Chance,
    /// `None`: every node is an endpoint, and no stranger is reached.
    connections: Option<Connections>,
    convert: fn(Answered) -> A,
}

pub(crate) struct Events<A> {
    queue: RefCell<VecDeque<Event<A>>>,
    pub(crate) signal: Signal,
}

impl<A> Events<A> {
    pub(crate) fn push(&self, event: Event<A>) {
        self.queue.borrow_mut().push_back(event);
        self.signal.raise();
    }
}

impl SimClerk {
    /// Creates a client that runs in `process`. Each request and each answer is lost with probability `loss`.
    #[must_use]
    pub fn new(
        world: &WorldHandle,
        cluster: &Cluster,
        process: Process,
        config: Config,
        loss: Chance,
    ) -> Self {
        let transport = Transport::new(world, cluster, process, loss, |answered| answered);
        Self { policy: Policy::new(config, &transport.endpoints()), transport }
    }

    /// Creates a client that has only the [`ENDPOINT`], and discovers the other nodes.
    #[must_use]
    pub fn discovering(
        world: &WorldHandle,
        cluster: &Cluster,
        process: Process,
        config: Config,
        connections: Connections,
    ) -> Self {
        let mut transport = Transport::new(world, cluster, process, Chance::NEVER, |answered| answered);
        transport.connections = Some(connections);
        Self { policy: Policy::new(config, &[address(ENDPOINT)]), transport }
    }

    /// Makes one call and waits for its result.
    pub async fn call(&mut self, spec: Spec<Payload>) -> Result<Answered, Error> {
        let Self { policy, transport } = self;
        policy.start(transport.now(), transport.random.draw(), spec);
        loop {
            while let Some(action) = policy.next_action() {
                match action {
                    Action::Send { attempt, target, request, timeout } => {
                        transport.send(attempt, node_of(&policy.address(target)), request, timeout)
                    }
                    Action::Finish { result, .. } => return result,
                }
            }
            for event in transport.wait(policy.wake_at()).await {
                policy.event(transport.now(), transport.random.draw(), event);
            }
            policy.tick(transport.now(), transport.random.draw());
        }
    }
}

impl<A: 'static> Transport<A> {
    pub(crate) fn new(
        world: &WorldHandle,
        cluster: &Cluster,
        process: Process,
        loss: Chance,
        convert: fn(Answered) -> A,
    ) -> Self {
        Self {
            world: world.clone(),
            cluster: cluster.clone(),
            process,
            random: world.random(0x636c_6572_6b00_0000 | u64::from(process.node.0)),
            events: Rc::new(Events { queue: RefCell::default(), signal: Signal::default() }),
            loss,
            connections: None,
            convert,
        }
    }

    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.cluster.machines().into_iter().map(address).collect()
    }

    pub(crate) fn now(&self) -> Duration {
        Duration::from_micros(self.world.time().0)
    }

    /// Waits for events, or until a time.
    pub(crate) async fn wait(&self, due: Option<Duration>) -> VecDeque<Event<A>> {
        let due = due.map_or(Duration::from_secs(1), |at| at.saturating_sub(self.now()));
        // Simulated time has a resolution of 1 µs; the extra microsecond puts the wake-up past the deadline.
        or(self.events.signal.wait(), self.world.sleep(self.process, due + Duration::from_micros(1))).await;
        self.events.queue.take()
    }

    pub(crate) fn send(
        &mut self,
        attempt: AttemptId,
        node: NodeId,
        request: Request<Payload>,
        timeout: Duration,
    ) {
        let server = match &mut self.connections {
            Some(connections) => connections.admit(node),
            None => Some(self.cluster.clone()),
        };
        let Some(server) = server.filter(|server| server.is_up(node)) else {
            return self.events.push(Event::Unreached { attempt, detail: "the node is down".into() });
        };
        if let Request::Shards = request {
            let answer = Answer::Table(self.table(node));
            return self.events.push(Event::Answered { attempt, answer });
        }
        let (request_lost, answer_lost) = (self.random.happens(self.loss), self.random.happens(self.loss));
        if request_lost {
            return;
        }
        let (shard, call) = self.to_call(request);
        let core = self.random.index(4);
        let answer = server.call(EdgeCore { node, core }, shard, call, timeout);
        let (events, convert) = (Rc::clone(&self.events), self.convert);
        self.world.spawn(self.process, async move {
            let event = match answer.await {
                Some(Ok(answered)) => to_answer(attempt, answered, convert),
                Some(Err(failure)) => to_event(attempt, &failure),
                None => Event::Lost { attempt, detail: "the node went down".into() },
            };
            if !answer_lost {
                events.push(event);
            }
        });
    }

    fn to_call(&self, request: Request<Payload>) -> (ShardId, call::Request) {
        let shards = self.cluster.config().shards;
        let shard_of = |key: &[u8]| slot::shard_of_key(key, shards);
        match request {
            Request::Call { payload: Payload::Write(write), stamp } => {
                let shard = shard_of(&key_of_write(&write));
                let id = stamp.map(|stamp| RequestId {
                    session: stamp.session,
                    sequence: stamp.sequence,
                    acknowledged: stamp.acknowledged,
                });
                (shard, call::Request::Command(Command::Write { id, write }))
            }
            Request::Call { payload: Payload::Query(query), .. } => {
                let shard = shard_of(&key_of_query(&query));
                (shard, call::Request::Query { query, consistency: Consistency::Linearizable })
            }
            Request::Open { key, ttl } => {
                let ttl_ms = u64::try_from(ttl.as_millis()).expect("a short time");
                (shard_of(&key), call::Request::Command(Command::OpenSession { ttl_ms }))
            }
            Request::KeepAlive { session, acknowledged } => {
                let shard = distribkv_state::kv::session_shard(session);
                (shard, call::Request::Command(Command::KeepAlive { session, acknowledged }))
            }
            Request::Close { session } => {
                let shard = distribkv_state::kv::session_shard(session);
                (shard, call::Request::Command(Command::CloseSession { session }))
            }
            Request::Shards => unreachable!("the shard table is built without a call"),
        }
    }

    fn table(&self, node: NodeId) -> Table {
        let shards = self.cluster.config().shards;
        let known = self.cluster.directory(node);
        let places = (0..shards).map(ShardId).map(|shard| {
            let slots = slot::slots_of(shard, shards);
            let leader = known.get(shard.0 as usize).and_then(|(_, known)| known.leader);
            ShardPlace {
                shard,
                first_slot: u32::from(slots.start().0),
                last_slot: u32::from(slots.end().0),
                leader,
            }
        });
        let nodes = self.cluster.nodes().into_iter().map(|node| (node, address(node))).collect();
        Table::new(places.collect(), nodes).expect("the shards partition the slots")
    }
}

fn address(node: NodeId) -> String {
    format!("node-{node}:1")
}

pub(crate) fn node_of(address: &str) -> NodeId {
    let number = address.trim_start_matches("node-").trim_end_matches(":1");
    NodeId(number.parse().expect("an address made by `address`"))
}

fn key_of_write(write: &Write) -> Bytes {
    match write {
        Write::Put { key, .. } | Write::Append { key, .. } | Write::Delete { key, .. } => key.clone(),
        Write::Txn(txn) => {
            txn.conditions.first().expect("a Txn of the simulator has a condition").key.clone()
        }
    }
}

fn key_of_query(query: &Query) -> Bytes {
    match query {
        Query::Get { key } | Query::Ttl { key, .. } => key.clone(),
        Query::Scan { start, .. } => start.clone(),
        Query::Txn(_) | Query::Batch(_) => unreachable!("the simulator sends no read-only Txn"),
    }
}

fn to_answer<A>(attempt: AttemptId, answered: Answered, convert: fn(Answered) -> A) -> Event<A> {
    use distribkv_state::kv::Answer as Kv;
    let answer = match answered.body {
        Body::Command(Kv::SessionOpened { session, ttl_ms }) => {
            Answer::Opened { session, ttl: Duration::from_millis(ttl_ms), shard: answered.shard }
        }
        Body::Command(Kv::KeptAlive { ttl_ms }) => Answer::KeptAlive { ttl: Duration::from_millis(ttl_ms) },
        Body::Command(Kv::SessionClosed) => Answer::Closed,
        _ => Answer::Call { served_by: Some(answered.node), answer: convert(answered) },
    };
    Event::Answered { attempt, answer }
}

/// Converts a failure into the event that a client derives from the edge's gRPC status.
fn to_event<A>(attempt: AttemptId, failure: &Failure) -> Event<A> {
    use distribkv_state::kv::Refusal as Kv;
    let detail = format!("{:?}", failure.kind);
    let reason = match failure.kind {
        FailureKind::OutcomeUnknown | FailureKind::DeadlineExceeded => {
            return Event::Unknown { attempt, leader: failure.leader, detail };
        }
        FailureKind::NotProposed => Reason::NotLeader,
        FailureKind::NoLeader | FailureKind::TransferFailed => Reason::NoLeader,
        FailureKind::Overloaded => Reason::Overloaded,
        FailureKind::DiskFull { .. } | FailureKind::QuorumDiskFull => Reason::DiskFull,
        FailureKind::ShuttingDown => Reason::ShuttingDown,
        FailureKind::Damaged => Reason::Damaged,
        FailureKind::Refused(Kv::SessionExpired) => Reason::SessionExpired,
        FailureKind::Refused(Kv::SequenceForgotten) => Reason::SequenceForgotten,
        FailureKind::Refused(Kv::SequenceReused) => Reason::SequenceReused,
        FailureKind::Refused(Kv::TooManyUnacknowledged | Kv::TooManyAnswers | Kv::TooManySessions) => {
            Reason::Overloaded
        }
        FailureKind::Refused(Kv::Limit { .. }) => Reason::Limit,
        FailureKind::Refused(Kv::Malformed(_)) => Reason::Invalid,
    };
    Event::Refused { attempt, refusal: Refusal { leader: failure.leader, detail, ..Refusal::of(reason) } }
}
