//! Nodes of other clusters, and copies of directories, end no node whose own directory is intact.

use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, QUICK_FLAGS};

#[tokio::test]
async fn a_member_of_an_earlier_cluster_with_the_same_settings_ends_no_node() {
    let mut cluster = Cluster::elastic(3).await;
    let stray = cluster.add("").await;
    cluster.members("--wait").await;
    cluster.kill(stray);
    (1..=3).for_each(|id| cluster.wipe(id));
    cluster.start_ready(&[1, 2, 3]).await;
    cluster.start(stray);
    for id in 1..=3 {
        cluster.node(id).process().wait_for_line("If the other node is a leftover").await;
        cluster.kvctl_at(id, "put key value").await.assert_prints(&[]);
    }
    cluster.kill(stray);
    assert_eq!(cluster.members("").await, ["1 voter", "2 voter", "3 voter"]);
}

#[tokio::test]
async fn a_node_outlasts_other_clusters_at_the_addresses_of_its_peers() {
    let mut cluster = Cluster::elastic(3).await;
    let founder = cluster.node(2).membership.clone();
    for id in [2, 3] {
        cluster.kill(id);
        cluster.set_membership(id, format!("--id 1 --peers {}", cluster.address(id)));
        cluster.node_mut(id).data_dir.set_file_name(format!("other-{id}"));
    }
    cluster.start_ready(&[2, 3]).await;
    for id in [2, 3] {
        cluster.node(1).process().wait_for_line(&format!("refused by node {id}")).await;
    }
    wait_until("the status fails, and names the strangers", async || {
        let status = cluster.kvctl_at(1, "status --timeout 2s").await;
        let texts = ["without a leader", "links refused", "a node of another cluster"];
        observe(status, |it| it.code == Some(1) && texts.iter().all(|text| it.output.contains(text)))
    })
    .await;
    cluster.kill(2);
    cluster.node_mut(2).membership = founder;
    cluster.node_mut(2).data_dir.set_file_name("node-2");
    cluster.start_ready(&[2]).await;
    cluster.kvctl_at(1, "put key value").await.assert_prints(&[]);
}

#[tokio::test]
async fn a_new_member_does_not_start_on_a_copy_of_another_directory() {
    let mut cluster = Cluster::elastic(3).await;
    let new = cluster.prepare();
    // The first copy does not know the new member.
    for is_added in [false, true] {
        cluster.kill(2);
        let mut copy = std::process::Command::new("cp");
        copy.args(["-r", "node-2", &format!("copy-{is_added}")]).current_dir(cluster.dir());
        assert!(copy.status().expect("cp is installed").success());
        if !is_added {
            cluster
                .kvctl(&format!("member add n4 --peer-urls {}", cluster.address(new)))
                .await
                .assert_prints(&[]);
        }
        cluster.start_with(new, &format!("--data-dir copy-{is_added}"));
        cluster.exit_of(new).await.assert_error(15, &["those of node 4", "belongs to node 2"]);
        cluster.start_ready(&[2]).await;
    }
    // No list of members has this address, and the original does not answer.
    cluster.kill(2);
    let unlisted = cluster.prepare();
    cluster.set_membership(unlisted, format!("--id {unlisted} --peers {}", cluster.addresses().join(",")));
    cluster.start_with(unlisted, "--data-dir copy-true");
    cluster.exit_of(unlisted).await.assert_error(15, &["belongs to node 2"]);
}

#[tokio::test]
async fn an_allowed_name_tells_a_missed_member_from_a_stranger() {
    let mut cluster = Cluster::elastic_with_tls(3, &QUICK_FLAGS).await;
    cluster.kill(3);
    let new = cluster.add("").await;
    cluster.members("--wait").await;
    cluster.kvctl("member remove 1").await.assert_prints(&[]);
    (1..=2).for_each(|id| cluster.kill(id));
    cluster.start(3);
    cluster.node(3).process().wait_for_line("restart this node with --join").await;
    cluster.node(new).process().wait_for_line("restart it with --join").await;
    cluster.kill(3);
    cluster.start_with(3, "--peer-cert-allowed-cn node");
    cluster.wait_until_ready(3).await;
    cluster.kvctl_at(3, "put key value").await.assert_prints(&[]);
}
