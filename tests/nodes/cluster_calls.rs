//! Every gRPC method through every node of three real processes, called with stock tonic clients.
//!
//! Refused calls are tested in `failure_calls.rs`; guarantees while nodes are killed in `cluster.rs` and
//! `chaos.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use distribkv::wire::health::health_check_response::ServingStatus;
use distribkv::wire::health::{HealthCheckRequest, HealthListRequest};
use distribkv::wire::{reflection, reflection_alpha, v1};
use futures_lite::stream;
use tonic::{Code, Streaming};
use v1::condition::{Comparison, Target};
use v1::operation::Operation as Op;
use v1::operation_result::Result as OpResult;
use v1::pipeline_response::Outcome;

use crate::processes::wait::{OFTEN, observe, wait_until};
use crate::processes::{self, Cluster, Node, SHARDS, WAIT_MAX, error_of, get, key_of, put, within};

fn append(key: &str, value: &str) -> v1::AppendRequest {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    v1::AppendRequest { key, value, ..v1::AppendRequest::default() }
}

fn delete(key: &str) -> v1::DeleteRequest {
    v1::DeleteRequest { key: key.to_owned().into(), ..v1::DeleteRequest::default() }
}

fn operation(operation: Op) -> v1::Operation {
    v1::Operation { operation: Some(operation) }
}

fn scan(start: &str, end: &str) -> v1::ScanRequest {
    v1::ScanRequest {
        start: start.to_owned().into(),
        end: end.to_owned().into(),
        ..v1::ScanRequest::default()
    }
}

/// Collects all messages of a stream.
async fn all<T>(mut stream: Streaming<T>) -> Vec<T> {
    let mut messages = Vec::new();
    while let Some(message) = stream.message().await.expect("the stream ends without an error") {
        messages.push(message);
    }
    messages
}

#[tokio::test]
async fn keys_are_written_and_read_through_every_node() {
    let cluster = Cluster::quick(3).await;
    for node in &cluster.nodes {
        for shard in 0..SHARDS {
            write_and_read(node, &cluster.nodes, shard).await;
            compare_and_swap(node, shard).await;
            transact(node, shard).await;
        }
    }
}

async fn write_and_read(node: &Node, all: &[Node], shard: u32) {
    let (mut kv, key) = (node.kv(), key_of(shard, &format!("kv/{}/", node.id)));
    let created = kv.put(put(&key, "one")).await.expect("the call succeeds").into_inner();
    let header = created.header.expect("every response has a header");
    assert_eq!((created.succeeded, created.version, header.shard), (true, 1, shard));
    assert!(header.node_id > 0 && header.term > 0 && header.cluster_id != 0, "{header:?}");
    let again = v1::PutRequest { return_previous: true, ..put(&key, "two") };
    let again = kv.put(again).await.expect("the call succeeds").into_inner();
    assert_eq!(again.previous.map(|kv| kv.value), Some("one".into()));
    assert_eq!(again.header.expect("every response has a header").revision, header.revision + 1);
    let longer = kv.append(append(&key, "+three")).await.expect("the call succeeds").into_inner();
    assert_eq!((longer.succeeded, longer.length, longer.version), (true, 9, 3));
    for other in all {
        let read = other
            .kv()
            .get(get(&key))
            .await
            .expect("the call succeeds")
            .into_inner()
            .kv
            .expect("the key exists");
        assert_eq!((&read.value[..], read.version), (&b"two+three"[..], 3), "through node {}", other.id);
        assert_eq!((read.create_revision, read.mod_revision), (header.revision, header.revision + 2));
    }
    let gone = v1::DeleteRequest { return_previous: true, ..delete(&key) };
    let gone = kv.delete(gone).await.expect("the call succeeds").into_inner();
    assert!(gone.succeeded && gone.existed && gone.previous.is_some_and(|kv| kv.version == 3));
    assert_eq!(kv.get(get(&key)).await.expect("the call succeeds").into_inner().kv, None);
    assert!(!kv.delete(delete(&key)).await.expect("the call succeeds").into_inner().existed);
}

