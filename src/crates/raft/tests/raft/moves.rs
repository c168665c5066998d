//! The steps of a group whose replicas move to other nodes.

use distribkv_base::ids::NodeId;
use distribkv_raft::{Raft, Target};

use crate::harness::Cluster;
use crate::witness::{LEADER, led, run};

fn set_voters(cluster: &mut Cluster, voters: &[u32], set: fn(&mut Raft, Target)) {
    let voters = voters.iter().copied().map(NodeId).collect();
    let target = Target { revision: 1, voters, learners: Vec::new() };
    for id in cluster.ids() {
        cluster.act(id, |raft| set(raft, target.clone()));
    }
}

/// The numbers of voters of a group that grows from three to five: without node 5, and then with it.
fn growth(set: fn(&mut Raft, Target)) -> [usize; 2] {
    let mut cluster = led(3);
    cluster.join(NodeId(4));
    cluster.join(NodeId(5));
    cluster.isolate(NodeId(5));
    set_voters(&mut cluster, &[1, 2, 3, 4, 5], set);
    run(&mut cluster, 50);
    let without = cluster.raft(1).configuration().voters().count();
    cluster.cut.clear();
    run(&mut cluster, 50);
    [without, cluster.raft(1).configuration().voters().count()]
}

#[test]
fn a_paired_target_keeps_three_voters_until_both_learners_have_caught_up() {
    assert_eq!(growth(Raft::set_paired_target), [3, 5]);
    assert_eq!(growth(Raft::set_target), [4, 5]);
}

#[test]
fn a_leaving_leader_hands_over_only_after_its_last_commit() {
    let mut cluster = led(5);
    for id in 3..=5 {
        cluster.isolate(NodeId(id));
    }
    set_voters(&mut cluster, &[2, 3, 4, 5], Raft::set_target);
    cluster.propose(1, "stored by two of five");
    cluster.act(LEADER, |raft| raft.transfer(Some(NodeId(2))).expect("node 1 leads"));
    cluster.stabilize();
    assert_eq!(cluster.raft(2).leader(), Some(LEADER));
    cluster.cut.clear();
    run(&mut cluster, 6);
    assert_eq!(cluster.raft(2).leader(), Some(NodeId(2)));
}

fn set_move(raft: &mut Raft, target: Target) {
    raft.keep_three_voters();
    raft.set_target(target);
}

/// Moves the replica of node 3, which is cut off, to node 4. Stops after a number of messages and ticks.
fn move_from_absent_source(steps: usize) -> Cluster {
    let mut cluster = led(3);
    cluster.join(NodeId(4));
    cluster.isolate(NodeId(3));
    run(&mut cluster, 50);
    set_voters(&mut cluster, &[1, 2, 4], set_move);
    for _ in 0..steps {
        if cluster.wire.is_empty() {
            cluster.tick(LEADER);
        } else {
            cluster.deliver(0);
        }
    }
    cluster
}

#[test]
fn a_move_from_an_absent_source_survives_one_lost_disk_in_every_step() {
    const STEPS: usize = 100;
    let has_moved = |cluster: &Cluster| (1..=4).any(|id| cluster.raft(id).settled_revision() == Some(1));
    assert!(has_moved(&move_from_absent_source(STEPS)));
    for steps in 0..STEPS {
        for lost in 1..=4 {
            let mut cluster = move_from_absent_source(steps);
            cluster.wire.clear();
            cluster.cut.clear();
            cluster.wipe(NodeId(lost), 7);
            cluster.start(NodeId(lost));
            set_voters(&mut cluster, &[1, 2, 4], set_move);
            for id in cluster.ids().repeat(200) {
                cluster.tick(id);
                cluster.stabilize();
            }
            assert!(has_moved(&cluster), "node {lost} was wiped after {steps} steps");
            assert!(cluster.checks.violations.is_empty());
        }
    }
}
