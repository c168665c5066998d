//! Three real processes that are stopped, killed and restarted: every acknowledged write exists exactly once.

use distribkv::client::Clerk;
use distribkv::wire::v1;

use crate::processes::Cluster;
use crate::processes::load::Load;

#[tokio::test]
async fn nothing_is_lost_or_repeated_when_leaders_are_killed_under_load() {
    tokio::task::LocalSet::new()
        .run_until(async {
            let mut cluster = Cluster::quick(3).await;
            let load = Load::start(cluster.addresses(), 6);
            load.wait_for_writes(200).await;
            for round in 0..3 {
                let victim = cluster.leaders(1).await[round];
                cluster.kill(victim);
                load.wait_for_writes(500).await;
                cluster.start_ready(&[victim]).await;
                load.wait_for_writes(200).await;
            }
            let tally = load.stop_and_check().await;
            println!("{tally:?}");
            cluster.wait_until_converged().await;
            // Killing every node at once loses no acknowledged write, since those are durable.
            (1..=3).for_each(|id| cluster.kill(id));
            cluster.start_all().await;
            cluster.wait_until_converged().await;
        })
        .await;
}

#[tokio::test]
async fn each_node_restarts_after_a_kill_under_load() {
    tokio::task::LocalSet::new()
        .run_until(async {
            let mut cluster = Cluster::quick(3).await;
            let load = Load::start(cluster.addresses(), 6);
            for id in [3, 2, 1] {
                load.wait_for_writes(300).await;
                cluster.kill(id);
                cluster.start_ready(&[id]).await;
            }
            println!("{:?}", load.stop_and_check().await);
            cluster.wait_until_converged().await;
        })
        .await;
}

#[tokio::test]
async fn the_clerk_swaps_an_unchanged_key_and_creates_a_missing_one() {
    let cluster = Cluster::quick(1).await;
    let clerk = Clerk::connect([cluster.node(1).address.as_str()]).expect("a well-formed address");
    let made = clerk.compare_and_swap("k", 0, "1").await.expect("the call succeeds");
    assert!(made.succeeded, "{made:?}");
    let again = clerk.compare_and_swap("k", 0, "2").await.expect("the call succeeds");
    assert!(!again.succeeded && again.previous.is_some_and(|kv| kv.value == "1"), "the key exists");
    let read = clerk.get("k").await.expect("the call succeeds").kv.expect("the key was created");
    assert_eq!(made.header.map(|header| header.revision), Some(read.mod_revision));
    let swapped = clerk.compare_and_swap("k", read.mod_revision, "3").await.expect("the call succeeds");
    assert!(swapped.succeeded, "{swapped:?}");
    let late = clerk.compare_and_swap("k", read.mod_revision, "4").await.expect("the call succeeds");
    assert!(
        !late.succeeded && late.previous.is_some_and(|kv| kv.value == "3"),
        "the key has changed since the read"
    );
    assert!(clerk.append("k", "+").await.expect("the call succeeds").length == 2);
    assert!(clerk.delete("k").await.expect("the call succeeds").existed);
    clerk.close().await;
}

#[tokio::test]
async fn a_cluster_has_its_data_after_an_orderly_restart() {
    let mut cluster = Cluster::quick(3).await;
    let clerk = |cluster: &Cluster| Clerk::connect(cluster.addresses()).expect("well-formed addresses");
    let before = clerk(&cluster);
    for number in 0..100 {
        let written = before.put(format!("key-{number:03}"), format!("value-{number}")).await;
        written.expect("the put succeeds");
    }
    before.close().await;
    for id in 1..=3 {
        let exit = cluster.terminate(id).await;
        assert_eq!(exit.code, Some(0), "node {id} must stop in order: {}", exit.output);
    }
    cluster.start_all().await;
    let after = clerk(&cluster);
    let mut scan = after.scan(v1::ScanRequest::default());
    let mut found = Vec::new();
    while let Some(page) = scan.next().await.expect("the scan succeeds") {
        found.extend(page.into_iter().map(|kv| (kv.key.to_vec(), kv.value.to_vec())));
    }
    let expected: Vec<_> = (0..100)
        .map(|number| (format!("key-{number:03}").into_bytes(), format!("value-{number}").into_bytes()))
        .collect();
    assert_eq!(found, expected);
}