async fn compare_and_swap(node: &Node, shard: u32) {
    let (mut kv, key) = (node.kv(), key_of(shard, &format!("cas/{}/", node.id)));
    let swap = |revision, value| v1::PutRequest { if_mod_revision: Some(revision), ..put(&key, value) };
    let made = kv.put(swap(0, "a")).await.expect("the call succeeds").into_inner();
    assert!(made.succeeded, "the key did not exist");
    let revision = made.header.expect("every response has a header").revision;
    let late = kv.put(swap(0, "b")).await.expect("the call succeeds").into_inner();
    assert!(!late.succeeded, "the key exists now");
    assert_eq!(late.previous.map(|kv| kv.value), Some("a".into()), "the existing value is returned");
    assert!(kv.put(swap(revision, "c")).await.expect("the call succeeds").into_inner().succeeded);
    assert!(!kv.put(swap(revision, "d")).await.expect("the call succeeds").into_inner().succeeded);
    let stale = v1::AppendRequest { if_mod_revision: Some(revision), ..append(&key, "e") };
    assert!(!kv.append(stale).await.expect("the call succeeds").into_inner().succeeded);
    let stale = v1::DeleteRequest { if_mod_revision: Some(revision), ..delete(&key) };
    assert!(!kv.delete(stale).await.expect("the call succeeds").into_inner().succeeded);
    let now = v1::DeleteRequest { if_mod_revision: Some(revision + 1), ..delete(&key) };
    assert!(kv.delete(now).await.expect("the call succeeds").into_inner().succeeded);
}

async fn transact(node: &Node, shard: u32) {
    let tag = key_of(shard, "t");
    let key = |name: &str| format!("{{{tag}}}/{}/{name}", node.id);
    let is_missing = v1::Condition {
        key: key("a").into(),
        comparison: Comparison::Equal as i32,
        target: Some(Target::Version(0)),
    };
    let txn = v1::TxnRequest {
        conditions: vec![is_missing],
        then: vec![
            operation(Op::Put(put(&key("a"), "1"))),
            operation(Op::Append(append(&key("b"), "2"))),
            operation(Op::Get(get(&key("a")))),
        ],
        otherwise: vec![operation(Op::Get(get(&key("b")))), operation(Op::Delete(delete(&key("b"))))],
        ..v1::TxnRequest::default()
    };
    let mut kv = node.kv();
    let first = kv.txn(txn.clone()).await.expect("the call succeeds").into_inner();
    assert!(first.succeeded && first.results.len() == 3, "{first:?}");
    let Some(OpResult::Get(read)) = &first.results[2].result else { panic!("{first:?}") };
    assert_eq!(
        read.kv.as_ref().map(|kv| &kv.value[..]),
        Some(&b"1"[..]),
        "it reads the writes of earlier operations"
    );
    let second = kv.txn(txn).await.expect("the call succeeds").into_inner();
    assert!(!second.succeeded && second.results.len() == 2, "{second:?}");
    let Some(OpResult::Delete(gone)) = &second.results[1].result else { panic!("{second:?}") };
    assert!(gone.existed);
}

#[tokio::test]
async fn a_scan_is_in_order_over_all_shards_and_in_pages() {
    let cluster = Cluster::quick(3).await;
    let key = |number: u32| format!("scan/{number:03}");
    let value = |number: u32| vec![number as u8; 64 << 10];
    for number in 0..60 {
        let node = &cluster.nodes[number as usize % 3];
        node.kv().put(put(&key(number), value(number))).await.expect("the call succeeds");
    }
    for node in &cluster.nodes {
        let answer = node.kv().scan(scan("scan/", "scan0")).await.expect("the call succeeds");
        let pages = all(answer.into_inner()).await;
        assert!(pages.len() >= 3, "3.75 MB in {} pages", pages.len());
        let shards: BTreeSet<u32> =
            pages.iter().flat_map(|page| &page.headers).map(|one| one.shard).collect();
        assert_eq!(shards.len(), SHARDS as usize, "every shard was read");
        let found: Vec<_> = pages.into_iter().flat_map(|page| page.kvs).collect();
        let expected: Vec<_> = (0..60).map(|number| (key(number), value(number))).collect();
        assert!(
            found
                .iter()
                .map(|kv| (&kv.key[..], &kv.value[..]))
                .eq(expected.iter().map(|(key, value)| (key.as_bytes(), &value[..]))),
            "through node {}: {:?}",
            node.id,
            found.iter().map(|kv| &kv.key).collect::<Vec<_>>()
        );
        let some = v1::ScanRequest { limit: 7, keys_only: true, ..scan("scan/010", "") };
        let pages = all(node.kv().scan(some).await.expect("the call succeeds").into_inner()).await;
        let found: Vec<_> = pages.into_iter().flat_map(|page| page.kvs).collect();
        assert_eq!(found.len(), 7);
        assert!(found.iter().zip(10..).all(|(kv, number)| kv.key == key(number) && kv.value.is_empty()));
        let none =
            all(node.kv().scan(scan("scan0", "scan1")).await.expect("the call succeeds").into_inner()).await;
        assert_eq!(none.iter().map(|page| page.kvs.len()).sum::<usize>(), 0);
    }
}

