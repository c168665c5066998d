//! Idle groups, which exchange no heartbeats, and followers that learn commits late.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::{Index, NodeId, Revision};
use distribkv_cluster::hint::{Hint, HintKind};
use distribkv_env::metrics::Metric;
use distribkv_raft as raft;
use distribkv_shard::route::call::{Answered, Body, Consistency, Request};
use distribkv_shard::route::etcd::{self, After, Question};
use distribkv_shard::route::parcel::Parcel;
use distribkv_state::kv::{self, QueryAnswer};
use distribkv_state::mvcc::{Command, LeaseId, Query};
use sim::disk::Crash;
use sim::scenario::{LONG, SHARD, Scenario};

use crate::groups::{
    ORDERED, ask, change, leader_at, put, replica_of, roles, settled, start, succeed, within,
};

/// The election timeout.
const T: Duration = Duration::from_millis(200);
/// The hashed shard, the etcd keyspace and the system group.
const GROUPS: u64 = 3;

fn sleepers(story: &Scenario) -> u64 {
    story.cluster.nodes().into_iter().map(|node| story.cluster.metric(node, Metric::ReplicasAsleep)).sum()
}

fn wait_for_sleep(story: &Scenario) {
    for _ in 0..30 {
        if sleepers(story) == 3 * GROUPS {
            return;
        }
        story.pass(T / 10);
    }
    panic!("only {} replicas sleep", sleepers(story));
}

/// Counts the parcels from now on that are selected, and loses none.
fn count(story: &Scenario, is_counted: impl Fn(NodeId, &Parcel) -> bool + 'static) -> Rc<Cell<u32>> {
    let count = Rc::new(Cell::new(0));
    let counted = Rc::clone(&count);
    story.cluster.drop_parcels(move |to, parcel| {
        counted.update(|count| count + u32::from(is_counted(to, parcel)));
        false
    });
    count
}

fn summary(after: After) -> Request {
    Request::Ordered(Box::new(etcd::Request::Read { query: Query::Summary, after }))
}

fn revision_of(story: &Scenario, node: NodeId, request: Request) -> Revision {
    let answered = within(story, LONG, start(story, node, ORDERED, request));
    answered.expect("the call ends").expect("it succeeds").revision
}

#[test]
fn an_idle_cluster_sends_only_signs_of_life_and_serves_local_reads() {
    let story = settled(None);
    wait_for_sleep(&story);
    let others =
        count(&story, |_, it| !matches!(it, Parcel::Hint(Hint { kind: HintKind::Alive { .. }, .. })));
    for node in story.cluster.nodes() {
        // The wait of a watch ends without a tick.
        assert_eq!(revision_of(&story, node, summary(After::RevisionOrTimeout(Revision(2)))), Revision(1));
        assert!(story.cluster.is_healthy(node));
    }
    assert_eq!((others.get(), sleepers(&story)), (0, 3 * GROUPS));
    let [_, follower, _] = roles(&story, ORDERED);
    succeed(&story, follower, ORDERED, put("k", 10));
    story.pass(T / 10);
    assert_eq!(sleepers(&story), 3 * (GROUPS - 1));
    wait_for_sleep(&story);
}

#[test]
fn a_long_sleep_keeps_every_leader() {
    let story = settled(None);
    let terms = || story.cluster.nodes().into_iter().flat_map(|node| story.cluster.directory(node));
    let before: Vec<_> = terms().collect();
    // Each kind of hint about sleep is lost now and then.
    let sent = Cell::new(0);
    story.cluster.drop_parcels(move |_, parcel| {
        sent.update(|sent| sent + u32::from(matches!(parcel, Parcel::Hint(_))));
        matches!(parcel, Parcel::Hint(_)) && sent.get().is_multiple_of(41)
    });
    for _ in 0..1500 {
        story.pass(T / 10);
        assert_eq!(terms().collect::<Vec<_>>(), before);
    }
}

/// The time from a failure of the sleeping leader of the etcd keyspace until another node leads.
fn time_to_elect(planted: Option<&str>, fail: impl FnOnce(&Scenario, [NodeId; 3])) -> Duration {
    let story = settled(planted);
    wait_for_sleep(&story);
    let (nodes @ [_, follower, _], began) = (roles(&story, ORDERED), story.world.time());
    let term = |story: &Scenario| story.cluster.directory(follower)[ORDERED.0 as usize].1.term;
    let before = term(&story);
    fail(&story, nodes);
    story.wait(|story| term(story) > before && leader_at(story, follower, ORDERED).is_some());
    Duration::from_micros(story.world.time().0 - began.0)
}

#[test]
fn a_sleeping_group_replaces_its_leader_as_fast_as_a_busy_one() {
    let cut_off = |story: &Scenario, [leader, one, other]: [NodeId; 3]| {
        story.cluster.partition(&[leader], &[one, other]);
    };
    let killed = |story: &Scenario, nodes: [NodeId; 3]| story.cluster.crash(nodes[0], Crash::Process);
    let restarted = |story: &Scenario, [leader, ..]: [NodeId; 3]| {
        story.cluster.machine(leader).crash(Crash::Power);
        story.cluster.boot(leader);
    };
    for took in [time_to_elect(None, cut_off), time_to_elect(None, killed), time_to_elect(None, restarted)] {
        assert!(took < T * 7 / 4, "{took:?}");
    }
    assert!(time_to_elect(Some("WakeUpMissed"), cut_off) > 10 * T);
}

