//! Expired keys are freed: after restarts, from tables and value files, and on a full disk.

use std::time::Duration;

use distribkv::client::Clerk;

use super::support::{EXPIRED, HOUR, Lifetime, for_each, wait_for_metric, wait_for_stored};
use crate::clerk_calls::connect;
use crate::disk_full::SETTINGS;
use crate::processes::Cluster;
use crate::processes::small_disk::SmallDisk;
use crate::processes::stored::noise;
use crate::processes::wait::{observe, wait_until};

const MIB: u64 = 1 << 20;

fn name(number: usize) -> String {
    format!("key-{number}")
}

async fn shorten(clerk: &Clerk, numbers: std::ops::Range<usize>, ttl: Duration) -> Lifetime {
    let lifetime = Lifetime::start(ttl);
    let set = for_each(clerk, numbers, |clerk, number| async move { clerk.set_ttl(name(number), ttl).await });
    assert!(set.await.iter().all(|it| it.succeeded));
    lifetime
}

#[tokio::test]
async fn times_outlast_restarts_and_keys_in_tables_are_freed() {
    let mut cluster = Cluster::with_small_files(3, "", &[]);
    cluster.start_all().await;
    let clerk = &connect(&cluster, None);
    let value = |number: usize| noise(number, if number.is_multiple_of(20) { 20_000 } else { 50 });
    for_each(clerk, 0..1001, |clerk, number| async move {
        clerk.put_with_ttl(name(number), value(number), HOUR).await
    })
    .await;
    cluster.kvctl("snapshot").await.assert_prints(&[]);
    wait_for_metric(cluster.node(1), "distribkv_table_value_files", |count| count > 0).await;
    // The first deadlines are only in the log, the second ones only in tables.
    for (numbers, has_snapshot, left) in [(1..501, false, 501), (501..1001, true, 1)] {
        let renewed = Lifetime::start(2 * HOUR);
        clerk.set_ttl(name(0), renewed.ttl).await.expect("a renewal");
        let short = shorten(clerk, numbers.clone(), Duration::from_secs(2)).await;
        if has_snapshot {
            cluster.kvctl("snapshot").await.assert_prints(&[]);
        }
        for id in 1..=3 {
            cluster.kill(id);
        }
        cluster.start_all().await;
        short.wait_for_end(clerk, &name(numbers.start)).await;
        for node in &cluster.nodes {
            wait_for_stored(node, left, left).await;
        }
        renewed.assert_kept(clerk, &name(0)).await;
    }
    assert!(clerk.remove_ttl(name(0)).await.expect("a removal").succeeded);
    assert!(clerk.get(name(0)).await.expect("a get").kv.is_some_and(|kv| kv.value == value(0)));
    cluster.wait_until_converged().await;
    cluster.kill(1);
    cluster.verify(1).assert_prints(&["clean"]);
}

#[tokio::test]
async fn a_full_disk_gets_its_space_back_without_a_call() {
    const KEYS: usize = 280;
    let Some(disk) = SmallDisk::or_skip(160 * MIB) else { return };
    let mut cluster = Cluster::with_small_files(1, SETTINGS, &[]);
    cluster.nodes[0].data_dir = disk.path().join("data");
    cluster.start_all().await;
    let (clerk, node) = (connect(&cluster, None), cluster.node(1));
    for number in 0..KEYS {
        clerk.put_with_ttl(name(number), noise(number, 128 << 10), HOUR).await.expect("the disk has space");
    }
    cluster.kvctl("snapshot").await.assert_prints(&[]);
    wait_for_metric(node, "distribkv_table_size_bytes", |bytes| bytes > 30 * MIB).await;
    let reserve = wait_for_metric(node, "distribkv_disk_watermark_bytes", |bytes| bytes > 0).await;
    shorten(&clerk, 0..KEYS, Duration::from_secs(4)).await;
    // The shards' clocks stand still while the disk is filled, however long that takes.
    node.process().signal("STOP");
    disk.fill();
    disk.free_until(reserve - 12 * MIB);
    node.process().signal("CONT");
    node.process().wait_for_line("refusing writes that grow the data").await;

    wait_for_stored(node, 0, 0).await;
    wait_for_metric(node, EXPIRED, |count| count == KEYS as u64).await;
    wait_until("the space returns", async || observe(disk.free_bytes(), |free| *free > reserve)).await;
    wait_for_metric(node, "distribkv_table_size_bytes", |bytes| bytes < 15 * MIB).await;
    wait_until("a put succeeds", async || clerk.put("again", "v").await).await;
}
