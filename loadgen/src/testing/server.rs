//! A gRPC server for tests, built on h2. It answers health checks, stores keys and returns a routing table.
//! With a [`Fault`], it stalls, refuses calls or returns wrong answers.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use distribkv_base::slot::slot_of;
use distribkv_client::wire::{health, v1};
use h2::RecvStream;
use h2::server::SendResponse;
use http::{HeaderMap, HeaderValue, Request, Response};
use prost::Message;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;

use crate::testing::etcd;
use crate::testing::watch::Watchers;

/// Maximum number of concurrent streams per connection, like a node's.
const STREAMS_MAX: u32 = 1024;
/// Maximum length of the request and of the response of a Batch, like a node's.
const MESSAGE_BYTES_MAX: usize = 4 << 20;

/// A server on its own port. It runs until the test ends.
pub struct TestServer {
    /// The address on which it listens.
    pub address: String,
    state: Arc<ServerState>,
}

struct ServerState {
    inner: Mutex<Inner>,
    address: String,
}

/// The data and the state of a server.
#[derive(Default)]
pub struct Inner {
    /// The values by key.
    pub keys: BTreeMap<Bytes, StoredValue>,
    /// The revision of the last change.
    pub revision: u64,
    pub watchers: Watchers,
    /// The revision of each compaction, and the revision of the store at that time.
    pub compactions: Vec<(u64, u64)>,
    /// The requests for bounded ranges.
    pub pages: Vec<etcd::Page>,
    /// The keys of the operations of each Batch.
    pub batches: Vec<Vec<Bytes>>,
    /// The connections that have carried calls of the load, by the client's port.
    pub connections: BTreeMap<u16, ConnectionUse>,
    sessions_opened: u64,
    pub sessions_closed: u64,
    /// The answers to the writes with a `RequestId`, by session and sequence.
    answers: BTreeMap<(u64, u64), Reply>,
    calls: u64,
    identify_calls: u64,
    fault: Option<Fault>,
    /// An older state of the keys and its revision, for [`Fault::StaleEvery`].
    snapshot: (BTreeMap<Bytes, StoredValue>, u64),
    /// Answers are delayed until this time.
    stalled_until: Option<Instant>,
}

/// The calls of the load on one connection.
#[derive(Default)]
pub struct ConnectionUse {
    /// Includes the operations of a Pipeline.
    pub calls: u64,
    in_flight: u64,
    /// The most calls that were unanswered at once, without the operations of a Pipeline.
    pub in_flight_max: u64,
}

impl ServerState {
    fn call_begins(&self, port: u16) {
        let mut inner = self.inner.lock().expect("no test panics while it holds the lock");
        let used = inner.connections.entry(port).or_default();
        used.calls += 1;
        used.in_flight += 1;
        used.in_flight_max = used.in_flight_max.max(used.in_flight);
    }

    fn call_ends(&self, port: u16) {
        let mut inner = self.inner.lock().expect("no test panics while it holds the lock");
        inner.connections.entry(port).or_default().in_flight -= 1;
    }
}

/// A stored value.
#[derive(Clone)]
pub struct StoredValue {
    pub value: Bytes,
    /// The revision of its last change.
    pub revision: u64,
    /// The revision at which the key was created.
    pub created: u64,
    pub version: u64,
}

/// An injected fault.
#[derive(Clone, Copy)]
pub enum Fault {
    /// Refuses every n-th call.
    RefuseEvery(u64),
    /// Serves reads from a snapshot that is renewed at every n-th call.
    StaleEvery(u64),
    /// Acknowledges and loses a put at every n-th call.
    LoseEvery(u64),
    /// Loses all keys when one is read.
    LoseAllAtRead,
    /// Does not implement Batch, like a node of version 0.3.
    NoBatch,
    /// Reports no instance in these calls of Identify (counted from 1), like a node of a new cluster.
    NoInstance { first: u64, last: u64 },
    /// Executes an append twice at every n-th call.
    DoubleEvery(u64),
    /// Executes every n-th call, but reports its outcome as unknown.
    UnknownEvery(u64),
    /// Delays only the answer to the first call, by this span.
    DelayFirst(Duration),
    /// Delays the answers to call number `at` (counted from 1) and to all calls in the `span` after it, until
    /// the end of the span.
    Stall {
        /// The call that starts the stall.
        at: u64,
        /// The length of the stall.
        span: Duration,
    },
}

