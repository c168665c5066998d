//! Starts with an empty directory: of late founders, and of wiped and removed members.

use crate::processes::{Cluster, QUICK_FLAGS, free_port};

#[tokio::test]
async fn a_founder_may_first_start_with_the_state_existing() {
    let mut cluster = Cluster::new_elastic(3, &QUICK_FLAGS);
    let peers = [1, 2, 3].map(|id| format!("http://127.0.0.{id}:{}", free_port()));
    let all = format!("--initial-cluster m1={},m2={},m3={}", peers[0], peers[1], peers[2]);
    for ((id, state), peer) in [(1, "new"), (2, "new"), (3, "existing")].into_iter().zip(&peers) {
        let urls = format!("--listen-peer-urls {peer} --listen-client-urls http://{}", cluster.address(id));
        cluster.set_membership(id, format!("--name m{id} {all} {urls} --initial-cluster-state {state}"));
    }
    cluster.start_ready(&[1, 2, 3]).await;
    cluster.kvctl_at(3, "put key value").await.assert_prints(&[]);
    cluster.wipe(3);
    cluster.start(3);
    cluster.exit_of(3).await.assert_error(20, &["has started with another data directory"]);
}

#[tokio::test]
async fn a_founder_recovers_before_the_last_one_has_ever_started() {
    let mut cluster = Cluster::new_elastic(3, &QUICK_FLAGS);
    (1..=2).for_each(|id| cluster.start(id));
    cluster.node(2).process().wait_for_line("known to 1 of the 2").await;
    cluster.wipe(2);
    cluster.start_with(2, "--recover");
    cluster.start_ready(&[3]).await;
    cluster.wait_until_ready(2).await;
    cluster.kvctl_at(2, "put key value").await.assert_prints(&[]);
}

#[tokio::test]
async fn a_removed_founder_is_not_told_to_recover() {
    let mut cluster = Cluster::elastic(3).await;
    cluster.kvctl("member add other --peer-urls 127.0.0.9:1").await.assert_prints(&[]);
    // A node is ready when the members have its directory.
    cluster.kill(3);
    cluster.start_ready(&[3]).await;
    cluster.wipe(3);
    cluster.kvctl("member remove 3").await.assert_prints(&[]);
    // One node that has not stored the removal yet would refuse the directory.
    for id in 1..=2 {
        cluster.node(id).process().wait_for_line("state=\"removed\"").await;
    }
    cluster.start(3);
    let exit = cluster.exit_of(3).await;
    exit.assert_prints(&["removed from its cluster"]);
    assert!(!exit.output.contains("--recover"), "{exit:?}");
}

#[tokio::test]
async fn a_wiped_member_joins_again_after_a_refused_start() {
    let mut cluster = Cluster::elastic(3).await;
    cluster.wipe(3);
    cluster.start(3);
    cluster.exit_of(3).await.assert_error(20, &["--recover"]);
    cluster.kvctl("member remove 3").await.assert_prints(&[]);
    cluster.kvctl(&format!("member add again --peer-urls {}", cluster.address(3))).await.assert_prints(&[]);
    cluster.start_with(3, &format!("--join {}", cluster.address(1)));
    cluster.wait_until_ready(3).await;
    assert_eq!(cluster.members("--wait").await, ["1 voter", "2 voter", "4 voter"]);
}
