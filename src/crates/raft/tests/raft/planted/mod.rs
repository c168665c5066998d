//! Verifies that the checks of the consensus core detect every deliberate fault, and report nothing without
//! it.
//!
//! Random runs detect some faults within a few seeds. The other faults have a scenario of their own, which
//! runs with and without the fault.

mod members;

use distribkv_base::ids::{Index, NodeId, Term};
use distribkv_base::planted::{Planted, PlantedBug};
use distribkv_raft::{Body, Entry, HardState, Raft, ReadMode, Role};

use crate::harness::chaos::{config_of, run};
use crate::harness::{self, Cluster, Disk, config};

/// The maximum number of random runs per fault.
const SEEDS_MAX: u64 = 400;
/// The number of steps in a random run.
const STEPS: usize = 2500;

fn is_detected_by_random_runs(bug: PlantedBug) {
    assert!(
        (0..SEEDS_MAX).any(|seed| is_detected_at(seed, bug)),
        "{bug:?} was not detected in {SEEDS_MAX} runs"
    );
}

fn is_detected_at(seed: u64, bug: PlantedBug) -> bool {
    let mut config = config_of(seed);
    config.planted = Planted::bug(bug);
    let found = run(seed, config, STEPS).err();
    if let Some(found) = &found {
        println!("{bug:?}: {}", found.lines().next().unwrap_or_default());
    }
    found.is_some()
}

/// Checks that a random run with this seed detects a fault, and reports nothing without it. If the steps of
/// [`harness::chaos`] change, another seed may be needed.
fn is_detected_by_seed(seed: u64, bug: PlantedBug) {
    assert!(is_detected_at(seed, bug), "{bug:?} is no longer detected by seed {seed}");
    assert_eq!(run(seed, config_of(seed), STEPS).err(), None, "seed {seed}, without a fault");
}

/// Runs a scenario with and without a fault. It returns a message if it has detected a violation itself.
fn is_detected_by(
    scenario: fn(&mut Cluster) -> Option<String>,
    bug: PlantedBug,
    nodes: u32,
    read_mode: ReadMode,
) {
    for planted in [Planted::NONE, Planted::bug(bug)] {
        let mut config = config(nodes);
        config.read_mode = read_mode;
        config.planted = planted;
        // One entry per append, so that entries can be delivered separately.
        config.append_bytes_max = 1;
        let mut cluster = Cluster::new(config);
        let said = scenario(&mut cluster);
        let broken = cluster.checks.violations.first().cloned().or(said);
        assert_eq!(
            broken.is_some(),
            planted.is(bug),
            "{planted:?}: {broken:?}\n{}",
            cluster.events.join("\n")
        );
    }
}

/// Delivers all messages of these kinds, including those that are sent meanwhile.
fn deliver_kinds(cluster: &mut Cluster, kinds: &[&str]) {
    let is_chosen =
        |message: &distribkv_raft::Message| kinds.contains(&harness::describe::kind(&message.body));
    while let Some(position) = cluster.wire.iter().position(is_chosen) {
        cluster.deliver(position);
    }
}

const ELECTION: [&str; 5] = ["PreVote", "PreVoteReply", "Vote", "VoteReply", "Outdated"];

fn tick(cluster: &mut Cluster, ids: &[u32], count: u32) {
    for _ in 0..count {
        ids.iter().for_each(|&id| cluster.tick(NodeId(id)));
    }
}

/// Lets a node campaign, and delivers only the messages of the election.
fn campaign(cluster: &mut Cluster, id: u32) {
    cluster.act(NodeId(id), Raft::campaign);
    deliver_kinds(cluster, &ELECTION);
}

/// Makes node 1 the leader of term 1, and delivers its commit index to all nodes.
fn lead(cluster: &mut Cluster) {
    cluster.act(NodeId(1), Raft::campaign);
    cluster.stabilize();
    tick(cluster, &[1], 2);
    cluster.stabilize();
    assert!(cluster.raft(1).leads_in(Term(1)), "the first campaign succeeds");
}

/// A disk with one entry for each given term.
fn disk(term: u64, terms: &[u64]) -> Disk {
    let entry =
        |(index, &term): (u64, &u64)| Entry { index: Index(index), term: Term(term), data: "x".into() };
    let hard_state = HardState { term: Term(term), vote: None, commit: Index(0) };
    Disk { hard_state, entries: (1..).zip(terms).map(entry).collect(), ..Disk::default() }
}

