//! The errors that clients get when calls fail in a cluster of real processes: the status code, and the
//! reason in the trailer.
//!
//! Failures at startup are tested in `start_failures.rs`, failing disks in `disk_faults.rs`.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use distribkv::client::Clerk;
use distribkv::wire::health::HealthCheckRequest;
use distribkv::wire::health::health_check_response::ServingStatus;
use distribkv::wire::v1::{self, Reason};
use futures_lite::stream;
use tonic::{Code, Status};
use v1::operation::Operation as Op;
use v1::pipeline_response::Outcome;

use crate::processes::wait::{OFTEN, WAIT, observe, wait_until};
use crate::processes::{
    Cluster, Process, SHARDS, WAIT_MAX, assert_refused, error_of, get, key_of, new_dir, put, within,
};

fn operation(key: &str) -> v1::Operation {
    v1::Operation { operation: Some(Op::Put(put(key, "v"))) }
}

fn txn(keys: &[String]) -> v1::TxnRequest {
    v1::TxnRequest { then: keys.iter().map(|key| operation(key)).collect(), ..v1::TxnRequest::default() }
}

#[tokio::test]
async fn every_node_refuses_a_request_over_a_limit_and_names_the_limit() {
    let cluster = Cluster::quick(3).await;
    for node in &cluster.nodes {
        let mut kv = node.kv();
        assert_refused(kv.put(put("", "v")).await, Code::InvalidArgument, Reason::Limit);
        assert_refused(kv.get(get("")).await, Code::InvalidArgument, Reason::Limit);
        kv.put(put(&"k".repeat(4096), "v")).await.expect("a key of the maximum length is accepted");
        let status =
            assert_refused(kv.put(put(&"k".repeat(4097), "v")).await, Code::InvalidArgument, Reason::Limit);
        assert!(status.message().contains("4096"), "the limit is named: {status}");
        kv.put(put("{s}large", vec![7; 1 << 20])).await.expect("a value of the maximum length is accepted");
        let status = assert_refused(
            kv.put(put("{s}large", vec![7; (1 << 20) + 1])).await,
            Code::InvalidArgument,
            Reason::Limit,
        );
        assert!(status.message().contains("1048576"), "the limit is named: {status}");
        let status = assert_refused(
            kv.put(put("{s}large", vec![7; 5 << 20])).await,
            Code::InvalidArgument,
            Reason::Limit,
        );
        assert!(status.message().contains("4194304"), "the limit for a message is named: {status}");
        let more =
            v1::AppendRequest { key: "{s}large".into(), value: "v".into(), ..v1::AppendRequest::default() };
        assert_refused(kv.append(more).await, Code::FailedPrecondition, Reason::Limit);
        let keys: Vec<String> = (0..129).map(|number| format!("{{t}}{number}")).collect();
        kv.txn(txn(&keys[..128])).await.expect("the maximum number of operations is accepted");
        let status = assert_refused(kv.txn(txn(&keys)).await, Code::InvalidArgument, Reason::Limit);
        assert!(status.message().contains("128"), "the limit is named: {status}");
        let keys = [key_of(1, "cross/"), key_of(2, "cross/")];
        let status = assert_refused(kv.txn(txn(&keys)).await, Code::InvalidArgument, Reason::CrossShard);
        let names = |word: &str| status.message().contains(word);
        assert!(
            names(&keys[0]) && names(&keys[1]) && names("{"),
            "both keys and the hint about hash tags are named: {status}"
        );
        // No part of the transaction was executed.
        assert_eq!(kv.get(get(&keys[0])).await.expect("the call succeeds").into_inner().kv, None);
    }
}

#[tokio::test]
async fn a_call_without_a_leader_is_refused_before_its_deadline() {
    let mut cluster = Cluster::quick(3).await;
    cluster.kill(1);
    cluster.kill(3);
    leaderless(&cluster, 2).await;
    let limit = Duration::from_secs(2);
    for shard in [0, SHARDS - 1] {
        let (mut kv, key) = (cluster.node(2).kv(), key_of(shard, "nobody/"));
        let started = Instant::now();
        // tonic's client gives up at the deadline by itself, so a refusal from the node proves that it came
        // earlier.
        assert_refused(kv.put(within(limit, put(&key, "v"))).await, Code::Unavailable, Reason::NoLeader);
        println!("NO_LEADER was returned {:?} before the deadline", limit.saturating_sub(started.elapsed()));
        assert!(
            started.elapsed() > limit / 2,
            "the node must wait for a leader before it refuses, but took {:?}",
            started.elapsed()
        );
        assert_refused(kv.get(within(limit / 4, get(&key))).await, Code::Unavailable, Reason::NoLeader);
    }
    cluster.start(1);
    let key = key_of(0, "nobody/");
    cluster.node(2).kv().put(within(WAIT_MAX, put(&key, "v"))).await.expect("the call waits for a leader");
    let read = cluster.node(1).kv().get(get(&key)).await.expect("the call succeeds").into_inner().kv;
    assert_eq!(read.map(|kv| kv.version), Some(1), "the refused puts must not be executed");
}

