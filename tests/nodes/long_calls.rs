//! Streams and waiting calls do not block the other calls of their connection.

use distribkv::wire::etcdserverpb as pb;
use distribkv::wire::health::{HealthCheckRequest, health_client::HealthClient};
use distribkv::wire::v1;
use distribkv::wire::v3electionpb::election_client::ElectionClient;
use distribkv::wire::v3electionpb::{CampaignRequest, LeaderRequest, ResignRequest};
use distribkv::wire::v3lockpb::lock_client::LockClient;
use distribkv::wire::v3lockpb::{LockRequest, UnlockRequest};
use futures_lite::stream;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::task::JoinSet;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::processes::etcd::{self, prefix, put};
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, Node, WAIT_MAX, web};

/// More than the concurrent short calls of a connection.
const CALLS: usize = 1100;
/// The waiting calls share this many queues, because each one reads its whole queue.
const QUEUES: usize = 100;

pub async fn in_time<T>(what: &str, work: impl Future<Output = T>) -> T {
    tokio::time::timeout(WAIT_MAX, work).await.unwrap_or_else(|_| panic!("{what} hangs"))
}

/// Runs calls concurrently. All must succeed.
pub async fn all<T: Send + 'static>(
    calls: impl Iterator<Item = impl Future<Output = Result<T, Status>> + Send + 'static>,
) -> Vec<T> {
    let outcomes = in_time("a call", calls.collect::<JoinSet<_>>().join_all()).await;
    outcomes.into_iter().map(|outcome| outcome.expect("the call succeeds")).collect()
}

pub fn create(key: impl Into<bytes::Bytes>) -> pb::WatchRequest {
    let create = pb::WatchCreateRequest { key: key.into(), ..Default::default() };
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

pub async fn assert_puts(channel: &Channel) {
    in_time("a Put", KvClient::new(channel.clone()).put(put("k", "v"))).await.expect("the Put succeeds");
}

pub async fn wait_for_metric(node: &Node, name: &str, holds: impl Fn(f64) -> bool) {
    web::wait_for(node, "/metrics", 200, |scrape| holds(web::sum(scrape, name))).await;
}

/// Opens many streams of one method, and checks that their connection still serves.
async fn assert_open_streams_block_nothing<T: Send + 'static, F>(node: &Node, open: impl Fn(Channel) -> F)
where
    F: Future<Output = Result<T, Status>> + Send + 'static,
{
    let channel = node.channel();
    let _open = all((0..CALLS).map(|_| open(channel.clone()))).await;
    assert_puts(&channel).await;
}

#[tokio::test]
async fn open_streams_block_no_other_call() {
    let cluster = Cluster::quick(1).await;
    let node = cluster.node(1);
    let watch = |channel| async { WatchClient::new(channel).watch(stream::once(create("k"))).await };
    assert_open_streams_block_nothing(node, watch).await;
    let renew = |channel| async { LeaseClient::new(channel).lease_keep_alive(stream::pending()).await };
    assert_open_streams_block_nothing(node, renew).await;
    let name = || LeaderRequest { name: "e".into() };
    let observe = |channel| async move { ElectionClient::new(channel).observe(name()).await };
    assert_open_streams_block_nothing(node, observe).await;
    let health = |channel| async { HealthClient::new(channel).watch(HealthCheckRequest::default()).await };
    assert_open_streams_block_nothing(node, health).await;
    let pipeline =
        |channel| async { v1::kv_client::KvClient::new(channel).pipeline(stream::pending()).await };
    assert_open_streams_block_nothing(node, pipeline).await;
}

#[tokio::test]
async fn a_half_closed_watch_stream_ends_with_its_last_watcher() {
    let cluster = Cluster::quick(1).await;
    let (node, channel) = (cluster.node(1), cluster.node(1).channel());
    let mut client = WatchClient::new(channel.clone());
    let mut live = client.watch(stream::once(create("k"))).await.expect("the stream opens").into_inner();
    assert!(live.message().await.expect("it is open").expect("a response").created);
    let cancel = RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 0 });
    let requests = [create("k"), pb::WatchRequest { request_union: Some(cancel) }];
    for _ in 0..CALLS {
        let opened = in_time("a Watch", client.watch(stream::iter(requests.clone()))).await;
        let mut responses = opened.expect("the stream opens").into_inner();
        assert!(responses.message().await.expect("it is open").expect("a response").created);
        assert!(responses.message().await.expect("it is open").expect("a response").canceled);
        let end = in_time("the end of the stream", responses.message()).await;
        assert_eq!(end.expect_err("it has no watcher").code(), Code::Cancelled);
    }
    wait_for_metric(node, "distribkv_mvcc_watch_streams", |streams| streams == 1.0).await;
    assert_puts(&channel).await;
    assert_eq!(live.message().await.expect("it has a watcher").expect("a response").events.len(), 1);
}

async fn wait_for_waiters(node: &Node, name: &str) {
    let count = pb::RangeRequest { count_only: true, ..prefix(name) };
    let count = async || etcd::kv(node).range(count.clone()).await.expect("it answers").into_inner().count;
    wait_until("all calls wait", async || observe(count().await, |it| *it == (QUEUES + CALLS) as i64)).await;
}

#[tokio::test]
async fn waiting_calls_do_not_block_the_call_that_they_wait_for() {
    let cluster = Cluster::quick(1).await;
    let node = cluster.node(1);
    let (mut locks, mut elections) = (LockClient::new(node.channel()), ElectionClient::new(node.channel()));

    let lock = |number: usize| {
        let (mut locks, name) = (locks.clone(), format!("lock{}", number % QUEUES).into());
        async move { Ok(locks.lock(LockRequest { name, lease: 0 }).await?.into_inner().key) }
    };
    let key = all((0..QUEUES).map(lock)).await.remove(0);
    let mut waiting: JoinSet<Result<_, Status>> = (0..CALLS).map(lock).collect();
    wait_for_waiters(node, "lock").await;
    in_time("Unlock", locks.unlock(UnlockRequest { key })).await.expect("the lock is released");
    let next = in_time("Lock", waiting.join_next()).await.expect("calls wait").expect("no panic");
    next.expect("the next call gets the lock");

    let campaign = |number: usize| {
        let (mut elections, name) = (elections.clone(), format!("vote{}", number % QUEUES).into());
        let request = CampaignRequest { name, ..Default::default() };
        async move { Ok(elections.campaign(request).await?.into_inner().leader) }
    };
    let leader = all((0..QUEUES).map(campaign)).await.remove(0);
    let mut waiting: JoinSet<Result<_, Status>> = (0..CALLS).map(campaign).collect();
    wait_for_waiters(node, "vote").await;
    in_time("Resign", elections.resign(ResignRequest { leader })).await.expect("the leader resigns");
    let next = in_time("Campaign", waiting.join_next()).await.expect("calls wait").expect("no panic");
    next.expect("the next call leads");
}
