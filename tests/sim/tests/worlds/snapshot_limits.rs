//! Limits on the number of tables that a node with several cores writes or fetches at the same time.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{NodeId, ShardId};
use distribkv_shard::ReplicaStatus;
use distribkv_shard::route::call::Request;
use distribkv_state::kv::{Command, Previous, Write};
use sim::disk::Crash;
use sim::scenario::{LONG, Scenario};

const CORES: u32 = 4;
const SHARDS: u32 = 4;

/// A running cluster of three nodes with as many cores as shards, in which each shard has a leader.
fn begin(snapshots_at_once_max: u64, fetches_at_once_max: u64) -> Scenario {
    let story = Scenario::prepared_with(3, None, |config| {
        (config.cores, config.shards) = (CORES, SHARDS);
        (config.snapshot_bytes_max, config.snapshot_keep_entries) = (64 << 10, 0);
        config.snapshots_at_once_max = snapshots_at_once_max;
        config.fetches_at_once_max = fetches_at_once_max;
    });
    story.cluster.nodes().into_iter().for_each(|node| story.cluster.boot(node));
    let all_led = |story: &Scenario| {
        let known = story.cluster.directory(NodeId(1));
        !known.is_empty() && known.iter().all(|(_, known)| known.leader.is_some())
    };
    story.wait(all_led);
    story
}

/// Writes to all shards at the same time, `rounds` times, and calls `look` in between.
fn write(story: &Scenario, rounds: usize, look: impl Fn()) {
    for round in 0..rounds {
        let (key, value) = (Bytes::from(format!("{round:04}")), Bytes::from(vec![b'v'; 6000]));
        let write = Write::Put { key, value, if_mod_revision: None, return_previous: Previous::Omit };
        let request = Request::Command(Command::Write { id: None, write });
        for shard in (0..SHARDS).map(ShardId) {
            drop(story.cluster.call(NodeId(1).into(), shard, request.clone(), Duration::from_secs(2)));
        }
        let until = story.world.time() + Duration::from_millis(30);
        story.world.run_until(until, || {
            look();
            false
        });
    }
}

fn replicas(story: &Scenario, node: NodeId) -> Vec<ReplicaStatus> {
    let reports = story.cluster.reports().into_iter().filter(|(of, _)| *of == node);
    reports.flat_map(|(_, report)| report.replicas).filter(|of| of.shard.0 < SHARDS).collect()
}

/// The maximum number of simultaneous snapshots on a node, and the number of its shards that have a table in
/// the end.
fn tables_made(at_once_max: u64) -> (usize, usize) {
    let story = begin(at_once_max, 1);
    let most = Cell::new(0);
    // Flushes are short, so only a long run shows two in one report.
    write(&story, 200, || {
        for node in story.cluster.nodes() {
            let count = replicas(&story, node).iter().filter(|of| of.snapshot_bytes_written > 0).count();
            most.set(most.get().max(count));
        }
    });
    let has_table = |of: &&ReplicaStatus| of.snapshot_index.0 > 50;
    (most.get(), replicas(&story, NodeId(1)).iter().filter(has_table).count())
}

#[test]
fn the_number_of_simultaneous_snapshots_is_limited() {
    assert_eq!(tables_made(1), (1, SHARDS as usize));
    assert_eq!(tables_made(2), (2, SHARDS as usize));
}

/// The maximum number of tables that a recovering node fetches at the same time.
fn tables_fetched(at_once_max: u64) -> usize {
    let story = begin(CORES.into(), at_once_max);
    write(&story, 300, || {});
    let wiped = NodeId(3);
    let all_in_tables =
        |story: &Scenario, node| replicas(story, node).iter().all(|of| of.snapshot_index.0 > 280);
    story.wait(|story| story.cluster.nodes().into_iter().all(|node| all_in_tables(story, node)));
    story.cluster.crash(wiped, Crash::Power);
    story.cluster.replace_data_dir(wiped);
    story.cluster.boot_to_recover(wiped);
    let most = Cell::new(0);
    let is_whole = || {
        let replicas = replicas(&story, wiped);
        let count = replicas.iter().filter(|of| of.fetch.is_some()).count();
        most.set(most.get().max(count));
        replicas.len() == SHARDS as usize && replicas.iter().all(|of| of.is_whole && of.keys > 0)
    };
    story.world.run_until(story.world.time() + LONG, is_whole);
    assert!(is_whole(), "the node has not recovered all of its shards");
    most.get()
}

#[test]
fn the_number_of_simultaneous_fetches_is_limited() {
    assert_eq!(tables_fetched(1), 1);
    assert_eq!(tables_fetched(2), 2);
}