/// The answer to a call: a message, or a gRPC status and a reason.
pub type Reply = Result<Vec<u8>, (u16, v1::Reason)>;

impl TestServer {
    /// Starts a server without a fault.
    pub async fn start() -> Self {
        Self::with(None).await
    }

    /// Starts a server with a fault.
    pub async fn faulty(fault: Fault) -> Self {
        Self::with(Some(fault)).await
    }

    async fn with(fault: Option<Fault>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("a bound socket has an address").to_string();
        let inner = Mutex::new(Inner { fault, ..Inner::default() });
        let state = Arc::new(ServerState { inner, address: address.clone() });
        let served = Arc::clone(&state);
        tokio::spawn(async move {
            while let Ok((socket, peer)) = listener.accept().await {
                tokio::spawn(connection(socket, peer.port(), Arc::clone(&served)));
            }
        });
        Self { address, state }
    }

    /// Number of received calls of the load.
    pub fn calls(&self) -> u64 {
        self.state.inner.lock().expect("no test panics while it holds the lock").calls
    }

    /// Reads or changes the state of the server.
    pub fn inspect<T>(&self, inspect: impl FnOnce(&mut Inner) -> T) -> T {
        inspect(&mut self.state.inner.lock().expect("no test panics while it holds the lock"))
    }

    /// Number of stored keys.
    pub fn keys(&self) -> usize {
        self.state.inner.lock().expect("no test panics while it holds the lock").keys.len()
    }
}

async fn connection(socket: TcpStream, port: u16, state: Arc<ServerState>) {
    socket.set_nodelay(true).expect("a socket option");
    let mut builder = h2::server::Builder::new();
    builder.max_concurrent_streams(STREAMS_MAX);
    let mut connection = builder.handshake(socket).await.expect("loadgen uses HTTP/2");
    while let Some(Ok((request, respond))) = connection.accept().await {
        tokio::spawn(stream(request, respond, port, Arc::clone(&state)));
    }
}

async fn stream(
    request: Request<RecvStream>,
    respond: SendResponse<Bytes>,
    port: u16,
    state: Arc<ServerState>,
) {
    let (head, mut body) = request.into_parts();
    assert_eq!(head.headers["content-type"], "application/grpc");
    if head.uri.path() == "/distribkv.v1.KV/Pipeline" {
        return pipeline(body, respond, port, state).await;
    }
    if head.uri.path() == "/etcdserverpb.Watch/Watch" {
        return watch(body, respond, state).await;
    }
    let is_load = head.headers.contains_key("grpc-timeout");
    assert!(is_load || is_supervisor_call(head.uri.path()), "{}", head.uri);
    let mut bytes = BytesMut::new();
    while let Some(Ok(data)) = body.data().await {
        body.flow_control().release_capacity(data.len()).expect("it was received");
        bytes.extend_from_slice(&data);
    }
    let message = bytes.freeze().split_off(5);
    if head.uri.path() == "/distribkv.v1.KV/Scan" {
        let pages = pages(&message, &state).into_iter().flat_map(framed).collect();
        return answer(Ok(pages), respond);
    }
    let is_counted =
        is_load && !["Cluster/", "Session/", "ShardBatch"].iter().any(|it| head.uri.path().contains(it));
    if is_counted {
        state.call_begins(port);
    }
    let (reply, stalled_until) = match head.uri.path() {
        "/distribkv.v1.KV/Batch" => batch(message, &state),
        "/distribkv.v1.KV/ShardBatch" => (Err((12, v1::Reason::Unspecified)), None),
        path => reply(path, message, &state),
    };
    if let Some(stalled_until) = stalled_until {
        tokio::time::sleep_until(stalled_until).await;
    }
    if is_counted {
        state.call_ends(port);
    }
    answer(reply.map(framed), respond);
}

