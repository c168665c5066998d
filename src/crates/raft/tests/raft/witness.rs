//! Reads that a follower confirms with its term, without a round of heartbeats.

use distribkv_base::ids::{Index, NodeId, Term};
use distribkv_raft::{Role, Target};

use crate::harness::{Cluster, config};

pub const LEADER: NodeId = NodeId(1);

/// A cluster whose leader has committed its no-op.
pub fn led(voters: u32) -> Cluster {
    let mut cluster = Cluster::new(config(voters));
    cluster.act(LEADER, |raft| raft.campaign());
    cluster.stabilize();
    assert_eq!(cluster.raft(1).commit(), Index(1));
    cluster
}

pub fn run(cluster: &mut Cluster, ticks: u32) {
    for _ in 0..ticks {
        cluster.tick(LEADER);
        cluster.stabilize();
    }
}

/// The answer of node 1 to a witness in its current term.
fn index_for(cluster: &Cluster, witness: u32) -> Option<Index> {
    cluster.raft(1).witnessed_index(NodeId(witness), cluster.raft(witness).term())
}

#[test]
fn a_follower_and_the_leader_are_a_quorum_of_at_most_three() {
    for voters in 2..=5 {
        let mut cluster = led(voters);
        cluster.propose(1, "uncommitted");
        assert!(cluster.raft(2).can_witness() && !cluster.raft(1).can_witness());
        assert_eq!(index_for(&cluster, 2), (voters <= 3).then_some(Index(1)), "{voters} voters");
    }
}

#[test]
fn only_a_peer_in_the_term_of_the_leader_counts() {
    let cluster = led(3);
    for (asked, witness, term) in [(1, 2, 0), (1, 2, 2), (1, 1, 1), (1, 9, 1), (3, 2, 1)] {
        let index = cluster.raft(asked).witnessed_index(NodeId(witness), Term(term));
        assert_eq!(index, None, "node {witness} asks node {asked} in term {term}");
    }
}

#[test]
fn no_witness_counts_before_the_first_commit() {
    let mut cluster = Cluster::new(config(3));
    cluster.act(LEADER, |raft| raft.campaign());
    while cluster.raft(1).role() != Role::Leader {
        cluster.deliver(0);
    }
    // Node 2 answers a heartbeat, before it gets the entry.
    cluster.wire.clear();
    cluster.isolate(NodeId(3));
    cluster.tick(LEADER);
    cluster.tick(LEADER);
    while cluster.raft(1).commit() == Index(0) {
        assert_eq!(index_for(&cluster, 2), None);
        if cluster.wire.is_empty() {
            cluster.tick(LEADER)
        } else {
            cluster.deliver(0)
        }
        assert_eq!(cluster.raft(1).role(), Role::Leader);
    }
    assert_eq!(index_for(&cluster, 2), Some(Index(1)));
}

#[test]
fn neither_a_learner_nor_a_voter_during_a_change_counts() {
    let mut cluster = led(3);
    let target = Target { revision: 1, voters: cluster.ids(), learners: vec![NodeId(4)] };
    cluster.join(NodeId(4));
    for id in cluster.ids() {
        cluster.act(id, |raft| raft.set_target(target.clone()));
    }
    assert_eq!(index_for(&cluster, 2), None);
    run(&mut cluster, 12);
    assert!(!cluster.raft(4).can_witness());
    assert_eq!((index_for(&cluster, 2), index_for(&cluster, 4)), (Some(cluster.raft(1).commit()), None));
}

#[test]
fn a_learner_gets_the_regular_heartbeats_and_none_for_reads() {
    let mut cluster = led(3);
    let target = Target { revision: 1, voters: cluster.ids(), learners: vec![NodeId(4)] };
    cluster.join(NodeId(4));
    for id in cluster.ids() {
        cluster.act(id, |raft| raft.set_target(target.clone()));
    }
    run(&mut cluster, 12);
    for token in 0..100 {
        cluster.read(1, token);
        assert_eq!(Vec::from_iter(cluster.wire.iter().map(|message| message.to.0)), [2, 3]);
        cluster.tick(NodeId(4));
        run(&mut cluster, 1);
        assert_eq!(cluster.raft(4).leader(), Some(LEADER));
    }
}

#[test]
fn a_recovering_replica_is_no_witness() {
    let mut cluster = led(3);
    cluster.wipe(NodeId(2), 1);
    cluster.damage(NodeId(3), 0, 1);
    for id in [2, 3] {
        cluster.start(NodeId(id));
        assert!(!cluster.raft(id).can_witness(), "node {id}");
    }
}

#[test]
fn a_deposed_leader_finds_no_witness() {
    let mut cluster = led(3);
    cluster.isolate(LEADER);
    // After a restart they have no leader, so they vote.
    for id in [2, 3].map(NodeId) {
        cluster.crash(id, 0);
        cluster.start(id);
    }
    cluster.act(NodeId(2), |raft| raft.campaign());
    cluster.stabilize();
    assert!(cluster.raft(1).leads_in(Term(1)) && cluster.raft(2).leads_in(Term(2)));
    assert_eq!((index_for(&cluster, 2), index_for(&cluster, 3)), (None, None));
    assert_eq!(cluster.raft(2).witnessed_index(NodeId(3), Term(2)), Some(Index(2)));
}
