//! Calls through nodes that lack a shard, get it, or give it away. No write has a request id.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_env::metrics::Metric;
use distribkv_shard::ShardLeader;
use distribkv_shard::route::call::{Body, Consistency, FailureKind, Request};
use distribkv_shard::route::parcel::Parcel;
use distribkv_state::kv::{Query, QueryAnswer};
use sim::cluster::EdgeCore;
use sim::disk::{Crash, Latency};
use sim::network::NetworkConfig;
use sim::scenario::{LONG, Outcome, SHARD, Scenario, append};

/// The election timeout.
const T: Duration = Duration::from_millis(200);

/// Four nodes whose key has the value "a". Also returns the leader, and the node without the shard.
fn begin(planted: Option<&str>) -> (Scenario, NodeId, NodeId) {
    let story = Scenario::placed(&[""; 4], planted, |config| {
        config.cores = 2;
        config.scrub_bytes_per_s = 0;
        config.network = NetworkConfig::reliable(1000, 1000);
    });
    let (leader, outsider) = (story.holders(SHARD)[0], story.non_holder(SHARD));
    transfer(&story, outsider, leader);
    assert_eq!(failure(story.append(outsider, "a")), None);
    (story, leader, outsider)
}

fn transfer(story: &Scenario, at: NodeId, to: NodeId) {
    assert_eq!(failure(story.call(at, Request::Transfer { to: Some(to) }, LONG)), None);
    story.wait(|story| story.leader() == Some(to));
}

fn get(consistency: Consistency) -> Request {
    Request::Query { query: Query::Get { key: "k".into() }, consistency }
}

fn failure(outcome: Outcome) -> Option<FailureKind> {
    outcome.expect("the call ends").err().map(|failure| failure.kind)
}

fn known(story: &Scenario, node: NodeId) -> ShardLeader {
    story.cluster.directory(node)[0].1
}

#[test]
fn moves_fail_no_call_and_keep_the_order_of_pipelines() {
    let (story, ..) = begin(None);
    let requests =
        [append("x"), append("x"), get(Consistency::Linearizable), get(Consistency::Stale), append("x")];
    let (mut single, mut streams) = (Vec::new(), Vec::new());
    for moves_leader in [true, false, true] {
        let leader = story.leader_of(SHARD).expect("it has settled");
        let from = story
            .holders(SHARD)
            .into_iter()
            .find(|node| (*node == leader) == moves_leader)
            .expect("it has three");
        story.begin_move(SHARD, from, story.non_holder(SHARD));
        for round in (0..1000).take_while(|_| story.replica_of(SHARD, from).is_some()) {
            for at in story.cluster.nodes().into_iter().map(|node| EdgeCore { node, core: round }) {
                single.extend(requests.clone().map(|it| story.cluster.call(at, SHARD, it, 2 * T)));
                streams.push(story.cluster.pipeline(
                    at,
                    requests.clone().map(|it| (SHARD, it)).into(),
                    2 * T,
                ));
            }
            story.pass(T / 50);
        }
        story.settle();
    }
    let length = 1 + 6 * streams.len();
    let revision = |answer| {
        let outcome: Outcome = story.finish(answer, LONG);
        let answered = outcome.expect("the call ends").expect("it succeeds");
        assert_ne!(answered.body, Body::Query(QueryAnswer::Get(None)), "an empty replica has answered");
        answered.revision
    };
    for answer in single {
        revision(answer);
    }
    for stream in streams {
        let mut revisions: Vec<_> = stream.into_iter().map(revision).collect();
        // The stale read may be behind after a change of the leader.
        revisions.remove(3);
        assert!(revisions.is_sorted(), "{revisions:?}");
    }
    assert_eq!(story.value(NodeId(1)).map(|value| value.len()), Some(length));
}

#[test]
fn a_slow_leader_answers_before_its_replica_is_deleted() {
    let (story, leader, outsider) = begin(None);
    // After a flush and a restart, an append has to read the disk.
    for core in 0..2 {
        story.cluster.runner_at(leader, core).expect("it runs").0.ask_snapshots();
    }
    story.pass(5 * T);
    story.cluster.crash(leader, Crash::Process);
    story.boot(leader.0);
    transfer(&story, outsider, leader);
    story.begin_move(SHARD, leader, outsider);
    story.wait(|story| story.replica_of(SHARD, outsider).is_some_and(|it| it.keys == 1));
    story
        .cluster
        .machine(leader)
        .disk()
        .configure(|it| it.latencies.read = Latency::between(2_000_000, 2_000_000));
    let answers = [leader, outsider].map(|at| story.cluster.call(at.into(), SHARD, append("b"), LONG));
    let runner = story.cluster.runner_at(leader, 0).expect("it runs").0;
    story.wait(|_| !runner.members().holds(SHARD, leader));
    story.pass(T);
    assert!(runner.announced()[&leader].adopted < runner.members().revision, "the replica lingers");
    assert_eq!(answers.map(|answer| failure(story.finish(answer, LONG))), [None; 2]);
    story.settle();
    assert_eq!(story.value(leader), Some("abb".into()));
}