/// Sends each shard appends to a new key, each followed by a read that must see it and no later one.
async fn check_pipeline(node: &Node, prefix: &str) -> Result<(), v1::Error> {
    const EACH: u64 = 100;
    let keys: Vec<String> = (0..SHARDS).map(|shard| key_of(shard, prefix)).collect();
    let steps = (0..EACH).flat_map(|step| keys.iter().enumerate().map(move |(at, key)| (step, at, key)));
    let requests: Vec<v1::PipelineRequest> = steps
        .flat_map(|(step, at, key)| {
            let tag = (step * u64::from(SHARDS) + at as u64) * 2;
            let one = operation(Op::Append(append(key, "x")));
            let two = operation(Op::Get(get(key)));
            let request = |tag, operation| v1::PipelineRequest { tag, operation: Some(operation) };
            [request(tag, one), request(tag + 1, two)]
        })
        .collect();
    let count = requests.len();
    let answers = node.kv().pipeline(stream::iter(requests)).await.expect("the call succeeds").into_inner();
    let answers: BTreeMap<u64, Option<Outcome>> =
        all(answers).await.into_iter().map(|answer| (answer.tag, answer.outcome)).collect();
    assert_eq!(answers.len(), count, "every tag gets a response");
    for (tag, outcome) in answers {
        let length = match outcome {
            Some(Outcome::Result(v1::OperationResult { result: Some(OpResult::Append(done)) })) => {
                done.length
            }
            Some(Outcome::Result(v1::OperationResult { result: Some(OpResult::Get(read)) })) => {
                read.kv.expect("the key exists").value.len() as u64
            }
            // A deposed leader answers so. The later lengths then depend on that outcome.
            Some(Outcome::Error(error)) if error.reason() == v1::Reason::OutcomeUnknown => return Err(error),
            other => panic!("tag {tag}: {other:?}"),
        };
        assert_eq!(length, tag / 2 / u64::from(SHARDS) + 1, "tag {tag} through node {}", node.id);
    }
    Ok(())
}

#[tokio::test]
async fn a_pipeline_takes_effect_in_the_order_sent() {
    let cluster = Cluster::quick(3).await;
    let mut attempts = 0;
    for node in &cluster.nodes {
        wait_until("a pipeline without a change of leaders", async || {
            attempts += 1;
            check_pipeline(node, &format!("pipe/{attempts}/")).await
        })
        .await;
    }
}

