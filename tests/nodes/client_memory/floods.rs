//! Many small requests with large answers leave a node within its memory.

use distribkv::wire::etcdserverpb as pb;
use distribkv::wire::v1::{self, Reason};
use futures_lite::stream;
use pb::request_op::Request as Op;
use tokio::task::JoinSet;
use tonic::Code;
use v1::exchange_answer::Outcome;
use v1::shard_operation::Operation;

use super::{txn, unread};
use crate::footprint::status_of;
use crate::long_calls::in_time;
use crate::processes::{Cluster, Node, QUICK_FLAGS, etcd, put};
use crate::shard_batch::shard_batch;

const MEMORY_MIB: u64 = 256;
const VALUE_BYTES: usize = 1_000_000;

/// A node with a large value under `k` in both APIs.
async fn start() -> Cluster {
    let memory = format!("{MEMORY_MIB}MiB");
    let mut cluster = Cluster::new(1, &[&QUICK_FLAGS[..], &["--memory-bytes", &memory]].concat());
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
