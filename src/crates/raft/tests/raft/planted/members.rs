//! The deliberate faults in changes of members, and the changes that random runs do not reach.

use distribkv_base::ids::{Index, NodeId};
use distribkv_base::planted::PlantedBug;
use distribkv_raft::{Raft, ReadMode, Role, Target, Willingness};

use super::{campaign, deliver_kinds, is_detected_by_seed, lead, tick};
use crate::harness::chaos::MEMBER_SEEDS_FROM;
use crate::harness::{Cluster, config};

#[test]
fn random_runs_detect_faults_in_changes_of_members() {
    for (seed, bug) in [
        (2, PlantedBug::VoteIgnoresStamp),
        (68, PlantedBug::PendingStampIgnored),
        (0, PlantedBug::StampAcknowledgedEarly),
        (14, PlantedBug::ChangeBeforeStampQuorum),
        (31, PlantedBug::ReplicaIdUnchecked),
        (2, PlantedBug::ForgetfulKeepsId),
        (0, PlantedBug::LearnerCounted),
        (0, PlantedBug::VoterDroppedAtOnce),
        (0, PlantedBug::OutdatedTargetObeyed),
        (13, PlantedBug::TransferBeforeStamp),
    ] {
        is_detected_by_seed(MEMBER_SEEDS_FROM + seed, bug);
    }
}

fn is_detected_by(scenario: fn(&mut Cluster) -> Option<String>, bug: PlantedBug, founders: u32) {
    super::is_detected_by(scenario, bug, founders, ReadMode::ReadIndex);
}

/// Lets a node take one step towards these voters. All other nodes are learners.
fn change(cluster: &mut Cluster, id: u32, revision: u64, voters: &[u32]) {
    let (voters, learners) = cluster.ids().into_iter().partition(|node| voters.contains(&node.0));
    cluster.act(NodeId(id), |raft| raft.set_target(Target { revision, voters, learners }));
}

/// Lets time pass on some nodes, and delivers all messages.
fn run(cluster: &mut Cluster, ids: &[u32], ticks: u32) {
    for _ in 0..ticks {
        tick(cluster, ids, 1);
        cluster.stabilize();
    }
}

/// Makes node 1 the leader of the founders, with further nodes as learners.
fn begin(cluster: &mut Cluster, nodes: u32) {
    let founders: Vec<u32> = cluster.ids().iter().map(|id| id.0).collect();
    (founders.len() as u32 + 1..=nodes).for_each(|id| cluster.join(NodeId(id)));
    lead(cluster);
    (1..=nodes).for_each(|id| change(cluster, id, 1, &founders));
    run(cluster, &[1], 12);
    assert_eq!(cluster.raft(1).settled_revision(), Some(1));
}

/// Cuts all connections but those between these nodes.
fn connect_only(cluster: &mut Cluster, ids: &[u32]) {
    cluster.cut.clear();
    cluster.ids().into_iter().filter(|id| !ids.contains(&id.0)).for_each(|id| cluster.isolate(id));
}

/// Restarts nodes, so that they have no leader.
fn restart(cluster: &mut Cluster, ids: &[u32]) {
    cluster.wire.clear();
    for id in ids.iter().copied().map(NodeId) {
        cluster.crash(id, 0);
        cluster.start(id);
    }
}

fn voters(cluster: &Cluster, id: u32) -> Vec<u32> {
    cluster.raft(id).membership().configuration.voters().map(|voter| voter.node.0).collect()
}

fn unless(holds: bool, fault: &str) -> Option<String> {
    (!holds).then(|| fault.to_owned())
}

/// Node 1 demotes node 4, but only stores that itself. Node 2 is elected, and demotes node 1.
fn rival_removals(cluster: &mut Cluster) -> Option<String> {
    begin(cluster, 4);
    change(cluster, 1, 2, &[1, 2, 3]);
    restart(cluster, &[1, 2, 3, 4]);
    connect_only(cluster, &[2, 3, 4]);
    campaign(cluster, 2);
    cluster.stabilize();
    // Node 1 gets the new entry, and keeps its configuration unless node 2 has a newer one.
    cluster.cut.clear();
    tick(cluster, &[2], 2);
    deliver_kinds(cluster, &["Heartbeat", "HeartbeatReply"]);
    cluster.wire.retain(|message| message.from != NodeId(1));
    deliver_kinds(cluster, &["Append", "AppendReply"]);
    cluster.wire.clear();
    change(cluster, 2, 3, &[2, 3, 4]);
    assert_eq!(voters(cluster, 2), [2, 3, 4]);
    None
}

