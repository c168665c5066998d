//! A cluster grows from one node to five and shrinks to one that is no founder, with TLS and access control,
//! under load on both APIs. The clients know only the founder.

use std::time::Duration;

use distribkv::client::{Credentials, Error};
use tokio::task::LocalSet;

use super::keyspace_load::KeyspaceLoad;
use crate::processes::Cluster;
use crate::processes::load::Load;

/// The nodes that come (positive) and go (negative), each with the node to kill meanwhile.
const STEPS: [(i32, u32); 8] = [(2, 1), (3, 3), (4, 2), (5, 5), (-1, 1), (-2, 4), (-3, 5), (-4, 4)];

#[tokio::test]
async fn a_cluster_grows_and_shrinks_under_load() {
    LocalSet::new().run_until(journey(false)).await;
}

#[tokio::test]
async fn a_kill_at_each_step_loses_nothing() {
    LocalSet::new().run_until(journey(true)).await;
}

async fn journey(kills: bool) {
    let mut cluster = Cluster::elastic_with_tls(1, &[]).await;
    let root = || Some(Credentials::new("root", "secret"));
    let native = Load::with_clerk(cluster.clerk(1, root()), 2);
    let keyspace = KeyspaceLoad::start(cluster.clerk(1, root()).keyspace()).await;
    for (step, victim) in STEPS {
        native.wait_for_writes(40).await;
        let (id, victim) = (step.unsigned_abs(), kills.then_some(victim));
        if step > 0 {
            grow(&mut cluster, victim).await;
            let anonymous = cluster.clerk(id, None).put("key", "value").await;
            assert!(matches!(anonymous, Err(Error::ChangeRequest { .. })), "node {id}: {anonymous:?}");
        } else {
            shrink(&mut cluster, id, victim).await;
        }
    }
    assert_eq!(cluster.members("").await, ["5 voter"]);
    native.wait_for_writes(40).await;
    let pauses = (native.longest_pause(), keyspace.stop_and_check().await);
    let tally = native.stop_and_check().await;
    println!("kills: {kills}; the longest pauses of native writes and of etcd's: {pauses:?}; {tally:?}");
    cluster.kill(5);
    cluster.verify(5).assert_prints(&["clean"]);
    cluster.start_ready(&[5]).await;
    cluster.kvctl("get create/0/0").await.assert_prints(&["create/0/0"]);
}

async fn grow(cluster: &mut Cluster, victim: Option<u32>) {
    let id = cluster.prepare();
    cluster
        .kvctl(&format!("member add n{id} --peer-urls https://{}", cluster.address(id)))
        .await
        .assert_prints(&[]);
    cluster.start(id);
    kill_after(cluster, id, "member changed", victim).await;
    assert!(cluster.members("--wait").await.contains(&format!("{id} voter")));
}

async fn shrink(cluster: &mut Cluster, id: u32, victim: Option<u32>) {
    let mut removal = cluster.start_kvctl(&format!("member remove {id}"));
    kill_after(
        cluster,
        5,
        &format!("node={id} name=\"{}\" address=\"{}\" state=\"leaving\"", name_of(id), cluster.address(id)),
        victim,
    )
    .await;
    let removed = removal.wait_for_exit().await;
    // A kill may have taken the answer.
    assert!(removed.code == Some(0) || (victim.is_some() && removed.code == Some(4)), "{removed:?}");
    assert!(!cluster.members("--wait").await.iter().any(|member| member.starts_with(&format!("{id} "))));
    cluster.exit_of(id).await.assert_prints(&["was removed from its cluster"]);
}

fn name_of(id: u32) -> String {
    if id == 1 { "node-1".into() } else { format!("n{id}") }
}

/// Kills and restarts the victim as soon as a node has printed a line.
async fn kill_after(cluster: &mut Cluster, witness: u32, line: &str, victim: Option<u32>) {
    let Some(victim) = victim else { return };
    cluster.node(witness).process().wait_for_line(line).await;
    cluster.kill(victim);
    tokio::time::sleep(Duration::from_millis(200)).await;
    cluster.start(victim);
}
