//! `KV.Batch`, and the Clerk's combined calls, in a cluster of real processes.

use std::time::Duration;

use distribkv::client::Clerk;
use distribkv::wire::v1::{self, Reason};
use tokio::task::JoinSet;
use tonic::Code;
use v1::batch_outcome::Outcome;
use v1::operation::Operation as Op;
use v1::operation_result::Result as Of;

use crate::processes::{Cluster, Node, SHARDS, WAIT_MAX, assert_refused, get, key_of, put, within};

pub fn batch(operations: impl IntoIterator<Item = Op>) -> v1::BatchRequest {
    let operations = operations.into_iter().map(|it| v1::Operation { operation: Some(it) }).collect();
    v1::BatchRequest { operations, unordered: false }
}

pub async fn run(node: &Node, timeout: Duration, request: v1::BatchRequest) -> Vec<Result<Of, v1::Error>> {
    let count = request.operations.len();
    let answer = node.kv().batch(within(timeout, request)).await.expect("the call succeeds").into_inner();
    assert_eq!(answer.outcomes.len(), count);
    let result = |outcome: v1::BatchOutcome| match outcome.outcome.expect("it is never empty") {
        Outcome::Result(result) => Ok(result.result.expect("it is never empty")),
        Outcome::Error(error) => Err(error),
    };
    answer.outcomes.into_iter().map(result).collect()
}

fn append(key: &str, value: &str, id: Option<v1::RequestId>) -> Op {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    Op::Append(v1::AppendRequest { id, key, value, if_mod_revision: None })
}

pub fn value_of(outcome: &Result<Of, v1::Error>) -> &[u8] {
    match outcome {
        Ok(Of::Get(found)) => found.kv.as_ref().map_or(&[], |kv| &kv.value),
        other => panic!("{other:?} is no result of a Get"),
    }
}

#[tokio::test]
async fn each_operation_has_its_own_outcome_and_those_of_one_key_are_in_order() {
    let cluster = Cluster::quick(3).await;
    for (number, node) in cluster.nodes.iter().enumerate() {
        let keys: Vec<String> = (0..SHARDS).map(|shard| key_of(shard, &format!("{number}/"))).collect();
        let mut operations = vec![Op::Put(put("", "an invalid key"))];
        for key in &keys {
            let read = || Op::Get(get(key));
            operations.extend([read(), Op::Put(put(key, "a")), append(key, "b", None), read()]);
            operations.extend([append(key, "c", None), read()]);
        }
        let outcomes = run(node, WAIT_MAX, batch(operations)).await;
        assert_eq!(outcomes[0].as_ref().map_err(v1::Error::reason), Err(Reason::Limit));
        for of_key in outcomes[1..].chunks(6) {
            assert_eq!([0, 3, 5].map(|at| value_of(&of_key[at])), [&b""[..], b"ab", b"abc"]);
        }
    }
    let (node, puts) =
        (cluster.node(1), |count| (0..count).map(|it| Op::Put(put(&format!("many/{it}"), "v"))));
    let status =
        assert_refused(node.kv().batch(batch(puts(1025))).await, Code::InvalidArgument, Reason::Limit);
    assert!(status.message().contains("1024"), "the limit is named: {status}");
    for outcome in run(node, WAIT_MAX, batch(puts(1024))).await {
        assert!(matches!(outcome, Ok(Of::Put(v1::PutResponse { version: 1, .. }))), "{outcome:?}");
    }
    assert!(run(node, WAIT_MAX, batch([])).await.is_empty());
}

#[tokio::test]
async fn a_batch_with_request_ids_is_applied_once_through_any_node() {
    let cluster = Cluster::quick(3).await;
    let open = v1::OpenSessionRequest { key: "log".into(), ttl_ms: 0 };
    let session = cluster.node(1).sessions().open(open).await.expect("it opens").into_inner().session;
    let id = |sequence| Some(v1::RequestId { session, sequence, acknowledged: 0 });
    for node in &cluster.nodes {
        let operations = [append("log", "a", id(1)), append("log", "b", id(2)), Op::Get(get("log"))];
        assert_eq!(value_of(&run(node, WAIT_MAX, batch(operations)).await[2]), b"ab");
    }
}

#[tokio::test]
async fn long_results_fail_no_write_and_do_not_exceed_a_message() {
    let cluster = Cluster::quick(1).await;
    let (node, keys) = (cluster.node(1), ["a", "b", "c", "d", "e", "f"]);
    for key in keys {
        node.kv().put(put(key, vec![7; 1 << 20])).await.expect("the call succeeds");
    }
    let clerk = Clerk::connect([&node.address]).expect("a valid address");
    clerk.put("session", "").await.expect("the call succeeds");
    let read = |clerk: Clerk| async move { clerk.get("a").await.map(|it| it.kv.map(|kv| kv.value.len())) };
    for length in (0..12).map(|_| read(clerk.clone())).collect::<JoinSet<_>>().join_all().await {
        assert_eq!(length, Ok(Some(1 << 20)), "the Clerk reads them all");
    }
    let reasons = |outcomes: Vec<Result<Of, v1::Error>>| -> Vec<Reason> {
        outcomes.into_iter().filter_map(Result::err).map(|error| error.reason()).collect()
    };
    let reads = batch(keys.map(|key| Op::Get(get(key))));
    assert_eq!(reasons(run(node, WAIT_MAX, reads.clone()).await), [Reason::Overloaded; 3]);
    let swaps = keys.map(|key| Op::Put(v1::PutRequest { return_previous: true, ..put(key, "short") }));
    assert_eq!(reasons(run(node, WAIT_MAX, batch(swaps)).await), [Reason::OutcomeUnknown; 3]);
    assert!(run(node, WAIT_MAX, reads).await.iter().all(|it| value_of(it) == b"short"));
}

/// tonic's client gives up at the deadline by itself, so an answer proves that it came earlier.
#[tokio::test]
async fn operations_without_a_quorum_end_before_the_deadline_and_fail_no_others() {
    let cluster = Cluster::quick(3).await;
    let (node, timeout) = (cluster.node(1), Duration::from_secs(3));
    let key = key_of(cluster.shard_led_by(1).await, "silent/");
    node.kv().put(put(&key, "before")).await.expect("the call succeeds");
    for other in [2, 3] {
        cluster.node(other).process().signal("STOP");
    }
    let stale = v1::GetRequest { consistency: v1::Consistency::Stale.into(), ..get(&key) };
    let puts = (0..SHARDS).map(|shard| Op::Put(put(&key_of(shard, "lost/"), "v")));
    let outcomes = run(node, timeout, batch([Op::Get(stale)].into_iter().chain(puts))).await;
    assert_eq!(value_of(&outcomes[0]), b"before");
    for outcome in &outcomes[1..] {
        let reason = outcome.as_ref().map_err(v1::Error::reason);
        assert!(matches!(reason, Err(Reason::OutcomeUnknown | Reason::NoLeader)), "{outcome:?}");
    }
}
