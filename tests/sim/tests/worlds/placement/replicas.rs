//! A node runs exactly the replicas that its catalog lists, through crashes, wipes and returns.

use std::time::Duration;

use distribkv_base::ids::NodeId;
use distribkv_cluster::members::Change;
use distribkv_env::metrics::Metric;
use distribkv_raft::{Configuration, ReplicaId};
use distribkv_shard::route::call::Request;
use distribkv_state::kv::{Command, Previous, Write};
use sim::cluster::Order;
use sim::disk::Crash;
use sim::scenario::{LONG, SHARD, Scenario};

const MILLISECOND: Duration = Duration::from_millis(1);
const HEARTBEAT: Duration = Duration::from_millis(20);

/// Four founders, and a shard with tables. Also returns its preferred leader, and the node without it.
fn begin(planted: Option<&str>) -> (Scenario, NodeId, NodeId) {
    let story = Scenario::placed(&[""; 4], planted, |config| config.snapshot_keep_entries = 0);
    let (holder, other) = (story.holders(SHARD)[0], story.non_holder(SHARD));
    assert!(matches!(story.append(holder, "a"), Some(Ok(_))));
    story.wait(|it| it.replica_of(SHARD, holder).is_some_and(|it| it.snapshot_index.0 > 1));
    (story, holder, other)
}

fn put(story: &Scenario, node: NodeId, key: u32, bytes: usize) {
    let (key, value) = (key.to_string().into(), vec![b'v'; bytes].into());
    let write = Write::Put { key, value, if_mod_revision: None, return_previous: Previous::Omit };
    let outcome = story.call(node, Request::Command(Command::Write { id: None, write }), LONG);
    assert!(matches!(outcome, Some(Ok(_))), "{outcome:?}");
}

/// The newest configuration of a running replica.
fn configuration(story: &Scenario) -> Configuration {
    let replicas = story.cluster.nodes().into_iter().filter_map(|node| story.replica_of(SHARD, node));
    replicas.map(|it| it.configuration).max_by_key(|it| it.stamp).expect("a holder is up")
}

fn replica_id(story: &Scenario, node: NodeId) -> Option<ReplicaId> {
    configuration(story).member(node).map(|member| member.replica)
}

/// Cuts the power of a node, verifies its directory, and starts it.
fn restart(story: &Scenario, node: NodeId) {
    story.cluster.crash(node, Crash::Power);
    let report = sim::inspect::check(&story.cluster, node).expect("the directory exists");
    assert_eq!(report.code(), 0, "{report:?}");
    story.cluster.boot(node);
    story.wait(|it| it.cluster.is_up(node));
}

#[test]
#[cfg(debug_assertions)]
fn a_returning_founder_starts_without_a_vote() {
    for planted in [None, Some("ReturningFounderWhole")] {
        let (story, holder, other) = begin(planted);
        story.begin_move(SHARD, holder, other);
        story.wait(|it| it.replica_of(SHARD, other).is_some());
        let replica = story.replica_of(SHARD, other).expect("it has started");
        assert_eq!((replica.is_learner, replica.damages.found), (planted.is_none(), 0));
    }
}

#[test]
#[cfg(debug_assertions)]
fn a_node_with_an_older_catalog_refuses_to_start_and_keeps_its_shard() {
    for planted in [None, Some("OlderCatalogDeletesShard")] {
        let (story, holder, other) = begin(planted);
        let (disk, dir) = (story.cluster.machine(other).disk(), story.cluster.data_dir(other));
        let old = disk.contents(&dir.join("members-a")).expect("the node has a catalog");
        story.move_shard(SHARD, holder, other);
        story.cluster.crash(other, Crash::Power);
        for name in ["members-a", "members-b"] {
            disk.overwrite(&dir.join(name), &old);
        }
        assert_eq!(sim::inspect::check(&story.cluster, other).expect("it exists").code(), 4);
        let before = disk.files(&dir.join("lane-0"));
        story.cluster.boot(other);
        story.wait(|it| it.cluster.is_up(other) || it.exit_code(other.0).is_some());
        assert_eq!(story.exit_code(other.0).is_some(), planted.is_none());
        assert_eq!(disk.files(&dir.join("lane-0")) == before, planted.is_none());
    }
}