#[tokio::test]
async fn a_resend_through_another_node_gets_the_first_response() {
    let cluster = Cluster::quick(3).await;
    for (node, other) in [(1, 2), (2, 3), (3, 1)].map(|(one, two)| (cluster.node(one), cluster.node(two))) {
        let key = key_of(node.id, &format!("session/{}/", node.id));
        let open = v1::OpenSessionRequest { ttl_ms: 30_000, key: key.clone().into() };
        let opened = node.sessions().open(open).await.expect("the call succeeds").into_inner();
        assert_eq!((opened.ttl_ms, opened.shard), (30_000, node.id));
        let session = opened.session;
        let id = |sequence, acknowledged| Some(v1::RequestId { session, sequence, acknowledged });
        let first = v1::AppendRequest { id: id(1, 0), ..append(&key, "once") };
        let answer = node.kv().append(first.clone()).await.expect("the call succeeds").into_inner();
        let again = other.kv().append(first.clone()).await.expect("the call succeeds").into_inner();
        assert_eq!((again.length, again.version), (answer.length, answer.version));
        let revision = |header: Option<v1::ResponseHeader>| header.map(|header| header.revision);
        assert_eq!(revision(again.header), revision(answer.header), "a resend returns the first response");
        let reused = v1::AppendRequest { id: id(1, 0), ..append(&key, "other") };
        refused(other.kv().append(reused).await, v1::Reason::SequenceReused);
        let next = v1::AppendRequest { id: id(2, 1), ..append(&key, "+") };
        other.kv().append(next).await.expect("the call succeeds");
        refused(node.kv().append(first).await, v1::Reason::SequenceForgotten);
        let alive = v1::KeepAliveRequest { session, acknowledged: 2 };
        assert_eq!(
            other.sessions().keep_alive(alive).await.expect("the call succeeds").into_inner().ttl_ms,
            30_000
        );
        other.sessions().close(v1::CloseSessionRequest { session }).await.expect("the call succeeds");
        refused(node.sessions().keep_alive(alive).await, v1::Reason::SessionExpired);
        let late = v1::AppendRequest { id: id(3, 2), ..append(&key, "late") };
        refused(node.kv().append(late).await, v1::Reason::SessionExpired);
        let read = other
            .kv()
            .get(get(&key))
            .await
            .expect("the call succeeds")
            .into_inner()
            .kv
            .expect("the key exists");
        assert_eq!(read.value, "once+", "each append was applied once");
    }
}

#[tokio::test]
async fn an_idle_session_expires() {
    let cluster = Cluster::quick(3).await;
    let mut sessions = cluster.node(2).sessions();
    let open = v1::OpenSessionRequest { ttl_ms: 1000, key: "k".into() };
    let session = sessions.open(open).await.expect("the call succeeds").into_inner().session;
    let started = std::time::Instant::now();
    let id = |sequence| Some(v1::RequestId { session, sequence, acknowledged: sequence - 1 });
    for sequence in 1.. {
        // The pauses grow until one exceeds the session's TTL.
        let write = v1::PutRequest { id: id(sequence), ..put("k", "v") };
        match cluster.node(1).kv().put(write).await {
            Ok(_) => {}
            Err(status) => {
                assert_eq!(error_of(&status).reason(), v1::Reason::SessionExpired, "{status}");
                break;
            }
        }
        assert!(started.elapsed() < WAIT_MAX, "the session does not expire");
        tokio::time::sleep(Duration::from_millis(500 * sequence)).await;
    }
    let too_long = v1::OpenSessionRequest { ttl_ms: 3_600_001, key: "k".into() };
    let status = sessions.open(too_long).await.expect_err("the TTL is limited to an hour");
    assert_eq!(status.code(), Code::InvalidArgument, "{status}");
}

fn refused<T: std::fmt::Debug>(outcome: Result<tonic::Response<T>, tonic::Status>, reason: v1::Reason) {
    processes::assert_refused(outcome, Code::FailedPrecondition, reason);
}

#[tokio::test]
async fn leadership_is_transferred_on_request_and_every_node_learns_it() {
    let cluster = Cluster::quick(3).await;
    for node in &cluster.nodes {
        let status =
            node.cluster().status(v1::StatusRequest {}).await.expect("the call succeeds").into_inner();
        assert_eq!((status.node_id, status.replicas.len()), (node.id, SHARDS as usize));
        assert!(!status.version.is_empty() && !status.lanes.is_empty());
        assert!(status.lanes.iter().all(|lane| !lane.poisoned && !lane.disk_full && lane.segments > 0));
        let table =
            node.cluster().shards(v1::ShardsRequest {}).await.expect("the call succeeds").into_inner();
        let known: Vec<_> = table.nodes.iter().map(|node| node.address.clone()).collect();
        assert_eq!(known, cluster.addresses());
        let slots: u32 = table.shards.iter().map(|shard| shard.last_slot - shard.first_slot + 1).sum();
        assert_eq!((slots, table.shards.len()), (16_384, SHARDS as usize));
        assert!(table.shards.iter().all(|shard| shard.voters == [1, 2, 3]));
        for shard in 0..SHARDS {
            let to = (node.id + shard) % 3 + 1;
            move_leader(&cluster, node, shard, to).await;
        }
    }
    let best = v1::TransferLeadershipRequest { shard: 0, to: 0 };
    let before = cluster.leaders(1).await[0];
    let answer = cluster.node(1).maintenance().transfer_leadership(best).await.expect("the call succeeds");
    assert_ne!(answer.into_inner().leader, before, "leadership moves to the most up-to-date follower");
    let nowhere = v1::TransferLeadershipRequest { shard: SHARDS, to: 1 };
    let status = cluster.node(1).maintenance().transfer_leadership(nowhere).await.expect_err("no such shard");
    assert_eq!(status.code(), Code::InvalidArgument, "{status}");
}

