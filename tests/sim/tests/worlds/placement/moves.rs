//! The controller moves shards when the members, their zones or the number of replicas change.

use distribkv_base::ids::NodeId;
use distribkv_cluster::members::placement::PlacementChange;
use sim::scenario::{SHARD, Scenario};

#[test]
fn a_shard_returns_to_a_founder() {
    let scenario = Scenario::placed(&["", "", "", ""], None, |_| {});
    let (first, second) = (scenario.holders(SHARD)[0], scenario.non_holder(SHARD));
    for (from, to, value) in [(first, second, "a"), (second, first, "b")] {
        assert!(matches!(scenario.append(to, value), Some(Ok(_))));
        scenario.move_shard(SHARD, from, to);
        assert!(scenario.replica_of(SHARD, from).is_none());
    }
    assert_eq!(scenario.value(first), Some("ab".into()));
}

#[test]
fn a_cluster_grows_to_six_members_and_loses_its_founders() {
    let scenario = Scenario::placed(&["a", "b", "c"], None, |config| config.shards = 4);
    assert!(matches!(scenario.append(NodeId(1), "a"), Some(Ok(_))));
    let added = ["a", "b", "c"].map(|zone| scenario.add_member(zone));
    scenario.place(PlacementChange::Resume);
    scenario.settle();
    // Two shards, and the two shared groups.
    assert_eq!(added.map(|node| scenario.cluster.replicas(node).len()), [4; 3]);
    for founder in 1..=3 {
        scenario.remove_member(NodeId(founder));
    }
    scenario.settle();
    assert_eq!(scenario.value(added[0]), Some("a".into()));
}
