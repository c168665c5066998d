//! The instance of a cluster, and the ids that its clients see. The simulator has the cases with faults.

use std::collections::BTreeSet;

use distribkv::client::Security;
use distribkv::wire::etcdserverpb::kv_client::KvClient;
use distribkv::wire::v1;

use crate::processes::etcd::{self};
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, Node, WAIT_MAX};
use crate::upgrade::{earlier_cluster, earlier_kvserver};

async fn identify(node: &Node) -> v1::IdentifyResponse {
    node.cluster().identify(v1::IdentifyRequest {}).await.expect("the node answers").into_inner()
}

/// The cluster ids in the headers of the keyspaces `etcd` and `red`.
async fn header_ids(node: &Node) -> Vec<u64> {
    let mut ids = Vec::new();
    for security in [Security::default(), Security::default().with_keyspace("red")] {
        let mut client = KvClient::new(security.channel(&node.address, WAIT_MAX).expect("an address"));
        let answer = wait_until("the keyspace answers", async || client.range(etcd::get("key")).await).await;
        ids.push(answer.into_inner().header.expect("a header").cluster_id);
    }
    ids
}

async fn create_red(cluster: &Cluster) {
    cluster.kvctl("keyspace create red").await.assert_prints(&[]);
}

#[tokio::test]
async fn a_restart_keeps_the_ids_and_a_wipe_changes_them() {
    let mut cluster = Cluster::quick(1).await;
    create_red(&cluster).await;
    let (native, ids) = (identify(cluster.node(1)).await, header_ids(cluster.node(1)).await);
    let instance = format!("{:016x}", native.instance);
    cluster.kvctl("status --output json").await.assert_prints(&[&format!(r#""instance":"{instance}""#)]);
    cluster.kvctl("status --all").await.assert_prints(&[&format!("nodes of instance {instance}: 1")]);
    cluster.kill(1);
    let verified = cluster.verify(1);
    assert!(verified.code == Some(0) && !verified.output.contains("instance-"), "{verified:?}");
    cluster.dump_group(1, 0).await.assert_prints(&[&format!("instance id={instance} public=true")]);
    cluster.start_all().await;
    assert_eq!(header_ids(cluster.node(1)).await, ids);

    cluster.wipe(1);
    cluster.start_all().await;
    create_red(&cluster).await;
    let successor = identify(cluster.node(1)).await;
    assert!(successor.cluster_id == native.cluster_id && successor.instance != native.instance);
    assert!(header_ids(cluster.node(1)).await.iter().all(|id| !ids.contains(id)));
}

#[tokio::test]
async fn two_restores_of_one_file_differ_and_do_not_mix() {
    let mut cluster = Cluster::quick(3).await;
    create_red(&cluster).await;
    let mut ids = BTreeSet::from_iter(header_ids(cluster.node(1)).await);
    cluster.back_up(1).await;
    let mut restores = Vec::new();
    for _ in 0..2 {
        for id in 1..=3 {
            cluster.kill(id);
            cluster.restore_node(id, &cluster.backup_file(), &["--attempt", "1"]).await.assert_prints(&[]);
        }
        cluster.start_all().await;
        for node in &cluster.nodes {
            ids.extend(header_ids(node).await);
        }
        restores.push((identify(cluster.node(3)).await, cluster.node(3).data_dir.clone()));
    }
    assert_eq!(ids.len(), 6, "two keyspaces in three clusters");
    assert_eq!(restores[0].0.cluster_id, restores[1].0.cluster_id);

    cluster.kill(3);
    cluster.nodes[2].data_dir = restores[0].1.clone();
    cluster.start(3);
    for (refused, by) in [(3, 1), (3, 2), (1, 3)] {
        let text = format!("({}) and this node belong to two clusters", cluster.node(by).address);
        cluster.node(refused).process().wait_for_line(&text).await;
    }
    header_ids(cluster.node(1)).await;
    assert_eq!(identify(cluster.node(3)).await, restores[0].0);
}

#[tokio::test]
#[ignore = "needs the last kvserver without instances in EARLIER_KVSERVER"]
async fn an_upgrade_keeps_the_ids() {
    let mut cluster = earlier_cluster().await;
    create_red(&cluster).await;
    let ids = header_ids(cluster.node(1)).await;
    (1..=3).for_each(|id| cluster.kill(id));
    cluster.start_ready(&[1, 2]).await;
    assert_eq!(header_ids(cluster.node(1)).await, ids);
    cluster.start_ready(&[3]).await;
    // A new directory takes the ids of the upgraded ones.
    cluster.wipe(1);
    cluster.start_with(1, "--recover");
    cluster.wait_until_ready(1).await;
    let instance = identify(cluster.node(1)).await.instance;
    for node in &cluster.nodes {
        assert_eq!(header_ids(node).await, ids, "node {}", node.id);
        let has_instance = async || observe(identify(node).await.instance, |it| *it != 0);
        assert_eq!(wait_until("it has an instance", has_instance).await, instance);
    }
}

#[tokio::test]
#[ignore = "needs the last kvserver without instances in EARLIER_KVSERVER"]
async fn a_new_cluster_refuses_an_earlier_version() {
    let mut cluster = Cluster::quick(3).await;
    cluster.wipe(3);
    cluster.start_program(3, earlier_kvserver(), &["--recover"]);
    cluster.exit_of(3).await.assert_error(16, &["link format"]);
}