/// Retries a transfer until it succeeds: right after an election it may be refused.
async fn move_leader(cluster: &Cluster, through: &Node, shard: u32, to: u32) {
    let request = v1::TransferLeadershipRequest { shard, to };
    let transfer = async || through.maintenance().transfer_leadership(request).await;
    assert_eq!(OFTEN.until(&format!("shard {shard} moves to {to}"), transfer).await.into_inner().leader, to);
    for node in &cluster.nodes {
        let leaders = async || observe(cluster.leaders(node.id).await, |it| it[shard as usize] == to);
        OFTEN.until(&format!("node {} learns the leader of shard {shard}", node.id), leaders).await;
        // The new leader answers a call through any node.
        let key = key_of(shard, "moved/");
        let answer = node.kv().put(put(&key, "v")).await.expect("the call succeeds").into_inner();
        assert_eq!(answer.header.expect("every response has a header").node_id, to);
    }
}

/// Waits until a health watch reports the wanted status.
async fn until(watch: &mut Streaming<distribkv::wire::health::HealthCheckResponse>, wanted: ServingStatus) {
    let wait = async {
        loop {
            let message = watch.message().await.expect("the watch does not fail");
            let status = message.expect("the watch does not end").status();
            if status == wanted {
                return;
            }
        }
    };
    tokio::time::timeout(WAIT_MAX, wait)
        .await
        .unwrap_or_else(|_| panic!("the watch does not report {wanted:?}"));
}

fn service(name: &str) -> HealthCheckRequest {
    HealthCheckRequest { service: name.to_owned() }
}

#[tokio::test]
async fn health_is_serving_only_with_a_quorum() {
    let mut cluster = Cluster::quick(3).await;
    let names = ["", "distribkv.v1.KV", "distribkv.v1.Session", "distribkv.v1.Cluster", "shard/0", "shard/7"];
    for node in &cluster.nodes {
        // After the start, a group has no leader for a moment while the leaderships are balanced.
        for name in names {
            let check = async || node.health().check(service(name)).await.expect("the service is known");
            wait_until(name, async || check().await.into_inner().status() == ServingStatus::Serving).await;
        }
        for name in ["nobody", "shard/8", "shard/x", "distribkv.v1.kv"] {
            let status = node.health().check(service(name)).await.expect_err("the service is unknown");
            assert_eq!(status.code(), Code::NotFound, "{name:?}");
            let mut watch = node
                .health()
                .watch(service(name))
                .await
                .expect("a watch of an unknown service stays open")
                .into_inner();
            until(&mut watch, ServingStatus::ServiceUnknown).await;
        }
        wait_until("all services serve", async || {
            let answer = node.health().list(HealthListRequest {}).await.expect("the call succeeds");
            let list = answer.into_inner().statuses;
            assert!(names.iter().all(|name| list.contains_key(*name)), "{:?}", list.keys());
            observe(list, |list| list.values().all(|one| one.status() == ServingStatus::Serving))
        })
        .await;
    }
    let mut health = cluster.node(1).health();
    let mut node = health.watch(service("")).await.expect("the service is known").into_inner();
    let mut shard = health.watch(service("shard/1")).await.expect("the service is known").into_inner();
    until(&mut node, ServingStatus::Serving).await;
    until(&mut shard, ServingStatus::Serving).await;
    cluster.kill(2);
    cluster.kill(3);
    until(&mut node, ServingStatus::NotServing).await;
    until(&mut shard, ServingStatus::NotServing).await;
    let answer = health.check(service("distribkv.v1.KV")).await.expect("the service is known").into_inner();
    assert_eq!(answer.status(), ServingStatus::NotServing);
    let list = health.list(HealthListRequest {}).await.expect("the node answers").into_inner().statuses;
    assert_eq!(list["shard/1"].status(), ServingStatus::NotServing);
    cluster.start(3);
    until(&mut node, ServingStatus::Serving).await;
    until(&mut shard, ServingStatus::Serving).await;
}

