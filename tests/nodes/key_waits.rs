//! `KV.Wait` through the generated stub, the Clerk and kvctl. No wait of an hour ends by its time.

use std::time::Duration;

use distribkv::client::{Credentials, Error, ErrorKind};
use distribkv::wire::etcdserverpb::watch_client::WatchClient;
use distribkv::wire::v1::{self, Operation, Reason, TxnRequest};
use futures_lite::{StreamExt as _, stream};
use tokio::task::{JoinHandle, JoinSet};
use tonic::{Code, Status};

use crate::access::support::{add_users, as_root};
use crate::clerk_calls::connect;
use crate::long_calls::{create, in_time, wait_for_metric};
use crate::processes::wait::wait_until;
use crate::processes::{Cluster, Node, QUICK_FLAGS, error_of, key_of, put, web, within};

const HOUR: Duration = Duration::from_secs(3600);

struct Waiting(JoinHandle<Result<Option<v1::KeyValue>, Status>>);

fn request(key: &str, mod_revision: u64) -> v1::WaitRequest {
    v1::WaitRequest { key: key.to_owned().into(), mod_revision, timeout_ms: 3_600_000 }
}

fn wait(node: &Node, key: &str, mod_revision: u64) -> Waiting {
    let (mut kv, request) = (node.kv(), request(key, mod_revision));
    Waiting(tokio::spawn(async move { Ok(kv.wait(request).await?.into_inner().kv) }))
}

async fn outcome(waiting: Waiting) -> Result<Option<v1::KeyValue>, Status> {
    in_time("a wait", waiting.0).await.expect("no panic")
}

async fn value_of(waiting: Waiting) -> Option<String> {
    let kv = outcome(waiting).await.expect("it has an answer");
    kv.map(|kv| String::from_utf8_lossy(&kv.value).into())
}

pub async fn wait_for_waiters(node: &Node, count: u32) {
    wait_for_metric(node, "distribkv_key_waiters", |waiters| waiters == f64::from(count)).await;
}

#[tokio::test]
async fn each_change_ends_a_wait_and_a_renewal_does_not() {
    let cluster = Cluster::quick(1).await;
    let (node, clerk) = (cluster.node(1), connect(&cluster, None));
    let begin = async || {
        let waiting =
            wait(node, "k", clerk.get("k").await.expect("a get").kv.map_or(0, |kv| kv.mod_revision));
        wait_for_waiters(node, 1).await;
        waiting
    };
    let waiting = begin().await;
    clerk.delete("k").await.expect("it changes nothing");
    clerk.put_with_ttl("k", "1", HOUR).await.expect("a put");
    assert_eq!(value_of(waiting).await.as_deref(), Some("1"));

    let waiting = begin().await;
    clerk.set_ttl("k", 2 * HOUR).await.expect("a renewal");
    clerk.compare_and_swap("k", 0, "no").await.expect("it fails");
    clerk.increment("k", 1).await.expect("an increment");
    assert_eq!(value_of(waiting).await.as_deref(), Some("2"));

    let waiting = begin().await;
    let otherwise = TxnRequest::when([v1::Condition::absent("k")]).otherwise([Operation::append("k", "x")]);
    clerk.txn(otherwise).await.expect("a Txn");
    assert_eq!(value_of(waiting).await.as_deref(), Some("2x"));

    // The leader has to load the deadline of this key.
    cluster.kvctl("snapshot").await.assert_prints(&[]);
    let waiting = begin().await;
    clerk.set_ttl("k", Duration::from_millis(1)).await.expect("a shorter time");
    assert_eq!(value_of(waiting).await, None);

    clerk.put("k", "v").await.expect("a put");
    assert_eq!(value_of(wait(node, "k", 0)).await.as_deref(), Some("v"), "it differs at once");
    let waiting = begin().await;
    clerk.delete("k").await.expect("a delete");
    assert_eq!(value_of(waiting).await, None);
}

#[tokio::test]
async fn a_wait_ends_with_its_time_its_cancellation_and_its_node() {
    let mut cluster = Cluster::quick(1).await;
    let node = cluster.node(1);
    let put = connect(&cluster, None).put("k", "v").await.expect("a put");
    let unchanged = request("k", put.header.expect("a header").revision);
    let by_timeout = tonic::Request::new(v1::WaitRequest { timeout_ms: 1, ..unchanged.clone() });
    for request in [by_timeout, within(Duration::from_secs(4), unchanged)] {
        let answer = in_time("a wait", node.kv().wait(request)).await.expect("it has an answer");
        assert_eq!(answer.into_inner().kv.expect("it exists").value, "v");
    }
    let scrape = web::wait_for(node, "/metrics", 200, |_| true).await;
    assert!(web::sum(&scrape, "grpc_server_handling_seconds_sum Wait") < 3.0, "the wait counts as latency");
    assert_eq!(outcome(wait(node, "", 0)).await.expect_err("an empty key").code(), Code::InvalidArgument);

    let (cancelled, stopped) = (wait(node, "a", 0), wait(node, "a", 0));
    wait_for_waiters(node, 2).await;
    cancelled.0.abort();
    wait_for_waiters(node, 1).await;
    cluster.terminate(1).await.assert_prints(&[]);
    assert_eq!(error_of(&outcome(stopped).await.expect_err("it stops")).reason(), Reason::ShuttingDown);
}

