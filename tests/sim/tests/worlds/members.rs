//! Changes of members at moments that random runs rarely hit. Each story also runs with the planted bug that
//! it detects.

use std::time::Duration;

use distribkv_base::ids::{Index, NodeId};
use distribkv_cluster::members::{Add, Change, ChangeError};
use distribkv_edge::members::MemberError;
use distribkv_raft::{Body, Message};
use distribkv_shard::route::call::{Consistency, Request};
use distribkv_shard::route::parcel::Parcel;
use distribkv_shard::{ReplicaStatus, Role};
use distribkv_state::kv::Query;
use sim::cluster::{ClusterConfig, Presence};
use sim::disk::{Crash, Stall};
use sim::marks::Mark;
use sim::scenario::{LONG, SHARD, Scenario, append, replica, zero_last_batch_and_seal};

pub(crate) const A: NodeId = NodeId(1);
pub(crate) const B: NodeId = NodeId(2);
pub(crate) const C: NodeId = NodeId(3);
pub(crate) const D: NodeId = NodeId(4);
const SECOND: Duration = Duration::from_secs(1);

/// Runs a story that returns whether it ended well. Node A leads the founders, and the next node is a
/// learner.
fn detects(planted: &str, founders: u32, ends_well: fn(&Scenario) -> bool) {
    detects_with(planted, founders, |_| {}, ends_well);
}

fn detects_with(planted: &str, founders: u32, set: fn(&mut ClusterConfig), ends_well: fn(&Scenario) -> bool) {
    let run = |planted, delay_ms| {
        let story = Scenario::with_spares(founders, 2, planted, set);
        story.cluster.nodes().into_iter().for_each(|node| story.cluster.boot(node));
        story.wait(|story| story.leader() == Some(A));
        let learner = NodeId(founders + 1);
        assert_eq!(change(&story, add(learner)), Ok(()));
        story.cluster.set_presence(learner, Presence::Member);
        story.boot(learner.0);
        story.pass(Duration::from_millis(delay_ms));
        assert_eq!(story.leader(), Some(A));
        (ends_well(&story), story.cluster.check_invariants())
    };
    // Some stories depend on the order of two timers.
    let is_detected = (0..200).step_by(13).any(|delay_ms| {
        assert_eq!(run(None, delay_ms), (true, Ok(())), "after {delay_ms} ms");
        run(Some(planted), delay_ms) != (true, Ok(()))
    });
    assert!(is_detected, "{planted} has no effect");
}

pub(crate) fn add(node: NodeId) -> Change {
    Change::Add(Add { peer_urls: vec![format!("node-{node}:1")], is_learner: true, ..Add::default() })
}

pub(crate) fn change(story: &Scenario, change: Change) -> Result<(), MemberError> {
    let answer = story.cluster.change_members(A.into(), Some(change), 2 * SECOND);
    let answered = story.world.run(story.world.start(NodeId(2000)), LONG, answer);
    story.world.crash(NodeId(2000));
    answered.ok().flatten().expect("the node runs").map(drop)
}

/// Loses some of the shard's messages. The other groups work.
fn drop_messages(story: &Scenario, is_dropped: fn(&Message) -> bool) {
    story.cluster.drop_parcels(
        move |_, it| matches!(it, Parcel::Raft { shard: SHARD, message } if is_dropped(message)),
    );
}

fn is_configuration(message: &Message) -> bool {
    matches!(message.body, Body::Configuration(_))
}

fn is_append(message: &Message) -> bool {
    matches!(message.body, Body::Append { .. })
}

pub(crate) fn is_campaign(message: &Message) -> bool {
    matches!(message.body, Body::PreVote { .. } | Body::TimeoutNow)
}

fn status(story: &Scenario, node: NodeId) -> ReplicaStatus {
    replica(story, node).expect("the node runs")
}

pub(crate) fn voters(story: &Scenario, node: NodeId) -> Vec<NodeId> {
    status(story, node).configuration.voters().map(|voter| voter.node).collect()
}

/// Appends an entry, which may not commit. Returns its index when it is sealed.
fn propose(story: &Scenario, node: NodeId) -> Index {
    story.call(node, append("x"), Duration::from_millis(30));
    story.pass(Duration::from_millis(30));
    status(story, node).last_index
}

fn crash(story: &Scenario, nodes: &[NodeId]) {
    nodes.iter().for_each(|node| story.cluster.crash(*node, Crash::Power));
}

pub(crate) fn serves(story: &Scenario, node: NodeId) -> bool {
    matches!(story.append(node, "x"), Some(Ok(_)))
}

