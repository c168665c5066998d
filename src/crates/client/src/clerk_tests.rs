//! The Clerk over real connections, against a fake node: an h2 server with a map.

pub(crate) mod connections;
pub(crate) mod contract;
mod sessions;
mod waits;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use distribkv_base::ids::{NodeId, ShardId};
use h2::server::SendResponse;
use http::{HeaderMap, HeaderValue, Response};
use prost::Message;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::Notify;

use crate::clerk::{Clerk, Options, Writes};
use crate::error::{Cause, Error, ErrorKind, Reason};
use crate::status::TRAILER;
use crate::wire::health::HealthCheckResponse;
use crate::wire::health::health_check_response::ServingStatus;
use crate::wire::v1;

/// How the node treats the next request of a method.
#[derive(Clone, Debug)]
enum Twist {
    /// Executes it and resets the stream.
    ServeAndReset,
    /// Answers with a status that has the trailer of distribKV.
    Refuse(i32, v1::Reason),
    /// Answers with a status without the trailer, like a proxy.
    Proxy(i32),
    /// Answers with a status whose trailer has these bytes.
    Trailer(i32, Vec<u8>),
    /// Executes it, and answers after a notification.
    Delay(Arc<Notify>),
    /// Never answers.
    Ignore,
}

/// A fake node: one or two shards, a map of values, and the answers stored for sessions.
#[derive(Default)]
struct Node {
    address: String,
    /// The address in the routing table, if it is not `address`.
    advertised: Option<String>,
    is_finalized: bool,
    has_two_shards: bool,
    /// The session and the shard of the next answers to Open.
    opened: VecDeque<(u64, u32)>,
    /// Nodes with another number belong to another cluster.
    cluster: u64,
    /// The other members in the routing table.
    peers: Vec<String>,
    values: BTreeMap<Bytes, Vec<u8>>,
    answers: BTreeMap<(u64, u64), u64>,
    batch_answers: BTreeMap<(u64, u64), v1::ShardBatchResponse>,
    twists: BTreeMap<&'static str, VecDeque<Twist>>,
    seen: Vec<String>,
    /// The ports that have called each method.
    clients: BTreeMap<String, BTreeSet<u16>>,
    /// `if_mod_revision` of each Put.
    compared: Vec<Option<u64>>,
    /// Session and sequence of each transaction.
    stamps: Vec<Option<(u64, u64)>>,
}

type Shared = Arc<Mutex<Node>>;

async fn start_node() -> Shared {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("some port is free");
    let address = listener.local_addr().expect("it is bound").to_string();
    let node = Arc::new(Mutex::new(Node { address, ..Node::default() }));
    tokio::spawn(accept(listener, Arc::clone(&node)));
    node
}

async fn accept(listener: TcpListener, node: Shared) {
    while let Ok((socket, _)) = listener.accept().await {
        tokio::spawn(serve(socket, Arc::clone(&node)));
    }
}

async fn serve(socket: TcpStream, node: Shared) {
    let Ok(client) = socket.peer_addr() else { return };
    let Ok(mut connection) = h2::server::handshake(socket).await else { return };
    while let Some(Ok((request, respond))) = connection.accept().await {
        with(&node, |node| node.clients.entry(method_of(&request)).or_default().insert(client.port()));
        tokio::spawn(answer(request, respond, Arc::clone(&node)));
    }
}

fn method_of(request: &http::Request<h2::RecvStream>) -> String {
    request.uri().path().rsplit('/').next().unwrap_or_default().to_owned()
}