#[tokio::test]
async fn a_stale_read_needs_no_quorum() {
    let mut cluster = Cluster::quick(3).await;
    let keys: Vec<String> = (0..SHARDS).map(|shard| key_of(shard, "stale/")).collect();
    for key in &keys {
        cluster.node(1).kv().put(put(key, "v")).await.expect("the call succeeds");
    }
    cluster.wait_until_converged().await;
    cluster.kill(1);
    cluster.kill(2);
    let mut kv = cluster.node(3).kv();
    for key in &keys {
        let stale = v1::GetRequest { consistency: v1::Consistency::Stale as i32, ..get(key) };
        let read = kv.get(stale).await.expect("a stale read needs no quorum").into_inner();
        assert_eq!(read.kv.map(|kv| kv.value), Some("v".into()));
        assert_eq!(read.header.expect("every response has a header").node_id, 3);
    }
    let stale = v1::ScanRequest { consistency: v1::Consistency::Stale as i32, ..scan("stale/", "stale0") };
    let pages = all(kv.scan(stale).await.expect("a stale scan needs no quorum").into_inner()).await;
    assert_eq!(pages.iter().map(|page| page.kvs.len()).sum::<usize>(), keys.len());
    let status = kv.get(within(Duration::from_secs(1), get(&keys[0]))).await.expect_err("there is no quorum");
    assert_ne!(status.code(), Code::Ok, "{status}");
}

#[tokio::test]
async fn cancelled_calls_leave_the_cluster_consistent() {
    let mut cluster = Cluster::quick(3).await;
    let key = key_of(3, "cancelled/");
    for other in [2, 3] {
        cluster.node(other).process().signal("STOP");
    }
    let kv = cluster.node(1).kv();
    for number in 0..50 {
        let (mut kv, write) = (kv.clone(), put(&key, number.to_string()));
        let short = Duration::from_millis(5);
        // The timeout drops the future, which resets the stream.
        assert!(tokio::time::timeout(short, kv.put(write)).await.is_err(), "there is no quorum");
    }
    for other in [2, 3] {
        cluster.node(other).process().signal("CONT");
    }
    let mut kv = kv.clone();
    wait_until("the last put", async || kv.put(put(&key, "last")).await).await;
    // A cancelled write may be applied or not, even after the last one. All replicas must agree.
    cluster.wait_until_converged().await;
    let read = cluster.node(2).kv().get(get(&key)).await.expect("the call succeeds").into_inner().kv;
    let value =
        String::from_utf8(read.expect("the last put succeeded").value.to_vec()).expect("the value is text");
    assert!(value == "last" || value.parse::<u32>().is_ok_and(|number| number < 50), "{value:?}");
    assert_eq!(cluster.terminate(1).await.code, Some(0));
}

#[tokio::test]
async fn reflection_lists_services_and_returns_their_descriptors() {
    use reflection::server_reflection_request::MessageRequest as Ask;
    use reflection::server_reflection_response::MessageResponse as Answer;
    let cluster = Cluster::quick(1).await;
    let asks = [
        Ask::ListServices(String::new()),
        Ask::FileContainingSymbol("distribkv.v1.KV".into()),
        Ask::FileContainingSymbol("no.Such".into()),
    ];
    let asks = asks.map(|ask| reflection::ServerReflectionRequest {
        message_request: Some(ask),
        ..reflection::ServerReflectionRequest::default()
    });
    let channel = cluster.node(1).channel();
    let mut client = reflection::server_reflection_client::ServerReflectionClient::new(channel.clone());
    let answers = client.server_reflection_info(stream::iter(asks)).await.expect("the call succeeds");
    let answers = all(answers.into_inner()).await;
    assert_eq!(answers.len(), 3);
    let mut answers =
        answers.into_iter().map(|answer| answer.message_response.expect("every response has content"));
    let Some(Answer::ListServicesResponse(list)) = answers.next() else { panic!("no list of services") };
    let Some(Answer::FileDescriptorResponse(files)) = answers.next() else { panic!("no file descriptor") };
    let Some(Answer::ErrorResponse(error)) = answers.next() else { panic!("no error for an unknown symbol") };
    let names: BTreeSet<String> = list.service.into_iter().map(|service| service.name).collect();
    for name in ["distribkv.v1.KV", "distribkv.v1.Session", "distribkv.v1.Cluster", "grpc.health.v1.Health"] {
        assert!(names.contains(name), "{name} is not in {names:?}");
    }
    assert!(!files.file_descriptor_proto.is_empty());
    assert_eq!(error.error_code, Code::NotFound as i32);
    let ask = reflection_alpha::ServerReflectionRequest {
        message_request: Some(reflection_alpha::server_reflection_request::MessageRequest::ListServices(
            String::new(),
        )),
        ..reflection_alpha::ServerReflectionRequest::default()
    };
    let mut client = reflection_alpha::server_reflection_client::ServerReflectionClient::new(channel);
    let answers = client.server_reflection_info(stream::iter([ask])).await.expect("the call succeeds");
    let answers = all(answers.into_inner()).await;
    let Some(reflection_alpha::server_reflection_response::MessageResponse::ListServicesResponse(list)) =
        &answers[0].message_response
    else {
        panic!("{answers:?}");
    };
    assert_eq!(list.service.len(), names.len());
}

