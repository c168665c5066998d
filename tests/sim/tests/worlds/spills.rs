//! Deletes that exceed the memory of their nodes, with crashes, failing disks and restores.

use std::cell::Cell;
use std::ops::Range;
use std::time::Duration;

use distribkv::host::restore::directory::{Changes, SourceDirectories, restore_survivor};
use distribkv::host::restore::progress::WorkCounter;
use distribkv_base::ids::{CoreId, NodeId};
use distribkv_env::metrics::{Metric, Readings};
use distribkv_shard::ReplicaStatus;
use distribkv_shard::route::call::Request;
use distribkv_state::mvcc::{Command, DeleteRange, KeyRange};
use sim::disk::{Crash, Latencies, Stall};
use sim::scenario::{LONG, Scenario};

use crate::groups::{ORDERED, change, put, replica_of, roles, start, succeed};

const NODE: NodeId = NodeId(1);
/// The delete of a key takes four times its length, so this many take 16 MB.
const KEYS: u64 = 200;
const KEY_BYTES: usize = 20_000;
/// Two memtables, each with the least budget for deletes and one step.
const MEMTABLE_BYTES_MAX: u64 = 8 << 20;

fn filled(nodes: u32, keys: u64) -> Scenario {
    let story = Scenario::prepared_with(nodes, None, |config| {
        (config.memory_bytes, config.block_cache_bytes) = (16 << 20, 64 << 20);
        (config.snapshot_keep_entries, config.scrub_bytes_per_s) = (0, 0);
        (config.segment_bytes, config.snapshot_bytes_max) = (1 << 20, 4 << 20);
    });
    story.cluster.nodes().into_iter().for_each(|node| story.cluster.boot(node));
    story.pass(Duration::from_secs(3));
    fill(&story, NODE, keys);
    story
}

fn fill(story: &Scenario, node: NodeId, keys: u64) {
    for number in 0..keys {
        succeed(story, node, ORDERED, put(&format!("{number:04}{}", "k".repeat(KEY_BYTES)), 1000));
        story.pass(Duration::from_millis(10));
    }
    story.pass(Duration::from_secs(1));
}

fn delete(numbers: Range<u64>) -> Request {
    let [key, end] = [numbers.start, numbers.end].map(|number| format!("{number:04}").into());
    change(Command::DeleteRange(DeleteRange { keys: KeyRange { key, end }, wants_previous: false }))
}

fn status(story: &Scenario, node: NodeId) -> ReplicaStatus {
    replica_of(story, node, ORDERED).expect("the node runs")
}

/// Deletes all keys, until a node has spilled some of them.
fn delete_half(story: &Scenario, node: NodeId) {
    let _call = start(story, node, ORDERED, delete(0..KEYS));
    story.wait(|story| status(story, node).keys < KEYS / 2);
    let mut readings = Readings::default();
    story.cluster.runner_at(node, 0).expect("the node runs").0.measure(&mut readings);
    let (keys, bytes) = (status(story, node).keys, readings.total(Metric::MemtableBytes));
    assert!(keys > 0 && bytes < Some(MEMTABLE_BYTES_MAX), "{keys} keys, {bytes:?} bytes");
}

fn assert_converges(story: &Scenario, keys: u64) {
    let state = |node| replica_of(story, node, ORDERED).map(|it| (it.keys, it.state_digest));
    let nodes = story.cluster.nodes();
    story.wait(|_| nodes.iter().all(|node| state(*node).is_some_and(|it| it.0 == keys)));
    story.pass(Duration::from_secs(3));
    for node in nodes {
        assert_eq!((state(node), status(story, node).damages.found), (state(NODE), 0));
    }
    assert!(story.cluster.check_invariants().is_ok());
}

