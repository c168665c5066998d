//! Short requests that change or keep much: large deletes, the end of large leases, and many leases.

use distribkv::wire::etcdserverpb as pb;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use tempfile::TempDir;
use tokio::task::JoinSet;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::footprint::status_of;
use crate::long_calls::in_time;
use crate::processes::etcd::{self, assert_fails, delete_prefix, prefix, put, put_op, txn_of};
use crate::processes::wait::{WAIT, observe, wait_until};
use crate::processes::{Cluster, WAIT_MAX, free_port, new_dir};

const SETTINGS: &str = "[node]
cores = '1'
pin = false
segment_bytes = 16_777_216
batch_bytes_max = 8_388_608
snapshot_bytes_max = 8_388_608
spin_us = 0
";
const LEASE: i64 = 7;
const KEYS: i64 = 60_000;
const TXN_KEYS: i64 = 4000;

/// A node with one core and this memory, and the directory of its settings.
async fn node_with(memory_bytes: u64) -> (Cluster, TempDir) {
    let dir = new_dir();
    let profile = dir.path().join("profile.toml");
    let settings = format!("{SETTINGS}memory_bytes = {memory_bytes}\n");
    std::fs::write(&profile, settings).expect("the directory is writable");
    let mut cluster = Cluster::new(1, &["--profile", &profile.to_string_lossy()]);
    cluster.start_all().await;
    (cluster, dir)
}

async fn kvctl(cluster: &Cluster, args: &str) -> String {
    let exit = cluster.kvctl(args).await;
    exit.assert_prints(&[]);
    exit.output
}

async fn create(cluster: &Cluster, name: &str, quota: &str) -> Channel {
    let port = free_port();
    kvctl(cluster, &format!("keyspace create {name} --port {port} --quota {quota}")).await;
    let channel =
        Channel::from_shared(format!("http://127.0.0.1:{port}")).expect("it is a URL").connect_lazy();
    wait_until("the keyspace serves", async || count(&channel, 0).await.is_some()).await;
    channel
}

async fn count(channel: &Channel, revision: i64) -> Option<i64> {
    let request = pb::RangeRequest { count_only: true, revision, ..prefix("k") };
    Some(KvClient::new(channel.clone()).range(request).await.ok()?.into_inner().count)
}

async fn grant(channel: &Channel, id: i64) -> Result<(), Status> {
    LeaseClient::new(channel.clone()).lease_grant(pb::LeaseGrantRequest { id, ttl: 3600 }).await.map(drop)
}

async fn fill(channel: &Channel, lease: i64) {
    for first in (0..KEYS).step_by(TXN_KEYS as usize) {
        let puts = (first..first + TXN_KEYS)
            .map(|number| put_op(pb::PutRequest { lease, ..put(&format!("k{number:06}"), "v") }));
        KvClient::new(channel.clone()).txn(txn_of(puts.collect(), 64)).await.expect("the keys fit");
    }
}

/// Waits until all keys are deleted. Returns the hash of each history.
async fn hashes_when_empty(tenants: &[Channel]) -> Vec<u32> {
    let mut hashes = Vec::new();
    for tenant in tenants {
        let keys = async || match count(tenant, 0).await {
            Some(0) => Ok(()),
            keys @ (None | Some(KEYS)) => Err(keys),
            Some(keys) => panic!("a read sees {keys} keys"),
        };
        WAIT.within(5 * WAIT_MAX).until("the keys are deleted", keys).await;
        // The call may time out while the core works on the deletes of the other tenants.
        let hash =
            async || MaintenanceClient::new(tenant.clone()).hash_kv(pb::HashKvRequest::default()).await;
        hashes.push(wait_until("the hash", hash).await.into_inner().hash);
    }
    hashes
}

/// The pages of the program do not count, because their number depends on the build.
fn assert_peak_below(cluster: &Cluster, memory_bytes: u64) {
    let process = cluster.node(1).process().id();
    let peak = (status_of(process, "VmHWM:") - status_of(process, "RssFile:")) << 10;
    println!("peak: {} MiB", peak >> 20);
    assert!(peak < memory_bytes, "the node took {peak} bytes");
}

