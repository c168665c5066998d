//! Many small requests with large answers leave a node within its memory.

use std::io::{self, BufReader, Read as _, Write as _};
use std::net::TcpStream;

use distribkv::wire::etcdserverpb as pb;
use distribkv::wire::v1::{self, Reason};
use distribkv_base::http2::frame::{self, Head, Kind};
use distribkv_base::http2::hpack::encoder::{Encoder, HeaderField};
use futures_lite::stream;
use pb::request_op::Request as Op;
use tokio::task::JoinSet;
use tonic::Code;
use v1::exchange_answer::Outcome;
use v1::shard_operation::Operation;

use super::{txn, unread};
use crate::footprint::status_of;
use crate::long_calls::in_time;
use crate::processes::{Cluster, Node, QUICK_FLAGS, WAIT_MAX, etcd, put};
use crate::shard_batch::shard_batch;

const MEMORY_MIB: u64 = 256;
const VALUE_BYTES: usize = 1_000_000;

/// A node with a large value under `k` in both APIs.
async fn start() -> Cluster {
    let memory = format!("{MEMORY_MIB}MiB");
    let flags = ["--memory-bytes", &memory, "--cores", "4", "--no-pin"];
    let mut cluster = Cluster::new(1, &[&QUICK_FLAGS[..], &flags].concat());
    cluster.start_all().await;
    cluster.node(1).kv().put(put("k", vec![7; VALUE_BYTES])).await.expect("it fits");
    etcd::kv(cluster.node(1)).put(etcd::put("k", vec![7; VALUE_BYTES])).await.expect("it fits");
    cluster
}

fn assert_within_memory(node: &Node) {
    let process = node.process().id();
    let peak = status_of(process, "VmHWM:").saturating_sub(status_of(process, "RssFile:")) >> 10;
    assert!(peak < MEMORY_MIB, "the node took {peak} MiB");
}

#[tokio::test]
async fn writes_that_return_a_large_value_on_one_exchange() {
    const ITEMS: u64 = 500;
    let cluster = start().await;
    let failing = Operation::Put(v1::PutRequest { if_mod_revision: Some(0), ..put("k", "") });
    // Each of these answers has a value of its own.
    let then = vec![v1::Operation::append("k", "x"), v1::Operation::get("k")];
    for operation in [failing, Operation::Txn(v1::TxnRequest { then, ..Default::default() })] {
        let request = Some(shard_batch(None, [operation]));
        let items =
            (0..ITEMS).map(|tag| v1::ExchangeItem { tag, timeout_ms: 60_000, request: request.clone() });
        let requests = stream::once(v1::ExchangeRequest { items: items.collect() });
        let mut responses = cluster.node(1).kv().exchange(requests).await.expect("it opens").into_inner();
        let (mut answered, mut dropped) = (0, 0);
        while let Some(response) = in_time("an answer", responses.message()).await.expect("it is open") {
            for answer in response.answers {
                match answer.outcome {
                    Some(Outcome::Response(_)) => answered += 1,
                    Some(Outcome::Error(error)) if error.reason() == Reason::OutcomeUnknown => dropped += 1,
                    other => panic!("{other:?}"),
                }
            }
        }
        assert!(answered > 0 && answered + dropped == ITEMS, "{answered} answered, {dropped} dropped");
        assert_within_memory(cluster.node(1));
    }
}

#[tokio::test]
async fn one_unread_answer_on_each_of_many_connections() {
    let cluster = start().await;
    let mut operations = vec![Op::RequestRange(etcd::get("k")); 10];
    operations.push(Op::RequestPut(etcd::put("other", "")));
    let calls = (0..40).map(|_| unread(cluster.node(1).channel(), txn(operations.clone())));
    let _unread = in_time("a Txn", JoinSet::from_iter(calls).join_all()).await;
    assert_within_memory(cluster.node(1));
}

/// The frames of a client whose windows stay closed: a thousand requests for the key `s`, and a PING.
fn unread_requests(path: &str, content_type: &str) -> Vec<u8> {
    const INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];
    let fields = [(":method", "POST"), (":scheme", "http"), (":path", path), ("content-type", content_type)];
    let mut frames = frame::PREFACE.to_vec();
    let mut add = |kind, flags, stream, payload: &[u8]| {
        Head { len: payload.len(), kind, flags, stream }.write(&mut frames);
        frames.extend_from_slice(payload);
    };
    add(Kind::Settings, 0, 0, &[&INITIAL_WINDOW_SIZE[..], &[0; 4]].concat());
    let mut block = Vec::new();
    for (name, value) in fields {
        Encoder::encode_literal(HeaderField { index: 0, name, value }, &mut block);
    }
    for stream in (1..2000).step_by(2) {
        add(Kind::Headers, frame::END_HEADERS, stream, &block);
        add(Kind::Data, frame::END_STREAM, stream, b"\0\0\0\0\x03\x0a\x01s");
    }
    add(Kind::Ping, 0, 0, &[0; 8]);
    frames
}

fn wait_for_ping(connection: &TcpStream) -> io::Result<()> {
    connection.set_read_timeout(Some(WAIT_MAX))?;
    let (mut input, mut head) = (BufReader::new(connection), [0; frame::HEAD_BYTES]);
    loop {
        input.read_exact(&mut head)?;
        let head = Head::read(&head);
        if head.kind == Kind::Ping {
            return Ok(());
        }
        input.read_exact(&mut vec![0; head.len])?;
    }
}

#[tokio::test]
async fn a_thousand_unread_calls_on_each_of_many_connections() -> io::Result<()> {
    for (path, content_type) in [
        ("/etcdserverpb.KV/Range", "application/grpc"),
        ("/distribkv.v1.KV/Get", "application/grpc"),
        ("/version", "text/plain"),
    ] {
        let cluster = start().await;
        let (node, frames) = (cluster.node(1), unread_requests(path, content_type));
        node.kv().put(put("s", vec![7; 2000])).await.expect("it fits");
        etcd::kv(node).put(etcd::put("s", vec![7; 20_000])).await.expect("it fits");
        let mut connections = Vec::new();
        for _ in 0..80 {
            connections.push_mut(TcpStream::connect(&node.address)?).write_all(&frames)?;
        }
        connections.iter().try_for_each(wait_for_ping)?;
        etcd::kv(node).put(etcd::put("other", "")).await.expect("another client is served");
        assert_within_memory(node);
    }
    Ok(())
}

#[tokio::test]
async fn the_keys_of_a_lease_have_the_limit_of_other_answers() {
    let cluster = start().await;
    let (mut kv, mut leases) = (etcd::kv(cluster.node(1)), etcd::leases(cluster.node(1)));
    leases.lease_grant(pb::LeaseGrantRequest { ttl: 3600, id: 1 }).await.expect("it is served");
    let request = pb::LeaseTimeToLiveRequest { id: 1, keys: true };
    for round in 0..15 {
        let key = |number| format!("{round}/{number}/{}", "k".repeat(60_000));
        let puts = (0..20).map(|number| pb::PutRequest { lease: 1, ..etcd::put(&key(number), "") });
        kv.txn(txn(puts.map(Op::RequestPut))).await.expect("the keys are written");
        if round == 0 {
            assert_eq!(leases.lease_time_to_live(request).await.expect("it fits").get_ref().keys.len(), 20);
        }
    }
    let refused = leases.lease_time_to_live(request).await.expect_err("18 MB exceed the limit");
    assert!(
        refused.code() == Code::ResourceExhausted && refused.message().contains("too large"),
        "{refused}"
    );
}
