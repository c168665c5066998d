//! Searches with four replicas whose members change.
//!
//! Each begins with node 1 as the leader of a settled group, and has a plan of campaigns, changes and faults.
//! Requests and writes take any time between them. To keep the searches small, a reply arrives at once, and
//! only some disks are slow. The random runs have neither limit.

use distribkv_base::ids::NodeId;
use distribkv_raft::{Config, Target};

use super::Action::{Campaign, Crash, Propose, Wipe};
use super::{Action, Bounds, bounds, check};

const ALL: &[u32] = &[1, 2, 3, 4];

/// The nodes that do not vote are learners, so that each change of a search is one of voters.
fn target(revision: u64, voters: &[u32]) -> Target {
    let (voters, learners) = (1..=4).map(NodeId).partition(|node| voters.contains(&node.0));
    Target { revision, voters, learners }
}

fn change(leader: u32, revision: u64, voters: &[u32]) -> Action {
    Action::Change(NodeId(leader), target(revision, voters))
}

fn group(founders: &[u32], fast_disks: &'static [u32], plan: Vec<Action>) -> Bounds {
    let config = Config::new(NodeId(1), founders.iter().copied().map(NodeId).collect());
    Bounds { config, nodes: 4, first_target: Some(target(1, founders)), fast_disks, plan, ..bounds(0, 0) }
}

/// Two leaders remove different voters, and the first one returns. This breaks the rule of the Raft
/// dissertation.
fn rival_removals() -> Bounds {
    let plan =
        vec![change(1, 2, &[1, 2, 3]), Campaign(NodeId(2)), change(2, 3, &[2, 3, 4]), Campaign(NodeId(1))];
    group(ALL, ALL, plan)
}

/// Node 4 replaces node 2 after a proposal, and then node 3 campaigns.
fn move_after_a_proposal() -> Bounds {
    let plan =
        vec![Propose(NodeId(1)), change(1, 2, &[1, 3, 4]), change(1, 2, &[1, 3, 4]), Campaign(NodeId(3))];
    group(&[1, 2, 3], ALL, plan)
}

/// Node 3 campaigns while node 4 replaces it, and the other followers write slowly.
fn move_during_an_election() -> Bounds {
    let plan = vec![change(1, 2, &[1, 2, 4]), Campaign(NodeId(3)), change(1, 2, &[1, 2, 4])];
    group(&[1, 2, 3], &[1, 3], plan)
}

/// The leader crashes at any point of a promotion, with a slow disk.
fn crash_during_a_promotion() -> Bounds {
    group(&[1, 2, 3], &[2, 3, 4], vec![change(1, 2, ALL), Crash(NodeId(1)), Campaign(NodeId(2))])
}

/// A voter is wiped after a proposal, and another one campaigns.
fn wipe_during_a_removal() -> Bounds {
    group(ALL, &[1, 2, 4], vec![change(1, 2, &[1, 2, 3]), Wipe(NodeId(3)), Campaign(NodeId(2))])
}

const SEEN: [&str; 2] = ["a second leader commits", "the plan is completed"];

#[test]
fn every_order_of_a_move_after_a_proposal_is_safe() {
    assert_eq!(check(move_after_a_proposal()), SEEN);
}

#[test]
fn every_order_of_a_move_and_an_election_is_safe() {
    assert_eq!(check(move_during_an_election()), SEEN);
}

#[test]
fn every_order_of_a_promotion_and_a_crash_is_safe() {
    assert_eq!(check(crash_during_a_promotion()), SEEN);
}

#[test]
#[ignore = "minutes on two cores, some gigabytes"]
fn every_order_of_rival_removals_is_safe() {
    assert_eq!(check(rival_removals()), SEEN);
}

#[test]
#[ignore = "minutes on two cores, some gigabytes"]
fn every_order_of_a_removal_and_a_wipe_is_safe() {
    assert_eq!(check(wipe_during_a_removal()), SEEN);
}

#[cfg(debug_assertions)]
#[test]
fn a_change_before_a_quorum_has_the_commit_index_is_detected() {
    use distribkv_base::planted::{Planted, PlantedBug};
    let mut bounds = move_after_a_proposal();
    bounds.config.planted = Planted::bug(PlantedBug::ChangeBeforeCommitQuorum);
    assert!(check(bounds).contains(&"no rule is broken"));
}
