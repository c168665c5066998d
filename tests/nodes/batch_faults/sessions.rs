//! The writes of a Clerk across an outage, and across a wipe, after which the cluster repeats session ids.

use std::time::Duration;

use distribkv::client::backoff::Backoff;
use distribkv::client::{Clerk, Config};
use tokio::time::timeout;

use super::{concurrently, connect, http2_proxy, put_all};
use crate::long_calls::in_time;
use crate::processes::wait::wait_until;
use crate::processes::{Cluster, get};

/// Enough time for the first attempt of a call to fail.
const FIRST_ATTEMPT: Duration = Duration::from_millis(200);

/// A Clerk that retries so late that a node can restart, and serve newer calls first.
fn slow_to_retry(cluster: &Cluster) -> Clerk {
    let delay = Duration::from_secs(4);
    let backoff = Backoff { first: delay, most: delay };
    connect(cluster.address(1), Config { backoff, ..Config::default() })
}

/// Writes a new key several times in a row. Each put must be applied once.
async fn write_in_sequence(clerk: &Clerk, key: &str, times: u64) {
    for version in 1..=times {
        assert_eq!(clerk.put(key, "value").await.map(|put| put.version), Ok(version), "{key}");
    }
}

#[tokio::test]
async fn a_dropped_put_does_not_overwrite_the_next_put() {
    let mut cluster = Cluster::quick(1).await;
    let clerk = slow_to_retry(&cluster);
    let keys = || (0..60).map(|number| format!("key/{number}"));
    put_all(&clerk, keys(), "first").await;
    cluster.kill(1);
    let drop_put = |clerk: Clerk, key| async move {
        timeout(FIRST_ATTEMPT, clerk.put(key, "dropped")).await.expect_err("the put waits for the node");
    };
    concurrently(keys().map(|key| drop_put(clerk.clone(), key))).await;
    cluster.start_all().await;
    put_all(&clerk, keys(), "acknowledged").await;
    // This waits for the dropped puts too.
    in_time("closing the Clerk", clerk.close()).await;

    let mut kv = cluster.node(1).kv();
    for key in keys() {
        let found = kv.get(get(&key)).await.expect("the call succeeds").into_inner();
        assert_eq!(found.kv.expect("the key exists").value, "acknowledged", "{key}");
    }
}

#[tokio::test]
async fn a_clerk_with_a_waiting_write_survives_a_wipe() {
    let mut cluster = Cluster::quick(1).await;
    let clerk = slow_to_retry(&cluster);
    write_in_sequence(&clerk, "{tag}before", 5).await;
    cluster.wipe(1);
    let mut waiting = Box::pin(clerk.put("{tag}waiting", "value"));
    timeout(FIRST_ATTEMPT, &mut waiting).await.expect_err("the put waits for the node");
    cluster.start_all().await;
    // The new session gets the id that the waiting put is stamped with.
    wait_until("the Clerk writes to the new cluster", async || clerk.put("{tag}new", "value").await).await;
    let outcome = in_time("the waiting put", waiting).await;

    write_in_sequence(&clerk, "{tag}after", 10).await;
    let exists = clerk.get("{tag}waiting").await.expect("the call succeeds").kv.is_some();
    match outcome {
        Ok(_) => assert!(exists, "the put was acknowledged"),
        Err(error) => assert!(!exists || !error.is_not_executed(), "the put was applied: {error}"),
    }
}

#[tokio::test]
async fn a_clerk_of_a_wiped_cluster_breaks_no_new_session_behind_an_http2_proxy() {
    let mut cluster = Cluster::new_quick(1);
    http2_proxy::start(&mut cluster, 1, &[]).await;
    cluster.start_all().await;
    let old = connect(cluster.address(1), Config::default());
    write_in_sequence(&old, "{tag}before", 5).await;
    cluster.wipe(1);
    cluster.start_all().await;

    // The new session gets the id of the old one, and the old Clerk still has its connection.
    let new = connect(cluster.address(1), Config::default());
    write_in_sequence(&new, "{tag}first", 1).await;
    wait_until("the old Clerk writes to the new cluster", async || old.put("{tag}old", "value").await).await;
    write_in_sequence(&new, "{tag}after", 10).await;
}
