//! Starts with an empty directory: of late founders, and of wiped and removed members.

use super::fleet::Fleet;
use crate::processes::free_port;

#[tokio::test]
async fn a_founder_may_first_start_with_the_state_existing() {
    let mut fleet = Fleet::unstarted(3);
    let peers = [1, 2, 3].map(|id| format!("http://127.0.0.{id}:{}", free_port()));
    let all = format!("--initial-cluster m1={},m2={},m3={}", peers[0], peers[1], peers[2]);
    for ((id, state), peer) in [(1, "new"), (2, "new"), (3, "existing")].into_iter().zip(&peers) {
        let urls = format!("--listen-peer-urls {peer} --listen-client-urls http://{}", fleet.address(id));
        fleet.flags.insert(id, format!("--name m{id} {all} {urls} --initial-cluster-state {state}"));
    }
    fleet.start_ready(&[1, 2, 3]).await;
    fleet.kvctl_at(3, "put key value").await.assert_prints(&[]);
    fleet.cluster.wipe(3);
    fleet.start(3, "");
    fleet.exit(3).await.assert_error(20, &["has started with another data directory"]);
}

#[tokio::test]
async fn a_founder_recovers_before_the_last_one_has_ever_started() {
    let mut fleet = Fleet::unstarted(3);
    (1..=2).for_each(|id| fleet.start(id, ""));
    fleet.cluster.node(2).process().wait_for_line("known to 1 of the 2").await;
    fleet.cluster.wipe(2);
    fleet.start(2, "--recover");
    fleet.start_ready(&[3]).await;
    fleet.ready(2).await;
    fleet.kvctl_at(2, "put key value").await.assert_prints(&[]);
}

#[tokio::test]
async fn a_removed_founder_is_not_told_to_recover() {
    let mut fleet = Fleet::plain(3).await;
    fleet.kvctl("member add other --peer-urls 127.0.0.9:1").await.assert_prints(&[]);
    // A node is ready when the members have its directory.
    fleet.cluster.kill(3);
    fleet.start_ready(&[3]).await;
    fleet.cluster.wipe(3);
    fleet.kvctl("member remove 3").await.assert_prints(&[]);
    // One node that has not stored the removal yet would refuse the directory.
    for id in 1..=2 {
        fleet.cluster.node(id).process().wait_for_line("state=\"removed\"").await;
    }
    fleet.start(3, "");
    let exit = fleet.exit(3).await;
    exit.assert_prints(&["removed from its cluster"]);
    assert!(!exit.output.contains("--recover"), "{exit:?}");
}

#[tokio::test]
async fn a_wiped_member_joins_again_after_a_refused_start() {
    let mut fleet = Fleet::plain(3).await;
    fleet.cluster.wipe(3);
    fleet.start(3, "");
    fleet.exit(3).await.assert_error(20, &["--recover"]);
    fleet.kvctl("member remove 3").await.assert_prints(&[]);
    fleet.kvctl(&format!("member add again --peer-urls {}", fleet.address(3))).await.assert_prints(&[]);
    fleet.start(3, &format!("--join {}", fleet.address(1)));
    fleet.ready(3).await;
    assert_eq!(fleet.members("--wait").await, ["1 voter", "2 voter", "4 voter"]);
}
