//! The client workload: the operations of the clients during a run, and the history that they record.
//!
//! Each client makes one operation after another on a few keys, and records its invocation and its outcome.
//! Appended values are unique tokens, so that a duplicated append is visible. Every third client writes
//! without a session, the others write through one, exactly once. Further clients submit bursts on ordered
//! streams, or keep several calls in flight, which their Clerk combines.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{NodeId, Revision};
use distribkv_base::planted::Planted;
use distribkv_base::slot;
use distribkv_client::backoff::Backoff;
use distribkv_client::{Config, Error, Kind, Route, Spec, Writes};
use distribkv_shard::route::call::{Answered, Body, Consistency, FailureKind, Request};
use distribkv_state::kv::{self, Command, Query, Write};

use crate::batches;
use crate::clerk::{Payload, SimClerk, Transport};
use crate::cluster::{Cluster, EdgeCore};
use crate::combining_clerk::CombiningClerk;
use crate::edges::{Edges, Follows};
use crate::executor::{Process, WorldHandle};
use crate::history::{Answer, Call, Client, Condition, History, Observed, Outcome, Previous, token};
use crate::random::{Chance, Random};

/// The settings of a workload.
#[derive(Clone, Debug)]
pub struct WorkloadConfig {
    /// Number of clients that make one operation at a time.
    pub clients: u32,
    /// Number of clients that use ordered streams.
    pub streams: u32,
    /// Number of clients with concurrent calls.
    pub combining: u32,
    /// Whether those use `KV.Exchange`.
    pub uses_exchange: bool,
    /// Number of keys that all clients but the streams share.
    pub keys: u32,
    /// Operations per client.
    pub operations: u64,
    /// The probability that a request, or its answer, is lost between client and node.
    pub loss: Chance,
    /// The longest pause of a client between two operations, in microseconds.
    pub pause_us_max: u64,
    /// A planted bug of the Clerk.
    pub planted: Planted,
}

/// A handle to the running clients and their history.
#[derive(Clone)]
pub struct Workload {
    state: Rc<RefCell<WorkloadState>>,
    /// What puts and deletes ask for. Only those that omit the previous value can use a head.
    previous: kv::Previous,
}

struct WorkloadState {
    history: History,
    running: u32,
}

/// Node ids from here on belong to clients.
const FIRST_CLIENT: u32 = 1000;

/// The timeout of a call, retries included.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The prefix of the keys that streams use.
const STREAM_KEY: &str = "stream-";

/// Whether a key belongs to a single ordered stream.
#[must_use]
pub fn is_stream_key(key: &[u8]) -> bool {
    key.starts_with(STREAM_KEY.as_bytes())
}

/// The most calls in flight of a combining client. More would overwhelm the check of linearizability.
const CONCURRENT_CALLS_MAX: u64 = 8;

/// Operations that a stream submits without waiting.
pub const STREAM_BURST: u64 = 8;

impl Workload {
    /// Starts the clients.
    #[must_use]
    pub fn start(world: &WorldHandle, cluster: &Cluster, config: &WorkloadConfig) -> Self {
        let first_combining = config.clients + config.streams;
        let running = first_combining + config.combining;
        let state = WorkloadState { history: History::default(), running };
        let previous = if cluster.varies_heads() { kv::Previous::Omit } else { kv::Previous::Return };
        let workload = Self { state: Rc::new(RefCell::new(state)), previous };
        for number in 0..config.clients {
            workload.spawn_client(world, cluster, config, number);
        }
        for number in config.clients..first_combining {
            workload.spawn_stream(world, cluster, config, number);
        }
        let edges = Rc::new(Edges::new(world, cluster, Follows { policy: false, keyspaces: false }));
        for number in first_combining..running {
            let process = world.start(NodeId(FIRST_CLIENT + number));
            let client = CombiningClient {
                client: Client(number),
                clerk: combining_clerk(world, cluster, &edges, process, config),
                world: world.clone(),
                process,
            };
            world.spawn(process, workload.clone().run_combining(client, config.clone()));
        }
        workload
    }

