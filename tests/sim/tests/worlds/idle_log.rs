//! The log after a burst of writes. In the simulator, `snapshot_interval_s` is 1.

use std::collections::BTreeSet;
use std::time::Duration;

use distribkv_base::ids::NodeId;
use distribkv_shard::route::call::Request;
use distribkv_state::kv::{Command, Previous, Write};
use sim::disk::Crash;
use sim::scenario::{LONG, Scenario, replica};

const NODE: NodeId = NodeId(1);
const SECOND: Duration = Duration::from_secs(1);

fn start(nodes: u32) -> Scenario {
    let scenario = Scenario::prepared_with(nodes, None, |config| {
        config.segment_bytes = 4 << 20;
        config.snapshot_bytes_max = 32 << 20;
        config.scrub_bytes_per_s = 0;
    });
    scenario.cluster.nodes().into_iter().for_each(|node| scenario.cluster.boot(node));
    scenario.wait(|scenario| scenario.leader().is_some());
    scenario.pass(SECOND);
    scenario
}

fn put(scenario: &Scenario, node: NodeId, key: &'static str, bytes: usize) {
    let (key, value) = (key.into(), vec![7; bytes].into());
    let write = Write::Put { key, value, if_mod_revision: None, return_previous: Previous::Omit };
    let outcome = scenario.call(node, Request::Command(Command::Write { id: None, write }), LONG);
    assert!(matches!(outcome, Some(Ok(_))), "{outcome:?}");
}

fn segment_files(scenario: &Scenario, node: NodeId) -> Vec<String> {
    let lane = scenario.cluster.data_dir(node).join("lane-0");
    let mut names = scenario.cluster.machine(node).disk().names(&lane).expect("the lane exists");
    names.retain(|name| name.starts_with("seg-"));
    names
}

fn segments(scenario: &Scenario, node: NodeId) -> u64 {
    let reports = scenario.cluster.reports();
    reports.iter().find(|(of, _)| *of == node).expect("the node runs").1.lanes[0].segments
}

/// Writes until the log continues in its spare segment.
fn fill_segment(scenario: &Scenario, node: NodeId) {
    let spare = segment_files(scenario, node).pop();
    while segment_files(scenario, node).pop() == spare {
        put(scenario, node, "k", 20_000);
    }
}

#[test]
fn an_idle_node_keeps_only_its_current_segment_and_the_spare() {
    let scenario = start(1);
    for _ in 0..3 {
        fill_segment(&scenario, NODE);
    }
    scenario.pass(6 * SECOND);
    assert_eq!(segment_files(&scenario, NODE).len(), 2);
    scenario.cluster.crash(NODE, Crash::Power);
    scenario.boot(NODE.0);
    assert_eq!(scenario.value(NODE), Some(vec![7; 20_000].into()));
}

#[test]
fn a_trickle_of_writes_releases_the_log_with_few_flushes() {
    let scenario = start(1);
    fill_segment(&scenario, NODE);
    let mut flushes = BTreeSet::new();
    for _ in 0..40 {
        put(&scenario, NODE, "small", 1);
        scenario.pass(SECOND / 4);
        flushes.insert(replica(&scenario, NODE).expect("the node runs").snapshot_index);
    }
    assert_eq!(segments(&scenario, NODE), 2);
    assert!(flushes.len() <= 3, "{flushes:?}");
}

#[test]
fn an_idle_cluster_keeps_the_log_for_an_absent_follower() {
    let scenario = start(3);
    let leader = scenario.leader().expect("it was elected");
    let [absent, follower] = scenario.others(leader);
    scenario.cluster.crash(absent, Crash::Process);
    fill_segment(&scenario, leader);
    for _ in 0..10 {
        put(&scenario, leader, "k", 20_000);
    }
    scenario.pass(10 * SECOND);
    assert_eq!([leader, follower].map(|node| segments(&scenario, node)), [3, 3]);
    scenario.pass(10 * SECOND);
    assert_eq!(segments(&scenario, scenario.leader().expect("two nodes run")), 3);
    scenario.boot(absent.0);
    scenario.pass(20 * SECOND);
    assert_eq!([leader, follower, absent].map(|node| segments(&scenario, node)), [2, 2, 2]);
}