#[test]
fn a_call_wakes_a_group_whose_leader_is_silent_on_a_present_node() {
    let took = time_to_elect(None, |story, [leader, follower, _]| {
        story.cluster.drop_parcels(move |to, parcel| match parcel {
            Parcel::Hint(Hint { kind: HintKind::Alive { .. }, .. }) => false,
            Parcel::Raft { message, .. } => to == leader || message.from == leader,
            _ => to == leader,
        });
        let call = start(story, follower, ORDERED, put("k", 10));
        std::mem::forget(call);
    });
    assert!(took < 5 * T / 2, "{took:?}");
}

#[test]
fn a_sleeping_leader_without_a_quorum_steps_down() {
    let story = settled(None);
    wait_for_sleep(&story);
    let [leader, one, other] = roles(&story, ORDERED);
    story.cluster.partition(&[leader], &[one, other]);
    story.pass(3 * T / 2);
    assert_eq!(leader_at(&story, leader, ORDERED), None);
}

/// The time after which a lease of 4 s is revoked in a group without calls, if that happens.
fn time_to_expire(planted: Option<&str>, pause: Duration) -> Option<Duration> {
    let story = settled(planted);
    let [leader, ..] = roles(&story, ORDERED);
    succeed(&story, leader, ORDERED, change(Command::Grant { lease: LeaseId(7), ttl: 4 }));
    let last = || replica_of(&story, leader, ORDERED).expect("the node runs").last_index;
    let (granted, began) = (last(), story.world.time());
    wait_for_sleep(&story);
    if !pause.is_zero() {
        story.cluster.nodes().into_iter().for_each(|node| story.world.pause(node));
        story.pass(pause);
        story.cluster.nodes().into_iter().for_each(|node| story.world.resume(node));
    }
    while last() == granted && story.world.time() < began + LONG {
        story.pass(T / 10);
    }
    (last() > granted).then(|| Duration::from_micros(story.world.time().0 - began.0))
}

#[test]
fn a_lease_expires_on_time_in_a_sleeping_group() {
    let took = time_to_expire(None, Duration::ZERO).expect("it expires");
    assert!((3990..4150).contains(&took.as_millis()), "{took:?}");
    assert_eq!(time_to_expire(Some("LeaseNeverExpiresInSleep"), Duration::ZERO), None);
}

#[test]
fn a_stopped_process_does_not_use_up_a_lease_in_its_sleep() {
    let took = time_to_expire(None, Duration::from_secs(10)).expect("it expires");
    assert!(took > Duration::from_secs(11), "{took:?}");
}

#[test]
fn a_renewal_in_a_sleeping_group_restarts_the_time() {
    let story = settled(None);
    let [_, follower, _] = roles(&story, ORDERED);
    succeed(&story, follower, ORDERED, change(Command::Grant { lease: LeaseId(7), ttl: 3 }));
    for _ in 0..5 {
        wait_for_sleep(&story);
        story.pass(Duration::from_secs(2));
        let body = succeed(&story, follower, ORDERED, ask(Question::KeepAlive(LeaseId(7))));
        let is_kept = matches!(&body, Body::Ordered(body) if matches!(**body, etcd::Body::Lease(Some(_))));
        assert!(is_kept, "{body:?} at {:?}", story.world.time());
    }
}

/// Whether a leader that was stopped in its sleep answers a read without its successor's write.
fn reads_stale_value(planted: Option<&str>) -> bool {
    let story = Scenario::prepared_with(3, planted, |config| (config.cores, config.lease_reads) = (3, true));
    story.cluster.nodes().into_iter().for_each(|node| story.cluster.boot(node));
    story.pass(Duration::from_secs(3));
    wait_for_sleep(&story);
    let [leader, one, other] = roles(&story, SHARD);
    story.world.pause(leader);
    story.cluster.partition(&[leader], &[one, other]);
    story.wait(|story| leader_at(story, one, SHARD).is_some_and(|now| now != leader));
    assert!(matches!(story.append(one, "new"), Some(Ok(_))));
    let query = kv::Query::Get { key: "k".into() };
    let read = start(&story, leader, SHARD, Request::Query { query, consistency: Consistency::Linearizable });
    story.world.resume(leader);
    matches!(
        within(&story, 5 * T, read),
        Some(Ok(Answered { body: Body::Query(QueryAnswer::Get(None)), .. }))
    )
}

#[test]
fn a_read_lease_ends_when_its_leader_falls_asleep() {
    assert!(!reads_stale_value(None));
    assert!(reads_stale_value(Some("ReadLeaseKeptThroughSleep")));
}

#[test]
fn a_follower_without_readers_gets_no_announcements_and_still_reads_the_newest_revision() {
    let story = settled(None);
    let [leader, follower, _] = roles(&story, ORDERED);
    let write = |count, pause| {
        for _ in 0..count {
            succeed(&story, leader, ORDERED, put("k", 10));
            story.pass(pause);
        }
    };
    write(40, Duration::ZERO);
    let heartbeats = count(&story, move |to, parcel| {
        let Parcel::Raft { shard: ORDERED, message } = parcel else { return false };
        to == follower && matches!(message.body, raft::Body::Heartbeat { .. })
    });
    let began = story.world.time();
    write(59, T / 100);
    write(1, Duration::ZERO);
    let regular = (story.world.time().0 - began.0) / (T.as_micros() as u64 / 10) + 1;
    assert!(u64::from(heartbeats.take()) <= regular && regular < 30, "{regular} are regular");

    story.wait(|story| {
        let own = replica_of(story, follower, ORDERED).expect("the node runs");
        own.last_index == replica_of(story, leader, ORDERED).expect("the node runs").last_index
    });
    let stale = summary(After::AppliedOrTimeout(Index(0)));
    assert_eq!(revision_of(&story, follower, stale), Revision(101));
    write(20, T / 100);
    assert!(heartbeats.get() >= 15, "a follower with a reader learns each commit");
}
