//! Power failures of real file systems under load, of one node and of all nodes at the same moment.
//! Afterwards every acknowledged write exists exactly once.
//!
//! These tests need root, loop devices and perl. `POWER_CUTS=25` gives the long form.

use std::fs::File;
use std::io::Write as _;

use crate::processes::load::Load;
use crate::processes::small_disk::{PowerCut, SmallDisk};
use crate::processes::wait::OFTEN;
use crate::processes::{BACKENDS, Cluster, Exit, Process};

/// The number of power cuts in each of the two tests: every kind, with and without waiting for the exit.
const ROUNDS: usize = 2 * CUTS.len();

/// Enough for the data of three nodes.
const DISK_BYTES: u64 = 1 << 30;

const CUTS: [PowerCut; 3] = [PowerCut::AtOnce, PowerCut::AfterJournal, PowerCut::AfterAll];

/// Cuts the power of the disk that holds the data of all nodes, under load, once in each round.
async fn rounds(nodes: u32) {
    let rounds = std::env::var("POWER_CUTS").map_or(ROUNDS, |text| text.parse().expect("a number of cuts"));
    let Some(disk) = SmallDisk::or_skip(DISK_BYTES) else { return };
    let mut cluster = Cluster::new_quick(nodes);
    for node in &mut cluster.nodes {
        node.data_dir = disk.path().join(format!("node-{}", node.id));
    }
    cluster.start_all().await;
    let load = Load::start(cluster.addresses(), 6);
    for round in 0..rounds {
        // The power fails at varying moments: right after the start, later, and during snapshots.
        load.wait_for_writes(40 + 170 * (round % 5)).await;
        let cut = CUTS[round % CUTS.len()];
        disk.cut_power(cut);
        if round % 2 == 0 {
            wait_for_disk_errors(&mut cluster).await;
        }
        for node in &mut cluster.nodes {
            node.process.take();
        }
        disk.power_on();
        // Each backend gets every kind of cut, and recovers the files of the other one.
        cluster.set_io(BACKENDS[(round + 1) / CUTS.len() % BACKENDS.len()]);
        cluster.start_all().await;
    }
    load.wait_for_writes(100).await;
    let tally = load.stop_and_check().await;
    println!("{nodes} nodes, {rounds} power cuts: {tally:?}");
    cluster.wait_until_converged().await;
}

/// Waits until too few nodes run for a quorum, and checks the exit messages. A node exits at its next read or
/// write of the dead file system. A node without a quorum writes nothing and keeps running: pre-votes (Raft
/// dissertation, section 9.6) are not persisted.
async fn wait_for_disk_errors(cluster: &mut Cluster) {
    let quorum = cluster.nodes.len() / 2 + 1;
    let mut running: Vec<Process> =
        cluster.nodes.iter_mut().map(|node| node.process.take().expect("the node was started")).collect();
    while running.len() >= quorum {
        let exited =
            async || running.iter_mut().position(Process::has_exited).ok_or_else(|| running[0].output());
        let exited = OFTEN.until("a node exits", exited).await;
        assert_disk_error(&running.swap_remove(exited).wait_for_exit().await);
    }
    for mut process in running {
        if process.has_exited() {
            assert_disk_error(&process.wait_for_exit().await);
        }
    }
}

fn assert_disk_error(exit: &Exit) {
    // Usually a log write fails first (18); it may also be another read or write (1).
    assert!(matches!(exit.code, Some(18 | 1)), "{:?}: {}", exit.code, exit.output);
    assert!(exit.output.contains("kvserver: ") && exit.output.contains("os error 5"), "{}", exit.output);
}

/// Checks the assumption of these tests: a power cut discards unsynced data and nothing else.
#[test]
fn a_power_cut_discards_exactly_the_unsynced_data() {
    let Some(disk) = SmallDisk::or_skip(64 << 20) else {
        return;
    };
    let file = |name: &str| disk.path().join(name);
    let content = |name| std::fs::read(file(name)).ok();
    let synced = |name: &str, text: &str| {
        let mut made = File::create(file(name)).expect("the disk has space");
        made.write_all(text.as_bytes()).and_then(|()| made.sync_all()).expect("the disk has space");
        File::open(disk.path()).and_then(|dir| dir.sync_all()).expect("the directory can be synced");
    };
    synced("kept", "synced");
    std::fs::write(file("lost"), "never synced").expect("the disk has space");
    assert!(content("lost").is_some(), "the unsynced file is in the page cache");
    disk.cut_power(PowerCut::AtOnce);
    disk.power_on();
    assert_eq!(content("kept").as_deref(), Some(&b"synced"[..]));
    assert_eq!(content("lost"), None);
}

#[tokio::test]
async fn a_node_keeps_acknowledged_writes_after_power_failures() {
    tokio::task::LocalSet::new().run_until(rounds(1)).await;
}

#[tokio::test]
async fn a_cluster_keeps_acknowledged_writes_after_power_failures() {
    tokio::task::LocalSet::new().run_until(rounds(3)).await;
}