#[test]
fn a_learner_that_has_died_is_not_promoted() {
    detects("DeadLearnerPromoted", 1, |story| {
        crash(story, &[B]);
        story.pass(SECOND);
        change(story, Change::Promote(B)) == Err(MemberError::Refused(ChangeError::NotInSync))
            && serves(story, A)
    });
}

#[test]
fn a_founder_whose_witnesses_were_removed_exits_and_is_recovered() {
    let (story, late) = (Scenario::with_spares(5, 1, None, |_| {}), NodeId(5));
    for node in [A, B, C, D] {
        story.cluster.boot(node);
    }
    story.wait(|story| story.leader() == Some(A));
    for node in [D, C] {
        assert_eq!(change(&story, Change::Remove(node)), Ok(()));
        story.cluster.set_presence(node, Presence::Gone);
        crash(&story, &[node]);
    }
    story.boot(late.0);
    assert!(story.cluster.marks().count(Mark::FounderWithoutWitnesses) > 0);
    story.cluster.boot_to_recover(late);
    story.pass(3 * SECOND);
    assert!(serves(&story, late));
    assert_eq!(story.cluster.check_invariants(), Ok(()));
}

#[test]
fn an_accepted_removal_waits_if_another_voter_dies() {
    detects("ChangeWithoutReadyQuorum", 3, |story| {
        drop_messages(story, is_campaign);
        assert!(change(story, Change::Remove(A)).is_err(), "A cannot hand over");
        crash(story, &[C]);
        story.pass(SECOND);
        drop_messages(story, |_| false);
        story.pass(3 * SECOND);
        serves(story, B)
    });
}

#[test]
fn a_candidate_that_missed_a_change_gets_no_vote() {
    detects("VoteIgnoresStamp", 3, |story| {
        drop_messages(story, |it| (is_configuration(it) && it.to == C) || (is_campaign(it) && it.from != C));
        assert_eq!(change(story, Change::Promote(D)), Ok(()));
        crash(story, &[A]);
        story.pass(3 * SECOND);
        status(story, C).role != Role::Leader
    });
}

#[test]
fn a_follower_that_missed_a_change_gets_no_leadership() {
    detects("TransferBeforeStamp", 3, |story| {
        drop_messages(story, |it| is_configuration(it) && it.to == C);
        assert_eq!(change(story, Change::Promote(D)), Ok(()));
        story.call(A, Request::Transfer { to: Some(C) }, SECOND);
        status(story, C).role != Role::Leader
    });
}

#[test]
fn a_configuration_that_is_being_written_counts_in_votes() {
    detects("PendingStampIgnored", 3, |story| {
        drop_messages(story, |it| is_configuration(it) && it.to != D);
        assert!(change(story, Change::Promote(D)).is_err(), "B and C lack the change");
        // B gets the change from D, just before C's request.
        crash(story, &[A]);
        drop_messages(story, |it| is_configuration(it) || is_campaign(it));
        story.pass(SECOND);
        story.cluster.machine(B).disk().stall(Stall::Writes);
        drop_messages(story, |it| {
            let is_request = matches!(it.body, Body::Vote { .. });
            is_configuration(it) && it.to == C
                || (is_campaign(it) && it.from != C)
                || (is_request && it.to == D)
        });
        let term = status(story, C).term;
        story.world.run_until(story.world.time() + SECOND, || status(story, B).term > term);
        story.cluster.machine(B).disk().stall(Stall::Nothing);
        story.pass(SECOND);
        true
    });
}

#[test]
fn the_next_change_waits_until_the_new_voters_have_the_committed_entries() {
    detects("ChangeBeforeCommitQuorum", 3, |story| {
        // C still counts as caught up for one heartbeat.
        let _removal = story.cluster.change_members(A.into(), Some(Change::Remove(B)), SECOND);
        drop_messages(story, |it| is_append(it) && it.to == C);
        propose(story, A);
        assert_eq!(voters(story, A), [A, C]);
        assert_eq!(change(story, add(NodeId(5))), Ok(()));
        story.pass(SECOND);
        true
    });
}

#[test]
fn a_new_leader_changes_nothing_before_a_quorum_has_its_stamp() {
    detects("OlderTermStampSettles", 3, |story| {
        let term = status(story, A).term;
        drop_messages(story, |it| is_configuration(it) || (is_campaign(it) && it.from != A));
        crash(story, &[A]);
        story.boot(A.0);
        assert!(status(story, A).term > term && serves(story, A));
        assert_eq!(change(story, add(NodeId(5))), Ok(()));
        story.pass(SECOND);
        true
    });
}