#[test]
fn detects_a_leader_that_keeps_an_older_stamp() {
    is_detected_by(rival_removals, PlantedBug::RestampOmitted, 4);
}

/// Nodes 1 and 2 commit an entry. Then node 4 replaces node 2, and neither it nor node 3 gets the entry.
fn moves_without_the_entry(cluster: &mut Cluster) -> Option<String> {
    begin(cluster, 4);
    connect_only(cluster, &[1, 2]);
    cluster.propose(1, "x");
    cluster.stabilize();
    cluster.cut.clear();
    for _ in 0..2 {
        change(cluster, 1, 2, &[1, 3, 4]);
        deliver_kinds(cluster, &["Configuration", "AppendReply"]);
    }
    assert!(voters(cluster, 1).contains(&4) && cluster.raft(3).last_index() < cluster.raft(1).commit());
    None
}

#[test]
fn detects_a_change_before_a_quorum_has_the_commit_index() {
    is_detected_by(moves_without_the_entry, PlantedBug::ChangeBeforeCommitQuorum, 3);
}

/// Node 3 is down when node 2 is to be removed.
fn removes_a_needed_voter(cluster: &mut Cluster) -> Option<String> {
    begin(cluster, 3);
    cluster.isolate(NodeId(3));
    run(cluster, &[1], 12);
    change(cluster, 1, 2, &[1, 3]);
    run(cluster, &[1], 30);
    unless(cluster.raft(1).role() == Role::Leader, "the removal has cost the quorum")
}

#[test]
fn detects_a_removal_that_costs_the_quorum() {
    is_detected_by(removes_a_needed_voter, PlantedBug::ChangeWithoutReadyQuorum, 3);
}

/// The only learner of a single voter has stopped before it is to be promoted.
fn promotes_a_stopped_learner(cluster: &mut Cluster) -> Option<String> {
    begin(cluster, 2);
    cluster.isolate(NodeId(2));
    run(cluster, &[1], 12);
    change(cluster, 1, 2, &[1, 2]);
    run(cluster, &[1], 30);
    unless(cluster.raft(1).role() == Role::Leader, "the promotion has cost the quorum")
}

#[test]
fn detects_the_promotion_of_a_dead_learner() {
    is_detected_by(promotes_a_stopped_learner, PlantedBug::DeadLearnerPromoted, 1);
}

/// Node 2 is promoted, and no configuration reaches it.
fn misses_its_promotion(cluster: &mut Cluster) -> Option<String> {
    begin(cluster, 2);
    change(cluster, 1, 2, &[1, 2]);
    restart(cluster, &[1, 2]);
    campaign(cluster, 1);
    unless(cluster.raft(1).role() == Role::Leader, "the new voter does not vote")
}

#[test]
fn detects_a_learner_that_refuses_its_vote() {
    is_detected_by(misses_its_promotion, PlantedBug::LearnerRefusesVotes, 1);
}

/// Node 1 promotes node 3 and commits an entry with node 2, which misses the promotion and is damaged. Node 3
/// lacks the entry.
fn damaged_voter_knows_two(cluster: &mut Cluster) -> Option<String> {
    begin(cluster, 3);
    change(cluster, 1, 2, &[1, 2, 3]);
    cluster.wire.retain(|message| message.to == NodeId(3));
    cluster.stabilize();
    connect_only(cluster, &[1, 2]);
    cluster.propose(1, "x");
    cluster.stabilize();
    cluster.damage(NodeId(2), 1, 77);
    restart(cluster, &[2, 3]);
    connect_only(cluster, &[2, 3]);
    assert_eq!((voters(cluster, 2), voters(cluster, 3)), (vec![1, 2], vec![1, 2, 3]));
    campaign(cluster, 3);
    None
}

