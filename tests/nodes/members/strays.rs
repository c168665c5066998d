//! Nodes of other clusters, and copies of directories, end no node whose own directory is intact.

use super::fleet::{Fleet, QUICK};
use crate::processes::etcd::wait_until;

#[tokio::test]
async fn a_member_of_an_earlier_cluster_with_the_same_settings_ends_no_node() {
    let mut fleet = Fleet::plain(3).await;
    let stray = fleet.add("").await;
    fleet.members("--wait").await;
    fleet.cluster.kill(stray);
    (1..=3).for_each(|id| fleet.cluster.wipe(id));
    fleet.start_ready(&[1, 2, 3]).await;
    fleet.start(stray, "");
    for id in 1..=3 {
        fleet.cluster.node(id).process().wait_for_line("If the other node is a leftover").await;
        fleet.kvctl_at(id, "put key value").await.assert_prints(&[]);
    }
    fleet.cluster.kill(stray);
    assert_eq!(fleet.members("").await, ["1 voter", "2 voter", "3 voter"]);
}

#[tokio::test]
async fn a_node_outlasts_other_clusters_at_the_addresses_of_its_peers() {
    let mut fleet = Fleet::plain(3).await;
    let flags = fleet.flags.clone();
    for id in [2, 3] {
        fleet.cluster.kill(id);
        fleet.flags.insert(id, format!("--id 1 --peers {} --data-dir other-{id}", fleet.address(id)));
    }
    fleet.start_ready(&[2, 3]).await;
    for id in [2, 3] {
        fleet.cluster.node(1).process().wait_for_line(&format!("refused by node {id}")).await;
    }
    wait_until("the status fails, and names the strangers", async || {
        let status = fleet.kvctl_at(1, "status --timeout 2s").await;
        let texts = ["without a leader", "links refused", "a node of another cluster"];
        status.code == Some(1) && texts.iter().all(|text| status.output.contains(text))
    })
    .await;
    fleet.flags = flags;
    fleet.cluster.kill(2);
    fleet.start_ready(&[2]).await;
    fleet.kvctl_at(1, "put key value").await.assert_prints(&[]);
}

#[tokio::test]
async fn a_new_member_does_not_start_on_a_copy_of_another_directory() {
    let mut fleet = Fleet::plain(3).await;
    let new = fleet.prepare();
    // The first copy does not know the new member.
    for is_added in [false, true] {
        fleet.cluster.kill(2);
        let mut copy = std::process::Command::new("cp");
        copy.args(["-r", "node-2", &format!("copy-{is_added}")]).current_dir(fleet.cluster.dir());
        assert!(copy.status().expect("cp is installed").success());
        if !is_added {
            fleet
                .kvctl(&format!("member add n4 --peer-urls {}", fleet.address(new)))
                .await
                .assert_prints(&[]);
        }
        fleet.start(new, &format!("--data-dir copy-{is_added}"));
        fleet.exit(new).await.assert_error(15, &["those of node 4", "belongs to node 2"]);
        fleet.start_ready(&[2]).await;
    }
    // No list of members has this address, and the original does not answer.
    fleet.cluster.kill(2);
    let unlisted = fleet.prepare();
    fleet.flags.insert(unlisted, format!("--id {unlisted} --peers {}", fleet.cluster.addresses().join(",")));
    fleet.start(unlisted, "--data-dir copy-true");
    fleet.exit(unlisted).await.assert_error(15, &["belongs to node 2"]);
}

#[tokio::test]
async fn an_allowed_name_tells_a_missed_member_from_a_stranger() {
    let mut fleet = Fleet::secure_with(3, QUICK).await;
    fleet.cluster.kill(3);
    let new = fleet.add("").await;
    fleet.members("--wait").await;
    fleet.kvctl("member remove 1").await.assert_prints(&[]);
    (1..=2).for_each(|id| fleet.cluster.kill(id));
    fleet.start(3, "");
    fleet.cluster.node(3).process().wait_for_line("restart this node with --join").await;
    fleet.cluster.node(new).process().wait_for_line("restart it with --join").await;
    fleet.cluster.kill(3);
    fleet.start(3, "--peer-cert-allowed-cn node");
    fleet.ready(3).await;
    fleet.kvctl_at(3, "put key value").await.assert_prints(&[]);
}
