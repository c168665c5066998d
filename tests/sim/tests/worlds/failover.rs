//! Calls that are in flight when their leader is replaced: each ends soon, and no change is applied twice.

use std::time::Duration;

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_shard::route::call::{FailureKind, Request};
use distribkv_shard::route::etcd::Question;
use distribkv_state::mvcc::LeaseId;
use sim::disk::Crash;
use sim::network::LinkState;
use sim::scenario::{LONG, Outcome, SHARD, Scenario, append};

use crate::groups::{ORDERED, ask, leader_at, put, replica_of, roles, settled, start, succeed, within};

/// The time for a few elections. Calls have a timeout of [`LONG`].
const SOON: Duration = Duration::from_millis(1500);
const A_MOMENT: Duration = Duration::from_millis(5);

/// A change without a request id. Every execution takes a revision.
fn write(group: ShardId) -> Request {
    if group == ORDERED { put("k", 1) } else { append("x") }
}

fn revision(story: &Scenario, node: NodeId, group: ShardId) -> u64 {
    story.pass(Duration::from_secs(1));
    replica_of(story, node, group).expect("the node runs").revision.0
}

fn kind(outcome: Outcome) -> Option<Result<(), FailureKind>> {
    outcome.map(|outcome| outcome.map(drop).map_err(|failure| failure.kind))
}

#[test]
fn calls_to_a_frozen_leader_move_to_its_successor() {
    for group in [SHARD, ORDERED] {
        let story = settled(None);
        let [leader, origin, other] = roles(&story, group);
        let before = revision(&story, origin, group);
        // An equal entry from before the calls is not mistaken for theirs.
        succeed(&story, origin, group, write(group));
        story.pass(A_MOMENT);
        story.world.pause(leader);
        let mut calls = Vec::from([origin, origin, other].map(|at| start(&story, at, group, write(group))));
        if group == ORDERED {
            let questions = [Question::ReadIndex, Question::KeepAlive(LeaseId(1))];
            calls.extend(questions.map(|question| start(&story, origin, group, ask(question))));
        } else {
            calls.extend(story.cluster.pipeline(origin.into(), vec![(group, write(group)); 2], LONG));
        }
        for call in calls {
            assert_eq!(kind(within(&story, SOON, call)), Some(Ok(())), "group {group}");
        }
        story.world.resume(leader);
        let writes = if group == ORDERED { 4 } else { 6 };
        assert_eq!(revision(&story, leader, group), before + writes, "group {group}");
    }
}

/// The origin notices the end of the leader's process long before the election.
#[test]
fn changes_to_a_killed_leader_move_to_its_successor() {
    for group in [SHARD, ORDERED] {
        let story = settled(None);
        let [leader, origin, _] = roles(&story, group);
        let before = revision(&story, origin, group);
        story.world.pause(leader);
        let mut calls = vec![start(&story, origin, group, write(group))];
        if group == SHARD {
            calls.extend(story.cluster.pipeline(origin.into(), vec![(group, write(group)); 2], LONG));
        }
        let writes = calls.len() as u64;
        story.pass(A_MOMENT);
        story.cluster.crash(leader, Crash::Process);
        for call in calls {
            assert_eq!(kind(within(&story, SOON, call)), Some(Ok(())), "group {group}");
        }
        assert_eq!(revision(&story, origin, group), before + writes, "group {group}");
    }
}

#[test]
fn a_change_that_the_frozen_leader_has_logged_is_not_sent_again() {
    for (group, origin_has_entry) in [(SHARD, false), (SHARD, true), (ORDERED, false), (ORDERED, true)] {
        let story = settled(None);
        let [leader, origin, other] = roles(&story, group);
        let before = revision(&story, origin, group);
        let call = start(&story, origin, group, write(group));
        let last = |story: &Scenario, node| replica_of(story, node, group).map(|replica| replica.last_index);
        let (holder, last_before) = (if origin_has_entry { origin } else { other }, last(&story, leader));
        story.cluster.set_link(leader, if origin_has_entry { other } else { origin }, LinkState::Cut);
        story.wait(|story| last(story, holder) > last_before);
        story.world.pause(leader);
        let outcome = kind(within(&story, SOON, call));
        assert_eq!(outcome, Some(Err(FailureKind::OutcomeUnknown)), "group {group}");
        assert_eq!(revision(&story, origin, group), before + 1, "group {group}");
    }
}

#[test]
fn the_late_answer_of_a_leader_that_handed_over_is_awaited() {
    for group in [SHARD, ORDERED] {
        let story = settled(None);
        let [leader, origin, other] = roles(&story, group);
        story.cluster.set_link(leader, origin, LinkState::Held);
        let call = start(&story, origin, group, write(group));
        story.pass(A_MOMENT);
        let _transfer = start(&story, leader, group, Request::Transfer { to: Some(other) });
        story.wait(|story| leader_at(story, origin, group) == Some(other));
        story.pass(Duration::from_millis(300));
        story.cluster.heal_network();
        assert_eq!(kind(within(&story, SOON, call)), Some(Ok(())), "group {group}");
    }
}

#[test]
fn changes_end_soon_if_the_leader_is_wiped_and_recovered_at_once() {
    for group in [SHARD, ORDERED] {
        let story = settled(None);
        let [leader, origin, _] = roles(&story, group);
        let before = revision(&story, origin, group);
        story.cluster.crash(leader, Crash::Power);
        story.cluster.replace_data_dir(leader);
        story.cluster.boot_to_recover(leader);
        story.wait(|story| story.cluster.may_vote(leader));
        // The new process receives calls before it has a link for its answers.
        story.cluster.set_link(leader, origin, LinkState::Cut);
        let begin = |_| {
            story.pass(2 * A_MOMENT);
            start(&story, origin, group, write(group))
        };
        for call in (0..20).map(begin).collect::<Vec<_>>() {
            assert_eq!(kind(within(&story, SOON, call)), Some(Ok(())), "group {group}");
        }
        assert_eq!(revision(&story, origin, group), before + 20, "group {group}");
    }
}

/// The log of the new leader stays shorter than the indexes that the deposed one has proposed.
#[test]
fn a_deposed_leader_passes_its_uncommitted_changes_on() {
    for group in [SHARD, ORDERED] {
        let story = settled(None);
        let [leader, one, other] = roles(&story, group);
        let before = revision(&story, one, group);
        story.cluster.partition(&[leader], &[one, other]);
        // Their callers give up, so that no retry fills the log up to the last change.
        for _ in 0..4 {
            drop(story.cluster.call(leader.into(), group, write(group), A_MOMENT));
        }
        story.pass(A_MOMENT);
        let call = start(&story, leader, group, write(group));
        story.wait(|story| leader_at(story, one, group).is_some_and(|now| now != leader));
        story.cluster.heal_network();
        assert_eq!(kind(within(&story, SOON, call)), Some(Ok(())), "group {group}");
        assert_eq!(revision(&story, one, group), before + 1, "group {group}");
    }
}
