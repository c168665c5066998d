//! Upgrades of stopped clusters from the version without the additional groups.

use std::ops::Range;
use std::time::Duration;

use distribkv_base::ids::NodeId;
use distribkv_shard::ReplicaStatus;
use sim::disk::Crash;
use sim::old_copy::OldCopy;
use sim::outage::lanes;
use sim::scenario::{LONG, SHARD, Scenario};

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);
const A_WHILE: Duration = Duration::from_secs(1);

/// Three nodes of the earlier version, with one acknowledged append.
fn earlier_cluster() -> Scenario {
    let story = Scenario::prepared_with(3, None, |config| config.cores = 2);
    for node in [A, B, C] {
        story.cluster.install_earlier_version(node);
        story.cluster.boot(node);
    }
    story.wait(|story| story.leader().is_some());
    assert!(matches!(story.append(A, "x"), Some(Ok(_))));
    story
}

fn replicas(story: &Scenario, node: NodeId) -> impl Iterator<Item = ReplicaStatus> {
    let reports = story.cluster.reports().into_iter().filter(move |(of, _)| *of == node);
    reports.flat_map(|(_, core)| core.replicas)
}

/// Whether a condition holds for a node's replicas of both additional groups.
fn both_groups(story: &Scenario, node: NodeId, holds: impl Fn(&ReplicaStatus) -> bool) -> bool {
    replicas(story, node).filter(|replica| replica.shard != SHARD).filter(holds).count() == 2
}

fn serves(replica: &ReplicaStatus) -> bool {
    replica.is_whole && replica.leader.is_some() && replica.applied_index.0 > 0
}

/// Stops all nodes, and leaves them with directories of version 1.
fn stop(story: &Scenario) {
    [A, B, C].into_iter().for_each(|node| story.cluster.install_current_version(&story.world, node));
}

fn wipe(story: &Scenario, node: NodeId) {
    story.cluster.crash(node, Crash::Power);
    story.cluster.replace_data_dir(node);
}

fn recover(story: &Scenario, node: NodeId) {
    wipe(story, node);
    story.cluster.boot_to_recover(node);
    story.wait(|story| replicas(story, node).any(|replica| replica.shard == SHARD && serves(&replica)));
    story.pass(Duration::from_millis(100));
}

fn backs_up(story: &Scenario, node: NodeId) -> bool {
    let client = NodeId(2000);
    let ended = story.world.run(story.world.start(client), LONG, story.cluster.backup(node.into()));
    story.world.crash(client);
    matches!(ended, Ok(Some(Ok(_))))
}

#[test]
fn the_groups_start_with_a_majority_and_a_late_node_follows() {
    let story = earlier_cluster();
    stop(&story);
    story.cluster.boot(A);
    story.pass(A_WHILE);
    assert!(both_groups(&story, A, |replica| replica.is_whole && replica.term.0 == 0));
    for node in [B, C] {
        story.cluster.boot(node);
        story.wait(|story| story.cluster.is_healthy(node) && both_groups(story, node, serves));
        story.pass(A_WHILE);
        assert!(matches!(story.append(A, "x"), Some(Ok(_))));
        assert!(backs_up(&story, node));
    }
    assert_eq!(story.value(C).as_deref(), Some(&b"xxx"[..]));
}

#[test]
fn recovered_directories_and_logs_with_holes_get_whole_replicas() {
    let story = earlier_cluster();
    recover(&story, A);
    stop(&story);
    let mut lane = lanes(&story.cluster, B).remove(0);
    let batch = lane.batches().remove(0);
    lane.file(&batch.file)[batch.bytes].fill(0);
    lane.write(story.cluster.machine(B).disk());
    story.cluster.expect_damage(B);
    // The second start finds the hole again, before the groups have written anything themselves.
    story.boot(B.0);
    story.cluster.crash(B, Crash::Power);
    story.boot(B.0);
    story.cluster.boot(A);
    story.wait(|story| both_groups(story, A, serves) && both_groups(story, B, serves));
    story.cluster.boot(C);
    assert_eq!(story.value(B).as_deref(), Some(&b"x"[..]));
}

/// Cuts the power at each of these crash points of a first start. Returns whether the start has all of them.
fn crash_first_start(mut points: Range<u64>) -> bool {
    let story = earlier_cluster();
    recover(&story, A);
    stop(&story);
    let (disk, directory) = (story.cluster.machine(A).disk(), OldCopy::of(&story.cluster, A));
    let starts = || {
        story.cluster.boot(A);
        story.wait(|story| story.cluster.is_up(A) || !story.cluster.is_running(A));
        story.cluster.is_up(A)
    };
    points.all(|point| {
        directory.put_back(&story.cluster);
        disk.crash_at(disk.points() + point, Crash::Power);
        let has_crashed = !starts();
        assert!(!has_crashed || starts(), "after crash point {point}: {:?}", story.cluster.ending(A));
        assert!(both_groups(&story, A, |replica| replica.is_whole), "after crash point {point}");
        has_crashed
    })
}

#[test]
fn the_first_start_survives_a_power_failure_at_any_point() {
    // Every copy of the directory slows the simulated disk down, so each cluster gets only eight.
    let end = (1..2000).step_by(8).find(|first| !crash_first_start(*first..first + 8));
    assert!(end > Some(50), "the start ends near crash point {end:?}");
}

#[test]
fn a_replica_that_may_have_voted_does_not_become_whole_by_an_upgrade() {
    let story = earlier_cluster();
    stop(&story);
    [A, B].into_iter().for_each(|node| story.cluster.boot(node));
    story.wait(|story| both_groups(story, A, serves));
    // No peer admits the earlier version.
    story.cluster.crash(B, Crash::Power);
    wipe(&story, A);
    story.cluster.install_earlier_version(A);
    story.cluster.boot_to_recover(A);
    story.pass(A_WHILE);
    assert!(!story.cluster.may_vote(A));
    story.cluster.install_current_version(&story.world, A);
    [A, B].into_iter().for_each(|node| story.cluster.boot(node));
    story.pass(A_WHILE);
    assert!(both_groups(&story, A, |replica| !replica.is_whole));
    story.cluster.boot(C);
    story.wait(|story| both_groups(story, A, serves));
}