/// Sends an answer: messages with their gRPC prefixes, or a status.
fn answer(reply: Result<Bytes, (u16, v1::Reason)>, mut respond: SendResponse<Bytes>) {
    let response = Response::builder().header("content-type", "application/grpc");
    match reply {
        Ok(framed) => {
            let mut trailers = HeaderMap::new();
            trailers.insert("grpc-status", HeaderValue::from_static("0"));
            let response = response.body(()).expect("a response");
            // The client may have closed the connection, which is not an error of the server.
            let Ok(mut out) = respond.send_response(response, false) else { return };
            let _ = out.send_data(framed, false).and_then(|()| out.send_trailers(trailers));
        }
        Err((code, reason)) => {
            use base64::Engine as _;
            let detail = v1::Error { reason: reason as i32, ..Default::default() };
            let encoded = base64::engine::general_purpose::STANDARD_NO_PAD.encode(detail.encode_to_vec());
            let response = response.header("grpc-status", code).header("distribkv-error-bin", encoded);
            let _ = respond.send_response(response.body(()).expect("a response"), true);
        }
    }
}

/// Whether loadgen's supervisor makes such calls, in addition to the load. The final reads of an audit are
/// among them.
fn is_supervisor_call(path: &str) -> bool {
    [
        "/distribkv.v1.Cluster/Identify",
        "/distribkv.v1.Cluster/Shards",
        "/distribkv.v1.Cluster/Status",
        "/etcdserverpb.Maintenance/Status",
        "/distribkv.v1.KV/Get",
        "/etcdserverpb.KV/Range",
    ]
    .contains(&path)
}

/// Answers the operations of a Pipeline. A refusal is an answer too.
async fn pipeline(
    mut body: RecvStream,
    mut respond: SendResponse<Bytes>,
    port: u16,
    state: Arc<ServerState>,
) {
    let response = Response::builder().header("content-type", "application/grpc");
    let response = response.body(()).expect("a response");
    // The client may have closed the connection, which is not an error of the server.
    let Ok(mut out) = respond.send_response(response, false) else { return };
    let mut bytes = BytesMut::new();
    while let Some(Ok(data)) = body.data().await {
        body.flow_control().release_capacity(data.len()).expect("it was received");
        bytes.extend_from_slice(&data);
        while let Some(len) = bytes.get(1..5).map(|len| u32::from_be_bytes([len[0], len[1], len[2], len[3]]))
        {
            if bytes.len() < 5 + len as usize {
                break;
            }
            let message = bytes.split_to(5 + len as usize).freeze().split_off(5);
            let request = v1::PipelineRequest::decode(message).expect("loadgen sends valid requests");
            state.call_begins(port);
            let answer = framed(execute_piped(request, &state).encode_to_vec());
            state.call_ends(port);
            if out.send_data(answer, false).is_err() {
                return;
            }
        }
    }
}

/// Registers the watcher of a stream, and keeps the stream open.
async fn watch(mut body: RecvStream, mut respond: SendResponse<Bytes>, state: Arc<ServerState>) {
    let Some(Ok(request)) = body.data().await else { return };
    let response = Response::builder().header("content-type", "application/grpc");
    let Ok(out) = respond.send_response(response.body(()).expect("a response"), false) else { return };
    {
        let mut inner = state.inner.lock().expect("no test panics while it holds the lock");
        let revision = inner.revision;
        inner.watchers.create(request.slice(5..), out, revision);
    }
    while let Some(Ok(_)) = body.data().await {}
}

/// Executes one operation of a Pipeline.
fn execute_piped(request: v1::PipelineRequest, state: &ServerState) -> v1::PipelineResponse {
    use v1::pipeline_response::Outcome;
    let outcome = execute(request.operation.expect("an operation"), state);
    v1::PipelineResponse {
        tag: request.tag,
        outcome: Some(outcome.map_or_else(Outcome::Error, Outcome::Result)),
    }
}

/// Returns the answer to a Batch, and the time until which it is delayed.
fn batch(message: Bytes, state: &ServerState) -> (Reply, Option<Instant>) {
    use v1::batch_outcome::Outcome;
    use v1::operation::Operation;
    if matches!(state.inner.lock().expect("no test panics with the lock").fault, Some(Fault::NoBatch)) {
        return (Err((12, v1::Reason::Unspecified)), None);
    }
    if message.len() > MESSAGE_BYTES_MAX {
        return (Err((3, v1::Reason::Limit)), None);
    }
    let request = v1::BatchRequest::decode(message).expect("loadgen sends valid requests");
    let (mut keys, mut outcomes) = (Vec::new(), Vec::new());
    for operation in request.operations {
        keys.push(match operation.operation.as_ref().expect("an operation") {
            Operation::Get(get) => get.key.clone(),
            Operation::Put(put) => put.key.clone(),
            Operation::Append(append) => append.key.clone(),
            Operation::Delete(delete) => delete.key.clone(),
            Operation::Txn(_) => panic!("loadgen never sends {operation:?}"),
        });
        let outcome = execute(operation, state).map_or_else(Outcome::Error, Outcome::Result);
        outcomes.push(v1::BatchOutcome { outcome: Some(outcome), too_long: false });
    }
    let mut inner = state.inner.lock().expect("no test panics while it holds the lock");
    inner.batches.push(keys);
    let response = v1::BatchResponse { outcomes }.encode_to_vec();
    let reply = if response.len() > MESSAGE_BYTES_MAX { Err((8, v1::Reason::Limit)) } else { Ok(response) };
    (reply, inner.stalled_until)
}

