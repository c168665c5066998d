//! What one client can take of a node: its memory under the limit of a cgroup, and its time.

mod floods;
mod stored_answers;

use std::time::Duration;

use distribkv::wire::etcdserverpb as pb;
use futures_lite::{StreamExt as _, stream};
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use pb::request_op::Request as Op;
use pb::watch_client::WatchClient;
use tokio::task::JoinSet;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};

use crate::long_calls::{all, assert_puts, create, in_time, wait_for_metric};
use crate::processes::cgroup::{Cgroup, Limit};
use crate::processes::etcd::{self, prefix, put};
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, Node};

/// It gives 24 MiB for one answer, and 48 MiB for long-lived calls.
const MEMORY_BYTES: u64 = 384 << 20;
const REFUSALS: &str = "distribkv_network_client_refusals_total";

/// One node under a memory limit. The node ends before its cgroup is removed.
async fn small_node() -> Option<(Cluster, Cgroup)> {
    let cgroup = Cgroup::or_skip(Limit::MemoryBytes, MEMORY_BYTES)?;
    let mut cluster = Cluster::new_quick(1);
    cluster.launch(1, cgroup.enclose(&cluster.command(1)));
    cluster.wait_until_ready(1).await;
    Some((cluster, cgroup))
}

/// One node with the same limits for clients, from its settings.
async fn node_with_small_limits() -> Cluster {
    let mut cluster = Cluster::with_small_files(1, &format!("memory_bytes = {MEMORY_BYTES}\n"), &[]);
    cluster.start_all().await;
    cluster
}

