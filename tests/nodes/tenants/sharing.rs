//! A tenant takes all that it can of a shared resource, and the calls of the others still succeed.

mod at_limits;
mod tenant;

use std::sync::Arc;

use distribkv::wire::etcdserverpb as pb;
use distribkv::wire::v3electionpb::election_client::ElectionClient;
use distribkv::wire::v3electionpb::{CampaignRequest, ProclaimRequest};
use futures_lite::{StreamExt as _, stream};
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use pb::watch_client::WatchClient;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::Code;
use tonic::transport::Channel;

use super::secure_cluster::with_base64;
use crate::http2;
use crate::long_calls::{all, create, in_time, wait_for_metric};
use crate::processes::Cluster;
use crate::processes::etcd::{assert_fails, delete_prefix, get, prefix, put, put_op};
use crate::processes::wait::wait_until;
use tenant::{RANGE, SNAPSHOT, Tenant, WATCH, sorted, watch_of};

/// One node with 16 MiB for large answers and 32 MiB in flight, and two tenants with 2 MB each.
async fn two_tenants() -> (Cluster, Tenant, Tenant) {
    let mut cluster = Cluster::with_small_files(1, "memory_bytes = 67108864\n", &[]);
    cluster.start_all().await;
    let greedy = Tenant::create(&cluster, "greedy", "256MiB").await;
    let neighbour = Tenant::create(&cluster, "neighbour", "4MiB").await;
    greedy.fill(2).await;
    neighbour.fill(2).await;
    (cluster, greedy, neighbour)
}

async fn add_root(channel: Channel, name: &str) {
    let mut auth = AuthClient::new(channel);
    let user = pb::AuthUserAddRequest { name: name.into(), password: name.into(), ..Default::default() };
    auth.user_add(user).await.expect("the user is added");
    let grant = pb::AuthUserGrantRoleRequest { user: name.into(), role: "root".into() };
    auth.user_grant_role(grant).await.expect("the role is granted");
}

async fn log_in(tenant: &Tenant, name: &str) -> Tenant {
    let login = pb::AuthenticateRequest { name: name.into(), password: name.into() };
    let answer = AuthClient::new(tenant.channel()).authenticate(login).await.expect("the password is right");
    Tenant { port: tenant.port, token: Some(answer.into_inner().token) }
}

#[tokio::test]
async fn snapshots_wait_in_turn_and_unread_ones_starve_no_other() {
    let (cluster, greedy, neighbour) = two_tenants().await;
    let lengths = all((0..5).map(|_| greedy.clone().snapshot())).await;
    assert!(lengths.iter().all(|bytes| *bytes > 2_000_000), "{lengths:?}");

    // Without a rival, it would last for the stall timeout of a minute.
    let stalled = greedy.unread(1, 1, SNAPSHOT, ()).join_all().await;
    all([greedy.clone().snapshot()].into_iter()).await;
    drop(stalled);

    let backlog = greedy.unread(2, 20, SNAPSHOT, ()).join_all().await;
    all([neighbour.snapshot()].into_iter()).await;
    cluster.back_up(1).await;
    drop(backlog);

    add_root(cluster.node(1).channel(), "root").await;
    add_root(greedy.channel(), "admin").await;
    AuthClient::new(cluster.node(1).channel())
        .auth_enable(pb::AuthEnableRequest {})
        .await
        .expect("root exists");
    let backlog = log_in(&greedy, "admin").await.unread(2, 20, SNAPSHOT, ()).join_all().await;
    assert!(backlog.iter().all(Result::is_ok));
    all([log_in(&greedy, "root").await.snapshot()].into_iter()).await;
}

#[tokio::test]
async fn unread_answers_leave_memory_for_a_neighbour() {
    let (cluster, greedy, neighbour) = two_tenants().await;
    let _large = greedy.unread(4, 50, RANGE, prefix("big/"));
    wait_for_metric(cluster.node(1), "distribkv_client_memory_bytes answers", |bytes| bytes > 9e6).await;
    let _short = in_time("a read", greedy.unread(8, 400, RANGE, get("big/0/0")).join_all()).await;
    neighbour.kv().put(put("k", vec![7; 1_000_000])).await.expect("bytes in flight are left");
    let read = in_time("a large read", neighbour.kv().range(sorted("big/"))).await;
    assert_eq!(read.expect("the stalled answers make room").into_inner().kvs.len(), 80);
}