/// Executes one operation of a Pipeline or a Batch.
fn execute(operation: v1::Operation, state: &ServerState) -> Result<v1::OperationResult, v1::Error> {
    use v1::operation::Operation;
    use v1::operation_result::Result as Of;
    let operation = operation.operation.expect("an operation");
    let (path, message) = match &operation {
        Operation::Get(get) => ("/distribkv.v1.KV/Get", get.encode_to_vec()),
        Operation::Put(put) => ("/distribkv.v1.KV/Put", put.encode_to_vec()),
        Operation::Append(append) => ("/distribkv.v1.KV/Append", append.encode_to_vec()),
        Operation::Delete(delete) => ("/distribkv.v1.KV/Delete", delete.encode_to_vec()),
        Operation::Txn(_) => panic!("loadgen never sends {operation:?}"),
    };
    match reply(path, message.into(), state).0 {
        Ok(answer) => {
            let answer = &answer[..];
            let of = match operation {
                Operation::Get(_) => v1::GetResponse::decode(answer).map(Of::Get),
                Operation::Put(_) => v1::PutResponse::decode(answer).map(Of::Put),
                Operation::Delete(_) => v1::DeleteResponse::decode(answer).map(Of::Delete),
                Operation::Append(_) | Operation::Txn(_) => {
                    v1::AppendResponse::decode(answer).map(Of::Append)
                }
            };
            Ok(v1::OperationResult { result: Some(of.expect("it was just encoded")) })
        }
        Err((code, reason)) => {
            Err(v1::Error { code: i32::from(code), reason: reason as i32, ..Default::default() })
        }
    }
}

pub fn framed(message: Vec<u8>) -> Bytes {
    let mut framed = vec![0];
    framed.extend((message.len() as u32).to_be_bytes());
    framed.extend(message);
    framed.into()
}

/// Returns the answer to a call, and the time until which it is delayed.
fn reply(path: &str, message: Bytes, state: &ServerState) -> (Reply, Option<Instant>) {
    if path == "/distribkv.v1.Cluster/Shards" {
        return (Ok(shards(&state.address).encode_to_vec()), None);
    }
    if path == "/distribkv.v1.Cluster/Identify" {
        return (Ok(identify(state).encode_to_vec()), None);
    }
    if path == "/distribkv.v1.Cluster/Status" {
        let status = v1::StatusResponse { version: "9.8".into(), ..Default::default() };
        return (Ok(status.encode_to_vec()), None);
    }
    let mut inner = state.inner.lock().expect("no test panics while it holds the lock");
    if let Some(method) = path.strip_prefix("/distribkv.v1.Session/") {
        return (Ok(session(method, message, &mut inner)), None);
    }
    inner.calls += 1;
    match inner.fault {
        Some(Fault::RefuseEvery(every)) if inner.calls.is_multiple_of(every) => {
            return (Err((14, v1::Reason::NoLeader)), None);
        }
        Some(Fault::UnknownEvery(every)) if inner.calls.is_multiple_of(every) => {
            drop(store_once(path, message, &mut inner));
            return (Err((2, v1::Reason::OutcomeUnknown)), None);
        }
        Some(Fault::DelayFirst(span)) if inner.calls == 1 => {
            return (store_once(path, message, &mut inner), Some(Instant::now() + span));
        }
        Some(Fault::Stall { at, span }) if inner.calls == at => {
            inner.stalled_until = Some(Instant::now() + span)
        }
        Some(Fault::StaleEvery(every)) if inner.calls.is_multiple_of(every) => {
            inner.snapshot = (inner.keys.clone(), inner.revision);
        }
        Some(Fault::LoseAllAtRead) if path.ends_with("/Get") || path.ends_with("/Range") => {
            inner.keys.clear()
        }
        Some(_) | None => {}
    }
    (store_once(path, message, &mut inner), inner.stalled_until)
}