#[test]
fn a_removed_voter_does_not_extend_the_lease() {
    let with_leases = |config: &mut ClusterConfig| config.lease_reads = true;
    detects_with("RemovedVoterExtendsLease", 3, with_leases, |story| {
        let reads = || {
            let (query, consistency) = (Query::Get { key: "k".into() }, Consistency::Linearizable);
            let answer = story.call(A, Request::Query { query, consistency }, Duration::from_millis(2));
            matches!(answer, Some(Ok(_)))
        };
        drop_messages(story, |it| is_configuration(it) && it.to == B);
        assert!(change(story, Change::Remove(C)).is_err(), "B lacks the change, so C stays a learner");
        assert_eq!(voters(story, A), [A, B]);
        drop_messages(story, |it| [B, D].contains(&it.to) || it.from == B);
        assert!(reads(), "the lease holds");
        // The lease ends before the leader steps down.
        story.pass(story.cluster.config().election * 7 / 8);
        assert_eq!(status(story, A).role, Role::Leader);
        !reads()
    });
}

#[test]
fn a_damaged_replica_does_not_return_to_an_older_configuration() {
    detects("OlderConfigurationAfterDamage", 3, |story| {
        let index = propose(story, A);
        assert_eq!(change(story, Change::Promote(D)), Ok(()));
        propose(story, A);
        crash(story, &[A, B, C, D]);
        story.flip_entry(B, index);
        story.boot(B.0);
        assert!(!status(story, B).is_whole);
        voters(story, B) == [A, B, C, D]
    });
}

#[test]
fn a_leader_with_an_old_catalog_does_not_undo_a_change() {
    detects("OutdatedTargetObeyed", 3, |story| {
        let misses_catalog =
            |to, parcel: &Parcel| to == B && !matches!(parcel, Parcel::Raft { shard: SHARD, .. });
        story.cluster.drop_parcels(misses_catalog);
        assert_eq!(change(story, Change::Promote(D)), Ok(()));
        crash(story, &[A]);
        story.cluster.drop_parcels(move |to, parcel| match parcel {
            Parcel::Raft { shard: SHARD, message } => is_campaign(message) && message.from != B,
            _ => misses_catalog(to, parcel),
        });
        story.pass(3 * SECOND);
        status(story, B).role == Role::Leader && voters(story, B).contains(&D)
    });
}

#[test]
fn a_learner_that_missed_its_promotion_votes() {
    detects("LearnerRefusesVotes", 1, |story| {
        drop_messages(story, is_configuration);
        assert!(change(story, Change::Promote(B)).is_err(), "B lacks the change");
        crash(story, &[A]);
        story.boot(A.0);
        serves(story, A)
    });
}

#[test]
fn a_damaged_voter_that_knows_two_may_have_missed_a_third() {
    detects("TwoVoterShortcutKept", 2, |story| {
        drop_messages(story, |it| (is_configuration(it) && it.to == B) || (is_append(it) && it.to == C));
        assert_eq!(change(story, Change::Promote(C)), Ok(()));
        let index = propose(story, A);
        crash(story, &[A, B]);
        story.flip_entry(B, index);
        story.boot(B.0);
        status(story, C).role != Role::Leader
    });
}

#[test]
fn a_new_replica_serves_the_last_copy_of_an_entry() {
    detects("CopyingChecksIds", 3, |story| {
        crash(story, &[B, D]);
        let (index, _) = (propose(story, A), propose(story, A));
        crash(story, &[A, C]);
        story.flip_entry(A, index);
        story.damage(C, zero_last_batch_and_seal);
        [C, A, B].iter().for_each(|node| story.boot(node.0));
        serves(story, A) && story.value(A).is_some_and(|value| value == "xxx")
    });
}

#[test]
fn the_copy_of_a_new_replica_replaces_no_entry() {
    detects("LearnerCopyReplaces", 3, |story| {
        drop_messages(story, |it| is_append(it) || (is_campaign(it) && it.from != C));
        let index = propose(story, A);
        crash(story, &[A, D]);
        story.wait(|story| status(story, C).role == Role::Leader);
        assert!([propose(story, C), propose(story, C)][0] > index);
        crash(story, &[B, C]);
        story.damage(C, zero_last_batch_and_seal);
        [C, A].iter().for_each(|node| story.boot(node.0));
        status(story, A).last_index == index
    });
}