async fn answer(request: http::Request<h2::RecvStream>, mut respond: SendResponse<Bytes>, node: Shared) {
    let method = method_of(&request);
    let timed = request.headers().contains_key("grpc-timeout");
    let is_etcd = request.uri().path().starts_with("/etcd");
    assert_eq!(timed, !is_etcd && method != "Watch" && method != "Identify", "the deadline of {method}");
    let method = if is_etcd { "etcd".to_owned() } else { method };
    let mut body = request.into_body();
    let mut message = BytesMut::new();
    while let Some(Ok(chunk)) = body.data().await {
        let _ = body.flow_control().release_capacity(chunk.len());
        message.put(chunk);
    }
    message.advance(5);
    let (twist, answers) = {
        let mut node = node.lock().unwrap_or_else(PoisonError::into_inner);
        node.seen.push(method.clone());
        let twist = node.twists.get_mut(method.as_str()).and_then(VecDeque::pop_front);
        let lacks_method = method == "ShardBatch" && !node.is_finalized;
        let twist = twist.or(lacks_method.then_some(Twist::Refuse(12, v1::Reason::Unspecified)));
        let serves = matches!(twist, None | Some(Twist::ServeAndReset | Twist::Delay(_)));
        let answers = if serves { node.serve(&method, message.freeze()) } else { Vec::new() };
        (twist, answers)
    };
    if let Some(Twist::Delay(release)) = &twist {
        release.notified().await;
    }
    let head = Response::builder().header("content-type", "application/grpc");
    match twist {
        None | Some(Twist::Delay(_)) => {
            let head = head.body(()).expect("it is complete");
            let mut stream = respond.send_response(head, false).expect("the client waits");
            answers.into_iter().for_each(|answer| stream.send_data(answer, false).expect("it is open"));
            let mut trailers = HeaderMap::new();
            trailers.insert("grpc-status", HeaderValue::from_static("0"));
            stream.send_trailers(trailers).expect("it is open");
        }
        Some(Twist::ServeAndReset) => respond.send_reset(h2::Reason::INTERNAL_ERROR),
        Some(Twist::Proxy(code)) => {
            let head = head.header("grpc-status", code).body(()).expect("it is complete");
            respond.send_response(head, true).expect("the client waits");
        }
        Some(Twist::Refuse(code, reason)) => {
            let error = v1::Error { code, reason: reason.into(), message: "no".into(), ..Default::default() };
            refuse(respond, head, code, &error.encode_to_vec());
        }
        Some(Twist::Trailer(code, trailer)) => refuse(respond, head, code, &trailer),
        Some(Twist::Ignore) => std::future::pending().await,
    }
}

fn refuse(mut respond: SendResponse<Bytes>, head: http::response::Builder, code: i32, trailer: &[u8]) {
    let value = tonic::metadata::BinaryMetadataValue::from_bytes(trailer);
    let head = head.header("grpc-status", code).header(TRAILER, value.as_encoded_bytes());
    respond.send_response(head.body(()).expect("it is complete"), true).expect("the client waits");
}

/// A gRPC frame: flag, length and message.
fn frame(message: &impl Message) -> Bytes {
    let mut frame = BytesMut::new();
    frame.put_u8(0);
    frame.put_u32(u32::try_from(message.encoded_len()).expect("a small message"));
    message.encode(&mut frame).expect("it grows");
    frame.freeze()
}

fn decode<M: Message + Default>(bytes: Bytes) -> M {
    M::decode(bytes).expect("tonic made it")
}

impl Node {
    fn serve(&mut self, method: &str, bytes: Bytes) -> Vec<Bytes> {
        let header = Some(v1::ResponseHeader { node_id: 1, ..Default::default() });
        vec![match method {
            "Shards" => frame(&self.shards()),
            "Identify" => frame(&v1::IdentifyResponse { instance: 1 + self.cluster, ..Default::default() }),
            "Open" => {
                let (session, shard) = self.opened.pop_front().unwrap_or((77, 0));
                frame(&v1::OpenSessionResponse { session, ttl_ms: 60_000, shard })
            }
            "Features" => {
                let enabled = vec!["ordered-session-ends".into()];
                frame(&v1::FeaturesResponse { enabled, ..Default::default() })
            }
            "Close" => frame(&v1::CloseSessionResponse {}),
            "Status" => frame(&v1::StatusResponse { node_id: 1, version: "9".into(), ..Default::default() }),
            "Check" => frame(&HealthCheckResponse { status: ServingStatus::Serving.into() }),
            "Watch" => {
                let sent = [ServingStatus::Serving, ServingStatus::Serving, ServingStatus::NotServing];
                return sent.map(|status| frame(&HealthCheckResponse { status: status.into() })).into();
            }
            "TransferLeadership" => frame(&v1::TransferLeadershipResponse {
                leader: decode::<v1::TransferLeadershipRequest>(bytes).to,
            }),
            "Get" => {
                let key = decode::<v1::GetRequest>(bytes).key;
                let value = self.values.get(&key).map(|value| Bytes::from(value.clone()));
                let kv = value.map(|value| v1::KeyValue { key, value, ..Default::default() });
                frame(&v1::GetResponse { header, kv })
            }
            "Put" => {
                let request: v1::PutRequest = decode(bytes);
                self.compared.push(request.if_mod_revision);
                self.values.insert(request.key, request.value.into());
                frame(&v1::PutResponse { header, succeeded: true, version: 1, ..Default::default() })
            }
            "Append" => {
                let length = self.append(decode(bytes));
                frame(&v1::AppendResponse { header, succeeded: true, length, version: 1 })
            }
            "Delete" => {
                let removed = self.values.remove(&decode::<v1::DeleteRequest>(bytes).key);
                let existed = removed.is_some();
                let previous =
                    removed.map(|value| v1::KeyValue { value: value.into(), ..Default::default() });
                frame(&v1::DeleteResponse { header, succeeded: true, existed, previous })
            }
            "Txn" => {
                let request: v1::TxnRequest = decode(bytes);
                self.stamps.push(request.id.map(|id| (id.session, id.sequence)));
                let results = vec![v1::OperationResult::default(); request.then.len()];
                frame(&v1::TxnResponse { header, succeeded: true, results })
            }
            "etcd" => frame(&()),
            "ShardBatch" => frame(&self.shard_batch(decode(bytes))),
            "Scan" => return self.scan(&decode(bytes)),
            other => panic!("the fake node has no method {other}"),
        }]
    }

