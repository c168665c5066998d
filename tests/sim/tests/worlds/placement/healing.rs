//! Dead holders are replaced, live ones are not, and no move fills a disk or waits for ever.

use std::time::Duration;

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_cluster::members::placement::PlacementChange;
use distribkv_cluster::place::system_group;
use distribkv_env::metrics::Metric;
use distribkv_shard::route::call::Request;
use distribkv_shard::route::parcel::Parcel;
use distribkv_state::kv::{Command, Previous, Write};
use sim::disk::{Crash, Stall};
use sim::scenario::{LONG, SHARD, Scenario};

pub(super) const DEAD_AFTER: Duration = Duration::from_secs(2);

pub(super) fn begin(zones: &[&str], shards: u32, planted: Option<&str>) -> Scenario {
    let story = Scenario::placed(zones, planted, |it| (it.shards, it.snapshot_keep_entries) = (shards, 0));
    story.place(PlacementChange::Set { replicas: None, dead_after_ms: Some(DEAD_AFTER.as_millis() as u64) });
    assert!(matches!(story.append(NodeId(1), "a"), Some(Ok(_))));
    story.pass(DEAD_AFTER);
    story
}

pub(super) fn is_listed(story: &Scenario, node: NodeId) -> bool {
    story.catalog().placement().is_some_and(|placement| placement.lists(node))
}

fn controller(story: &Scenario) -> NodeId {
    story.leader_of(system_group(story.cluster.config().shards)).expect("the cluster is settled")
}

#[test]
fn a_dead_controller_is_replaced_and_gets_its_share_when_it_returns() {
    let story = begin(&["a", "b", "c", "a", "b", "c"], 2, None);
    let dead = controller(&story);
    story.cluster.crash(dead, Crash::Power);
    story.wait(|it| !is_listed(it, dead));
    let other = story.holders(SHARD)[0];
    story.cluster.crash(other, Crash::Power);
    story.pass(DEAD_AFTER / 2);
    assert_eq!(story.value(controller(&story)), Some("a".into()));
    story.cluster.boot(other);
    story.cluster.boot(dead);
    // A new controller starts its trial again.
    story.pass(Duration::from_secs(60));
    story.wait(|it| is_listed(it, dead));
    story.settle();
    assert_eq!(story.cluster.replicas(dead).len(), 3, "one shard, and the shared groups");
}

#[test]
fn restarts_and_a_lost_zone_move_nothing() {
    let story = begin(&["a", "b", "c", "a", "b", "c"], 2, None);
    let (before, zone) = (story.catalog(), [NodeId(1), NodeId(4)]);
    for _ in 0..3 {
        story.cluster.crash(zone[0], Crash::Process);
        story.pass(DEAD_AFTER * 3 / 4);
        story.cluster.boot(zone[0]);
        story.pass(DEAD_AFTER / 4);
    }
    for node in zone {
        story.cluster.crash(node, Crash::Power);
    }
    story.pass(DEAD_AFTER * 3);
    for node in zone {
        story.cluster.boot(node);
        story.pass(DEAD_AFTER * 3 / 4);
    }
    assert_eq!(story.catalog().placement(), before.placement());
}

#[test]
#[cfg(debug_assertions)]
fn a_holder_stays_while_the_leader_of_its_shard_hears_it() {
    for planted in [None, Some("LiveHolderReplaced")] {
        let story = begin(&[""; 5], 3, planted);
        let deaf = controller(&story);
        let shard = (0..3).map(ShardId).find(|it| story.holders(*it)[0] != deaf).expect("leaders are spread");
        let node = story.holders(shard).into_iter().rfind(|it| *it != deaf).expect("it has three holders");
        story.cluster.partition(&[node], &[deaf]);
        story.pass(DEAD_AFTER * 3);
        assert_eq!(story.catalog().holds(shard, node), planted.is_none());
    }
}