fn identify(state: &ServerState) -> v1::IdentifyResponse {
    let mut inner = state.inner.lock().expect("no test panics while it holds the lock");
    inner.identify_calls += 1;
    match inner.fault {
        Some(Fault::NoInstance { first, last }) if (first..=last).contains(&inner.identify_calls) => {
            v1::IdentifyResponse::default()
        }
        _ => v1::IdentifyResponse { instance: 1, is_public: true, ..Default::default() },
    }
}

/// Answers a call of the service `Session`. Sessions never expire.
fn session(method: &str, message: Bytes, inner: &mut Inner) -> Vec<u8> {
    let ttl_ms = 60_000;
    match method {
        "Open" => {
            let key = v1::OpenSessionRequest::decode(message).expect("the Clerk sends valid requests").key;
            inner.sessions_opened += 1;
            v1::OpenSessionResponse { session: inner.sessions_opened, ttl_ms, shard: shard_of(&key) }
                .encode_to_vec()
        }
        "KeepAlive" => v1::KeepAliveResponse { ttl_ms }.encode_to_vec(),
        "Close" => {
            inner.sessions_closed += 1;
            Vec::new()
        }
        _ => panic!("the service Session has no method {method}"),
    }
}

/// Executes a call, unless it repeats a write with a `RequestId`.
fn store_once(path: &str, message: Bytes, inner: &mut Inner) -> Reply {
    let id = match path {
        "/distribkv.v1.KV/Put" => v1::PutRequest::decode(&message[..]).ok().and_then(|put| put.id),
        "/distribkv.v1.KV/Append" => {
            v1::AppendRequest::decode(&message[..]).ok().and_then(|append| append.id)
        }
        "/distribkv.v1.KV/Delete" => {
            v1::DeleteRequest::decode(&message[..]).ok().and_then(|delete| delete.id)
        }
        _ => None,
    };
    let Some(id) = id.map(|id| (id.session, id.sequence)) else { return store(path, message, inner) };
    if let Some(reply) = inner.answers.get(&id) {
        return reply.clone();
    }
    let reply = store(path, message, inner);
    inner.answers.insert(id, reply.clone());
    reply
}

fn store(path: &str, message: Bytes, inner: &mut Inner) -> Reply {
    let malformed = |_| (3, v1::Reason::Unspecified);
    match path {
        "/grpc.health.v1.Health/Check" => Ok(health::HealthCheckResponse { status: 1 }.encode_to_vec()),
        "/distribkv.v1.KV/Get" => {
            let key = v1::GetRequest::decode(message).map_err(malformed)?.key;
            if let Some(Fault::StaleEvery(_)) = inner.fault {
                let (keys, revision) = &inner.snapshot;
                let kv = keys.get(&key).map(|stored| stored.kv(&key));
                let header = Some(v1::ResponseHeader { revision: *revision, ..Default::default() });
                return Ok(v1::GetResponse { header, kv }.encode_to_vec());
            }
            let kv = inner.kv(&key);
            Ok(v1::GetResponse { header: inner.header(), kv }.encode_to_vec())
        }
        "/distribkv.v1.KV/Put" => {
            let put = v1::PutRequest::decode(message).map_err(malformed)?;
            let there = inner.keys.get(&put.key).map_or(0, |stored| stored.revision);
            if put.if_mod_revision.is_some_and(|wanted| wanted != there) {
                let previous = inner.kv(&put.key);
                return Ok(v1::PutResponse { header: inner.header(), previous, ..Default::default() }
                    .encode_to_vec());
            }
            let forgotten = inner.is_due(|fault| matches!(fault, Fault::LoseEvery(_)));
            let before = forgotten.then(|| (inner.keys.clone(), inner.revision));
            let version = inner.put(put.key, put.value);
            let header = inner.header();
            if let Some(before) = before {
                (inner.keys, inner.revision) = before;
            }
            Ok(v1::PutResponse { header, succeeded: true, version, ..Default::default() }.encode_to_vec())
        }
        "/distribkv.v1.KV/Delete" => {
            let key = v1::DeleteRequest::decode(message).map_err(malformed)?.key;
            let existed = inner.delete(&key);
            let header = inner.header();
            Ok(v1::DeleteResponse { header, succeeded: true, existed, previous: None }.encode_to_vec())
        }
        "/distribkv.v1.KV/Append" => {
            let append = v1::AppendRequest::decode(message).map_err(malformed)?;
            let is_doubled = inner.is_due(|fault| matches!(fault, Fault::DoubleEvery(_)));
            let mut value = inner.keys.get(&append.key).map_or_else(Vec::new, |stored| stored.value.to_vec());
            for _ in 0..1 + usize::from(is_doubled) {
                value.extend_from_slice(&append.value);
            }
            if value.len() > 1 << 20 {
                return Err((9, v1::Reason::Limit));
            }
            let length = value.len() as u64;
            let version = inner.put(append.key, value.into());
            let header = inner.header();
            Ok(v1::AppendResponse { header, succeeded: true, length, version }.encode_to_vec())
        }
        _ => etcd::store(path, message, inner),
    }
}