    /// Serves gets, puts and appends.
    fn shard_batch(&mut self, request: v1::ShardBatchRequest) -> v1::ShardBatchResponse {
        use v1::shard_operation::Operation;
        use v1::shard_outcome::Outcome;
        let id = request.id.map(|id| (id.session, id.sequence));
        if let Some(stored) = id.and_then(|id| self.batch_answers.get(&id)) {
            return stored.clone();
        }
        let mut response = v1::ShardBatchResponse::default();
        for operation in request.operations {
            let outcome = match operation.operation {
                Some(Operation::Get(it)) => Outcome::Get(self.unary("Get", &it)),
                Some(Operation::Put(it)) => Outcome::Put(self.unary("Put", &it)),
                Some(Operation::Append(it)) => Outcome::Append(self.unary("Append", &it)),
                other => panic!("the fake node cannot batch {other:?}"),
            };
            response.outcomes.push(v1::ShardOutcome { outcome: Some(outcome), revision: 1 });
        }
        self.batch_answers.extend(id.map(|id| (id, response.clone())));
        response
    }

    fn unary<M: Message + Default>(&mut self, method: &str, request: &impl Message) -> M {
        decode(self.serve(method, request.encode_to_vec().into())[0].slice(5..))
    }

    fn append(&mut self, request: v1::AppendRequest) -> u64 {
        let stored = request.id.and_then(|id| self.answers.get(&(id.session, id.sequence)));
        if let Some(length) = stored {
            return *length;
        }
        let value = self.values.entry(request.key).or_default();
        value.extend_from_slice(&request.value);
        let length = value.len() as u64;
        if let Some(id) = request.id {
            self.answers.insert((id.session, id.sequence), length);
        }
        length
    }

    /// One page for each key.
    fn scan(&self, request: &v1::ScanRequest) -> Vec<Bytes> {
        let most = if request.limit == 0 { usize::MAX } else { request.limit as usize };
        let found = self.values.range(request.start.clone()..).take(most);
        let page = |(key, value): (&Bytes, &Vec<u8>)| {
            let (key, value) = (key.clone(), value.clone().into());
            let kv = v1::KeyValue { key, value, ..Default::default() };
            frame(&v1::ScanResponse { kvs: vec![kv], headers: Vec::new() })
        };
        found.map(page).collect()
    }

    fn shards(&self) -> v1::ShardsResponse {
        let info = v1::ShardInfo { last_slot: 16383, leader: 1, voters: vec![1], ..Default::default() };
        let address = self.advertised.clone().unwrap_or_else(|| self.address.clone());
        let node = v1::NodeInfo { node_id: 1, address };
        let peers = (2..).zip(self.peers.clone()).map(|(node_id, address)| v1::NodeInfo { node_id, address });
        let mut shards = vec![info.clone()];
        if self.has_two_shards {
            shards[0].last_slot = 8191;
            shards.push(v1::ShardInfo { shard: 1, first_slot: 8192, ..info });
        }
        v1::ShardsResponse { shards, nodes: peers.chain([node]).collect() }
    }
}

