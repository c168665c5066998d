//! A member acknowledges a client's write only when its own replica has it.

use std::time::Duration;

use distribkv_base::ids::NodeId;
use distribkv_base::planted::Planted;
use distribkv_edge::keyspace::{Keyspace, KeyspaceError};
use distribkv_env::Env as _;
use distribkv_env::signal::answer;
use distribkv_shard::route::call::FailureKind;
use distribkv_state::mvcc::{Command, LeaseId, Put};
use sim::disk::Stall;
use sim::scenario::{LONG, Scenario};

use crate::groups::{ORDERED, replica_of, roles, settled};

#[derive(Clone, Copy)]
enum Caller {
    Client,
    /// The node itself, which does not wait for its replica.
    Node,
}

/// Puts a key through a node. Returns whether its replica had the put when it was acknowledged.
fn put_through(story: &Scenario, node: NodeId, caller: Caller) -> Result<bool, KeyspaceError> {
    let (env, store) = story.cluster.store(node.into()).expect("the node runs");
    let keyspace = Keyspace::of_group(env.clone(), store, ORDERED, Planted::NONE);
    let (key, value) = ("k".into(), Some(vec![7; 100].into()));
    let put = Command::Put(Put { key, value, lease: Some(LeaseId::NONE), wants_previous: false });
    let (sender, receiver) = answer();
    story.world.spawn(story.world.process_of(node).expect("the node runs"), async move {
        let deadline = env.now() + Duration::from_secs(1);
        sender.send(match caller {
            Caller::Client => keyspace.change_within(put, None, deadline).await,
            Caller::Node => keyspace.change(put, deadline).await,
        });
    });
    let client = NodeId(2000);
    let ended = story.world.run(story.world.start(client), LONG, receiver);
    story.world.crash(client);
    let served = ended.ok().flatten().expect("the call has a deadline")?;
    Ok(replica_of(story, node, ORDERED).expect("the node runs").revision >= served.revision)
}

#[test]
fn a_follower_has_applied_each_write_that_it_acknowledges() {
    for (caller, are_all_applied) in [(Caller::Node, false), (Caller::Client, true)] {
        let story = settled(None);
        let [_, follower, _] = roles(&story, ORDERED);
        // A follower without readers learns of commits late.
        story.pass(Duration::from_secs(3));
        let puts = (0..100).map(|_| put_through(&story, follower, caller).expect("all nodes are up"));
        assert_eq!(puts.collect::<Vec<_>>().iter().all(|is_applied| *is_applied), are_all_applied);
    }
}

#[test]
fn a_follower_with_a_frozen_disk_stops_acknowledging_writes() {
    let story = settled(None);
    let [_, follower, _] = roles(&story, ORDERED);
    story.cluster.machine(follower).disk().stall(Stall::Writes);
    let mut puts = (0..5000).map(|_| put_through(&story, follower, Caller::Client));
    let first_other = puts.find(|outcome| *outcome != Ok(true));
    let Some(Err(KeyspaceError::Failed(failure))) = first_other else { panic!("{first_other:?}") };
    assert_eq!(failure.kind, FailureKind::OutcomeUnknown);
    story.cluster.machine(follower).disk().heal();
    assert_eq!(put_through(&story, follower, Caller::Client), Ok(true));
}
