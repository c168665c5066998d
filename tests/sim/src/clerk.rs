//! The product's Clerk in the simulator: the real client policy over simulated calls.
//!
//! A [`SimClerk`] runs in a process of its own. A request can be lost before it reaches a node, an answer on
//! its way back, and the node can crash in between. A [combining](SimClerk::combining) client sends its calls
//! through the product's combiner to the product's edge.

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{NodeId, Sequence, SessionId, ShardId};
use distribkv_base::slot;
use distribkv_client::combiner::{BatchReport, Combiner, Group, Outgoing, QueueId};
use distribkv_client::{
    Action, Answer, AttemptId, CallId, Config, Error, Event, Policy, Reason, Refusal, Request, ShardPlace,
    Spec, Table,
};
use distribkv_env::signal::Signal;
use distribkv_shard::route::call::{self, Answered, Body, Consistency, Failure, FailureKind};
use distribkv_state::kv::{Command, Query, RequestId, Write};
use futures_lite::future::or;

use crate::batches;
use crate::cluster::{Cluster, EdgeCore};
use crate::edges::Edges;
use crate::executor::{Process, WorldHandle};
use crate::marks::Mark;
use crate::random::{Chance, Random};
use crate::strangers::{Connections, ENDPOINT};

/// The size that the combiner assumes for a payload. It is large, so that some groups fill.
const PAYLOAD_BYTES: usize = 15_000;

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
    world: WorldHandle,
    cluster: Cluster,
    process: Process,
    policy: Policy<Payload, Answered>,
    random: Random,
    events: Rc<Events>,
    loss: Chance,
    /// `None`: every node is an endpoint, and no stranger is reached.
    connections: Option<Connections>,
    /// `None`: the client combines no calls.
    edges: Option<Rc<Edges>>,
    combiner: Combiner<Payload>,
    sent_stamps: BTreeSet<(SessionId, Sequence)>,
}

#[derive(Default)]
struct Events {
    queue: RefCell<VecDeque<Event<Answered>>>,
    /// The queues of the ended Batch calls, and whether these were answered.
    ended_groups: RefCell<Vec<(QueueId, bool)>>,
    signal: Signal,
}

impl Events {
    fn push(&self, event: Event<Answered>) {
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
        let endpoints: Vec<String> = cluster.machines().into_iter().map(address).collect();
        Self {
            world: world.clone(),
            cluster: cluster.clone(),
            process,
            policy: Policy::new(config, &endpoints),
            random: world.random(0x636c_6572_6b00_0000 | u64::from(process.node.0)),
            events: Rc::default(),
            loss,
            connections: None,
            edges: None,
            combiner: Combiner::default(),
            sent_stamps: BTreeSet::new(),
        }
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
        let policy = Policy::new(config.clone(), &[address(ENDPOINT)]);
        Self {
            policy,
            connections: Some(connections),
            ..Self::new(world, cluster, process, config, Chance::NEVER)
        }
    }

    /// Lets the client combine concurrent calls, and send them to these edges.
    #[must_use]
    pub fn combining(self, edges: Rc<Edges>) -> Self {
        Self { edges: Some(edges), ..self }
    }

    /// Makes one call and waits for its result.
    pub async fn call(&mut self, spec: Spec<Payload>) -> Result<Answered, Error> {
        let started = self.start(spec);
        let (call, result) = self.next_finished().await;
        assert_eq!(call, started, "another call was in progress");
        result
    }

    /// Starts a call. [`Self::next_finished`] sends it.
    pub fn start(&mut self, spec: Spec<Payload>) -> CallId {
        let (now, random) = (self.now(), self.random.draw());
        self.policy.start(now, random, spec)
    }

    /// Waits until any call has finished.
    pub async fn next_finished(&mut self) -> (CallId, Result<Answered, Error>) {
        loop {
            if let Some(finished) = self.act() {
                return finished;
            }
            for group in self.combiner.take_ready(self.now()) {
                self.send_group(group);
            }
            self.wait().await;
        }
    }

    fn now(&self) -> Duration {
        Duration::from_micros(self.world.time().0)
    }

    /// Waits for an event or a timer and passes it to the policy.
    async fn wait(&mut self) {
        let due = [self.policy.wake_at(), self.combiner.wake_at()].into_iter().flatten().min();
        let due = due.map_or(Duration::from_secs(1), |at| at.saturating_sub(self.now()));
        // Simulated time has a resolution of 1 µs; the extra microsecond puts the wake-up past the deadline.
        let due = due + Duration::from_micros(1);
        or(self.events.signal.wait(), self.world.sleep(self.process, due)).await;
        for (queue, is_answered) in self.events.ended_groups.take() {
            if is_answered {
                self.combiner.report(self.now(), queue.target, BatchReport::Answered);
            }
            self.combiner.ended(queue, 0);
        }
        let events = std::mem::take(&mut *self.events.queue.borrow_mut());
        for event in events {
            let (now, random) = (self.now(), self.random.draw());
            self.policy.event(now, random, event);
        }
        let (now, random) = (self.now(), self.random.draw());
        self.policy.tick(now, random);
    }