fn with<T>(node: &Shared, f: impl FnOnce(&mut Node) -> T) -> T {
    f(&mut node.lock().unwrap_or_else(PoisonError::into_inner))
}

fn twist(node: &Shared, method: &'static str, twist: Twist) {
    with(node, |node| node.twists.entry(method).or_default().push_back(twist));
}

fn seen(node: &Shared, method: &str) -> usize {
    with(node, |node| node.seen.iter().filter(|seen| *seen == method).count())
}

fn connect(endpoints: &[&str]) -> Clerk {
    let options = Options { timeout: Duration::from_secs(20), ..Options::default() };
    Clerk::connect_with(endpoints.iter().copied(), options).expect("they are endpoints")
}

fn address(node: &Shared) -> String {
    with(node, |node| node.address.clone())
}

/// An address without a listener.
async fn dead_address() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("some port is free");
    listener.local_addr().expect("it is bound").to_string()
}

fn block_on(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime can be made").block_on(test);
}

#[test]
fn an_append_whose_answer_is_lost_is_executed_once() {
    block_on(async {
        let node = start_node().await;
        let clerk = connect(&[&address(&node)]);
        for method in ["Append", "Append", "Open", "Shards"] {
            twist(&node, method, Twist::ServeAndReset);
        }
        twist(&node, "Append", Twist::Refuse(14, v1::Reason::NoLeader));
        twist(&node, "Append", Twist::Proxy(14));
        assert_eq!(clerk.append("k", "ab").await.map(|response| response.length), Ok(2));
        assert_eq!(seen(&node, "Append"), 5);
        assert_eq!(clerk.append("k", "c").await.map(|response| response.length), Ok(3));
        let value = clerk.get("k").await;
        assert_eq!(value.map(|response| response.kv.map(|kv| kv.value)), Ok(Some("abc".into())));
        assert_eq!(seen(&node, "Close"), 0);
        clerk.clone().close().await;
        assert_eq!(seen(&node, "Close"), 1);
        assert_eq!(clerk.append("k", "d").await, Err(Error::Reconnect));
    });
}

/// Makes twenty concurrent calls.
async fn twenty<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
    clerk: &Clerk,
    call: impl Fn(Clerk) -> F,
) -> Vec<T> {
    (0..20).map(|_| call(clerk.clone())).collect::<tokio::task::JoinSet<T>>().join_all().await
}

/// The sorted lengths that twenty concurrent appends of one byte return.
async fn append_twenty(clerk: &Clerk) -> Vec<u64> {
    let results = twenty(clerk, async |clerk| clerk.append("k", "x").await).await;
    let mut lengths: Vec<u64> = results.into_iter().map(|it| it.expect("it succeeds").length).collect();
    lengths.sort_unstable();
    lengths
}

#[test]
fn an_unfinalized_node_gets_single_calls_and_executes_each_once() {
    block_on(async {
        let node = start_node().await;
        let clerk = connect(&[&address(&node)]);
        assert!(append_twenty(&clerk).await.into_iter().eq(1..=20));
        twist(&node, "Append", Twist::ServeAndReset);
        assert!(append_twenty(&clerk).await.into_iter().eq(21..=40));
        assert!(append_twenty(&clerk.with_writes(Writes::Unstamped)).await.into_iter().eq(41..=60));
        assert_eq!((seen(&node, "Batch"), seen(&node, "Append")), (0, 61));
    });
}

