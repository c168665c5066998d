//! A member without a vote in the shared groups serves like any other, and knows when it is ready.

use std::collections::BTreeSet;
use std::time::Duration;

use distribkv::client::{Clerk, Credentials, ErrorKind, Options, Security};
use distribkv::tls::{ClientTls, Files};
use distribkv::wire::{etcdserverpb as pb, v1};
use pb::cluster_client::ClusterClient;
use tokio::time::timeout;
use tonic::Code;

use crate::processes::etcd::{self, assert_fails};
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, QUICK_FLAGS, SHARDS, WAIT_MAX, get, key_of, put, web};

/// The voters of the shared groups, and the holders of each shard, once no move is left.
async fn rows(clerk: &Clerk) -> (Vec<u32>, Vec<Vec<u32>>) {
    let request = v1::PlacementRequest { linearizable: true, progress: false };
    let placement = wait_until("the moves end", async || {
        observe(clerk.members().placement(request).await, |it| {
            it.as_ref().is_ok_and(|it| it.moves.is_empty())
        })
    });
    let v1::PlacementResponse { shared, shards, .. } = placement.await.expect("it was observed");
    (shared.expect("a row").holders, shards.into_iter().map(|row| row.holders).collect())
}

fn plain_clerk(cluster: &Cluster) -> Clerk {
    Clerk::connect(cluster.endpoints()).expect("valid endpoints").with_timeout(WAIT_MAX)
}

fn non_voter(voters: &[u32]) -> u32 {
    (1..=16).find(|id| !voters.contains(id)).expect("there are three voters")
}

#[tokio::test]
async fn a_non_voter_serves_the_etcd_api_and_is_ready_with_its_votes_after_a_wipe() {
    let mut cluster = Cluster::placed(4).await;
    let (voters, holders) = rows(&plain_clerk(&cluster)).await;
    let id = non_voter(&voters);
    cluster.kvctl("keyspace create shop").await.assert_prints(&[]);
    for name in ["shop", "etcd"] {
        let keyspace = etcd::keyspace([cluster.address(id)], name);
        let mut watcher = keyspace.watch_prefix(b"k").await.expect("a watch");
        let lease = keyspace.grant(600).await.expect("a lease").id;
        keyspace.put_with(pb::PutRequest { lease, ..etcd::put("k", "v") }).await.expect("a put");
        assert_eq!(keyspace.renew(lease).await.expect("it is alive"), 600);
        let events = timeout(WAIT_MAX, watcher.next()).await.expect("in time").expect("events");
        assert_eq!(events.len(), 1);
    }
    assert!(!etcd::status(cluster.node(id)).await.is_learner);
    let leader = cluster.node(etcd::leader(&cluster).await);
    let moved = etcd::maintenance(leader).move_leader(pb::MoveLeaderRequest { target_id: id.into() }).await;
    assert_eq!(moved.expect_err("it cannot lead").code(), Code::FailedPrecondition);
    let mut members = ClusterClient::new(cluster.node(id).channel());
    let text = "more replicas of a shard would share a zone; first add a member in zone b, or in a new zone";
    assert_fails(
        members.member_remove(pb::MemberRemoveRequest { id: 2 }).await,
        Code::FailedPrecondition,
        text,
    );

    cluster.wipe(id);
    cluster.start_with(id, "--recover");
    cluster.wait_until_ready(id).await;
    let status =
        cluster.node(id).cluster().status(v1::StatusRequest {}).await.expect("a status").into_inner();
    let lost = [v1::replica_status::Role::Learner, v1::replica_status::Role::Recovering];
    let voting = status.replicas.iter().filter(|it| !lost.contains(&it.role())).map(|it| it.shard);
    let held = (0..SHARDS).filter(|shard| holders[*shard as usize].contains(&id));
    assert_eq!(BTreeSet::from_iter(voting), BTreeSet::from_iter(held));
    let stale = pb::RangeRequest { serializable: true, ..etcd::get("k") };
    assert_eq!(etcd::kv(cluster.node(id)).range(stale).await.expect("it has the data").get_ref().count, 1);
    for path in ["/readyz", "/livez", "/health"] {
        web::wait_for(cluster.node(id), path, 200, |_| true).await;
    }
    cluster.kvctl_at(id, "snapshot").await.assert_prints(&["ok"]);

    cluster.node(id).process().wait_for_line("has recorded this node's replica").await;
    let mut committed = 0;
    for voter in voters {
        committed = committed.max(system_replica(&cluster, voter).await.0.commit_index);
    }
    wait_until("its disk has that record", async || {
        observe(system_replica(&cluster, id).await, |(it, is_idle)| it.applied_index >= committed && *is_idle)
    })
    .await;

    // It serves alone after a restart.
    cluster.running().into_iter().for_each(|id| cluster.kill(id));
    cluster.start(id);
    let shard = holders.iter().position(|nodes| nodes.contains(&id)).expect("it holds three quarters");
    let exit = cluster.kvctl_at(id, &format!("get --stale {}", key_of(shard as u32, "k"))).await;
    assert!(exit.output.contains("no such key"), "{}", exit.output);
}

