//! Backups, redistribution and archives keep the remaining times.

use std::time::Duration;

use super::support::{HOUR, Lifetime, SHORT, ttl_of, wait_for_stored};
use crate::archive::site::Site;
use crate::clerk_calls::connect;
use crate::processes::stored::noise;
use crate::processes::wait::WAIT;
use crate::processes::{Cluster, SHARDS, key_of};
use crate::redistribution::redistribute;

#[tokio::test]
async fn a_restore_keeps_the_times_in_any_number_of_shards() {
    let mut cluster = Cluster::quick(1).await;
    let clerk = &connect(&cluster, None);
    // Only the clock of shard 0 runs meanwhile, so the deadlines of the shards get different bases.
    let gone = key_of(0, "gone");
    Lifetime::put(clerk, &gone, Duration::from_secs(3)).await.wait_for_end(clerk, &gone).await;
    let keys = Vec::from_iter((0..SHARDS).map(|shard| key_of(shard, "key")));
    for (number, key) in keys.iter().enumerate() {
        clerk.put_with_ttl(&**key, noise(number, 1000 * number), HOUR).await.expect(key);
    }
    clerk.put("plain", "v").await.expect("a put");

    for shards in [SHARDS, 3] {
        let clerk = &connect(&cluster, None);
        let short = Lifetime::put(clerk, "short", 4 * SHORT).await;
        let mut lifetimes = Vec::new();
        for key in &keys {
            lifetimes.push(Lifetime::read(clerk, key).await);
        }
        if shards == SHARDS {
            cluster.back_up(1).await;
            cluster.kvctl("archive verify cluster.backup").await.assert_prints(&[]);
            cluster.wipe(1);
            cluster.restore_node(1, &cluster.backup_file(), &[]).await.assert_prints(&[]);
            cluster.start_all().await;
        } else {
            redistribute(&mut cluster, shards).await;
        }
        for (key, lifetime) in keys.iter().zip(lifetimes) {
            lifetime.assert_kept(clerk, key).await;
        }
        assert_eq!(ttl_of(clerk, "plain").await, None);
        assert_eq!(clerk.get(&*gone).await.expect("a get").kv, None);
        short.wait_for_end(clerk, "short").await;
        wait_for_stored(cluster.node(1), 9, 8).await;
    }
}

#[test]
fn a_renewal_alone_reaches_the_archive_and_passing_time_takes_no_backup() {
    let mut site = Site::start(Cluster::new_quick(1));
    site.run("put key v --ttl 1h");
    let mut archiver = site.archiver("--native-interval 50ms");
    site.wait_until_archived(&["native keys: 1 "]);
    let backups = || site.json("archive list archive --native").len();
    WAIT.block_until("the key ages", || site.json("ttl key")[0]["ttl_ms"].as_u64() < Some(3_598_000));
    assert_eq!(backups(), 1);
    let renewed = Lifetime::start(2 * HOUR);
    site.run("ttl key 2h");
    archiver.signal("TERM");
    site.runtime.block_on(archiver.wait_for_exit()).assert_prints(&["stopped"]);
    assert_eq!(backups(), 1);
    site.run("archive verify archive");
    site.restore("--from archive");
    site.runtime.block_on(async { renewed.assert_kept(&connect(&site.cluster, None), "key").await });
}