#[test]
fn a_delete_and_a_txn_are_retried_unchanged() {
    block_on(async {
        let node = start_node().await;
        let clerk = connect(&[&address(&node)]);
        assert!(clerk.append("k", "ab").await.is_ok());
        twist(&node, "Delete", Twist::Refuse(14, v1::Reason::NoLeader));
        let deleted = clerk.delete("k").await;
        let previous = deleted.map(|response| response.previous.map(|kv| kv.value));
        assert_eq!((previous, seen(&node, "Delete")), (Ok(Some("ab".into())), 2));
        twist(&node, "Txn", Twist::ServeAndReset);
        let get = v1::GetRequest { key: "k".into(), ..Default::default() };
        let put = v1::PutRequest { key: "k".into(), ..Default::default() };
        let then: Vec<v1::Operation> =
            [v1::operation::Operation::Get(get), v1::operation::Operation::Put(put)]
                .map(|operation| v1::Operation { operation: Some(operation) })
                .into();
        let done = clerk.txn(v1::TxnRequest { then, ..Default::default() }).await;
        assert_eq!(done.map(|response| response.results.len()), Ok(2));
        let stamps = with(&node, |node| node.stamps.clone());
        assert!(stamps.len() == 2 && stamps[0].is_some() && stamps[0] == stamps[1], "{stamps:?}");
    });
}

#[test]
fn keys_and_values_are_text_or_bytes_and_compare_and_swap_is_a_conditional_put() {
    block_on(async {
        let node = start_node().await;
        let clerk = Clerk::connect([address(&node)]).expect("it is an endpoint");
        assert_eq!(clerk.put("k", vec![0xff]).await.map(|response| response.succeeded), Ok(true));
        let swapped = clerk.compare_and_swap(b"k".to_vec(), 7, "v".to_owned()).await;
        assert_eq!(swapped.map(|response| response.succeeded), Ok(true));
        assert!(clerk.compare_and_swap(&b"k"[..], 0, b"w").await.is_ok());
        assert_eq!(with(&node, |node| node.compared.clone()), [None, Some(7), Some(0)]);
        let value = clerk.get(Bytes::from_static(b"k")).await;
        assert_eq!(value.map(|response| response.kv.map(|kv| kv.value)), Ok(Some("w".into())));
    });
}

#[test]
fn a_client_needs_valid_endpoints_and_not_too_many() {
    let too_many = vec!["n:1"; 1 + crate::routing::TARGETS_MAX];
    for endpoints in [Vec::new(), too_many, vec!["n:1", "n"]] {
        let count = endpoints.len();
        assert!(Clerk::connect(endpoints).is_err(), "{count} endpoints");
    }
}

#[test]
fn a_status_without_the_trailer_does_not_mean_not_executed() {
    block_on(async {
        let node = start_node().await;
        let clerk = connect(&[&address(&node)]);
        twist(&node, "Append", Twist::Refuse(3, v1::Reason::Limit));
        let Err(Error::ChangeRequest { last }) = clerk.append("k", "x").await else {
            panic!("the node refuses it")
        };
        assert_eq!((last.cause, last.detail.as_str()), (Cause::Refused(Reason::Limit), "no"));
        let unstamped = clerk.with_writes(Writes::Unstamped);
        twist(&node, "Append", Twist::Refuse(14, v1::Reason::NotLeader));
        twist(&node, "Append", Twist::Proxy(3));
        let outcome = unstamped.append("k", "x").await;
        assert!(matches!(outcome, Err(Error::CheckOutcome { .. })), "{outcome:?}");
        assert_eq!(with(&node, |node| node.values.len()), 0);
        assert_eq!(unstamped.append("k", "x").await.map(|response| response.length), Ok(1));
    });
}

#[test]
fn a_request_that_could_not_be_sent_is_retried_on_another_node() {
    block_on(async {
        let node = start_node().await;
        let (dead, live) = (dead_address().await, address(&node));
        let endpoints = [dead.as_str(), dead.as_str(), live.as_str()];
        for _ in 0..4 {
            let unstamped = connect(&endpoints).with_writes(Writes::Unstamped);
            assert!(unstamped.append("k", "x").await.is_ok());
        }
        assert_eq!(seen(&node, "Append"), 4);
    });
}

/// An address that drops packets, because the backlog of its listener is full.
async fn black_hole() -> (TcpListener, Vec<TcpStream>) {
    let socket = TcpSocket::new_v4().expect("a socket can be had");
    socket.bind("127.0.0.1:0".parse().expect("it is an address")).expect("some port is free");
    let listener = socket.listen(0).expect("it is bound");
    let address = listener.local_addr().expect("it is bound");
    let mut waiting = Vec::new();
    while let Ok(connected) =
        tokio::time::timeout(Duration::from_millis(100), TcpStream::connect(address)).await
    {
        waiting.push(connected.expect("the kernel accepts or drops it"));
    }
    (listener, waiting)
}