#[test]
fn a_deposed_controller_does_not_declare_a_member_dead_that_has_returned() {
    let crash_holder = || {
        let story = begin(&[""; 5], 1, None);
        let old = controller(&story);
        let node = story.holders(SHARD).into_iter().rfind(|it| *it != old).expect("it has three holders");
        story.cluster.crash(node, Crash::Process);
        (story, old, node)
    };
    // The trial outlasts a wrong verdict, which the next controller revokes at once.
    let is_on_trial =
        |story: &Scenario, node: NodeId| story.catalog().placement().is_some_and(|it| it.is_on_trial(node));
    // An identical run gives the time of the verdict.
    let (rehearsal, _, node) = crash_holder();
    let crashed_at = rehearsal.world.time();
    rehearsal.wait(|it| is_on_trial(it, node));
    let until_verdict = Duration::from_micros(rehearsal.world.time().0 - crashed_at.0);
    drop(rehearsal);

    // The controller still takes itself for the leader when the timer expires.
    let (story, old, node) = crash_holder();
    story.pass(until_verdict - Duration::from_millis(50));
    let others: Vec<_> = story.cluster.nodes().into_iter().filter(|it| *it != old).collect();
    story.cluster.partition(&[old], &others);
    story.cluster.boot(node);
    story.pass(DEAD_AFTER / 2);
    assert_ne!(controller(&story), old);
    story.cluster.heal_network();
    story.pass(DEAD_AFTER);
    assert!(!is_on_trial(&story, node));
}

#[test]
fn healing_avoids_a_destination_without_progress() {
    for has_stalled_disk in [true, false] {
        let story = begin(&[""; 5], 1, None);
        let (holders, first) = (story.holders(SHARD), story.non_holder(SHARD));
        if has_stalled_disk {
            story.cluster.machine(first).disk().stall(Stall::Writes);
        } else {
            story.cluster.drop_parcels(move |to, it| to == first && matches!(it, Parcel::TablePart(_)));
        }
        story.cluster.crash(holders[2], Crash::Power);
        story.wait(|it| it.catalog().row(SHARD).wants(first));
        story.wait(|it| !it.catalog().holds(SHARD, holders[2]));
        assert!(!story.catalog().holds(SHARD, first));
        assert_eq!(story.value(holders[0]), Some("a".into()));
    }
}

#[test]
fn the_shared_votes_avoid_a_destination_without_progress() {
    let story = begin(&["a", "b", "c", "a", "a"], 1, None);
    let group = system_group(1);
    let voters = |it: &Scenario| it.catalog().row(group).wanted.iter().map(|it| it.node).collect::<Vec<_>>();
    let in_zone = [1, 4, 5].map(NodeId);
    let (dead, spares): (Vec<_>, Vec<_>) = in_zone.into_iter().partition(|it| voters(&story).contains(it));
    // Until the votes begin to move, neither spare gets the entries of one shared group.
    let block = |blocked: Vec<NodeId>| {
        story.cluster.drop_parcels(move |to, it| {
            blocked.contains(&to) && matches!(it, Parcel::Raft { shard, .. } if *shard == group)
        });
    };
    block(spares.clone());
    for node in &spares {
        story.cluster.crash(*node, Crash::Process);
        story.cluster.boot(*node);
    }
    story.cluster.crash(dead[0], Crash::Power);
    story.wait(|it| !voters(it).contains(&dead[0]));
    let (first, second): (Vec<_>, Vec<_>) = spares.into_iter().partition(|it| voters(&story).contains(it));
    block(first.clone());
    story.wait(|it| it.catalog().placement().is_some_and(|placement| placement.has_stalled(first[0])));
    story.wait(|it| !is_listed(it, dead[0]));
    assert!(voters(&story).contains(&second[0]));
}

#[test]
fn a_copy_keeps_the_reserve_of_a_disk_that_shrinks_meanwhile() {
    let story = begin(&[""; 4], 1, None);
    let (from, to) = (story.holders(SHARD)[1], story.non_holder(SHARD));
    let mut random = story.world.random(1);
    for key in 0..64 {
        let (key, value) =
            (format!("{key}").into(), (0..16 << 10).map(|_| random.index(256) as u8).collect());
        let write = Write::Put { key, value, if_mod_revision: None, return_previous: Previous::Omit };
        let request = Request::Command(Command::Write { id: None, write });
        assert!(matches!(story.call(from, request, LONG), Some(Ok(_))));
    }
    story.pass(DEAD_AFTER);
    story.cluster.drop_parcels(|_, it| matches!(it, Parcel::TablePart(_)));
    story.begin_move(SHARD, from, to);
    story.pass(DEAD_AFTER / 2);
    let (disk, reserve) =
        (story.cluster.machine(to).disk(), story.cluster.metric(to, Metric::DiskWatermarkBytes));
    let capacity_bytes = disk.bytes_used_and_cached().0 + reserve + (768 << 10);
    disk.configure(|config| config.capacity_bytes = capacity_bytes);
    story.cluster.drop_parcels(|_, _| false);
    story.wait(|it| {
        assert!(disk.free_bytes() >= reserve);
        !it.catalog().is_moving(SHARD)
    });
    assert!(story.catalog().holds(SHARD, from));
}
