//! The Lock and Election services of real processes.

use std::time::Duration;

use bytes::Bytes;
use distribkv::wire::v3electionpb::election_client::ElectionClient;
use distribkv::wire::v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest};
use distribkv::wire::v3lockpb::lock_client::LockClient;
use distribkv::wire::v3lockpb::{LockRequest, UnlockRequest};
use distribkv::wire::{etcdserverpb as pb, mvccpb};
use tokio::task::JoinHandle;
use tonic::{Code, Status};

use crate::processes::etcd::{self, assert_fails, get, prefix, put};
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, Node, WAIT_MAX, within};

/// A running cluster with the leases 1 to 6.
async fn with_leases(nodes: u32) -> Cluster {
    let mut cluster = Cluster::new(nodes, &[]);
    cluster.start_all().await;
    for id in 1..=6 {
        let grant = pb::LeaseGrantRequest { ttl: 600, id };
        etcd::leases(cluster.node(1)).lease_grant(grant).await.expect("the lease is granted");
    }
    cluster
}

async fn revoke(node: &Node, id: i64) {
    etcd::leases(node).lease_revoke(pb::LeaseRevokeRequest { id }).await.expect("the lease exists");
}

fn lock(node: &Node, lease: i64, timeout: Duration) -> JoinHandle<Result<Bytes, Status>> {
    let mut client = LockClient::new(node.channel());
    let request = within(timeout, LockRequest { name: "q".into(), lease });
    tokio::spawn(async move { Ok(client.lock(request).await?.into_inner().key) })
}

async fn outcome<T>(task: JoinHandle<T>) -> T {
    task.await.expect("the task does not panic")
}

async fn queue(node: &Node) -> Vec<mvccpb::KeyValue> {
    etcd::kv(node).range(prefix("q/")).await.expect("the node answers").into_inner().kvs
}

async fn wait_for_queue(node: &Node, leases: &[i64]) {
    let holds = async || observe(queue(node).await, |it| it.iter().map(|kv| &kv.lease).eq(leases));
    wait_until(&format!("the queue is {leases:?}"), holds).await;
}

#[track_caller]
fn assert_unknown<T: std::fmt::Debug>(outcome: Result<T, Status>, text: &str) {
    let status = outcome.expect_err("the call must fail");
    assert_eq!((status.code(), status.message()), (Code::Unknown, text));
}

#[tokio::test]
async fn a_lock_excludes_clients_of_all_nodes() {
    let mut cluster = with_leases(3).await;
    let clients = (1..=6).zip(cluster.nodes.iter().cycle()).map(|(lease, node)| {
        let (mut locks, mut kv) = (LockClient::new(node.channel()), etcd::kv(node));
        tokio::spawn(async move {
            for _ in 0..10 {
                let held = locks.lock(within(WAIT_MAX, LockRequest { name: "q".into(), lease })).await?;
                let count =
                    kv.range(get("count")).await?.into_inner().kvs.first().map_or(0, |kv| kv.value[0]);
                kv.put(put("count", [count + 1])).await?;
                locks.unlock(UnlockRequest { key: held.into_inner().key }).await?;
            }
            Ok::<_, Status>(())
        })
    });
    for client in clients.collect::<Vec<_>>() {
        outcome(client).await.expect("all calls succeed");
    }
    let count = etcd::kv(cluster.node(1)).range(get("count")).await.expect("the node answers");
    assert_eq!(count.into_inner().kvs[0].value[0], 60, "an increment is lost");

    outcome(lock(cluster.node(1), 1, WAIT_MAX)).await.expect("the lock is free");
    let waiting = lock(cluster.node(2), 2, WAIT_MAX);
    wait_for_queue(cluster.node(1), &[1, 2]).await;
    cluster.terminate(2).await;
    assert_fails(outcome(waiting).await, Code::Unavailable, "server stopped");
    wait_for_queue(cluster.node(1), &[1]).await;
}