#[test]
fn detects_promises_before_they_are_durable() {
    is_detected_by_random_runs(PlantedBug::VoteNotDurable);
    is_detected_by_random_runs(PlantedBug::AcknowledgeBeforeWrite);
    is_detected_by_random_runs(PlantedBug::OwnCopyCountedEarly);
}

#[test]
fn detects_commits_beyond_the_matching_log() {
    is_detected_by_random_runs(PlantedBug::CommitBeyondMatch);
}

#[test]
fn detects_reads_before_the_first_commit() {
    is_detected_by_random_runs(PlantedBug::ReadBeforeFirstCommit);
}

/// Elects node 2 and commits an entry while node 1 is isolated. Then requests a read from node 1.
fn elect_node_2_and_read_from_node_1(cluster: &mut Cluster) {
    cluster.act(NodeId(2), Raft::campaign);
    cluster.stabilize();
    cluster.propose(2, "a");
    cluster.stabilize();
    assert!(cluster.checks.committed_index() > Index(2), "node 2 has committed entries");
    cluster.read(1, 1);
}

/// A leader without knowledge of its successor gets a read request.
fn replaced(cluster: &mut Cluster) -> Option<String> {
    lead(cluster);
    cluster.isolate(NodeId(1));
    tick(cluster, &[2, 3], 10);
    cluster.stabilize();
    elect_node_2_and_read_from_node_1(cluster);
    None
}

#[test]
fn detects_a_reused_read_round_id() {
    is_detected_by(replaced, PlantedBug::ReadIdReused, 3, ReadMode::ReadIndex);
}

#[test]
fn detects_a_transfer_to_an_outdated_follower() {
    is_detected_by_random_runs(PlantedBug::TransferWithoutCatchUp);
}

/// Figure 8 of the Raft paper: an entry of term 2 reaches a quorum in term 4, and node 5 can still win term
/// 5.
fn figure_8(cluster: &mut Cluster) -> Option<String> {
    for (id, disk) in
        (1..).zip([disk(3, &[1, 2]), disk(2, &[1, 2]), disk(1, &[1]), disk(1, &[1]), disk(3, &[1, 3])])
    {
        cluster.start_with(NodeId(id), disk);
    }
    cluster.isolate(NodeId(4));
    cluster.isolate(NodeId(5));
    campaign(cluster, 1);
    assert!(cluster.raft(1).leads_in(Term(4)), "nodes 2 and 3 vote for node 1");
    while !cluster.wire.is_empty() && cluster.raft(3).last_index() < Index(2) {
        cluster.deliver(0);
    }
    deliver_kinds(cluster, &["AppendReply"]);
    cluster.wire.clear();
    cluster.crash(NodeId(1), 0);
    cluster.cut.clear();
    tick(cluster, &[3, 4], 10);
    cluster.wire.clear();
    campaign(cluster, 5);
    tick(cluster, &[5], 20);
    deliver_kinds(cluster, &ELECTION);
    assert_eq!(cluster.raft(5).role(), Role::Leader, "nodes 3 and 4 vote for node 5");
    None
}

#[test]
fn detects_commits_of_older_terms_by_counting() {
    is_detected_by(figure_8, PlantedBug::CommitOlderTermByCounting, 5, ReadMode::ReadIndex);
}

/// Node 3 writes an entry, overwrites it and writes it again. The completion of the first write must not
/// acknowledge the third.
fn written_twice(cluster: &mut Cluster) -> Option<String> {
    lead(cluster);
    cluster.node_mut(NodeId(3)).is_manual = true;
    cluster.propose(1, "a");
    cluster.wire.retain(|message| message.to == NodeId(3));
    deliver_kinds(cluster, &["Append"]);
    cluster.crash(NodeId(1), 1);
    tick(cluster, &[2, 4, 5], 10);
    cluster.wire.clear();
    campaign(cluster, 2);
    cluster.wire.retain(|message| message.to == NodeId(3));
    while cluster.raft(3).term_at(Index(2)) != Some(Term(2)) {
        cluster.deliver(0);
    }
    cluster.wire.clear();
    cluster.isolate(NodeId(2));
    cluster.start(NodeId(1));
    tick(cluster, &[4, 5], 10);
    cluster.wire.clear();
    campaign(cluster, 1);
    tick(cluster, &[1], 20);
    deliver_kinds(cluster, &ELECTION);
    assert_eq!(cluster.raft(1).role(), Role::Leader, "nodes 4 and 5 vote for node 1");
    while cluster.raft(3).term_at(Index(2)) != Some(Term(1)) {
        cluster.deliver(0);
    }
    while cluster.complete_write(NodeId(3)) {}
    None
}