#[test]
fn detects_the_shortcut_for_two_voters() {
    is_detected_by(damaged_voter_knows_two, PlantedBug::TwoVoterShortcutKept, 2);
}

/// Lets a node lose its votes, but none of its entries.
fn forget(cluster: &mut Cluster, id: u32) {
    let entries = cluster.node(NodeId(id)).disk.entries.clone();
    cluster.wipe(NodeId(id), 77);
    let disk = &mut cluster.node_mut(NodeId(id)).disk;
    (disk.entries, disk.membership) = (entries, Some(<_>::default()));
    cluster.start(NodeId(id));
    cluster.stabilize();
    assert_eq!(cluster.raft(id).membership().replica.0, 77);
}

/// Nodes 1 and 3 commit an entry. Node 1 loses it, and node 3 becomes a new replica that still has it.
fn last_copy_on_a_new_replica(cluster: &mut Cluster) -> Option<String> {
    begin(cluster, 3);
    connect_only(cluster, &[1, 3]);
    cluster.propose(1, "x");
    cluster.stabilize();
    cluster.damage(NodeId(1), 1, 5);
    restart(cluster, &[1, 2]);
    cluster.cut.clear();
    forget(cluster, 3);
    cluster.act(NodeId(2), Raft::ask_for_entries);
    cluster.stabilize();
    campaign(cluster, 2);
    unless(cluster.raft(2).role() == Role::Leader, "no leader is elected")
}

#[test]
fn detects_a_new_replica_that_serves_no_copies() {
    is_detected_by(last_copy_on_a_new_replica, PlantedBug::CopyingChecksIds, 3);
}

/// Node 3 has an entry of term 2 where node 1 has one of term 1, and becomes a new replica. It may have
/// forgotten a term that committed the older entry (figure 8 of the Raft paper).
fn stale_copy_on_a_new_replica(cluster: &mut Cluster) -> Option<String> {
    begin(cluster, 3);
    cluster.propose(1, "x");
    restart(cluster, &[1, 2, 3]);
    connect_only(cluster, &[2, 3]);
    campaign(cluster, 3);
    restart(cluster, &[3]);
    cluster.cut.clear();
    forget(cluster, 3);
    let kept = cluster.raft(1).term_at(Index(2));
    cluster.act(NodeId(1), Raft::ask_for_entries);
    cluster.stabilize();
    unless(
        cluster.raft(1).term_at(Index(2)) == kept,
        "a replica that may have forgotten a term replaces an entry",
    )
}

#[test]
fn detects_a_learner_whose_copy_replaces_entries() {
    is_detected_by(stale_copy_on_a_new_replica, PlantedBug::LearnerCopyReplaces, 3);
}

#[test]
fn the_leader_of_the_most_voters_is_replaced() {
    let (mut cluster, voters) = (Cluster::new(config(9)), Vec::from_iter(2..=10));
    begin(&mut cluster, 10);
    (1..=10).for_each(|id| change(&mut cluster, id, 2, &voters));
    run(&mut cluster, &Vec::from_iter(1..=10), 20);
    assert_eq!((cluster.raft(2).settled_revision(), cluster.checks.violations.len()), (Some(2), 0));
}

#[test]
fn a_wiped_replica_is_replaced_without_a_target_and_beside_a_draining_voter() {
    let mut cluster = Cluster::new(config(3));
    begin(&mut cluster, 3);
    restart(&mut cluster, &[1, 2]);
    forget(&mut cluster, 3);
    cluster.act(NodeId(2), |raft| raft.set_willing(Willingness::Draining));
    campaign(&mut cluster, 1);
    run(&mut cluster, &[1], 12);
    assert_eq!((voters(&cluster, 3), cluster.raft(3).commit()), (vec![1, 2], cluster.raft(1).commit()));
    change(&mut cluster, 1, 1, &[1, 2, 3]);
    assert_eq!(voters(&cluster, 1), [1, 2, 3]);
}
