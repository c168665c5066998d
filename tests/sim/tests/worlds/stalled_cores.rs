//! One executor of a node stops, while the others continue.

use std::time::Duration;

use distribkv_base::ids::{CoreId, NodeId, ShardId};
use distribkv_shard::Role;
use distribkv_shard::route::call::Request;
use sim::scenario::{SHARD, Scenario};

use crate::groups::{ORDERED, replica_of, settled, succeed};

const SYSTEM: ShardId = ShardId(2);
const GROUPS: [ShardId; 3] = [SHARD, ORDERED, SYSTEM];
const STALLED: NodeId = NodeId(1);
/// The longest sleep of a core, and a few election timeouts. A group sleeps for 12 s.
const SOON: Duration = Duration::from_millis(2500);

/// A cluster whose groups sleep, and all have the same leader.
fn with_one_leader() -> Scenario {
    let story = Scenario::prepared_with(3, None, |config| config.cores = 3);
    story.cluster.nodes().into_iter().for_each(|node| story.cluster.boot(node));
    story.pass(Duration::from_secs(3));
    for group in GROUPS {
        succeed(&story, STALLED, group, Request::Transfer { to: Some(STALLED) });
    }
    story.pass(Duration::from_secs(1));
    story
}

/// The node that leads a group in the latest term.
fn leader(story: &Scenario, group: ShardId) -> Option<NodeId> {
    let replicas = story.cluster.nodes().into_iter().filter_map(|node| replica_of(story, node, group));
    replicas.filter(|it| it.role == Role::Leader).max_by_key(|it| it.term)?.leader
}

fn core_of(story: &Scenario, group: ShardId) -> CoreId {
    story.cluster.runner_at(STALLED, 0).expect("the node runs").0.core_of(group)
}

#[test]
fn a_node_with_a_stalled_core_leads_no_group_until_that_core_continues() {
    for core in (0..3).map(CoreId) {
        let story = with_one_leader();
        story.cluster.machine(STALLED).stall_core(core);
        for wait in [SOON, Duration::from_secs(60)] {
            story.pass(wait);
            for group in GROUPS {
                let leader = leader(&story, group);
                assert!(leader.is_some_and(|it| it != STALLED), "core {core}, group {group}: {leader:?}");
            }
        }
        story.cluster.machine(STALLED).resume_cores();
        story.pass(Duration::from_secs(60));
        assert_eq!(leader(&story, SHARD), Some(STALLED), "it is the preferred leader");
    }
}

#[test]
fn groups_elect_leaders_although_every_node_has_a_stalled_core() {
    let story = with_one_leader();
    let (own, other) = (core_of(&story, SHARD), core_of(&story, ORDERED));
    assert_ne!(own, other);
    story.cluster.machine(STALLED).stall_core(own);
    for node in story.others(STALLED) {
        story.cluster.machine(node).stall_core(other);
    }
    story.pass(2 * SOON);
    assert!(leader(&story, SHARD).is_some_and(|it| it != STALLED));
}

#[test]
fn suspended_processes_transfer_nothing_when_they_continue() {
    let story = settled(None);
    let terms = |story: &Scenario| GROUPS.map(|group| replica_of(story, STALLED, group).map(|it| it.term));
    story.pass(Duration::from_secs(60));
    let before = terms(&story);
    story.cluster.nodes().into_iter().for_each(|node| story.world.pause(node));
    story.pass(Duration::from_secs(5));
    story.cluster.nodes().into_iter().for_each(|node| story.world.resume(node));
    story.pass(SOON);
    assert_eq!(terms(&story), before);
}