#[test]
fn detects_a_stale_write_completion() {
    is_detected_by(written_twice, PlantedBug::StaleCompletionTaken, 5, ReadMode::ReadIndex);
}

/// Node 3 lacks a committed entry and requests pre-votes.
fn behind_asks_for_pre_votes(cluster: &mut Cluster) -> Option<String> {
    lead(cluster);
    cluster.isolate(NodeId(3));
    cluster.propose(1, "a");
    cluster.stabilize();
    cluster.cut.clear();
    cluster.crash(NodeId(1), 0);
    tick(cluster, &[2], 10);
    cluster.wire.clear();
    cluster.act(NodeId(3), Raft::campaign);
    cluster.stabilize();
    (cluster.raft(3).term() > Term(1))
        .then(|| "a candidate with an outdated log disturbs the leader".to_owned())
}

#[test]
fn detects_pre_votes_for_outdated_logs() {
    is_detected_by(behind_asks_for_pre_votes, PlantedBug::PreVoteIgnoresLog, 3, ReadMode::ReadIndex);
}

/// Node 3 gets its pre-votes just before an entry that it lacks is committed.
fn behind_asks_for_votes(cluster: &mut Cluster) -> Option<String> {
    lead(cluster);
    cluster.isolate(NodeId(1));
    tick(cluster, &[2], 9);
    tick(cluster, &[2], 1);
    cluster.wire.clear();
    cluster.act(NodeId(3), Raft::campaign);
    deliver_kinds(cluster, &["PreVote"]);
    cluster.cut.clear();
    cluster.isolate(NodeId(3));
    cluster.propose(1, "a");
    cluster.wire.retain(|message| message.to != NodeId(3) || message.from == NodeId(2));
    deliver_kinds(cluster, &["Append", "AppendReply"]);
    cluster.cut.clear();
    cluster.isolate(NodeId(1));
    tick(cluster, &[2], 10);
    cluster.wire.retain(|message| message.to == NodeId(3));
    deliver_kinds(cluster, &ELECTION);
    None
}

#[test]
fn detects_votes_for_outdated_logs() {
    is_detected_by(behind_asks_for_votes, PlantedBug::VoteIgnoresLog, 3, ReadMode::ReadIndex);
}

/// Node 3 was isolated for a while and returns to a cluster with a leader.
fn comes_back(cluster: &mut Cluster) -> Option<String> {
    lead(cluster);
    cluster.isolate(NodeId(3));
    tick(cluster, &[3], 10);
    cluster.stabilize();
    cluster.cut.clear();
    tick(cluster, &[3], 10);
    cluster.stabilize();
    (!cluster.raft(1).leads_in(Term(1))).then(|| "a working leader is deposed".to_owned())
}

#[test]
fn detects_missing_leader_stickiness() {
    is_detected_by(comes_back, PlantedBug::StickinessForgotten, 3, ReadMode::ReadIndex);
}

/// Heartbeat replies arrive when the promise that they contain has almost expired.
fn late_answers(cluster: &mut Cluster) -> Option<String> {
    lead(cluster);
    tick(cluster, &[1], 2);
    deliver_kinds(cluster, &["Heartbeat"]);
    let late = std::mem::take(&mut cluster.wire);
    cluster.isolate(NodeId(1));
    tick(cluster, &[1, 2, 3], 7);
    cluster.cut.clear();
    for message in late {
        assert!(
            matches!(message.body, Body::HeartbeatReply { .. }),
            "only heartbeat replies are in flight: {message:?}"
        );
        cluster.arrive(message);
    }
    cluster.isolate(NodeId(1));
    tick(cluster, &[1, 2, 3], 3);
    cluster.stabilize();
    elect_node_2_and_read_from_node_1(cluster);
    None
}

#[test]
fn detects_a_lease_that_starts_at_the_receipt() {
    is_detected_by(late_answers, PlantedBug::LeaseFromReceipt, 3, ReadMode::Lease);
}

/// A leader without contact to its followers.
fn cut_off(cluster: &mut Cluster) -> Option<String> {
    lead(cluster);
    cluster.isolate(NodeId(1));
    tick(cluster, &[1], 10);
    (cluster.raft(1).role() == Role::Leader).then(|| "a leader without a quorum keeps leading".to_owned())
}