#[test]
fn a_deleted_replica_does_not_deny_its_proposals() {
    let run = |planted| {
        let (story, leader, outsider) = begin(planted);
        story
            .cluster
            .drop_parcels(move |to, it| to == leader && matches!(it, Parcel::Raft { shard: SHARD, .. }));
        let answer = story.cluster.call(leader.into(), SHARD, append("b"), LONG);
        story.move_shard(SHARD, leader, outsider);
        (failure(story.finish(answer, T)), story.value(leader))
    };
    assert_eq!(run(None), (Some(FailureKind::OutcomeUnknown), Some("ab".into())));
    assert_eq!(run(Some("DeletedReplicaDeniesProposal")), (None, Some("abb".into())));
}

#[test]
fn a_delayed_announcement_does_not_bring_back_an_old_leader() {
    let keeps_leader = |planted| {
        let (story, leader, outsider) = begin(planted);
        let signs = Rc::new(RefCell::new(Vec::new()));
        let sent = Rc::clone(&signs);
        story.cluster.drop_parcels(move |to, parcel| {
            if to == outsider && matches!(parcel, Parcel::Sign(_)) {
                sent.borrow_mut().push(parcel.clone());
            }
            false
        });
        transfer(&story, outsider, story.holders(SHARD)[1]);
        let delayed = signs.take();
        transfer(&story, outsider, leader);
        for sign in delayed {
            story.cluster.runner_at(outsider, 0).expect("it runs").0.deliver(sign);
        }
        story.pass(T / 200);
        known(&story, outsider).leader == Some(leader)
    };
    assert!(keeps_leader(None) && !keeps_leader(Some("OlderAnnouncementWins")));
}

#[test]
fn a_failover_ends_the_write_of_a_node_without_the_log() {
    let (story, leader, outsider) = begin(None);
    let others: Vec<_> = story.cluster.nodes().into_iter().filter(|node| *node != leader).collect();
    story.cluster.partition(&[leader], &others);
    assert_eq!(failure(story.call(outsider, append("b"), 4 * T)), Some(FailureKind::OutcomeUnknown));
    assert_eq!(failure(story.call(outsider, append("c"), T)), None);
}

#[test]
fn a_shard_without_a_quorum_serves_stale_reads_and_stops_no_other() {
    let story = Scenario::placed(&[""; 6], None, |config| config.shards = 2);
    let outsider = story.non_holder(SHARD);
    assert_eq!(failure(story.append(outsider, "a")), None);
    story.pass(T);
    for holder in &story.holders(SHARD)[..2] {
        story.cluster.crash(*holder, Crash::Process);
    }
    story.wait(|story| known(story, outsider).leader.is_none());
    assert_eq!(failure(story.call(outsider, append("b"), T)), Some(FailureKind::NoLeader));
    assert_eq!(failure(story.call(outsider, get(Consistency::Stale), T)), None);
    let other = story.cluster.call(story.holders(SHARD)[2].into(), ShardId(1), append("b"), T);
    assert_eq!(failure(story.finish(other, T)), None);
}

#[test]
fn an_idle_cluster_sends_short_signs_and_a_call_wakes_remote_holders() {
    let (story, leader, outsider) = begin(None);
    story.pass(15 * T);
    let asleep =
        story.cluster.nodes().into_iter().map(|node| story.cluster.metric(node, Metric::ReplicasAsleep));
    assert_eq!(asleep.sum::<u64>(), 3 + 2 * 4);
    let others = Rc::new(Cell::new(0));
    let counted = Rc::clone(&others);
    story.cluster.drop_parcels(move |_, parcel| {
        let is_short = matches!(parcel, Parcel::Sign(sign) if sign.announcement.is_none());
        counted.update(|count| count + u32::from(!is_short));
        false
    });
    story.pass(15 * T);
    assert_eq!(others.get(), 0);
    story.cluster.drop_parcels(move |to, parcel| to == leader && !matches!(parcel, Parcel::Sign(_)));
    assert_eq!(failure(story.call(outsider, get(Consistency::Linearizable), 4 * T)), None);
}