/// Waits until a node reports that it does not serve and knows no leader of any shard. Before that, a write
/// that a leader accepted before it stepped down may still be applied.
async fn leaderless(cluster: &Cluster, id: u32) {
    let (mut health, mut client) = (cluster.node(id).health(), cluster.node(id).cluster());
    let state = async || {
        let service = HealthCheckRequest { service: String::new() };
        let serving = health.check(service).await.expect("the node answers").into_inner().status();
        let shards = client.shards(v1::ShardsRequest {}).await.expect("the node answers").into_inner().shards;
        let has_no_leader = shards.iter().all(|shard| shard.leader == 0);
        observe((serving, shards), |_| serving == ServingStatus::NotServing && has_no_leader)
    };
    OFTEN.until(&format!("node {id} notices the lost quorum"), state).await;
}

#[tokio::test]
async fn a_write_without_a_responding_quorum_has_an_unknown_outcome() {
    let cluster = Cluster::quick(3).await;
    let shard = cluster.shard_led_by(1).await;
    let keys: Vec<String> = (0..20).map(|number| key_of(shard, &format!("silent/{number}/"))).collect();
    let clerk = Clerk::connect([&cluster.node(1).address]).expect("a valid address");
    clerk.put(keys[0].clone(), "before").await.expect("the call succeeds");
    for other in [2, 3] {
        cluster.node(other).process().signal("STOP");
    }
    let again = tokio::spawn({
        let (clerk, key) = (clerk.with_timeout(WAIT_MAX), keys[0].clone());
        async move { clerk.append(key, "+").await }
    });
    let limit = Duration::from_secs(1);
    // Without a deadline of the client, the status is that of the node.
    let (mut kv, unary_key) = (cluster.node(1).kv(), key_of(shard, "unary/"));
    let write = put(&unary_key, "x");
    let unary = tokio::spawn(async move { kv.put(write).await });
    let requests: Vec<v1::PipelineRequest> = (1u64..)
        .zip(&keys[1..])
        .map(|(tag, key)| v1::PipelineRequest { tag, operation: Some(operation(key)) })
        .collect();
    // Only the node enforces the deadline of operations in a stream: tonic stops checking at the headers.
    let answers = cluster.node(1).kv().pipeline(within(limit, stream::iter(requests))).await;
    let mut answers = answers.expect("the stream opens").into_inner();
    let mut outcomes = BTreeMap::new();
    while let Ok(Some(answer)) = answers.message().await {
        outcomes.insert(answer.tag, answer.outcome.expect("every response has an outcome"));
    }
    assert_eq!(outcomes.len(), keys.len() - 1, "every operation has an outcome");
    for (tag, outcome) in &outcomes {
        let Outcome::Error(error) = outcome else { panic!("operation {tag} without a quorum: {outcome:?}") };
        assert!(is_allowed_without_quorum(error), "operation {tag}: {error:?}");
    }
    let unary = tokio::time::timeout(WAIT_MAX, unary).await.expect("the node has a default deadline");
    let unary = error_of(&unary.expect("the task does not panic").expect_err("there is no quorum"));
    assert!(is_allowed_without_quorum(&unary), "{unary:?}");
    for other in [2, 3] {
        cluster.node(other).process().signal("CONT");
    }
    let done =
        again.await.expect("the task does not panic").expect("the Clerk retries until the outcome is known");
    assert!(done.succeeded);
    cluster.wait_until_converged().await;
    let found = cluster.node(2).kv().get(get(&unary_key)).await.expect("the call succeeds").into_inner().kv;
    assert!(found.is_none() || unary.reason() == Reason::OutcomeUnknown, "executed despite {unary:?}");
    for (tag, key) in (1u64..).zip(&keys[1..]) {
        let is_there =
            cluster.node(2).kv().get(get(key)).await.expect("the call succeeds").into_inner().kv.is_some();
        let was_refused = |outcome: &Outcome| matches!(outcome, Outcome::Error(error) if error.code == 14);
        let is_excluded = outcomes.get(&tag).is_some_and(was_refused);
        assert!(
            !(is_there && is_excluded),
            "operation {tag} was executed, although its error says that it was not"
        );
    }
}

/// Whether this error is correct for an operation without a responding quorum. If the proposal was sent, the
/// outcome is unknown; otherwise the code is UNAVAILABLE.
fn is_allowed_without_quorum(error: &v1::Error) -> bool {
    let is_unknown = [Code::Unknown as i32, Code::DeadlineExceeded as i32].contains(&error.code)
        && error.reason() == Reason::OutcomeUnknown;
    let not_sent = [Reason::NoLeader, Reason::NotLeader].contains(&error.reason());
    is_unknown || (error.code == Code::Unavailable as i32 && not_sent)
}