#[test]
fn a_delete_survives_crashes_during_its_spills_and_their_flush() {
    let story = filled(3, KEYS);
    let [_, node, _] = roles(&story, ORDERED);
    delete_half(&story, node);
    let (disk, index) = (story.cluster.machine(node).disk(), status(&story, node).commit_index);
    let is_flushed = || replica_of(&story, node, ORDERED).is_some_and(|it| it.snapshot_index >= index);
    let mut crashes = 0;
    while !is_flushed() {
        crashes += 1;
        story.cluster.crash(node, if crashes % 3 > 0 { Crash::Power } else { Crash::Process });
        story.pass(Duration::from_millis(50));
        story.cluster.boot(node);
        story.wait(|story| story.cluster.is_up(node));
        let point = disk.points() + crashes * crashes;
        story.wait(|_| disk.points() >= point || is_flushed());
    }
    assert!(crashes > 5, "{crashes} crashes");
    assert_converges(&story, 0);
}

#[test]
fn a_follower_catches_up_after_a_spill_has_stalled() {
    let story = filled(3, KEYS);
    let [leader, node, _] = roles(&story, ORDERED);
    delete_half(&story, node);
    let disk = story.cluster.machine(node).disk();
    disk.stall(Stall::Writes);
    story.pass(Duration::from_secs(1));
    fill(&story, leader, KEYS);
    disk.heal();
    assert_converges(&story, KEYS);
}

#[test]
fn a_delete_ends_if_the_disk_fills_between_its_spills() {
    let story = filled(1, KEYS);
    delete_half(&story, NODE);
    let disk = story.cluster.machine(NODE).disk();
    let used = disk.bytes_used_and_cached().0;
    disk.configure(|disk| disk.capacity_bytes = used);
    assert_converges(&story, 0);
    let before = status(&story, NODE);
    assert!(before.snapshot_index < before.applied_index);
    disk.configure(|disk| disk.capacity_bytes = u64::MAX);
    story.wait(|story| status(story, NODE).snapshot_index >= before.applied_index);
}

#[test]
fn consecutive_large_deletes_do_not_put_off_the_flush() {
    const PART: u64 = 70;
    const PARTS: u64 = 6;
    let story = filled(1, PARTS * PART);
    story.cluster.machine(NODE).disk().configure(|disk| disk.latencies = Latencies::exactly(5000));
    let before = status(&story, NODE).applied_index;
    let deletes = (0..PARTS).map(|part| (ORDERED, delete(part * PART..(part + 1) * PART)));
    let _calls = story.cluster.pipeline(NODE.into(), deletes.collect(), LONG);
    story.wait(|story| status(story, NODE).keys == 0);
    assert!(status(&story, NODE).snapshot_index > before, "the log cannot be released");
}

#[test]
fn a_restore_of_a_directory_replays_a_delete_with_spills() {
    let story = filled(3, KEYS);
    let [leader, node, _] = roles(&story, ORDERED);
    delete_half(&story, node);
    story.cluster.crash(node, Crash::Power);
    story.wait(|story| status(story, leader).keys == 0);

    let from = SourceDirectories::one(&story.cluster.data_dir(node));
    let (machine, mut settings) = (story.cluster.machine(node), story.cluster.settings(node));
    (settings.node.data_dir, settings.node.snapshot_bytes_max) = (Some("/restored".into()), 64 << 10);
    machine.disk().prepare_dir("/restored".as_ref());
    let (process, env) = (machine.boot(), machine.env(CoreId(0)));
    let restoring = async move {
        let work = Cell::default();
        let on_work = |done| work.set(done);
        let report =
            restore_survivor(&env, &settings, 1, &from, 1, Changes::default(), &WorkCounter::new(&on_work))
                .await;
        (report.expect("the files are intact").report, work.get())
    };
    let (report, work) = story.world.run(process, LONG, restoring).expect("it ends");
    assert!(
        work.verified_bytes > 0 && work.entries > 0 && work.copied_bytes > 0,
        "a step is silent: {work:?}"
    );
    assert_eq!((report.groups[0].keys, report.groups[0].digest), (0, status(&story, leader).state_digest));
}