#[tokio::test]
async fn a_wait_follows_the_leader_and_leaves_a_node_without_a_quorum() {
    let mut cluster = Cluster::quick(3).await;
    let (key, clerk) = (key_of(cluster.shard_led_by(2).await, "k"), connect(&cluster, None));
    // A node gives up after an election timeout without a leader, which a busy host may need.
    let mut kv = cluster.node(1).kv();
    let asked = request(&key, 0);
    let waiting = tokio::spawn(async move {
        loop {
            match kv.wait(asked.clone()).await {
                Err(status) if status.code() == Code::Unavailable => {}
                outcome => return Ok(outcome?.into_inner().kv),
            }
        }
    });
    wait_for_waiters(cluster.node(2), 1).await;
    cluster.node(2).process().signal("STOP");
    clerk.put(key, "v").await.expect("a put");
    assert_eq!(value_of(Waiting(waiting)).await.as_deref(), Some("v"));
    cluster.kill(2);

    let waiting = wait(cluster.node(1), &key_of(cluster.shard_led_by(1).await, "other"), 0);
    wait_for_waiters(cluster.node(1), 1).await;
    cluster.node(3).process().signal("STOP");
    assert_eq!(outcome(waiting).await.expect_err("it is cut off").code(), Code::Unavailable);
    wait_for_waiters(cluster.node(1), 0).await;
}

#[tokio::test]
async fn waits_are_limited_by_memory_and_block_no_other_call() {
    let mut cluster = Cluster::new(1, &[&QUICK_FLAGS[..], &["--memory-bytes", "268435456"]].concat());
    cluster.start_all().await;
    let channel = cluster.node(1).channel();
    let mut kv = v1::kv_client::KvClient::new(channel.clone());
    wait_until("a put", async || kv.put(put("other", "v")).await).await;
    let waits = (0..4000).map(|_| (kv.clone(), request("k", 0)));
    let mut waits: JoinSet<_> = waits.map(async |(mut kv, request)| kv.wait(request).await).collect();
    let first = in_time("a refusal", waits.join_next()).await.expect("a wait").expect("no panic");
    assert_eq!(error_of(&first.expect_err("no memory")).reason(), Reason::Overloaded);
    wait_for_metric(cluster.node(1), "distribkv_key_waiters", |waiters| waiters > 2000.0).await;
    // They need more than all that is left if the waits take the whole share of the connection.
    let watchers = stream::repeat(create(vec![7; 10_000])).take(100).chain(stream::pending());
    let mut watch = WatchClient::new(channel).watch(watchers).await.expect("it has room").into_inner();
    for _ in 0..100 {
        let created = in_time("a watcher", watch.message()).await.expect("it is open");
        assert!(created.is_some_and(|it| !it.canceled));
    }

    in_time("a put", kv.put(put("k", "v"))).await.expect("the connection has room for it");
    let (answered, refused): (Vec<_>, Vec<_>) =
        in_time("the waits", waits.join_all()).await.into_iter().partition(Result::is_ok);
    assert!(answered.len() > 2000 && answered.iter().flatten().all(|it| it.get_ref().kv.is_some()));
    assert!(refused.into_iter().filter_map(Result::err).all(|it| it.code() == Code::ResourceExhausted));
    wait_for_waiters(cluster.node(1), 0).await;
}

#[tokio::test]
async fn a_clerk_follows_a_key_until_its_permission_ends() {
    let mut cluster = Cluster::quick(1).await;
    add_users(&cluster).await;
    as_root(&cluster, &["auth enable"]).await;
    let mut states = connect(&cluster, Some(Credentials::new("app", "app-secret"))).states("app/k");
    assert_eq!(states.next().await, Ok(None));
    let following = tokio::spawn(async move { (states.next().await, states.next().await) });
    wait_for_waiters(cluster.node(1), 1).await;
    cluster.kill(1);
    cluster.start_ready(&[1]).await;
    as_root(&cluster, &["put app/k first"]).await;
    wait_for_metric(cluster.node(1), "grpc_server_started_total Wait", |calls| calls > 0.0).await;
    let root = connect(&cluster, Some(Credentials::new("root", "root-secret")));
    wait_for_waiters(cluster.node(1), 1).await;
    as_root(&cluster, &["user revoke-role app app"]).await;
    root.put("app/k", "secret").await.expect("a put");
    let (first, second) = in_time("the states", following).await.expect("no panic");
    assert_eq!(first.expect("a state").expect("it exists").value, "first");
    assert_eq!(second.map_err(|error| error.kind()), Err(ErrorKind::PermissionDenied));

    let closed = root.clone();
    let waiting = tokio::spawn(async move { closed.wait_for_change("absent", None).await });
    wait_for_waiters(cluster.node(1), 1).await;
    root.close().await;
    assert_eq!(in_time("the wait", waiting).await.expect("no panic"), Err(Error::Reconnect));
}

#[tokio::test]
async fn kvctl_prints_the_next_state() {
    let cluster = Cluster::quick(1).await;
    let clerk = connect(&cluster, None);
    clerk.put("k", "first").await.expect("a put");
    cluster.kvctl("get k --wait --mod-revision 0").await.assert_prints(&["first"]);
    let mut waiting = cluster.start_kvctl("get k --wait");
    wait_for_waiters(cluster.node(1), 1).await;
    clerk.put("k", "second").await.expect("a put");
    waiting.wait_for_exit().await.assert_prints(&["second"]);

    let mut waiting = cluster.start_kvctl("get k --wait");
    wait_for_waiters(cluster.node(1), 1).await;
    clerk.delete("k").await.expect("a delete");
    assert_eq!(waiting.wait_for_exit().await.code, Some(1));
    cluster.kvctl("--keyspace etcd get k --wait").await.observe(2, "kvctl watch").expect("it is refused");
}
