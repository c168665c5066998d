//! Keys expire on time and can be renewed while a shard refuses most writes.

use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{NodeId, ShardId};
use distribkv_shard::route::call::{Body, Consistency, FailureKind, Request};
use distribkv_state::kv::{Change, Command, Previous, Query, QueryAnswer, ScanKeys, Write, Writes};
use sim::disk::Latencies;
use sim::scenario::{LONG, Scenario};

const NODE: NodeId = NodeId(1);

fn put(key: impl Into<Bytes>, bytes: usize) -> Write {
    let (key, value) = (key.into(), vec![7; bytes].into());
    Write::Put { key, value, if_mod_revision: None, return_previous: Previous::Omit }
}

fn batch(changes: &[Change]) -> Request {
    Request::Command(Command::Batch { id: None, writes: Writes(changes.into()) })
}

fn failure_of(story: &Scenario, changes: &[Change]) -> Option<FailureKind> {
    story.call(NODE, batch(changes), LONG).expect("it ends").err().map(|failure| failure.kind)
}

fn time_left(story: &Scenario, key: &'static str) -> Option<Duration> {
    let query = Query::Ttl { key: key.into(), part: ScanKeys::KeysOnly };
    let reply = story.call(NODE, Request::Query { query, consistency: Consistency::Linearizable }, LONG);
    match reply.expect("it ends").expect("it is valid").body {
        Body::Query(QueryAnswer::Ttl { ttl_ms, .. }) => ttl_ms.map(Duration::from_millis),
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_clock_and_renewals_go_on_while_flushes_fall_behind() {
    let story = Scenario::prepared_with(1, None, |config| {
        (config.snapshot_bytes_max, config.block_cache_bytes) = (64 << 10, 16 << 20);
    });
    story.cluster.boot(NODE);
    story.wait(|story| story.leader().is_some());
    for (key, ttl_ms) in [("timer", 100_000), ("lock", 2000)] {
        assert_eq!(
            failure_of(&story, &[Change::Expiring { write: put(key, 1), ttl_ms: vec![ttl_ms] }]),
            None
        );
    }
    // A flush reads its table back, and the log only writes.
    story
        .cluster
        .machine(NODE)
        .disk()
        .configure(|disk| disk.latencies.read = Latencies::exactly(300_000).read);
    let renewal = Change::SetTtl { key: "lock".into(), ttl_ms: 2000, if_mod_revision: None };
    let small = Change::Write(put("small", 1));
    let (began, mut refused) = (story.world.time(), 0);
    for round in 0..60 {
        let load = batch(&[Change::Write(put(format!("bulk/{round}"), 50_000))]);
        drop(story.cluster.call(NODE.into(), ShardId(0), load, LONG));
        story.pass(Duration::from_millis(100));
        assert_eq!(failure_of(&story, std::slice::from_ref(&renewal)), None, "round {round}");
        if failure_of(&story, std::slice::from_ref(&small)) == Some(FailureKind::Overloaded) {
            refused += 1;
            assert_eq!(failure_of(&story, &[small.clone(), renewal.clone()]), None, "round {round}");
        }
    }
    assert!(refused >= 15, "only {refused} writes were refused");
    assert!(time_left(&story, "lock").is_some());
    let counted = Duration::from_secs(100) - time_left(&story, "timer").expect("it lives");
    let passed = Duration::from_micros(story.world.time().0 - began.0);
    assert!(counted + Duration::from_secs(1) > passed, "the clock counted {counted:?} of {passed:?}");
}
