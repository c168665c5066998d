//! Calls to any group of a scenario, with the time that they take.

use std::time::Duration;

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_env::signal::AnswerReceiver;
use distribkv_shard::ReplicaStatus;
use distribkv_shard::route::call::{Answered, Body, Failure, Request};
use distribkv_shard::route::etcd;
use distribkv_state::mvcc::{Command, LeaseId, Put};
use sim::cluster::EdgeCore;
use sim::scenario::{LONG, Outcome, Scenario};

/// The group of the etcd keyspace in a cluster with one shard.
pub const ORDERED: ShardId = ShardId(1);

/// A call that has been started.
pub type Started = AnswerReceiver<Result<Answered, Failure>>;

/// Starts three nodes with three cores each, and lets their leaders settle.
pub fn settled(planted: Option<&str>) -> Scenario {
    let story = Scenario::prepared_with(3, planted, |config| config.cores = 3);
    story.cluster.nodes().into_iter().for_each(|node| story.cluster.boot(node));
    story.pass(Duration::from_secs(3));
    story
}

/// The leader of a group, as a node knows it.
pub fn leader_at(story: &Scenario, node: NodeId, group: ShardId) -> Option<NodeId> {
    story.cluster.directory(node).get(group.0 as usize)?.1.leader
}

/// The leader of a group and its two followers.
pub fn roles(story: &Scenario, group: ShardId) -> [NodeId; 3] {
    let leader = leader_at(story, NodeId(1), group).expect("the group has a leader");
    let [one, other] = story.others(leader);
    [leader, one, other]
}

/// The status of a node's replica of a group.
pub fn replica_of(story: &Scenario, node: NodeId, group: ShardId) -> Option<ReplicaStatus> {
    let cores = story.cluster.reports().into_iter().filter(|(of, _)| *of == node);
    cores.flat_map(|(_, core)| core.replicas).find(|replica| replica.shard == group)
}

/// Starts a call with a long timeout, on another core than that of the replicas.
pub fn start(story: &Scenario, node: NodeId, group: ShardId, request: Request) -> Started {
    story.cluster.call(EdgeCore { node, core: 2 }, group, request, LONG)
}

/// The result of a call; `None` if it takes longer.
pub fn within(story: &Scenario, at_most: Duration, call: Started) -> Outcome {
    let client = NodeId(2000);
    let ended = story.world.run(story.world.start(client), at_most, call);
    story.world.crash(client);
    ended.ok().flatten()
}

/// Makes a call that must succeed.
#[track_caller]
pub fn succeed(story: &Scenario, node: NodeId, group: ShardId, request: Request) -> Body {
    within(story, LONG, start(story, node, group, request)).expect("the call ends").expect("it succeeds").body
}

pub fn change(command: Command) -> Request {
    Request::Ordered(Box::new(etcd::Request::Change(command)))
}

pub fn ask(question: etcd::Question) -> Request {
    Request::Ordered(Box::new(etcd::Request::Leader(question)))
}

/// A Put to the etcd keyspace.
pub fn put(key: &str, value_bytes: usize) -> Request {
    let (key, value) = (key.to_owned().into(), Some(vec![b'v'; value_bytes].into()));
    change(Command::Put(Put { key, value, lease: Some(LeaseId::NONE), wants_previous: false }))
}