/// Whether a file of node 1 has this key. Another process searches, so that the calls of the test continue.
async fn is_logged(cluster: &Cluster, key: &str) -> bool {
    let mut grep = cluster.tool("grep");
    grep.args(["-rqF", key, "node-1"]);
    Process::run(grep).await.code == Some(0)
}

/// Kills node 1 when its log has a write that cannot commit, and returns the error of the call. On a slow
/// host, the node may give up the leadership and answer first. That answer is then the `Err`.
async fn kill_with_write_in_flight(cluster: &mut Cluster, key: &str) -> Result<Status, v1::Error> {
    // The followers are stopped, so that the proposal cannot commit before the leader is killed.
    [2, 3].into_iter().for_each(|id| cluster.node(id).process().signal("STOP"));
    let (mut kv, write) = (cluster.node(1).kv(), put(key, "direct"));
    let call = tokio::spawn(async move { kv.put(write).await });
    wait_until("the leader logs the write, or answers", async || {
        is_logged(cluster, key).await || call.is_finished()
    })
    .await;
    cluster.kill(1);
    let status = call.await.expect("the task does not panic").expect_err("there is no quorum");
    [2, 3].into_iter().for_each(|id| cluster.node(id).process().signal("CONT"));
    if status.metadata().get_bin("distribkv-error-bin").is_some() {
        let answer = error_of(&status);
        assert!(is_allowed_without_quorum(&answer), "{answer:?}");
        return Err(answer);
    }
    assert!(is_logged(cluster, key).await, "the write has not reached the leader: {status}");
    Ok(status)
}

#[tokio::test]
async fn a_write_in_flight_to_a_killed_leader_has_an_unknown_outcome() {
    let (mut cluster, mut round) = (Cluster::new(3, &[]), 0);
    let attempt = async || {
        round += 1;
        cluster.start_all().await;
        let key = key_of(cluster.shard_led_by(1).await, &format!("in-flight/{round}/"));
        kill_with_write_in_flight(&mut cluster, &key).await.map(|status| (key, status))
    };
    let (key, status) = WAIT.within(4 * WAIT_MAX).until("a kill before the answer", attempt).await;
    // These codes would tell the caller that the write was not executed.
    assert!(![Code::FailedPrecondition, Code::Unavailable].contains(&status.code()), "{status:?}");
    // Through another node, the call waits for the next leader.
    cluster
        .node(2)
        .kv()
        .put(within(WAIT_MAX, put(&key, "after")))
        .await
        .expect("two of three nodes are a quorum");
}

#[tokio::test]
async fn calls_over_the_limit_of_a_node_are_refused_at_once() {
    let dir = new_dir();
    let file = dir.path().join("small.toml");
    fs::write(&file, "[node]\ncalls_max = 16\n").expect("the test directory is writable");
    let file = file.to_string_lossy().into_owned();
    let mut cluster = Cluster::new(3, &["--config", &file]);
    cluster.start_all().await;
    for other in [2, 3] {
        cluster.node(other).process().signal("STOP");
    }
    let mut kv = cluster.node(1).kv();
    let stale = v1::GetRequest { consistency: v1::Consistency::Stale.into(), ..get("any") };
    kv.get(stale).await.expect("a stale read succeeds and opens the connection");
    let calls: Vec<_> = (0..60)
        .map(|number| {
            let (mut kv, write) = (kv.clone(), put(&format!("many/{number}"), "v"));
            tokio::spawn(async move { kv.put(within(Duration::from_secs(2), write)).await })
        })
        .collect();
    // Stopping the process delays the arrival of the calls, as on a busy machine. The node then reaches their
    // deadlines later than the client, which sends further calls in between.
    cluster.node(1).process().signal("STOP");
    tokio::time::sleep(Duration::from_millis(200)).await;
    cluster.node(1).process().signal("CONT");
    let mut refused = 0;
    for call in calls {
        let status = call.await.expect("the task does not panic").expect_err("there is no quorum");
        if status.code() == Code::ResourceExhausted {
            assert_eq!(error_of(&status).reason(), Reason::Overloaded, "{status}");
            refused += 1;
        }
    }
    assert_eq!(refused, 60 - 16, "every call over the limit of 16 must be refused");
    for other in [2, 3] {
        cluster.node(other).process().signal("CONT");
    }
    // A call occupies its slot until the node's own deadline for it, which is later than the client's by the
    // transit time of the request.
    wait_until("a call slot is free", async || {
        let outcome = cluster.node(1).kv().put(within(WAIT_MAX, put("many", "v"))).await;
        outcome.inspect_err(|status| assert_eq!(status.code(), Code::ResourceExhausted, "{status}"))
    })
    .await;
}
