//! Zones that are too few, misspelled or lost.

use std::time::Duration;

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

/// The steps of `tuning/recovery/lost-zone.md`.
#[tokio::test]
async fn a_lost_zone_is_named_and_a_new_one_replaces_it() {
    let mut cluster = Cluster::placed(5).await;
    let clerk = clerk_of(&cluster);
    fill(&clerk, MIB).await;
    cluster.set_dead_after(Duration::from_secs(2)).await;
    cluster.kill(3);
    cluster.wait_for_status("warning: zone c is down, so the replicas of its members are not replaced").await;

    let new = cluster.prepare();
    cluster.node_mut(new).flags += " --zone d";
    let line = format!("member replace 3 n{new} --peer-urls {} --zone d", cluster.address(new));
    cluster.kvctl(&line).await.assert_prints(&[]);
    cluster.start_ready(&[new]).await;
    cluster.settle().await;
    let placement = cluster.kvctl("placement").await;
    placement.assert_prints(&["The cluster survives the loss of 1 member, or of a zone."]);
    assert!(!placement.output.contains("zone c"), "{}", placement.output);
    cluster.kill(1);
    cluster.kill(4);
    assert_filled(&clerk, MIB).await;
}