    /// Whether every client has finished.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.state.borrow().running == 0
    }

    /// Calls `look` with the history recorded so far.
    pub fn with_history<T>(&self, look: impl FnOnce(&History) -> T) -> T {
        look(&self.state.borrow().history)
    }

    fn spawn_client(&self, world: &WorldHandle, cluster: &Cluster, config: &WorkloadConfig, number: u32) {
        let process = world.start(NodeId(FIRST_CLIENT + number));
        let mut clerk = SimClerk::new(world, cluster, process, policy_of(config), config.loss);
        let mut random = world.random(0x776f_726b_0000_0000 | u64::from(number));
        let (workload, world, config) = (self.clone(), world.clone(), config.clone());
        let kind = if number % 3 == 2 { Kind::WriteOnce } else { Kind::Write };
        world.clone().spawn(process, async move {
            let client = Client(number);
            for step in 0..config.operations {
                let key = format!("key-{}", random.below(u64::from(config.keys)));
                let call = workload.draw_call((client, step), &key, &mut random);
                let id = workload.state.borrow_mut().history.invoke(
                    client,
                    key.as_bytes(),
                    call.clone(),
                    world.time().0,
                );
                let result = clerk.call(spec(kind, &key, payload(&key, &call, workload.previous))).await;
                workload.end(id, &call, result, world.time().0);
                world.sleep(process, Duration::from_micros(random.below(config.pause_us_max.max(1)))).await;
            }
            workload.state.borrow_mut().running -= 1;
        });
    }

    /// Makes bursts of calls. Each finished call of a burst starts another one, until the burst is complete.
    async fn run_combining(self, combining: CombiningClient, config: WorkloadConfig) {
        let CombiningClient { client, mut clerk, world, process } = combining;
        let mut random = world.random(0x6261_7463_0000_0000 | u64::from(client.0));
        let (mut step, mut in_flight) = (0, BTreeMap::new());
        while step < 2 * config.operations {
            let width = random.between(2, CONCURRENT_CALLS_MAX);
            let end = step + width + random.below(width);
            // Writes without a session stay open after a loss, which multiplies the states of the check.
            let writes = if width <= 3 { Writes::Unstamped } else { Writes::ExactlyOnce };
            while step < end || !in_flight.is_empty() {
                while step < end && (in_flight.len() as u64) < width {
                    let key = format!("key-{}", random.below(u64::from(config.keys)));
                    let call = self.draw_call((client, step), &key, &mut random);
                    let history = &mut self.state.borrow_mut().history;
                    let id = history.invoke(client, key.as_bytes(), call.clone(), world.time().0);
                    clerk.start(
                        step,
                        batches::operation(payload(&key, &call, self.previous)),
                        writes,
                        CALL_TIMEOUT,
                    );
                    in_flight.insert(step, (id, call));
                    step += 1;
                }
                let (finished, result) = clerk.next_finished().await;
                let (id, call) = in_flight.remove(&finished).expect("each call finishes once");
                self.end(id, &call, result.map(batches::answered), world.time().0);
            }
            world.sleep(process, Duration::from_micros(random.below(4 * config.pause_us_max))).await;
        }
        self.state.borrow_mut().running -= 1;
    }

    fn end(&self, id: crate::history::OperationId, call: &Call, result: Result<Answered, Error>, at_us: u64) {
        let outcome = match result {
            Ok(answered) => Outcome::Answered(to_history_answer(call, answered, self.previous)),
            Err(Error::CheckOutcome { .. }) => Outcome::Unknown,
            Err(_) => Outcome::NotExecuted,
        };
        self.state.borrow_mut().history.end(id, outcome, at_us);
    }

    /// Draws one operation: mostly reads and appends. Conditions compare with the last revision of the key
    /// that any client has seen, so that some of them hold.
    fn draw_call(&self, (client, step): (Client, u64), key: &str, random: &mut Random) -> Call {
        let value = token(client, step);
        let condition = || Condition::ModRevision(self.last_revision(key));
        match random.below(20) {
            0..7 => Call::Get,
            7..10 if self.previous == kv::Previous::Omit => Call::Put { value, condition: Condition::Always },
            7..14 => Call::Append { value, condition: Condition::Always },
            14 => Call::Append { value, condition: condition() },
            15 | 16 => Call::Put { value, condition: Condition::Always },
            17 | 18 => Call::Put { value, condition: condition() },
            _ => Call::Delete { condition: Condition::Always },
        }
    }

    fn last_revision(&self, key: &str) -> u64 {
        let state = self.state.borrow();
        let of_key =
            state.history.operations().iter().rev().take(200).filter(|made| made.key == key.as_bytes());
        of_key
            .filter_map(|made| match &made.outcome {
                Outcome::Answered(Answer::Changed { revision, .. }) if *revision > 0 => Some(*revision),
                Outcome::Answered(Answer::Got(Some(observed))) => Some(observed.mod_revision),
                Outcome::Answered(_) | Outcome::NotExecuted | Outcome::Unknown => None,
            })
            .next()
            .unwrap_or(0)
    }

    /// Spawns a client that submits bursts of appends and reads on ordered streams, on a key of its own.
    fn spawn_stream(&self, world: &WorldHandle, cluster: &Cluster, config: &WorkloadConfig, number: u32) {
        let process = world.start(NodeId(FIRST_CLIENT + number));
        let mut random = world.random(0x7374_7265_0000_0000 | u64::from(number));
        let (workload, world, cluster, config) =
            (self.clone(), world.clone(), cluster.clone(), config.clone());
        world.clone().spawn(process, async move {
            let client = Client(number);
            let key = format!("{STREAM_KEY}{number}");
            for burst in 0..config.operations / STREAM_BURST {
                workload.burst((client, burst), &key, &cluster, (&world, &mut random)).await;
                world.sleep(process, Duration::from_micros(random.below(config.pause_us_max.max(1)))).await;
            }
            workload.state.borrow_mut().running -= 1;
        });
    }

    async fn burst(
        &self,
        (client, burst): (Client, u64),
        key: &str,
        cluster: &Cluster,
        (world, random): (&WorldHandle, &mut Random),
    ) {
        let shard = slot::shard_of(slot::slot_of(key.as_bytes()), cluster.config().shards);
        let calls: Vec<Call> = (0..STREAM_BURST)
            .map(|at| {
                let value = token(client, burst * STREAM_BURST + at);
                if at % 3 == 2 { Call::Get } else { Call::Append { value, condition: Condition::Always } }
            })
            .collect();
        let nodes = cluster.nodes();
        let node = nodes[random.index(nodes.len())];
        let requests = calls.iter().map(|call| (shard, to_request(key, call))).collect();
        let ids: Vec<_> = calls
            .iter()
            .map(|call| {
                let mut state = self.state.borrow_mut();
                state.history.invoke(client, key.as_bytes(), call.clone(), world.time().0)
            })
            .collect();
        let answers = cluster.pipeline(EdgeCore { node, core: random.index(4) }, requests, CALL_TIMEOUT);
        // The lowest revisions that the order of the stream allows for the next read and the next change.
        let (mut read_min, mut change_min) = (0, 0);
        for ((answer, id), call) in answers.into_iter().zip(ids).zip(&calls) {
            let answer = answer.await;
            if let Some(Ok(Answered { revision, .. })) = &answer {
                let is_read = matches!(call, Call::Get);
                let min = if is_read { read_min } else { change_min };
                assert!(revision.0 >= min, "{call} of a stream has revision {revision}, below {min}");
                change_min = change_min.max(revision.0 + 1);
                read_min = if is_read { read_min } else { revision.0 };
            }
            let outcome = match answer {
                Some(Ok(answered)) => Outcome::Answered(to_history_answer(call, answered, self.previous)),
                Some(Err(failure)) if is_never_executed(failure.kind) => Outcome::NotExecuted,
                Some(Err(_)) | None => Outcome::Unknown,
            };
            self.state.borrow_mut().history.end(id, outcome, world.time().0);
        }
    }
}