#[test]
fn moves_there_and_back_survive_a_crash_around_each_mark() {
    let (story, mut from, mut to) = begin(None);
    let has_adopted = |node: NodeId, holds| {
        story
            .cluster
            .runner_at(node, <_>::default())
            .is_some_and(|it| it.0.members().holds(SHARD, node) == holds)
    };
    for delay in (0..12).map(|step| MILLISECOND * step * step / 8) {
        story.begin_move(SHARD, from, to);
        for (node, holds) in [(to, true), (from, false)] {
            story.wait(|_| has_adopted(node, holds));
            story.pass(delay);
            restart(&story, node);
        }
        story.settle();
        (from, to) = (to, from);
    }
    assert_eq!(story.value(from), Some("a".into()));
}

#[test]
fn a_shard_moves_back_at_once_with_four_voters_for_a_few_heartbeats() {
    let (story, mut from, mut to) = begin(None);
    for _ in 0..6 {
        story.begin_move(SHARD, from, to);
        story.wait(|it| configuration(it).voters().count() == 4);
        story.pass(HEARTBEAT * 6);
        assert_eq!(configuration(&story).voters().count(), 3);
        story.wait(|it| !it.catalog().holds(SHARD, from));
        (from, to) = (to, from);
    }
    story.settle();
    assert_eq!(story.value(from), Some("a".into()));
}

#[test]
fn a_wiped_founder_gets_one_vote_for_the_shard_that_has_returned_to_it() {
    let (story, holder, other) = begin(None);
    story.move_shard(SHARD, holder, other);
    let lost = replica_id(&story, other);
    story.cluster.crash(other, Crash::Power);
    story.cluster.replace_data_dir(other);
    story.cluster.boot_to_recover(other);
    story.wait(|it| configuration(it).voters().any(|it| it.node == other && Some(it.replica) != lost));
    let promoted = replica_id(&story, other);
    story.settle();
    restart(&story, other);
    story.settle();
    assert_eq!((replica_id(&story, other), story.value(other)), (promoted, Some("a".into())));
}

#[test]
fn a_cancelled_move_takes_back_the_replica_that_the_group_has_dropped() {
    let story = Scenario::placed(&[""; 7], None, |_| {});
    let (catalog, holders) = (story.catalog(), story.holders(SHARD));
    let is_unused = |node: &NodeId| !holders.contains(node) && catalog.voters().all(|voter| voter != *node);
    let (from, to) = (holders[2], catalog.full_members().find(is_unused).expect("one of seven has no vote"));
    let kept = replica_id(&story, from);
    story.begin_move(SHARD, from, to);
    story.wait(|it| replica_id(it, from).is_none());
    let stopped =
        std::collections::BTreeSet::from([story.leader_of(SHARD).expect("it has dropped the replica"), to]);
    for node in &stopped {
        story.cluster.crash(*node, Crash::Power);
    }
    story.pass(LONG);
    story.wait(|it| it.holders(SHARD).contains(&from));
    for node in stopped {
        story.cluster.boot(node);
    }
    story.settle();
    assert_eq!((replica_id(&story, from), replica_id(&story, to)), (kept, None));
}

#[test]
fn a_paced_copy_ends_under_a_light_and_a_heavy_load() {
    for (pause, fetches_max) in [(MILLISECOND * 40, 1), (MILLISECOND, 3)] {
        let (story, holder, other) = begin(None);
        story.cluster.set_copy_rate(other, 1 << 20);
        restart(&story, other);
        for key in 0..128 {
            put(&story, holder, key, 16 << 10);
        }
        story.pass(Duration::from_secs(2));
        story.begin_move(SHARD, story.holders(SHARD)[1], other);
        let began = story.world.time();
        while story.catalog().row(SHARD).is_moving() {
            assert!(story.world.time() < began + LONG, "the copy never ends");
            put(&story, holder, 0, 1000);
            story.pass(pause);
        }
        assert!(story.world.time() > began + Duration::from_millis(1500), "the copy of 2 MiB is not paced");
        let fetches = story.cluster.metric(other, Metric::TableFetches);
        assert!((1..=fetches_max).contains(&fetches), "{fetches} fetches");
    }
}

#[test]
fn a_drained_member_exits_without_a_table_of_its_shard() {
    let (story, holder, _) = begin(None);
    let has_table = || {
        let names =
            story.cluster.machine(holder).disk().names(&story.cluster.data_dir(holder).join("lane-0"));
        names.expect("the lane exists").iter().any(|name| name.starts_with("table-00000-"))
    };
    assert!(has_table());
    let unreferenced =
        story.cluster.data_dir(holder).join("lane-0").join(distribkv_log::table_name(SHARD, 1));
    story.cluster.machine(holder).disk().prepare_file(&unreferenced, &[0; 4096]);
    story.order(&Order::Members(Change::Remove(holder))).expect("three members stay");
    story.wait(|it| it.exit_code(holder.0).is_some());
    assert!(!has_table());
}
