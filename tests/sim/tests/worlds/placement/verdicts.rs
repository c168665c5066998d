//! Holders without their data, members that return, and removals that are cancelled.

use std::time::Duration;

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_cluster::members::placement::PlacementChange;
use distribkv_cluster::members::{Change, ChangeError, MemberState};
use distribkv_edge::members::MemberError;
use distribkv_env::metrics::Metric;
use distribkv_shard::ReplicaStatus;
use distribkv_shard::route::parcel::Parcel;
use sim::cluster::Order;
use sim::disk::{Crash, DiskConfig};
use sim::scenario::{SHARD, Scenario};

use super::healing::{DEAD_AFTER, begin, is_listed};

const SIX: [&str; 6] = ["a", "b", "c", "a", "b", "c"];

/// Whether the shard has ended its moves, and all its holders vote and run.
fn is_whole(story: &Scenario) -> bool {
    let works = |node: &NodeId| {
        let votes = |it: &ReplicaStatus| it.is_whole && it.configuration.voters().any(|it| it.node == *node);
        story.replica_of(SHARD, *node).as_ref().is_some_and(votes)
    };
    !story.catalog().is_moving(SHARD) && story.holders(SHARD).into_iter().filter(works).count() == 3
}

#[test]
fn a_member_that_returns_gets_its_share_after_30_s_of_work_or_a_resume() {
    for resumes in [false, true] {
        let (story, dead) = (begin(&SIX, 2, None), NodeId(5));
        story.cluster.crash(dead, Crash::Power);
        story.wait(|it| !is_listed(it, dead));
        for _ in 0..2 {
            story.cluster.boot(dead);
            story.pass(Duration::from_secs(20));
            assert!(!is_listed(&story, dead));
            story.cluster.crash(dead, Crash::Process);
            story.pass(DEAD_AFTER);
        }
        story.cluster.boot(dead);
        story.pass(Duration::from_secs(3));
        if resumes {
            story.place(PlacementChange::Resume);
        }
        story.pass(Duration::from_secs(if resumes { 3 } else { 30 }));
        assert!(is_listed(&story, dead));
    }
}

#[test]
fn a_member_on_trial_takes_the_replicas_of_a_dead_one_at_once() {
    let (story, [first, second]) = (begin(&SIX, 2, None), [NodeId(5), NodeId(2)]);
    story.cluster.crash(first, Crash::Power);
    story.wait(|it| !is_listed(it, first));
    story.cluster.boot(first);
    story.pass(DEAD_AFTER);
    story.cluster.crash(second, Crash::Power);
    story.pass(5 * DEAD_AFTER);
    assert!((0..2).all(|shard| story.catalog().holds(ShardId(shard), first)) && !is_listed(&story, second));
}

#[test]
fn a_move_ends_although_a_wiped_holder_never_regains_its_vote() {
    let story = begin(&[""; 5], 1, None);
    let (holders, to) = (story.holders(SHARD), story.non_holder(SHARD));
    let wiped = holders[1];
    story.cluster.drop_parcels(move |node, it| {
        node == wiped && matches!(it, Parcel::TablePart(_) | Parcel::Raft { shard: SHARD, .. })
    });
    story.cluster.crash(wiped, Crash::Process);
    story.cluster.replace_data_dir(wiped);
    story.cluster.boot_to_recover(wiped);
    story.begin_move(SHARD, holders[2], to);
    story.place(PlacementChange::Resume);
    story.wait(|it| is_whole(it) && !it.catalog().holds(SHARD, wiped));
    assert_eq!(story.value(holders[0]), Some("a".into()));
}

#[test]
fn a_holder_that_two_cancelled_moves_leave_without_a_copy_is_replaced() {
    let story = begin(&[""; 4], 1, None);
    let (holders, empty) = (story.holders(SHARD), story.non_holder(SHARD));
    let (source, dead) = (holders[1], holders[2]);
    let wants = |node| story.catalog().row(SHARD).wants(node);
    story.cluster.drop_parcels(move |to, it| to == empty && matches!(it, Parcel::Raft { shard: SHARD, .. }));
    story.begin_move(SHARD, source, empty);
    // The second move takes back the source of the first.
    story.cluster.crash(dead, Crash::Process);
    story.place(PlacementChange::Resume);
    story.wait(|_| wants(source) && !wants(dead));
    story.place(PlacementChange::Pause);
    story.cluster.drop_parcels(|_, it| matches!(it, Parcel::Raft { shard: SHARD, .. }));
    story.cluster.boot(dead);
    story.pass(DEAD_AFTER / 2);
    story.cluster.crash(empty, Crash::Power);
    story.wait(|_| !wants(empty));
    let disk = story.cluster.machine(source).disk();
    let capacity_bytes =
        disk.bytes_used_and_cached().0 + story.cluster.metric(source, Metric::DiskWatermarkBytes);
    disk.configure(|config| config.capacity_bytes = capacity_bytes);
    story.wait(|_| wants(empty) && !wants(source));

    disk.configure(|config| config.capacity_bytes = DiskConfig::default().capacity_bytes);
    story.cluster.drop_parcels(|_, _| false);
    story.place(PlacementChange::Resume);
    story.wait(is_whole);
    assert_eq!(story.value(holders[0]), Some("a".into()));
}

#[test]
fn only_the_removal_of_a_leaving_member_that_is_in_sync_can_be_cancelled() {
    let (story, node) = (Scenario::placed(&SIX, None, |it| it.shards = 2), NodeId(4));
    let cancel = || match story.order(&Order::Members(Change::CancelRemoval(node))) {
        Err(MemberError::Refused(refusal)) => Err(refusal),
        outcome => Ok(outcome.expect("only a refusal is final").member(node).map(|it| it.state)),
    };
    assert_eq!(cancel(), Err(ChangeError::NotLeaving));
    story.place(PlacementChange::Pause);
    story.order(&Order::Members(Change::Remove(node))).expect("its zone has another member");
    story.cluster.crash(node, Crash::Process);
    story.pass(DEAD_AFTER);
    assert_eq!(cancel(), Err(ChangeError::NotInSync));
    story.cluster.boot(node);
    story.pass(DEAD_AFTER);
    assert_eq!(cancel(), Ok(Some(MemberState::Promoting)));
    story.place(PlacementChange::Resume);
    story.wait(|it| it.catalog().member(node).is_some_and(|it| it.state == MemberState::Voter));
    story.settle();
    assert!(is_listed(&story, node));
}