/// A client whose Clerk combines its calls.
struct CombiningClient {
    client: Client,
    clerk: CombiningClerk,
    world: WorldHandle,
    process: Process,
}

pub(crate) fn combining_clerk(
    world: &WorldHandle,
    cluster: &Cluster,
    edges: &Rc<Edges>,
    process: Process,
    config: &WorkloadConfig,
) -> CombiningClerk {
    let transport =
        Transport::new(world, cluster, process, config.loss, |_| unreachable!("its calls use edges"));
    CombiningClerk::new(transport, Rc::clone(edges), policy_of(config), config.planted, config.uses_exchange)
}

fn policy_of(config: &WorkloadConfig) -> Config {
    Config {
        session_ttl: Duration::from_secs(2),
        window_max: 16,
        attempt_timeout: Duration::from_millis(700),
        backoff: Backoff { first: Duration::from_millis(5), most: Duration::from_millis(200) },
        ..Config::with_planted(config.planted)
    }
}

pub(crate) fn is_never_executed(kind: FailureKind) -> bool {
    !matches!(kind, FailureKind::OutcomeUnknown | FailureKind::DeadlineExceeded)
}

fn to_request(key: &str, call: &Call) -> Request {
    match payload(key, call, kv::Previous::Return) {
        Payload::Write(write) => Request::Command(Command::Write { id: None, write }),
        Payload::Query(query) => Request::Query { query, consistency: Consistency::Linearizable },
    }
}

