//! The time of leases when the leader of the etcd keyspace changes.

use std::time::Duration;

use distribkv_base::ids::NodeId;
use distribkv_shard::route::call::{Answered, Body, Request};
use distribkv_shard::route::etcd::{self, Question};
use distribkv_state::mvcc::{Command, LeaseId};
use sim::network::LinkState;
use sim::scenario::Scenario;

use crate::groups::{ORDERED, ask, change, leader_at, roles, settled, start, succeed, within};

const LEASE: LeaseId = LeaseId(7);
const TTL: u64 = 100;
const SECOND: Duration = Duration::from_secs(1);

/// A cluster with a lease that has run for a little less than 10 s.
fn with_lease(planted: Option<&str>) -> Scenario {
    let story = settled(planted);
    succeed(&story, NodeId(1), ORDERED, change(Command::Grant { lease: LEASE, ttl: TTL }));
    story.pass(Duration::from_millis(9200));
    story
}

fn remaining(story: &Scenario, node: NodeId) -> u64 {
    let body = succeed(story, node, ORDERED, ask(Question::TimeToLive(LEASE)));
    let Body::Ordered(body) = body else { panic!("a native answer: {body:?}") };
    let etcd::Body::Lease(Some(time)) = *body else { panic!("the lease has no time: {body:?}") };
    time.remaining
}

/// Moves the leadership while nothing that the old leader sends after its request reaches the new one.
fn transfer_and_hold(story: &Scenario, from: NodeId, to: NodeId) {
    drop(start(story, from, ORDERED, Request::Transfer { to: Some(to) }));
    story.wait(|story| leader_at(story, to, ORDERED) != Some(from));
    story.cluster.set_link(from, to, LinkState::Held);
    story.wait(|story| leader_at(story, to, ORDERED) == Some(to));
}

#[test]
fn a_restart_of_the_leader_keeps_the_remaining_time() {
    let story = with_lease(None);
    let [leader, follower, _] = roles(&story, ORDERED);
    story.cluster.stop(leader);
    story.wait(|story| !story.cluster.is_running(leader));
    story.pass(SECOND);
    assert!((88..=90).contains(&remaining(&story, follower)));
    story.boot(leader.0);
    succeed(&story, follower, ORDERED, Request::Transfer { to: Some(leader) });
    story.pass(SECOND);
    assert!((84..=86).contains(&remaining(&story, follower)));
}

/// Clients could not renew their leases while there was no leader.
#[test]
fn an_election_restarts_the_time() {
    let story = with_lease(None);
    let [leader, one, other] = roles(&story, ORDERED);
    story.cluster.partition(&[leader], &[one, other]);
    story.wait(|story| leader_at(story, one, ORDERED).is_some_and(|now| now != leader));
    story.cluster.heal_network();
    assert_eq!(remaining(&story, one), TTL, "an election timeout is added");
    story.pass(SECOND / 2);
    assert_eq!(remaining(&story, one), TTL - 1);
}

#[test]
fn late_times_of_the_old_leader_break_no_promise_of_the_new_one() {
    let grant = Command::Grant { lease: LEASE, ttl: TTL };
    for (promises, expected) in [
        (vec![], 90),
        (vec![ask(Question::KeepAlive(LEASE))], TTL - 1),
        (vec![ask(Question::TimeToLive(LEASE))], TTL - 1),
        (vec![change(Command::Revoke { lease: LEASE }), change(grant)], TTL - 1),
    ] {
        let story = with_lease(None);
        let [leader, next, _] = roles(&story, ORDERED);
        transfer_and_hold(&story, leader, next);
        // Concurrent calls have no order.
        for promise in &promises {
            let call = start(&story, next, ORDERED, promise.clone());
            assert!(matches!(within(&story, SECOND, call), Some(Ok(_))));
        }
        story.cluster.heal_network();
        story.pass(SECOND / 4);
        assert_eq!(remaining(&story, next), expected, "after {promises:?}");
    }
}

#[test]
fn times_from_before_another_leader_are_ignored() {
    let story = with_lease(None);
    let [leader, next, third] = roles(&story, ORDERED);
    transfer_and_hold(&story, leader, next);
    succeed(&story, next, ORDERED, Request::Transfer { to: Some(third) });
    succeed(&story, third, ORDERED, ask(Question::KeepAlive(LEASE)));
    succeed(&story, third, ORDERED, Request::Transfer { to: Some(next) });
    story.cluster.heal_network();
    story.pass(SECOND / 4);
    assert_eq!(remaining(&story, next), TTL - 1);
}

/// Whether a leader that is cut off renews a lease that its successor has revoked.
fn deposed_leader_renews(planted: Option<&str>) -> bool {
    let story = with_lease(planted);
    let [leader, one, other] = roles(&story, ORDERED);
    story.world.pause(leader);
    story.cluster.partition(&[leader], &[one, other]);
    story.wait(|story| leader_at(story, one, ORDERED).is_some_and(|now| now != leader));
    succeed(&story, one, ORDERED, change(Command::Revoke { lease: LEASE }));
    let renewal = start(&story, leader, ORDERED, ask(Question::KeepAlive(LEASE)));
    story.world.resume(leader);
    let Some(Ok(Answered { body: Body::Ordered(body), .. })) = within(&story, SECOND, renewal) else {
        return false;
    };
    matches!(*body, etcd::Body::Lease(Some(_)))
}

#[test]
fn a_deposed_leader_renews_no_lease() {
    assert!(!deposed_leader_renews(None));
    assert!(deposed_leader_renews(Some("LeaseKeptByDeposedLeader")));
}