#[test]
fn calls_do_not_use_an_advertised_address_that_drops_packets() {
    block_on(async {
        let node = start_node().await;
        let (hole, _waiting) = black_hole().await;
        let advertised = hole.local_addr().expect("it is bound").to_string();
        with(&node, |node| node.advertised = Some(advertised));
        // A call to that address would fail: its deadline is earlier than the connect timeout.
        let connect_timeout = Duration::from_secs(60);
        let options = Options { connect_timeout, writes: Writes::Unstamped, ..Options::default() };
        let clerk = Clerk::connect_with([address(&node)], options).expect("it is an endpoint");
        for length in 1..=50 {
            assert_eq!(clerk.append("k", "x").await.map(|response| response.length), Ok(length));
        }
    });
}

#[test]
fn a_scan_continues_after_each_part() {
    block_on(async {
        let node = start_node().await;
        let big = vec![7; 1024 * 1024];
        with(&node, |node| {
            for key in 0..10 {
                node.values.insert(format!("k{key}").into(), big.clone());
            }
        });
        let clerk = connect(&[&address(&node)]);
        for (limit, expected) in [(0, 10), (7, 7), (3, 3)] {
            let mut scan = clerk.scan(v1::ScanRequest { limit, ..Default::default() });
            let mut keys = Vec::new();
            while let Some(kvs) = scan.next().await.expect("the node serves") {
                assert!(kvs.len() <= 4, "{} keys in one part", kvs.len());
                keys.extend(kvs.into_iter().map(|kv| kv.key));
            }
            let all = (0..expected).map(|key| Bytes::from(format!("k{key}"))).collect::<Vec<_>>();
            assert_eq!(keys, all, "limit {limit}");
        }
    });
}

#[test]
fn status_and_health_are_read_from_each_node() {
    block_on(async {
        let node = start_node().await;
        let (dead, live) = (dead_address().await, address(&node));
        let clerk = connect(&[&dead, &live]);
        let nodes = clerk.status().await;
        assert_eq!(nodes.len(), 2);
        let cause = nodes[0].status.as_ref().err().and_then(Error::last).map(|last| last.cause);
        assert_eq!(cause, Some(Cause::Unreached));
        assert_eq!((nodes[1].node, nodes[1].status.is_ok()), (Some(NodeId(1)), true));
        let health = clerk.health("").await;
        assert!(health[0].health.is_err());
        assert_eq!(health[1].health, Ok(ServingStatus::Serving));
        twist(&node, "Check", Twist::Proxy(5));
        assert_eq!(clerk.health("no/such").await[1].health, Ok(ServingStatus::ServiceUnknown));
        assert_eq!(clerk.transfer(ShardId(0), Some(NodeId(1))).await, Ok(Some(NodeId(1))));
        assert_eq!(clerk.shards().await.map(|response| response.shards.len()), Ok(1));
    });
}

#[test]
fn a_watch_reports_only_changes_and_reconnects() {
    block_on(async {
        let node = start_node().await;
        let clerk = connect(&[&address(&node)]);
        let mut watch = clerk.health_watch("");
        for expected in [Some(ServingStatus::Serving), Some(ServingStatus::NotServing), None] {
            let health = watch.next().await.map(|change| change.health.ok());
            assert_eq!(health, Some(expected), "the stream ends after the second change");
        }
        let again = watch.next().await.map(|change| change.health);
        assert_eq!(again, Some(Ok(ServingStatus::Serving)));
        assert!(seen(&node, "Watch") >= 2);
    });
}

/// A finalized node, and a Clerk that has its routing table and a session.
async fn finalized() -> (Shared, Clerk) {
    let node = start_node().await;
    with(&node, |node| node.is_finalized = true);
    let clerk = connect(&[&address(&node)]);
    assert!(clerk.put("session", "").await.is_ok());
    (node, clerk)
}