#[tokio::test]
async fn waiters_that_give_up_or_lose_their_lease_leave_the_queue() {
    let cluster = with_leases(1).await;
    let node = cluster.node(1);
    for _ in 0..2 {
        assert_eq!(outcome(lock(node, 1, WAIT_MAX)).await.expect("the lease gets the lock"), "q/1");
    }
    assert_unknown(outcome(lock(node, 99, WAIT_MAX)).await, "etcdserver: requested lease not found");
    outcome(lock(node, 2, Duration::from_millis(200))).await.expect_err("the lock is held");
    let [cancelled, expired, abandoned] = [3, 4, 5].map(|lease| lock(node, lease, WAIT_MAX));
    wait_for_queue(node, &[1, 3, 4, 5]).await;

    // A second call of a lease takes its key over, so that the end of the first call does not delete it.
    let repeated = lock(node, 5, WAIT_MAX);
    wait_until("the key is taken over", async || observe(queue(node).await, |it| it[3].version == 2)).await;
    abandoned.abort();
    cancelled.abort();
    revoke(node, 4).await;
    assert_unknown(outcome(expired).await, "mutex: session is expired");
    wait_for_queue(node, &[1, 5]).await;
    assert!(!repeated.is_finished(), "the lock is still held");
    revoke(node, 1).await;
    assert_eq!(outcome(repeated).await.expect("the lock is free"), "q/5");

    revoke(node, 5).await;
    let key = outcome(lock(node, 0, WAIT_MAX)).await.expect("the server grants a lease");
    assert_eq!(key, format!("q/{:x}", queue(node).await[0].lease));
}

#[tokio::test]
async fn a_waiter_survives_the_withdrawal_of_another_call_with_its_lease() {
    let cluster = with_leases(1).await;
    let node = cluster.node(1);
    outcome(lock(node, 1, WAIT_MAX)).await.expect("the lock is free");
    let waiting = lock(node, 2, WAIT_MAX);
    wait_for_queue(node, &[1, 2]).await;
    let (created, abandoned) = (queue(node).await[1].create_revision, lock(node, 2, WAIT_MAX));
    wait_until("the key is taken over", async || observe(queue(node).await, |it| it[1].version == 2)).await;
    abandoned.abort();
    let is_back = async || queue(node).await.get(1).is_some_and(|kv| kv.create_revision > created);
    wait_until("the first call ends or is back", async || waiting.is_finished() || is_back().await).await;
    assert!(!waiting.is_finished(), "{:?}", outcome(waiting).await);

    // Each retry races with the withdrawal of the call before it.
    let mut retried = lock(node, 3, WAIT_MAX);
    for _ in 0..40 {
        tokio::time::sleep(Duration::from_millis(10)).await;
        assert!(!retried.is_finished(), "{:?}", outcome(retried).await);
        retried.abort();
        retried = lock(node, 3, WAIT_MAX);
    }

    // A key that a client deletes is not put back.
    let delete = pb::DeleteRangeRequest { key: "q/2".into(), ..Default::default() };
    etcd::kv(node).delete_range(delete).await.expect("the node answers");
    assert_unknown(outcome(waiting).await, "mutex: session is expired");
    revoke(node, 1).await;
    assert_eq!(outcome(retried).await.expect("the lock is free"), "q/3");
}

#[tokio::test]
async fn an_observer_follows_the_leaders_of_an_election() -> Result<(), Status> {
    let cluster = with_leases(1).await;
    let mut client = ElectionClient::new(cluster.node(1).channel());
    let name = LeaderRequest { name: "q".into() };
    assert_unknown(client.leader(name.clone()).await, "election: no leader");
    let mut observer = client.observe(within(WAIT_MAX, name.clone())).await?.into_inner();
    let mut observed = async || {
        let response = observer.message().await.expect("the stream continues");
        response.and_then(|response| response.kv).expect("a leader").value
    };
    let campaign = |lease, value: &'static str| {
        within(WAIT_MAX, CampaignRequest { name: "q".into(), lease, value: value.into() })
    };
    let leader = client.campaign(campaign(1, "first")).await?.into_inner().leader;
    assert_eq!(observed().await, "first");
    let mut rival = client.clone();
    let second = tokio::spawn(async move { rival.campaign(campaign(2, "second")).await });
    wait_for_queue(cluster.node(1), &[1, 2]).await;

    let proclaim = ProclaimRequest { leader: leader.clone(), value: "news".into() };
    client.proclaim(proclaim.clone()).await?;
    assert_eq!(observed().await, "news");
    assert_eq!(client.campaign(campaign(1, "again")).await?.into_inner().leader, leader);
    assert_eq!(observed().await, "again");
    assert!(!second.is_finished(), "there are two leaders");

    client.resign(ResignRequest { leader }).await?;
    assert_eq!(outcome(second).await?.into_inner().leader.map(|leader| leader.lease), Some(2));
    assert_eq!(observed().await, "second");
    assert_eq!(client.leader(name).await?.into_inner().kv.map(|kv| kv.key), Some("q/2".into()));
    assert_unknown(client.proclaim(proclaim).await, "election: not leader");
    assert_unknown(client.resign(ResignRequest::default()).await, "\"leader\" field must be provided");
    Ok(())
}