fn txn(ops: impl IntoIterator<Item = Op>) -> pb::TxnRequest {
    let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

/// Writes keys with the prefix `big/`, a hundred at a time.
async fn fill(node: &Node, keys: usize, value_bytes: usize) {
    let (mut kv, numbers) = (etcd::kv(node), Vec::from_iter(0..keys));
    for numbers in numbers.chunks(100) {
        let puts = numbers.iter().map(|number| put(&format!("big/{number}"), vec![7; value_bytes]));
        kv.txn(txn(puts.map(Op::RequestPut))).await.expect("the keys are written");
    }
}

fn read_all(times: usize) -> pb::TxnRequest {
    txn(vec![Op::RequestRange(prefix("big/")); times])
}

/// Starts a Txn, and returns when its answer has begun. The client reads no more of it.
async fn unread(channel: Channel, txn: pb::TxnRequest) -> Result<Streaming<pb::TxnResponse>, Status> {
    let mut grpc = tonic::client::Grpc::new(channel);
    grpc.ready().await.expect("a lazy channel is ready");
    let path = "/etcdserverpb.KV/Txn".parse().expect("a valid path");
    Ok(grpc.server_streaming(Request::new(txn), path, tonic_prost::ProstCodec::default()).await?.into_inner())
}

#[tokio::test]
async fn large_answers_stay_within_the_memory_of_the_node() {
    let Some(small) = small_node().await else { return };
    let node = small.0.node(1);
    fill(node, 500, 10_000).await;
    let refused = etcd::kv(node).txn(read_all(128)).await.expect_err("640 MB do not fit");
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
    assert!(refused.message().contains("too large"), "{refused}");
    node.process().wait_for_line("exceeds this node's limit of 25165824 bytes").await;

    let read = |times| {
        let mut kv = etcd::kv(node);
        async move { Ok(kv.txn(read_all(times)).await?.into_inner().responses.len()) }
    };
    assert_eq!(all((0..10).map(|_| read(4))).await, [4; 10], "the reads take turns");

    let channel = node.channel();
    let mut stalled: JoinSet<_> = (0..100).map(|_| unread(channel.clone(), read_all(1))).collect();
    let first = in_time("a read", stalled.join_next()).await;
    wait_for_metric(node, "distribkv_client_memory_bytes answers", |bytes| bytes > 45e6).await;
    assert_eq!(all([read(1)].into_iter()).await, [1], "unread answers do not block another client");
    drop((first, stalled, channel));
    wait_for_metric(node, "distribkv_client_memory_bytes", |bytes| bytes == 0.0).await;
}

#[tokio::test]
async fn unread_answers_to_writes_stay_within_the_memory_of_the_node() {
    let Some(small) = small_node().await else { return };
    let (node, channel) = (small.0.node(1), small.0.node(1).channel());
    fill(node, 500, 10_000).await;
    let write = txn([Op::RequestPut(put("k", "v")), Op::RequestRange(prefix("big/"))]);
    let calls: JoinSet<_> = (0..100).map(|_| unread(channel.clone(), write.clone())).collect();
    let outcomes = in_time("a Txn", calls.join_all()).await;
    assert_puts(&node.channel()).await;
    let failures: Vec<_> = outcomes.iter().filter_map(|outcome| outcome.as_ref().err()).collect();
    assert!((1..100).contains(&failures.len()), "{failures:?}");
    wait_for_metric(node, REFUSALS, |refusals| refusals > 0.0).await;
}

#[tokio::test]
async fn large_requests_wait_for_memory() {
    let cluster = node_with_small_limits().await;
    let (channel, request) = (cluster.node(1).channel(), put("k", vec![7; 200_000]));
    let send = |_| {
        let (mut kv, request) = (KvClient::new(channel.clone()), request.clone());
        async move { kv.put(request).await }
    };
    // A stream needs no permit, but its messages exceed the initial window of a throttled connection.
    let requests = stream::repeat(create(vec![7; 60_000])).take(40);
    let watch = async {
        let opened = WatchClient::new(channel.clone()).watch(requests).await;
        opened.expect("the stream opens").into_inner().take(40).filter(Result::is_ok).count().await
    };
    let (puts, watchers) =
        futures_lite::future::zip(all((0..300).map(send)), in_time("a Watch", watch)).await;
    assert_eq!((puts.len(), watchers), (300, 40));
}

/// Turns access control on, and returns the tokens of two users.
async fn two_users(node: &Node) -> Vec<String> {
    let (mut auth, names) = (AuthClient::new(node.channel()), ["root", "other"]);
    auth.role_add(pb::AuthRoleAddRequest { name: "root".into() }).await.expect("the role is added");
    for name in names {
        let user = pb::AuthUserAddRequest { name: name.into(), password: name.into(), ..Default::default() };
        auth.user_add(user).await.expect("the user is added");
        let grant = pb::AuthUserGrantRoleRequest { user: name.into(), role: "root".into() };
        auth.user_grant_role(grant).await.expect("the role is granted");
    }
    auth.auth_enable(pb::AuthEnableRequest {}).await.expect("root exists");
    let mut tokens = Vec::new();
    for name in names {
        let login = pb::AuthenticateRequest { name: name.into(), password: name.into() };
        tokens.push(auth.authenticate(login).await.expect("the password is right").into_inner().token);
    }
    tokens
}

fn with_token<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().expect("a token is ASCII"));
    request
}

/// Requests watchers on a new stream, which stays open. Returns it with the number of created ones.
async fn watchers(
    channel: Channel,
    token: &str,
    count: usize,
    key_bytes: usize,
) -> Result<(Streaming<pb::WatchResponse>, usize), Status> {
    let requests = stream::repeat(create(vec![7; key_bytes])).take(count).chain(stream::pending());
    let mut responses = WatchClient::new(channel).watch(with_token(token, requests)).await?.into_inner();
    let mut created = 0;
    for _ in 0..count {
        let response = in_time("a watcher", responses.message()).await?.expect("a response");
        assert!(!response.canceled || response.cancel_reason.contains("too many watchers"), "{response:?}");
        created += usize::from(!response.canceled);
    }
    Ok((responses, created))
}