#[test]
fn a_shard_batch_whose_answer_is_lost_is_executed_once() {
    block_on(async {
        let (node, clerk) = finalized().await;
        assert!(append_twenty(&clerk).await.into_iter().eq(1..=20));
        assert_eq!(seen(&node, "ShardBatch"), 2, "the first one is empty");
        twist(&node, "ShardBatch", Twist::ServeAndReset);
        let unstamped = clerk.with_writes(Writes::Unstamped);
        let results = twenty(&unstamped, async |clerk| clerk.append("k", "x").await).await;
        assert!(results.iter().all(|it| matches!(it, Err(Error::CheckOutcome { .. }))), "{results:?}");
        assert!(append_twenty(&clerk).await.into_iter().eq(41..=60));
        for fault in [Twist::ServeAndReset, Twist::Proxy(12), Twist::Proxy(7)] {
            twist(&node, "ShardBatch", fault);
        }
        assert!(append_twenty(&clerk).await.into_iter().eq(61..=80));
        assert_eq!(seen(&node, "Append"), 0);
    });
}

#[test]
fn a_proxy_that_refuses_shard_batch_fails_no_write() {
    for (code, writes) in
        [7, 12, 14].into_iter().flat_map(|it| [(it, Writes::ExactlyOnce), (it, Writes::Unstamped)])
    {
        block_on(async {
            let (node, clerk) = finalized().await;
            twist(&node, "ShardBatch", Twist::Proxy(code));
            assert!(append_twenty(&clerk.with_writes(writes)).await.into_iter().eq(1..=20));
            assert_eq!(seen(&node, "ShardBatch"), 1, "code {code}, {writes:?}");
        });
    }
}

#[test]
fn the_single_calls_of_a_divided_batch_share_one_connection() {
    block_on(async {
        let (node, clerk) = finalized().await;
        let write = async || clerk.put_many((0..100).map(|key| (key.to_string(), "v"))).await;
        let clients_of = |method| with(&node, |node| node.clients[method].clone());
        for round in 0.. {
            assert!(round < 1000, "the busy shard gets no connection");
            write().await;
            if clients_of("ShardBatch") != clients_of("Open") {
                break;
            }
        }
        twist(&node, "ShardBatch", Twist::Proxy(12));
        assert!(write().await.iter().all(Result::is_ok));
        assert_eq!(clients_of("Put"), clients_of("Open"));
    });
}

#[test]
fn a_proxy_that_begins_to_refuse_shard_batch_fails_at_most_one_batch() {
    block_on(async {
        let (node, clerk) = finalized().await;
        let clerk = clerk.with_writes(Writes::Unstamped);
        append_twenty(&clerk).await;
        for _ in 0..10 {
            twist(&node, "ShardBatch", Twist::Proxy(7));
        }
        twenty(&clerk, async |clerk| clerk.append("other", "x").await).await;
        assert!(append_twenty(&clerk).await.into_iter().eq(21..=40));
    });
}

#[test]
fn put_many_and_get_many_keep_their_order() {
    block_on(async {
        let (_node, clerk) = finalized().await;
        let written = clerk.put_many([("a", "1"), ("a", "2"), ("b", "3")]).await;
        assert!(matches!(written[..], [Ok(_), Ok(_), Ok(_)]), "{written:?}");
        let read = clerk.get_many(["b", "c", "a"]).await;
        let values: Vec<_> =
            read.into_iter().map(|it| it.expect("it succeeds").kv.map(|kv| kv.value)).collect();
        assert_eq!(values, [Some("3".into()), None, Some("2".into())]);
    });
}

#[test]
fn the_kind_of_an_error_follows_from_the_code_and_the_reason() {
    let cases = [
        (3, v1::Reason::Unspecified, ErrorKind::InvalidRequest),
        (7, v1::Reason::Unspecified, ErrorKind::PermissionDenied),
        (16, v1::Reason::Unspecified, ErrorKind::Unauthenticated),
        (3, v1::Reason::Limit, ErrorKind::LimitExceeded),
        (3, v1::Reason::CrossShard, ErrorKind::CrossShard),
        (8, v1::Reason::DiskFull, ErrorKind::NoSpace),
        (9, v1::Reason::SequenceForgotten, ErrorKind::OutcomeUnknown),
    ];
    block_on(async {
        let (node, clerk) = finalized().await;
        for (code, reason, kind) in cases {
            twist(&node, "Put", Twist::Refuse(code, reason));
            assert_eq!(clerk.put("k", "v").await.map_err(|error| error.kind()), Err(kind));
        }
    });
}
