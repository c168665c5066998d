//! The metrics of a cluster whose shards move.

use crate::processes::wait::{observe, wait_until};
use crate::processes::web::{samples, sum, wait_for};
use crate::processes::{Cluster, SHARDS, key_of};

/// Waits until the series of these nodes have the expected sums.
async fn expect_sums(cluster: &Cluster, nodes: &[u32], expected: &[(&str, u32)]) {
    wait_until(&format!("{expected:?}"), async || {
        let mut sums = vec![0; expected.len()];
        for id in nodes {
            let scrape = wait_for(cluster.node(*id), "/metrics", 200, |_| true).await;
            for (total, (selector, _)) in sums.iter_mut().zip(expected) {
                *total += sum(&scrape, &format!("distribkv_{selector}")) as u32;
            }
        }
        observe(sums, |sums| sums.iter().eq(expected.iter().map(|(_, value)| value)))
    })
    .await;
}

#[tokio::test]
async fn metrics_follow_the_moves_and_count_each_key_once() {
    let mut cluster = Cluster::placed(3).await;
    for shard in 0..SHARDS {
        cluster.kvctl(&format!("put {} value", key_of(shard, "k"))).await.assert_prints(&[]);
    }
    cluster.kvctl("placement pause").await.assert_prints(&[]);
    // It gets half of the shards of node 1, which is in the same zone.
    let (added, half, all) = (cluster.join().await, SHARDS / 2, [1, 2, 3, 4]);
    let empty = [("server_groups hashed", 0), ("server_has_leader hashed", 1), ("server_zone a", 1)];
    expect_sums(&cluster, &[added], &empty).await;
    expect_sums(&cluster, &[added], &[("placement_replicas", 3), ("placement_paused", 1)]).await;
    expect_sums(&cluster, &all, &[("placement_moves waiting", half), ("placement_moves blocked", 0)]).await;

    cluster.kill(2);
    expect_sums(&cluster, &[1, 3, 4], &[("placement_degraded_shards", SHARDS)]).await;
    cluster.kvctl("placement resume").await.assert_prints(&[]);
    expect_sums(&cluster, &[1, 3, 4], &[("placement_moves blocked", half)]).await;

    let before = wait_for(cluster.node(1), "/metrics", 200, |_| true).await;
    cluster.start_ready(&[2]).await;
    cluster.settle_with_transfers().await;
    expect_sums(&cluster, &[1], &[("server_groups hashed", half), ("store_keys hashed", half)]).await;
    expect_sums(&cluster, &all, &[("store_led_keys hashed", SHARDS), ("placement_moves", 0)]).await;
    let faults = ["server_problems", "replicas_learning", "replicas_arriving", "placement_degraded_shards"];
    expect_sums(&cluster, &all, &faults.map(|name| (name, 0))).await;
    let after = wait_for(cluster.node(1), "/metrics", 200, |_| true).await;
    assert!(sum(&after, "distribkv_placement_revision") > sum(&before, "distribkv_placement_revision"));
    assert!(!after.contains("group=\"keyspaces\""), "a departed shard counts as a keyspace");
    let now = samples(&after);
    for (series, value) in samples(&before).into_iter().filter(|(series, _)| series.contains("_total")) {
        assert!(now[series] >= value, "{series} fell from {value} to {}", now[series]);
    }

    // Only the shards that have left node 1 lose their quorum.
    cluster.kill(2);
    cluster.kill(added);
    expect_sums(&cluster, &[1], &[("server_groups_without_leader hashed", half), ("server_problems", 0)])
        .await;
}
