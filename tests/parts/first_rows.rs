//! The rows with which a restore founds a cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use distribkv_base::ids::{ClusterId, NodeId, ShardId};
use distribkv_cluster::config::Cluster;
use distribkv_cluster::members::placement::{
    Announcement, Announcements, FirstRows, PlacementChange, Replicas, Site,
};
use distribkv_cluster::members::{Catalog, Keyspaces};

/// `letters` has the zone of each node. A space is no zone.
fn restored(letters: &str, replicas: Replicas, shards: u32) -> (FirstRows, Catalog) {
    let zones: Vec<_> = letters.trim().chars().map(String::from).collect();
    let peers = (1..=letters.len()).map(|id| format!("host:{id}")).collect();
    let cluster = Cluster { peers, shards, ..Cluster::default() };
    let rows = FirstRows::new(&cluster, replicas, &zones);
    let catalog = Catalog::restored(
        ClusterId(1),
        &cluster,
        &Keyspaces::default(),
        &BTreeMap::new(),
        Some(rows.placement()),
    );
    (rows, Catalog::decode(&catalog.encode()).expect("it is valid"))
}

fn assert_settled(letters: &str, replicas: Replicas, shards: u32) {
    let (rows, first) = restored(letters, replicas, shards);
    let case = format!("{letters:?}, {replicas} replicas of {shards} shards");
    for group in (0..shards + 3).map(ShardId) {
        let (mut target, stored) = (first.target_of(group), rows.configuration(group));
        let nodes =
            |votes| Vec::from_iter(stored.members.iter().filter(|it| it.is_voter == votes).map(|it| it.node));
        target.voters.sort();
        assert_eq!(Some(target.voters.len()), replicas.count(), "{case}");
        assert_eq!(
            (stored.revision, nodes(true), nodes(false)),
            (target.revision, target.voters, target.learners),
            "{case}"
        );
    }
    let announce = |node: NodeId| {
        let zone = letters[node.0 as usize - 1..][..1].trim().into();
        let site = Site { zone, lanes: node.0 % 5 + 1, is_spread: true };
        (node, Arc::new(Announcement::new(site, first.revision, 1 << 30, Vec::new())))
    };
    let announced: Announcements = first.full_members().map(announce).collect();
    let running =
        first.changed_placement(PlacementChange::to(replicas), &announced).expect("it records the lanes");
    let plan = running.plan(&announced).expect("it has rows");
    assert_eq!(plan.moves, [], "{case}");
    assert!(plan.outcome.shards().eq(rows.placement().shards()), "{case}: other leaders");
}

#[test]
fn no_move_and_no_change_of_voters_follows_a_restore() {
    for letters in
        ["abcabcabcabcabca", "aaaaaaabbbbcccde", "abababababababab", "abcdefgaabbaaaaa", &" ".repeat(16)]
    {
        for nodes in 3..=16 {
            for shards in [1, 7, 8, 48] {
                assert_settled(&letters[..nodes], Replicas::Three, shards);
                assert_settled(&letters[..nodes.max(5)], Replicas::Five, shards);
            }
        }
    }
    assert_settled("abcabcabcabcabca", Replicas::Five, 1024);
}

#[test]
fn a_node_gets_consecutive_shards() {
    let (rows, _) = restored("abcabcabc", Replicas::Three, 24);
    for at in 0..9 {
        let held = (0..24).filter(|shard| rows.holds(ShardId(*shard), NodeId(at + 1)));
        assert!(held.eq(at / 3 * 8..at / 3 * 8 + 8), "node {}", at + 1);
    }
}