#[tokio::test]
async fn the_watchers_of_one_user_leave_room_for_others() {
    let cluster = node_with_small_limits().await;
    let node = cluster.node(1);
    let (tokens, channels) = (two_users(node).await, [(); 3].map(|()| node.channel()));
    let mut open = Vec::new();
    for (channel, count) in channels.iter().zip([600, 200]) {
        open.push(watchers(channel.clone(), &tokens[0], count, 60_000).await.expect("the stream opens"));
    }
    // Short keys fill the rest, if it has room for their stream.
    let _rest = watchers(channels[2].clone(), &tokens[0], 300, 1).await;
    let (_responses, created) = watchers(node.channel(), &tokens[1], 1000, 1).await.expect("it opens");
    assert_eq!(created, 1000, "another user is not locked out");
    assert!((1..600).contains(&open[0].1) && (1..200).contains(&open[1].1));
    node.process().wait_for_line("refusing clients: too many watchers").await;

    let refused = watchers(channels[0].clone(), &tokens[0], 1, 1).await.expect_err("no memory is left");
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
    node.process().wait_for_line("refusing clients: too many open streams").await;
    wait_for_metric(node, REFUSALS, |refusals| refusals > 0.0).await;
    let put = with_token(&tokens[0], put("k", "v"));
    KvClient::new(channels[0].clone()).put(put).await.expect("short calls are still served");
    let renewal = with_token(&tokens[0], stream::once(pb::LeaseKeepAliveRequest { id: 1 }));
    let renewed = pb::lease_client::LeaseClient::new(channels[0].clone()).lease_keep_alive(renewal).await;
    assert!(
        renewed.expect("so are renewals").into_inner().message().await.is_ok_and(|answer| answer.is_some())
    );
}

#[tokio::test]
async fn abandoned_watch_streams_make_room_for_new_ones() {
    let Some(small) = small_node().await else { return };
    let (node, channel) = (small.0.node(1), small.0.node(1).channel());
    let abandon = |_| {
        let mut client = WatchClient::new(channel.clone());
        async move {
            let mut responses = client.watch(stream::once(create("w"))).await?.into_inner();
            assert!(!responses.message().await?.expect("a response").canceled);
            Ok(responses)
        }
    };
    // Together they need more than the memory for long-lived calls.
    let mut abandoned = Vec::new();
    for _ in 0..56 {
        abandoned.extend(all((0..50).map(abandon)).await);
    }
    assert_puts(&channel).await;
    let oldest = in_time("the oldest stream", abandoned[0].message()).await;
    assert_eq!(oldest.expect_err("it has made room").code(), Code::Unavailable);
    wait_for_metric(node, "distribkv_mvcc_watch_streams", |streams| (1000.0..1500.0).contains(&streams))
        .await;
}

/// The CPU time of a node, in hundredths of a second.
fn cpu_ticks(node: &Node) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", node.process().id())).expect("the node runs");
    let times = stat.rsplit(')').next().expect("a name").split_whitespace().skip(11).take(2);
    times.map(|ticks| ticks.parse::<u64>().expect("a number")).sum()
}

#[tokio::test]
async fn cancelled_reads_end() {
    // With two cores, the replica is on another core than some of the connections.
    let cores = std::thread::available_parallelism().map_or(1, |cpus| cpus.get().min(2));
    let mut cluster = Cluster::new(1, &["--cores", &cores.to_string()]);
    cluster.start_all().await;
    let node = cluster.node(1);
    fill(node, 3000, 1).await;
    let sort_target = pb::range_request::SortTarget::Mod.into();
    let scan = Op::RequestRange(pb::RangeRequest { sort_target, limit: 1, ..prefix("big/") });
    // The first Range makes the answer large. Such a read has no default deadline.
    let slow = txn([vec![Op::RequestRange(prefix("big/"))], vec![scan; 127]].concat());
    let (before, mut reads) = (cpu_ticks(node), JoinSet::new());
    let clients = [(); 10].map(|()| etcd::kv(node));
    for mut kv in clients.iter().cycle().take(100).cloned() {
        let slow = slow.clone();
        reads.spawn(async move { kv.txn(slow).await });
    }
    wait_until("the reads run", async || observe(cpu_ticks(node), |it| *it > before + 100)).await;
    // The oldest reads finish first.
    while reads.try_join_next().is_some() {}
    assert!(reads.len() > 50, "only {} reads are left", reads.len());
    reads.shutdown().await;
    let is_idle = async || {
        let before = cpu_ticks(node);
        tokio::time::sleep(Duration::from_secs(1)).await;
        cpu_ticks(node) < before + 10
    };
    wait_until("the node is idle", is_idle).await;
}
