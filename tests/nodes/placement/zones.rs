//! Zones that are too few, misspelled or lost.

use super::healing::{MIB, assert_filled, clerk_of, fill};
use crate::processes::{Cluster, QUICK_FLAGS};

#[tokio::test]
async fn status_names_a_zone_that_a_quorum_needs() {
    let mut cluster = Cluster::new_elastic(3, &QUICK_FLAGS);
    for (id, zone) in [(1, "a"), (2, "b"), (3, "A")] {
        cluster.node_mut(id).flags.extend([" --zone ", zone]);
    }
    cluster.start_all().await;
    let status = cluster.wait_for_status("warning: the loss of zone A/a would").await;
    assert!(
        status.contains("A and a count as different zones") && !status.contains("placement:"),
        "{status}"
    );
}

#[tokio::test]
async fn status_names_a_holder_without_a_spare_member() {
    let mut cluster = Cluster::elastic(3).await;
    cluster.place("3").await;
    cluster.kill(1);
    cluster.wait_for_status("warning: member 1 is down, and no other can take over its replicas").await;
}

/// The steps of `tuning/recovery/lost-zone.md`.
#[tokio::test]
async fn a_lost_zone_is_named_and_a_new_one_replaces_it() {
    let mut cluster = Cluster::placed(5).await;
    let clerk = clerk_of(&cluster);
    fill(&clerk, MIB).await;
    cluster.kill(1);
    cluster.kill(4);
    cluster.wait_for_status("warning: zone a is down, so the replicas of its members are not replaced").await;

    for old in [1, 4] {
        let new = cluster.prepare();
        cluster.node_mut(new).flags += " --zone d";
        let line = format!("member replace {old} n{new} --peer-urls {} --zone d", cluster.address(new));
        cluster.kvctl(&line).await.assert_prints(&[]);
        cluster.start_ready(&[new]).await;
    }
    cluster.kvctl("member list --wait").await.assert_prints(&[]);
    cluster.settle().await;
    let placement = cluster.kvctl("placement").await;
    placement.assert_prints(&["The cluster survives the loss of 1 member, or of a zone."]);
    assert!(!placement.output.contains("down"), "{}", placement.output);
    cluster.kill(3);
    assert_filled(&clerk, MIB).await;
}