#[test]
fn detects_a_leader_without_a_quorum() {
    is_detected_by(cut_off, PlantedBug::QuorumNeverChecked, 3, ReadMode::ReadIndex);
}

#[test]
fn detects_table_acknowledged_before_durable() {
    is_detected_by_seed(0, PlantedBug::SnapshotAckBeforeDurable);
}

#[test]
fn detects_an_outdated_table_that_truncates_the_log() {
    is_detected_by_seed(11, PlantedBug::SnapshotOlderThanLogTruncates);
}

#[test]
fn detects_a_counted_vote_of_a_recovering_replica() {
    is_detected_by_seed(52, PlantedBug::RecoveringVoteCounted);
}

#[test]
fn detects_a_wiped_replica_that_takes_part_at_once() {
    is_detected_by_seed(1, PlantedBug::WipedVotesInForgottenTerm);
}

/// Node 3 votes for node 1, is wiped, and gets a vote request of node 2 in the same term. Its first vote
/// arrives late.
fn votes_twice(cluster: &mut Cluster) -> Option<String> {
    cluster.act(NodeId(1), Raft::campaign);
    cluster.act(NodeId(2), Raft::campaign);
    deliver_kinds(cluster, &["PreVote", "PreVoteReply"]);
    let to_other = |message: &distribkv_raft::Message| (message.from, message.to) == (NodeId(2), NodeId(3));
    let second = cluster.wire.iter().position(to_other).map(|at| cluster.wire.remove(at));
    deliver_kinds(cluster, &["Vote"]);
    let late = std::mem::take(&mut cluster.wire);
    cluster.wipe(NodeId(3), 77);
    cluster.start(NodeId(3));
    deliver_kinds(cluster, &["TermAsk", "TermTold"]);
    second.into_iter().chain(late).for_each(|message| cluster.arrive(message));
    cluster.stabilize();
    assert!(cluster.raft(1).leads_in(Term(1)), "the vote that was sent before the loss counts");
    None
}

#[test]
fn detects_a_second_vote_after_a_wipe() {
    is_detected_by(votes_twice, PlantedBug::WipedVotesInForgottenTerm, 3, ReadMode::ReadIndex);
}

/// Node 4 votes for node 5 in term 3, and is wiped. Node 1 leads term 2, and its entry is stored by nodes 1,
/// 2 and 4. Then the late vote of node 4 and the vote of node 3 make node 5 the leader.
fn forgotten_vote_elects(cluster: &mut Cluster) -> Option<String> {
    for (id, term) in [(1, 1), (2, 1), (3, 1), (4, 1), (5, 2)] {
        cluster.start_with(NodeId(id), disk(term, &[1]));
    }
    cluster.act(NodeId(5), Raft::campaign);
    deliver_kinds(cluster, &["PreVote", "PreVoteReply"]);
    let asked = std::mem::take(&mut cluster.wire);
    let asks = |id| {
        asked.iter().find(|message| message.to == NodeId(id)).cloned().expect("all nodes get a vote request")
    };
    cluster.arrive(asks(4));
    let late = std::mem::take(&mut cluster.wire);
    cluster.wipe(NodeId(4), 77);
    cluster.isolate(NodeId(5));
    cluster.start(NodeId(4));
    deliver_kinds(cluster, &["TermAsk", "TermTold"]);
    cluster.act(NodeId(1), Raft::campaign);
    deliver_kinds(cluster, &ELECTION);
    assert!(cluster.raft(1).leads_in(Term(2)), "nodes 2 and 3 vote for node 1");
    cluster.wire.retain(|message| message.to != NodeId(3));
    deliver_kinds(cluster, &["Append", "AppendReply"]);
    assert_eq!(cluster.raft(4).last_index(), Index(2), "node 4 stores the entry, but must not count for it");
    cluster.isolate(NodeId(1));
    cluster.isolate(NodeId(2));
    cluster.cut.retain(|way| ![way.0, way.1].contains(&NodeId(5)));
    tick(cluster, &[3], 10);
    cluster.wire.clear();
    cluster.arrive(asks(3));
    late.into_iter().for_each(|message| cluster.arrive(message));
    deliver_kinds(cluster, &["VoteReply"]);
    assert!(cluster.raft(5).leads_in(Term(3)), "nodes 3, 4 and 5 vote for node 5");
    None
}

#[test]
fn detects_a_counted_acknowledgement_of_a_recovering_replica() {
    is_detected_by(forgotten_vote_elects, PlantedBug::RecoveringAckCounted, 5, ReadMode::ReadIndex);
}