#[tokio::test]
async fn a_node_reports_not_serving_before_it_stops() {
    let mut cluster = Cluster::quick(3).await;
    for shard in 0..SHARDS {
        cluster.node(1).kv().put(put(&key_of(shard, "kept/"), "v")).await.expect("the call succeeds");
    }
    let mut watch =
        cluster.node(2).health().watch(service("")).await.expect("the service is known").into_inner();
    until(&mut watch, ServingStatus::Serving).await;
    cluster.node(2).process().signal("TERM");
    until(&mut watch, ServingStatus::NotServing).await;
    assert_eq!(cluster.exit_of(2).await.code, Some(0));
    // It transferred its leaderships before it stopped, so the others serve without an election.
    for shard in 0..SHARDS {
        let read = cluster.node(1).kv().get(get(&key_of(shard, "kept/"))).await.expect("the call succeeds");
        assert!(read.into_inner().kv.is_some());
    }
    for id in [1, 3] {
        let exit = cluster.terminate(id).await;
        assert_eq!(exit.code, Some(0), "{}", exit.output);
    }
    cluster.start_all().await;
    for (shard, node) in (0..SHARDS).zip(cluster.nodes.iter().cycle()) {
        let read = node.kv().get(get(&key_of(shard, "kept/"))).await.expect("the call succeeds").into_inner();
        assert_eq!(read.kv.map(|kv| (kv.value, kv.version)), Some(("v".into(), 1)));
    }
    cluster.wait_until_converged().await;
}

#[tokio::test]
async fn nodes_of_two_cores_serve_on_every_connection() {
    let quick = ["--cores", "2", "--election-timeout-ms", "600", "--heartbeat-ms", "60"];
    let mut cluster = Cluster::new(3, &quick);
    cluster.start_all().await;
    for node in &cluster.nodes {
        for shard in 0..SHARDS {
            write_and_read(node, &cluster.nodes, shard).await;
            transact(node, shard).await;
        }
        // A connection is accepted by either core, and the status covers both.
        let status =
            node.cluster().status(v1::StatusRequest {}).await.expect("the call succeeds").into_inner();
        let cores: BTreeSet<u32> = status.lanes.iter().map(|lane| lane.core).collect();
        assert_eq!((cores.len(), status.replicas.len()), (2, SHARDS as usize), "node {}", node.id);
    }
    cluster.kill(1);
    for shard in 0..SHARDS {
        let key = key_of(shard, "later/");
        // A write in flight to the killed node fails with UNKNOWN, because its outcome is unknown.
        let write = async || {
            let written = cluster.node(2).kv().put(within(WAIT_MAX, put(&key, "v"))).await;
            observe(written, |it| !it.as_ref().is_err_and(|status| status.code() == Code::Unknown))
        };
        let written = wait_until(&format!("two of three serve shard {shard}"), write).await;
        assert!(written.is_ok(), "two of three serve shard {shard}: {written:?}");
    }
    cluster.start_all().await;
    cluster.wait_until_converged().await;
    for id in 1..=3 {
        let exit = cluster.terminate(id).await;
        assert_eq!(exit.code, Some(0), "{}", exit.output);
    }
}