impl Inner {
    /// Writes a key and returns its new version.
    pub fn put(&mut self, key: Bytes, value: Bytes) -> u64 {
        self.revision += 1;
        let revision = self.revision;
        let before = self.keys.get(&key).map(|stored| (stored.created, stored.version));
        let (created, version) = before.map_or((revision, 1), |(created, version)| (created, version + 1));
        self.watchers.notify(&key, &value, revision);
        self.keys.insert(key, StoredValue { value, revision, created, version });
        version
    }

    /// Deletes a key and returns whether it existed.
    pub fn delete(&mut self, key: &Bytes) -> bool {
        let existed = self.keys.remove(key).is_some();
        self.revision += u64::from(existed);
        existed
    }

    /// Whether a fault of this kind applies to the current call.
    fn is_due(&self, is_kind: impl Fn(&Fault) -> bool) -> bool {
        match self.fault.filter(is_kind) {
            Some(Fault::LoseEvery(every) | Fault::DoubleEvery(every)) => self.calls.is_multiple_of(every),
            Some(
                Fault::RefuseEvery(_)
                | Fault::StaleEvery(_)
                | Fault::UnknownEvery(_)
                | Fault::LoseAllAtRead
                | Fault::NoBatch
                | Fault::NoInstance { .. }
                | Fault::DelayFirst(_)
                | Fault::Stall { .. },
            )
            | None => false,
        }
    }

    fn kv(&self, key: &Bytes) -> Option<v1::KeyValue> {
        self.keys.get(key).map(|stored| stored.kv(key))
    }

    fn header(&self) -> Option<v1::ResponseHeader> {
        Some(v1::ResponseHeader { revision: self.revision, ..Default::default() })
    }
}

impl StoredValue {
    fn kv(&self, key: &Bytes) -> v1::KeyValue {
        v1::KeyValue {
            key: key.clone(),
            value: self.value.clone(),
            create_revision: self.created,
            mod_revision: self.revision,
            version: self.version,
        }
    }
}

/// The result of a scan, in pages of at most ten keys.
fn pages(message: &Bytes, state: &ServerState) -> Vec<Vec<u8>> {
    let request = v1::ScanRequest::decode(message.clone()).expect("loadgen sends valid requests");
    let inner = state.inner.lock().expect("no test panics while it holds the lock");
    let keys = inner.keys.range(request.start..).take(request.limit as usize);
    let kvs: Vec<v1::KeyValue> = keys.filter_map(|(key, _)| inner.kv(key)).collect();
    let page = |kvs: &[v1::KeyValue]| v1::ScanResponse { kvs: kvs.to_vec(), headers: vec![] };
    kvs.chunks(10).map(|kvs| page(kvs).encode_to_vec()).collect()
}

/// The shard of a key in the table of [`shards`].
pub fn shard_of(key: &[u8]) -> u32 {
    u32::from(slot_of(key).0 >= 8192)
}

/// A routing table with two shards, both led by this server.
fn shards(address: &str) -> v1::ShardsResponse {
    let shard = |shard, first_slot, last_slot| v1::ShardInfo {
        shard,
        first_slot,
        last_slot,
        leader: 1,
        voters: vec![1],
        learners: vec![],
    };
    let nodes = vec![v1::NodeInfo { node_id: 1, address: address.to_owned() }];
    v1::ShardsResponse { shards: vec![shard(0, 0, 8191), shard(1, 8192, 16383)], nodes }
}