#[tokio::test]
async fn unread_json_leaves_memory_for_a_neighbour() {
    let (cluster, greedy, neighbour) = two_tenants().await;
    let client = http2::Client::at(&format!("127.0.0.1:{}", greedy.port)).await;
    let range = with_base64(r#"{"key": 'big/0/1', "range_end": 'big/0/2'}"#);
    let mut unread = Vec::new();
    // Each takes 1.1 MB. The first seven count as bytes in flight.
    for _ in 0..16 {
        unread.push(http2::body_of(client.send("POST /v3/kv/range", &[], &range).await).await);
    }
    wait_for_metric(cluster.node(1), "distribkv_client_memory_bytes answers", |bytes| bytes > 9e6).await;
    let read = in_time("a large read", neighbour.kv().range(sorted("big/"))).await;
    assert_eq!(read.expect("the stalled answers make room").into_inner().kvs.len(), 80);
    drop(unread);
}

#[tokio::test]
async fn the_oldest_connection_with_stuck_requests_is_closed() {
    let (cluster, greedy, neighbour) = two_tenants().await;
    let open = |request: Arc<_>| {
        greedy.unread_streams(1, 4, WATCH, &stream::repeat(request).map(Arc::unwrap_or_clone))
    };
    // A client holds its request until its connection is closed.
    let oldest = Arc::new(create(vec![7; 1000]));
    let mut stuck = vec![open(Arc::clone(&oldest))];
    wait_until("the oldest connection is closed", async || {
        stuck.push(open(Arc::new(create(vec![7; 1000]))));
        Arc::strong_count(&oldest) == 1
    })
    .await;
    cluster.node(1).process().wait_for_line("too many clients of a keyspace do not read").await;
    neighbour.kv().put(put("k", vec![7; 1_000_000])).await.expect("its connections are not affected");
}

#[tokio::test]
async fn defragmentations_do_not_fill_the_queue_that_backups_need() {
    let (cluster, greedy, _) = two_tenants().await;
    let (channel, mut clients) = (greedy.channel(), JoinSet::new());
    let (answers, mut progress) = watch::channel(Vec::new());
    for _ in 0..200 {
        let (channel, answers) = (channel.clone(), answers.clone());
        clients.spawn(async move {
            loop {
                // After a write, a defragmentation has to wait for a new table.
                let written = KvClient::new(channel.clone()).put(put("k", "v")).await;
                let merged =
                    MaintenanceClient::new(channel.clone()).defragment(pb::DefragmentRequest {}).await;
                answers.send_modify(|answers| answers.push(written.and(merged)));
            }
        });
    }
    in_time("a defragmentation", progress.changed()).await.expect("the clients run");
    for _ in 0..3 {
        cluster.back_up(1).await;
    }
    let answers = progress.borrow();
    assert!(answers.iter().all(Result::is_ok), "{:?}", answers.iter().find(|answer| answer.is_err()));
}

#[tokio::test]
async fn elections_stay_within_the_quota() {
    let (_cluster, _, tenant) = two_tenants().await;
    let mut client = ElectionClient::new(tenant.channel());
    let campaign = CampaignRequest { name: "e".into(), lease: 0, value: "v".into() };
    let leader = client.campaign(campaign).await.expect("it fits").into_inner().leader;
    let proclaim = ProclaimRequest { leader, value: vec![7; 1_400_000].into() };
    client.proclaim(proclaim.clone()).await.expect("it fits");
    let proclaimed = client.proclaim(proclaim).await;
    assert_fails(proclaimed, Code::ResourceExhausted, "mvcc: database space exceeded");
}

#[tokio::test]
async fn a_revision_beyond_the_memory_cancels_only_the_watchers_that_need_all_of_it() {
    let (_cluster, tenant, _) = two_tenants().await;
    let key = |part: usize, at: usize| format!("long/{part:02}/{at:02}{}", "x".repeat(50_000));
    for part in 0..19 {
        let success = (0..20).map(|at| put_op(put(&key(part, at), "v"))).collect();
        tenant.kv().txn(pb::TxnRequest { success, ..Default::default() }).await.expect("within the quota");
    }
    tenant.kv().put(put("long/~", "v")).await.expect("within the quota");
    let open = async |keys, prev_kv| {
        let mut client = WatchClient::new(tenant.channel()).max_decoding_message_size(usize::MAX);
        let requests = stream::once(watch_of(keys, prev_kv)).chain(stream::pending());
        let mut responses = client.watch(requests).await.expect("it opens").into_inner();
        assert!(responses.message().await.expect("it is served").expect("a response").created);
        responses
    };
    let streams = [open("long/", false).await, open("long/00", true).await, open("long/~", false).await];
    let [whole, first, last] = streams.map(|mut responses| async move {
        in_time("an event", responses.message()).await.expect("served").expect("a response")
    });
    // A large delete may time out, and still completes.
    if let Err(status) = tenant.kv().delete_range(delete_prefix("long/")).await {
        assert_eq!(status.code(), Code::Unavailable, "{status}");
    }
    assert!(whole.await.compact_revision > 0);
    let previous = first.await.events.into_iter().filter_map(|event| Some(event.prev_kv?.key));
    assert!(previous.eq((0..20).map(|at| key(0, at))));
    assert_eq!(last.await.events.len(), 1);
}
