//! The clock of a shard during elections, jumps of the wall clock, and sleep.

use std::cell::Cell;
use std::time::Duration;

use distribkv::client::Writes;
use distribkv::wire::v1;

use super::support::{HOUR, Lifetime, wait_for_metric, wait_for_stored};
use crate::archive::clocks::ShiftedClock;
use crate::clerk_calls::connect;
use crate::processes::wait::WAIT;
use crate::processes::{Cluster, QUICK_FLAGS, WAIT_MAX, get};

const YEAR: i64 = 365 * 86_400;

fn one_shard() -> Cluster {
    Cluster::new(3, &[&QUICK_FLAGS[..], &["--shards", "1"]].concat())
}

#[tokio::test]
async fn no_key_expires_early_through_kills_and_jumps_of_the_wall_clock() {
    let mut cluster = one_shard();
    let (clock, variables) = (ShiftedClock::new(cluster.dir()), ShiftedClock::variables(cluster.dir()));
    let preload = |_, command: &mut std::process::Command| _ = command.envs(variables.clone());
    cluster.start_all_with(preload).await;
    let clerk = &connect(&cluster, None);
    let long = Lifetime::put(clerk, "long", HOUR).await;
    let (ended, has_faults) = (Cell::new(0), Cell::new(true));
    let faults = async {
        for shift in [YEAR, -YEAR, 0] {
            clock.shift(shift);
            let before = ended.get();
            WAIT.until("keys expire after the jump", async || ended.get() >= before + 10).await;
            let leader = cluster.leaders(1).await[0];
            cluster.kill(leader);
            long.assert_kept(clerk, "long").await;
            cluster.start_all_with(preload).await;
        }
        has_faults.set(false);
    };
    // New keys begin at every phase of the shard's clock, and right after each election.
    let (mut living, mut count) = (std::collections::VecDeque::new(), 0);
    let checks = WAIT.every_ms(20).within(4 * WAIT_MAX).until("all keys expire", async || {
        if has_faults.get() {
            count += 1;
            let key = format!("key-{count}");
            living.push_back((Lifetime::put(clerk, &key, Duration::from_millis(700)).await, key));
        }
        while let Some((lifetime, key)) = living.front()
            && lifetime.has_ended(clerk, key).await
        {
            living.pop_front();
            ended.set(ended.get() + 1);
        }
        living.is_empty() && !has_faults.get()
    });
    tokio::join!(faults, checks);
    long.assert_kept(clerk, "long").await;
    for node in &cluster.nodes {
        wait_for_stored(node, 1, 1).await;
    }
}

#[tokio::test]
async fn an_idle_shard_frees_its_keys_and_then_sleeps() {
    const ASLEEP: &str = "distribkv_replicas_asleep hashed";
    let mut cluster = one_shard();
    cluster.start_all().await;
    wait_for_metric(cluster.node(1), ASLEEP, |count| count == 1).await;
    // A session would keep the shard awake.
    let clerk = connect(&cluster, None).with_writes(Writes::Unstamped);
    WAIT.until("a put", async || clerk.put_with_ttl("key", "v", Duration::from_secs(2)).await).await;
    // A node that has this key has applied the other one too.
    WAIT.until("a put", async || clerk.put("marker", "v").await).await;
    for node in &cluster.nodes {
        let marker = v1::GetRequest { consistency: v1::Consistency::Stale.into(), ..get("marker") };
        let has_marker =
            async || node.kv().get(marker.clone()).await.is_ok_and(|it| it.get_ref().kv.is_some());
        WAIT.until("the node has the marker", has_marker).await;
        wait_for_stored(node, 1, 0).await;
        wait_for_metric(node, ASLEEP, |count| count == 1).await;
    }
}