/// A node's replica of the system group, and whether all writes of that node are durable.
async fn system_replica(cluster: &Cluster, id: u32) -> (v1::ReplicaStatus, bool) {
    let groups = cluster.node(id).cluster().groups(v1::GroupsRequest {}).await.expect("the groups");
    let system = groups.into_inner().groups.into_iter().find(|it| it.name == "system");
    let status = cluster.node(id).cluster().status(v1::StatusRequest {}).await.expect("a status");
    let is_idle = status.get_ref().lanes.iter().all(|lane| lane.oldest_pending_us == 0);
    (system.and_then(|it| it.replica).expect("every member has one"), is_idle)
}

#[tokio::test]
async fn a_lost_quorum_affects_only_the_nodes_and_calls_that_need_it() {
    let mut cluster = Cluster::placed(6).await;
    let (voters, holders) = rows(&plain_clerk(&cluster)).await;
    let others = |nodes: &[u32]| Vec::from_iter(nodes.iter().copied().filter(|id| !voters.contains(id)));
    let shard = holders.iter().position(|nodes| others(nodes).len() >= 2).expect("they hold half");
    let (pair, key) = (others(&holders[shard])[..2].to_vec(), key_of(shard as u32, "k"));
    wait_until("a put", async || cluster.node(1).kv().put(put(&key, "v")).await).await;

    pair.iter().for_each(|id| cluster.kill(*id));
    let lost = Vec::from_iter(holders.iter().filter(|nodes| pair.iter().all(|id| nodes.contains(id))));
    for id in cluster.running() {
        let health = async || cluster.kvctl_at(id, &format!("health shard/{shard}")).await;
        wait_until("the loss", async || observe(health().await, |it| it.output.contains("NOT_SERVING")))
            .await;
        let is_affected = lost.iter().any(|nodes| nodes.contains(&id));
        web::wait_for(cluster.node(id), "/readyz", if is_affected { 503 } else { 200 }, |_| true).await;
        web::wait_for(cluster.node(id), "/livez", 200, |_| true).await;
    }

    // The pair serves its shard after a restart, without any voter of the system group.
    cluster.running().into_iter().for_each(|id| cluster.kill(id));
    pair.iter().for_each(|id| cluster.start(*id));
    for id in pair {
        let found = wait_until("a get", async || cluster.node(id).kv().get(get(&key)).await).await;
        assert!(found.get_ref().kv.is_some());
        web::wait_for(cluster.node(id), "/livez", 200, |_| true).await;
    }
}

#[tokio::test]
async fn a_non_voter_checks_logins_for_remote_shards_also_after_a_wipe() {
    let mut cluster = Cluster::elastic_with_tls(4, &QUICK_FLAGS).await;
    let root = || Some(Credentials::new("root", "secret"));
    cluster.kvctl("placement set --replicas 3").await.assert_prints(&[]);
    let (voters, holders) = rows(&cluster.clerk(1, root())).await;
    let id = non_voter(&voters);
    let shard = holders.iter().position(|nodes| !nodes.contains(&id)).expect("it lacks a quarter");
    let key = key_of(shard as u32, "k");
    cluster.kvctl("auth disable").await.assert_prints(&[]);
    cluster.kvctl_at(id, "auth enable").await.assert_prints(&[]);

    // All connections of these Clerks end at the one node.
    let through = |cluster: &Cluster, user| {
        let files = Files { ca: Some(cluster.dir().join("ca.crt")), ..Files::default() };
        let mut security = Security::default().with_tls(ClientTls::load(files).expect("a valid CA"));
        for address in cluster.addresses() {
            security = security.with_connect_to(address, cluster.address(id));
        }
        Clerk::connect_secure([cluster.address(id)], Options::default(), security.with_credentials(user))
            .expect("valid")
            .with_timeout(WAIT_MAX)
    };
    through(&cluster, root()).put(key.clone(), "v").await.expect("root may write");

    // Without a leader, the new replica of the system group stays empty. That must not open the node.
    voters[1..].iter().for_each(|voter| cluster.kill(*voter));
    cluster.wipe(id);
    cluster.start_with(id, "--recover");
    cluster.node(id).process().wait_for_line("shards; no link").await;
    cluster.kill(id);
    cluster.start_with(id, "--recover");
    let stale = v1::GetRequest { consistency: v1::Consistency::Stale.into(), ..get(&key) };
    let stranger = through(&cluster, None);
    let early = stranger.with_timeout(Duration::from_secs(2)).get_with(stale.clone()).await;
    early.expect_err("the node lacks the policy");

    cluster.start_ready(&voters[1..]).await;
    cluster.wait_until_ready(id).await;
    assert!(through(&cluster, root()).get(key).await.expect("root may read").kv.is_some());
    let refused = stranger.get_with(stale).await.expect_err("it has no login");
    assert_eq!(refused.kind(), ErrorKind::Unauthenticated);
}
