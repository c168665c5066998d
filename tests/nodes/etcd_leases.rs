//! Leases of the etcd API on real nodes: renewal, expiry, failover, and the end of KeepAlive streams.

use std::time::{Duration, Instant};

use distribkv::wire::etcdserverpb as pb;
use futures_lite::{StreamExt as _, stream};
use tonic::{Code, Request, Streaming};

use crate::processes::etcd::{self, assert_fails, prefix, put};
use crate::processes::wait::wait_until;
use crate::processes::{Cluster, Node};

async fn grant(node: &Node, ttl: i64) -> i64 {
    etcd::leases(node).lease_grant(pb::LeaseGrantRequest { ttl, id: 0 }).await.expect("a lease").get_ref().id
}

/// Renews leases on a stream that stays open.
async fn renew(node: &Node, ids: Vec<i64>, requires_leader: bool) -> Streaming<pb::LeaseKeepAliveResponse> {
    let requests = stream::iter(ids).map(|id| pb::LeaseKeepAliveRequest { id }).chain(stream::pending());
    let mut request = Request::new(requests);
    request.metadata_mut().insert("hasleader", requires_leader.to_string().parse().expect("ASCII"));
    etcd::leases(node).lease_keep_alive(request).await.expect("the stream opens").into_inner()
}

#[tokio::test]
async fn a_lease_outlives_its_leader_and_expires_in_one_revision() {
    const TTL: i64 = 4;
    let mut cluster = Cluster::quick(3).await;
    let leader = etcd::leader(&cluster).await;
    let survivor = leader % 3 + 1;
    let (long, short) = (grant(cluster.node(survivor), 600).await, grant(cluster.node(survivor), TTL).await);
    let mut kv = etcd::kv(cluster.node(survivor));
    for (key, lease) in [("k1", short), ("k2", short), ("k3", long)] {
        kv.put(pb::PutRequest { lease, ..put(key, "") }).await.expect("the lease exists");
    }
    let renewed_at = Instant::now();
    let renewed = renew(cluster.node(survivor), vec![short], false).await.message().await;
    assert_eq!(renewed.expect("a renewal").map(|answer| answer.ttl), Some(TTL));
    cluster.kill(leader);

    wait_until("expiry", async || kv.range(prefix("k")).await.is_ok_and(|keys| keys.get_ref().count < 3))
        .await;
    assert!(renewed_at.elapsed() >= Duration::from_secs(TTL.unsigned_abs()), "the lease expired early");
    let left = kv.range(prefix("k")).await.expect("a Range").into_inner();
    assert_eq!((left.count, left.header.expect("a header").revision), (1, 5));
    let mut leases = etcd::leases(cluster.node(survivor));
    let mut time = async |id| {
        let request = pb::LeaseTimeToLiveRequest { id, keys: true };
        leases.lease_time_to_live(request).await.expect("the new leader answers").into_inner()
    };
    assert_eq!(time(short).await.ttl, -1);
    let kept = time(long).await;
    assert_eq!((kept.granted_ttl, kept.keys), (600, vec!["k3".into()]));
}

#[tokio::test]
async fn renewals_are_answered_in_order_until_the_leader_is_lost_or_the_node_stops() {
    let mut cluster = Cluster::quick(3).await;
    let lease = grant(cluster.node(1), 600).await;
    let ids: Vec<i64> = (0..1000).map(|number| if number % 3 == 1 { lease } else { -number }).collect();
    let mut patient = renew(cluster.node(1), ids.clone(), false).await;
    for id in ids {
        let answer = patient.message().await.expect("no error").expect("an answer for each request");
        assert_eq!((answer.id, answer.ttl), (id, if id == lease { 600 } else { 0 }));
    }
    let mut strict = renew(cluster.node(1), Vec::new(), true).await;
    (2..=3).for_each(|id| cluster.kill(id));
    assert_fails(strict.message().await, Code::Unavailable, "no leader");
    let (exit, end) = tokio::join!(cluster.terminate(1), patient.message());
    assert_eq!(exit.code, Some(0), "{}", exit.output);
    assert_fails(end, Code::Unavailable, "server stopped");
}