fn spec(kind: Kind, key: &str, payload: Payload) -> Spec<Payload> {
    let kind = match payload {
        Payload::Write(_) => kind,
        Payload::Query(_) => Kind::Read,
    };
    let route = Route::Key(Bytes::copy_from_slice(key.as_bytes()));
    Spec { kind, route, payload, timeout: CALL_TIMEOUT }
}

fn payload(key: &str, call: &Call, return_previous: kv::Previous) -> Payload {
    let key = Bytes::copy_from_slice(key.as_bytes());
    let revision = |condition: &Condition| match condition {
        Condition::ModRevision(revision) => Some(Revision(*revision)),
        Condition::Always | Condition::Version(_) | Condition::Value(_) => None,
    };
    match call {
        Call::Get => Payload::Query(Query::Get { key }),
        Call::Put { value, condition } => Payload::Write(Write::Put {
            key,
            value: Bytes::copy_from_slice(value),
            if_mod_revision: revision(condition),
            return_previous,
        }),
        Call::Append { value, condition } => Payload::Write(Write::Append {
            key,
            value: Bytes::copy_from_slice(value),
            if_mod_revision: revision(condition),
        }),
        Call::Delete { condition } => {
            Payload::Write(Write::Delete { key, if_mod_revision: revision(condition), return_previous })
        }
    }
}

/// Converts an answer of the product into one of the history.
fn to_history_answer(call: &Call, answered: Answered, asked: kv::Previous) -> Answer {
    let returned =
        |found| if asked == kv::Previous::Omit { Previous::NotReturned } else { previous_state(found) };
    let revision = answered.revision.0;
    match answered.body {
        Body::Query(kv::QueryAnswer::Get(found)) => Answer::Got(found.map(observed)),
        Body::Command(kv::Answer::Put { succeeded: true, previous, version }) => {
            Answer::Changed { revision, version, length: None, previous: returned(previous) }
        }
        Body::Command(kv::Answer::Put { succeeded: false, previous, .. }) => {
            Answer::Refused { previous: previous_state(previous) }
        }
        Body::Command(kv::Answer::Append { succeeded: true, length, version }) => {
            Answer::Changed { revision, version, length: Some(length), previous: Previous::NotReturned }
        }
        Body::Command(kv::Answer::Append { succeeded: false, .. }) => {
            Answer::Refused { previous: Previous::NotReturned }
        }
        Body::Command(kv::Answer::Delete { succeeded: true, existed, previous }) => {
            Answer::Deleted { revision, existed, previous: returned(previous) }
        }
        Body::Command(kv::Answer::Delete { succeeded: false, previous, .. }) => {
            Answer::Refused { previous: previous_state(previous) }
        }
        body => panic!("unexpected answer to {call}: {body:?}"),
    }
}

fn previous_state(previous: Option<kv::KeyValue>) -> Previous {
    previous.map_or(Previous::Missing, |found| Previous::Present(observed(found)))
}

fn observed(found: kv::KeyValue) -> Observed {
    Observed { value: found.value.to_vec(), version: found.version, mod_revision: found.mod_revision.0 }
}
