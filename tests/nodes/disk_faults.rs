//! A cluster of real processes in which the disk of one node fails, runs out of backing space, or hangs.
//!
//! These tests need root and loop devices.

use std::time::{Duration, Instant};

use distribkv::wire::v1;
use tonic::{Code, Response, Status};

use crate::processes::disk::Disk;
use crate::processes::load::Load;
use crate::processes::wait::{OFTEN, observe, wait_until};
use crate::processes::{Cluster, QUICK_ELECTION, SHARDS, WAIT_MAX, get, key_of, put, within};

/// The timeout of a call through the node whose disk hangs.
const CALL_MAX: Duration = Duration::from_secs(2);

/// Starts three nodes, the first of them on this disk.
async fn cluster_on(disk: &Disk) -> Cluster {
    let mut cluster = Cluster::new_quick(3);
    cluster.nodes[0].data_dir = disk.path().join("node-1");
    cluster.start_all().await;
    cluster
}

/// Makes the writes of node 1's disk fail under load. The node must exit with the cause, and rejoin once the
/// disk works again.
async fn fail_disk_under_load(disk: &Disk, inject_fault: fn(&Disk, &Cluster), cause: &str) {
    let mut cluster = cluster_on(disk).await;
    let load = Load::start(cluster.addresses(), 6);
    load.wait_for_writes(300).await;
    cluster.shard_led_by(1).await;
    inject_fault(disk, &cluster);
    let exit = cluster.exit_of(1).await;
    let lane = cluster.node(1).data_dir.join("lane-");
    // The next segment or a manifest may be written in the background, and that write can fail first.
    exit.assert_error(18, &[cause]);
    if exit.output.contains("writing a batch to") {
        exit.assert_error(18, &[&lane.to_string_lossy(), "seg-", " at byte "]);
    }
    load.wait_for_writes(500).await;
    assert!(
        cluster.leaders(2).await.iter().all(|leader| *leader != 1),
        "node 1 has exited and is still known as a leader"
    );
    disk.repair();
    cluster.start_ready(&[1]).await;
    // With node 2 down, every acknowledgement needs the disk of node 1.
    cluster.kill(2);
    load.wait_for_writes(300).await;
    cluster.start_ready(&[2]).await;
    println!("{cause}: {:?}", load.stop_and_check().await);
    cluster.wait_until_converged().await;
}

#[tokio::test]
async fn a_failed_batch_write_stops_the_node_and_loses_no_write() {
    let Some(disk) = Disk::or_skip() else { return };
    let tasks = tokio::task::LocalSet::new();
    tasks.run_until(fail_disk_under_load(&disk, |disk, _| disk.fail_writes(), "os error 5")).await;
}

/// Segments are preallocated, so ENOSPC for a batch is a failed write and not a full disk.
#[tokio::test]
async fn a_thin_disk_without_space_stops_the_node_and_loses_no_write() {
    let Some(disk) = Disk::or_skip() else {
        return;
    };
    let runs_out = |disk: &Disk, cluster: &Cluster| {
        let process = cluster.node(1).process();
        process.signal("STOP");
        // A write that is already in the kernel completes even though the process is stopped.
        std::thread::sleep(Duration::from_millis(200));
        disk.fill_backing_store();
        process.signal("CONT");
    };
    tokio::task::LocalSet::new().run_until(fail_disk_under_load(&disk, runs_out, "os error 28")).await;
}

#[tokio::test]
async fn a_leader_whose_disk_hangs_loses_leadership_and_recovers() {
    let Some(disk) = Disk::or_skip() else { return };
    tokio::task::LocalSet::new().run_until(hang_disk_under_load(&disk)).await;
}

async fn hang_disk_under_load(disk: &Disk) {
    let mut cluster = cluster_on(disk).await;
    let load = Load::start(cluster.addresses(), 6);
    load.wait_for_writes(300).await;
    let keys: Vec<String> = (0..SHARDS).map(|shard| key_of(shard, "hangs/")).collect();
    for key in &keys {
        wait_until("a put", async || cluster.node(1).kv().put(put(key, "before")).await).await;
    }
    let shard = cluster.shard_led_by(1).await;
    let frozen = disk.freeze();
    let started = Instant::now();
    let at_once = key_of(shard, "at once/");
    let result = tokio::task::spawn_local({
        let (mut kv, write) = (cluster.node(1).kv(), put(&at_once, "v"));
        async move { kv.put(within(CALL_MAX, write)).await }
    });
    no_shard_is_led_by(&cluster, 1).await;
    let elections = started.elapsed().as_secs_f64() / QUICK_ELECTION.as_secs_f64();
    println!(
        "the other nodes lead every shard {:?} after the disk hung ({elections:.2} T)",
        started.elapsed()
    );
    for key in &keys {
        let written = cluster.node(2).kv().put(within(WAIT_MAX, put(key, "after"))).await;
        written.expect("two of three nodes are a quorum");
    }
    println!("every shard acknowledged a write within {:?}", started.elapsed());
    reads_are_linearizable(&cluster, &keys).await;
    load.wait_for_writes(500).await;
    reads_are_linearizable(&cluster, &keys).await;
    assert!(
        !cluster.nodes[0].process.as_mut().is_some_and(|process| process.has_exited()),
        "node 1 must wait for its disk"
    );
    drop(frozen);
    // With node 3 down, every acknowledgement needs the disk of node 1.
    cluster.kill(3);
    load.wait_for_writes(300).await;
    cluster.start_ready(&[3]).await;
    println!("{:?}", load.stop_and_check().await);
    cluster.wait_until_converged().await;
    outcome_was_correct(&cluster, &at_once, result.await.expect("the task does not panic")).await;
}

/// Waits until both other nodes know a leader of each shard, and it is not this node.
async fn no_shard_is_led_by(cluster: &Cluster, id: u32) {
    for node in cluster.nodes.iter().filter(|node| node.id != id) {
        let leaders = async || observe(cluster.leaders(node.id).await, |it| !it.contains(&id));
        OFTEN.until(&format!("node {} knows other leaders than {id}", node.id), leaders).await;
    }
}

/// Asserts that the first answered linearizable read of each key through node 1 has the latest value.
async fn reads_are_linearizable(cluster: &Cluster, keys: &[String]) {
    for key in keys {
        let read = async || cluster.node(1).kv().get(within(CALL_MAX, get(key))).await;
        let read = OFTEN.until("node 1 answers a read", read).await.into_inner();
        assert_eq!(read.kv.map(|kv| kv.value), Some("after".into()), "node 1 has an old value of {key}");
    }
}

/// Asserts that the reported outcome of a write matches the state of the cluster.
async fn outcome_was_correct(
    cluster: &Cluster,
    key: &str,
    result: Result<Response<v1::PutResponse>, Status>,
) {
    let read = cluster.node(2).kv().get(get(key)).await.expect("the call succeeds").into_inner().kv;
    match &result {
        Ok(_) => assert!(read.is_some(), "an acknowledged write is missing"),
        Err(status) if status.code() == Code::Unavailable => {
            assert!(
                read.is_none(),
                "the write was executed, although its error says that it was not: {status}"
            );
        }
        Err(_) => {}
    }
    println!(
        "a write sent right after the disk hung returned {:?}; the key exists: {}",
        result.map(|_| ()),
        read.is_some()
    );
}