    /// Performs the actions that the policy requests, until a call has finished.
    fn act(&mut self) -> Option<(CallId, Result<Answered, Error>)> {
        while let Some(action) = self.policy.next_action() {
            match action {
                Action::Send { attempt, target, request, timeout } => {
                    let now = self.now();
                    match self.policy.queue_of(attempt) {
                        Some(queue) if self.edges.is_some() => {
                            let outgoing = Outgoing { attempt, request, expires_at: now + timeout };
                            self.combiner.push(now, queue, outgoing, PAYLOAD_BYTES);
                        }
                        _ => self.send(attempt, node_of(&self.policy.address(target)), request, timeout),
                    }
                }
                Action::Finish { call, result } => return Some((call, result)),
            }
        }
        None
    }

    /// Sends a group as a Batch, even if it has only one attempt.
    fn send_group(&mut self, Group { queue, members, timeout }: Group<Payload>) {
        let node = node_of(&self.policy.address(queue.target));
        let attempts: Vec<AttemptId> = members.iter().map(|member| member.attempt).collect();
        let events = Rc::clone(&self.events);
        if !self.cluster.is_up(node) {
            events.ended_groups.borrow_mut().push((queue, false));
            for attempt in attempts {
                events.push(Event::Unreached { attempt, detail: "the node is down".into() });
            }
            return;
        }
        self.mark(&members);
        let edges = self.edges.as_ref().expect("only a client with edges combines calls");
        edges.start_missing();
        let at = EdgeCore { node, core: self.random.index(self.cluster.config().cores as usize) };
        let (request_lost, answer_lost) = (self.random.happens(self.loss), self.random.happens(self.loss));
        let call = (!request_lost).then(|| edges.call(at, batches::request(&members)));
        let expired = self.world.sleep(self.process, timeout);
        self.world.spawn(self.process, async move {
            let answered = async {
                match call {
                    Some(call) if !answer_lost => call.await.and_then(Result::ok),
                    _ => std::future::pending().await,
                }
            };
            let answer = or(answered, async {
                expired.await;
                None
            });
            let answer = answer.await;
            events.ended_groups.borrow_mut().push((queue, answer.is_some()));
            for event in batches::events(&attempts, answer) {
                events.push(event);
            }
        });
    }

    fn mark(&mut self, members: &[Outgoing<Payload>]) {
        let mut resent = 0;
        for member in members {
            if let Request::Call { stamp: Some(stamp), .. } = member.request {
                resent += usize::from(!self.sent_stamps.insert((stamp.session, stamp.sequence)));
            }
        }
        if members.len() > 1 {
            self.cluster.marks().set(if resent > 0 {
                Mark::CombinedWriteResent
            } else {
                Mark::CallsCombined
            });
        }
    }

    fn send(&mut self, attempt: AttemptId, node: NodeId, request: Request<Payload>, timeout: Duration) {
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
        let events = Rc::clone(&self.events);
        self.world.spawn(self.process, async move {
            let event = match answer.await {
                Some(Ok(answered)) => to_answer(attempt, answered),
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

fn node_of(address: &str) -> NodeId {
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
        Query::Get { key } => key.clone(),
        Query::Scan { start, .. } => start.clone(),
        Query::Txn(_) | Query::Batch(_) => unreachable!("the simulator sends no read-only Txn"),
    }
}

fn to_answer(attempt: AttemptId, answered: Answered) -> Event<Answered> {
    use distribkv_state::kv::Answer as Kv;
    let answer = match answered.body {
        Body::Command(Kv::SessionOpened { session, ttl_ms }) => {
            Answer::Opened { session, ttl: Duration::from_millis(ttl_ms), shard: answered.shard }
        }
        Body::Command(Kv::KeptAlive { ttl_ms }) => Answer::KeptAlive { ttl: Duration::from_millis(ttl_ms) },
        Body::Command(Kv::SessionClosed) => Answer::Closed,
        _ => Answer::Call { served_by: Some(answered.node), answer: answered },
    };
    Event::Answered { attempt, answer }
}

/// Converts a failure into the event that a client derives from the edge's gRPC status.
fn to_event(attempt: AttemptId, failure: &Failure) -> Event<Answered> {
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