#[tokio::test]
async fn simultaneous_large_deletes_and_their_replay_fit_into_the_memory() {
    const MEMORY_BYTES: u64 = 128 << 20;
    let (mut cluster, _settings) = node_with(MEMORY_BYTES).await;
    let mut tenants = Vec::new();
    for (name, lease) in [("range", 0), ("txn", 0), ("lease", LEASE)] {
        let tenant = create(&cluster, name, "32MiB").await;
        grant(&tenant, LEASE).await.expect("the lease fits");
        fill(&tenant, lease).await;
        tenants.push(tenant);
    }
    assert_peak_below(&cluster, MEMORY_BYTES);

    let [mut plain, mut nested] = [0, 1].map(|at| KvClient::new(tenants[at].clone()));
    let mut leases = LeaseClient::new(tenants[2].clone());
    let delete =
        pb::RequestOp { request: Some(pb::request_op::Request::RequestDeleteRange(delete_prefix("k"))) };
    // On a slow host the calls time out, and still complete.
    drop(tokio::join!(
        plain.delete_range(delete_prefix("k")),
        nested.txn(txn_of(vec![delete, put_op(put("other", "v"))], 1)),
        leases.lease_revoke(pb::LeaseRevokeRequest { id: LEASE }),
    ));
    let hashes = hashes_when_empty(&tenants).await;
    assert_peak_below(&cluster, MEMORY_BYTES);

    cluster.kill(1);
    cluster.start_all().await;
    assert_eq!(hashes_when_empty(&tenants).await, hashes);
    for tenant in &tenants {
        wait_until("the history has all keys", async || {
            observe(count(tenant, 1 + KEYS / TXN_KEYS).await, |it| *it == Some(KEYS))
        })
        .await;
    }
    assert_peak_below(&cluster, MEMORY_BYTES);
}

/// Grants leases until that fails, but fewer than `leases_max`.
async fn grant_all(tenant: &Channel, leases_max: usize) -> Result<(), Status> {
    const CLIENTS: usize = 100;
    let mut clients = JoinSet::<Result<(), Status>>::new();
    for tenant in vec![tenant.clone(); CLIENTS] {
        clients.spawn(async move {
            for _ in 0..leases_max / CLIENTS {
                grant(&tenant, 0).await?;
            }
            Ok(())
        });
    }
    clients.join_all().await.into_iter().collect()
}

#[tokio::test]
async fn leases_count_towards_the_quota_and_the_memory() {
    let (cluster, _settings) = node_with(64 << 20).await;
    let small = create(&cluster, "small", "1MiB").await;
    assert_fails(grant_all(&small, 6000).await, Code::ResourceExhausted, "mvcc: database space exceeded");
    let status = MaintenanceClient::new(small).status(pb::StatusRequest {}).await.expect("the node answers");
    assert!(status.into_inner().db_size_in_use > 1_000_000);
    wait_until("the list has the size", async || {
        let list = kvctl(&cluster, "keyspace list").await;
        observe(list, |it| it.lines().any(|line| line.contains("small") && line.matches("iB").count() == 2))
    })
    .await;

    let large = create(&cluster, "large", "1GiB").await;
    grant(&large, LEASE).await.expect("the lease fits");
    let refusal = grant_all(&large, 60_000).await.expect_err("the memory is too small");
    assert!(refusal.message().contains("too many leases"), "{refusal}");
    let leased = pb::PutRequest { lease: LEASE, ..put("k", "v") };
    KvClient::new(large).put(leased).await.expect("its other calls work");
    let request = pb::LeaseGrantRequest { id: 0, ttl: 60 };
    etcd::leases(cluster.node(1)).lease_grant(request).await.expect("a neighbour has room");
}

#[tokio::test]
async fn puts_that_keep_a_large_value_stay_near_the_quota() {
    let (cluster, _settings) = node_with(128 << 20).await;
    let tenant = create(&cluster, "small", "1MiB").await;
    KvClient::new(tenant.clone()).put(put("k", vec![7; 200_000])).await.expect("it fits");
    let keeping = pb::PutRequest { ignore_value: true, ..put("k", "") };
    let mut calls = JoinSet::new();
    for _ in 0..100 {
        let (mut kv, plain) = (KvClient::new(tenant.clone()), keeping.clone());
        calls.spawn(async move { kv.put(plain).await.map(drop) });
        let (mut kv, nested) = (KvClient::new(tenant.clone()), txn_of(vec![put_op(keeping.clone())], 1));
        calls.spawn(async move { kv.txn(nested).await.map(drop) });
    }
    let outcomes = in_time("the puts", calls.join_all()).await;
    let status = MaintenanceClient::new(tenant).status(pb::StatusRequest {}).await.expect("the node answers");
    let bytes = status.into_inner().db_size_in_use;
    assert!(bytes < 2 << 20, "the keyspace has {bytes} bytes");
    // On a slow host, the calls at the end of the queue time out.
    for refusal in outcomes.into_iter().filter_map(Result::err) {
        assert!(refusal.code() == Code::Unavailable || refusal.message().contains("space"), "{refusal}");
    }
    assert!(bytes > 400_000, "no put has succeeded");
}
