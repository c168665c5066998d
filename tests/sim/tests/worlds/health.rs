//! The health of a node that has all its leaders, but cannot serve reads from its replica of the keyspace.

use std::time::Duration;

use distribkv_base::ids::NodeId;
use distribkv_edge::store::{Serving, Store};
use distribkv_shard::route::call::{Body, Request};
use distribkv_shard::route::etcd::{self, After, Question};
use distribkv_state::mvcc::Query;
use sim::cluster::EdgeCore;
use sim::disk::{Crash, Stall};
use sim::scenario::Scenario;

use crate::groups::{ORDERED, ask, put, replica_of, roles, start, succeed};

/// Which of the node, its etcd API and its native API are healthy on a core.
fn health(story: &Scenario, node: NodeId, core: usize) -> [bool; 3] {
    let (_, store) = story.cluster.store(EdgeCore { node, core }).expect("the node is up");
    ["", "etcdserverpb.KV", "distribkv.v1.KV"].map(|name| store.health(name) == Some(Serving::Yes))
}

#[test]
fn a_node_is_unhealthy_while_it_fetches_the_table_of_the_keyspace() {
    let story = Scenario::prepared_with(3, None, |config| {
        (config.snapshot_bytes_max, config.snapshot_keep_entries) = (128 << 10, 0);
    });
    story.cluster.nodes().into_iter().for_each(|node| story.cluster.boot(node));
    story.pass(Duration::from_secs(3));
    let [leader, away, _] = roles(&story, ORDERED);
    story.cluster.crash(away, Crash::Power);
    for key in 0..60 {
        succeed(&story, leader, ORDERED, put(&key.to_string(), 4000));
        story.pass(Duration::from_millis(20));
    }
    story.pass(Duration::from_secs(2));
    story.cluster.boot(away);
    let is_fetching =
        |story: &Scenario| replica_of(story, away, ORDERED).is_some_and(|it| it.fetch.is_some());
    story.wait(is_fetching);
    let disk = story.cluster.machine(away).disk();
    disk.stall(Stall::Writes);
    story.wait(|story| story.cluster.is_healthy(away));
    assert!(is_fetching(&story));
    assert_eq!(health(&story, away, 0), [false, false, true]);
    disk.stall(Stall::Nothing);
    story.wait(|story| health(story, away, 0) == [true; 3]);
    assert!(!is_fetching(&story));
}

#[test]
fn a_node_is_unhealthy_while_its_reads_wait_for_entries_that_it_does_not_apply() {
    // The leader keeps its log. A follower that is offered a snapshot is unhealthy at once.
    let story =
        Scenario::prepared_with(3, None, |config| (config.cores, config.segment_bytes) = (3, 2 << 20));
    story.cluster.nodes().into_iter().for_each(|node| story.cluster.boot(node));
    story.pass(Duration::from_secs(3));
    let [leader, stuck, other] = roles(&story, ORDERED);
    let disk = story.cluster.machine(stuck).disk();
    disk.stall(Stall::Writes);
    for _ in 0..200 {
        succeed(&story, leader, ORDERED, put("k", 1));
    }
    let Body::Ordered(body) = succeed(&story, stuck, ORDERED, ask(Question::ReadIndex)) else {
        panic!("a native answer")
    };
    let etcd::Body::ReadIndex(index) = *body else { panic!("no read index: {body:?}") };
    let read = etcd::Request::Read { query: Query::Summary, after: After::Applied(index) };
    let _read = start(&story, stuck, ORDERED, Request::Ordered(Box::new(read)));
    story.pass(Duration::from_secs(1));
    assert_eq!(health(&story, stuck, 0), [true; 3], "a short delay is normal under load");
    story.pass(Duration::from_secs(2));
    assert!(replica_of(&story, stuck, ORDERED).is_some_and(|replica| replica.applied_index < index));
    for core in 0..3 {
        assert_eq!(health(&story, stuck, core), [false, false, true], "core {core}");
        assert_eq!(health(&story, other, core), [true; 3], "core {core}");
    }
    disk.stall(Stall::Nothing);
    story.wait(|story| (0..3).all(|core| health(story, stuck, core) == [true; 3]));
}
