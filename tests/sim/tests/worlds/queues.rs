//! A shard that is used as a queue: its first keys are deleted, and scans look for the next one.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::NodeId;
use distribkv_shard::route::call::{Body, Consistency, Request};
use distribkv_state::kv::{Command, Operation, Previous, Query, QueryAnswer, ScanKeys, Txn, Write};
use sim::scenario::{LONG, Scenario, replica};

const NODE: NodeId = NodeId(1);
/// More than one page of a scan visits, and less than any other reason for a merge needs.
const DELETED: usize = 9000;

fn key(number: usize) -> Bytes {
    format!("{number:06}").into()
}

fn change(story: &Scenario, numbers: Range<usize>, operation: fn(Bytes) -> Operation) {
    for first in numbers.step_by(100) {
        let then = (first..first + 100).map(key).map(operation).collect();
        let write = Write::Txn(Txn { then, ..Txn::default() });
        let outcome = story.call(NODE, Request::Command(Command::Write { id: None, write }), LONG);
        assert!(matches!(outcome, Some(Ok(_))), "{outcome:?}");
    }
}

/// The first key, if the first page of a scan reaches it.
fn head(story: &Scenario) -> Option<Bytes> {
    let (start, end) = Default::default();
    let query = Query::Scan { start, end, limit: 1, bytes_max: 1000, keys: ScanKeys::Whole };
    let reply = story.call(NODE, Request::Query { query, consistency: Consistency::Linearizable }, LONG);
    let Body::Query(QueryAnswer::Scan { kvs, .. }) = reply.expect("it ends").expect("it is valid").body
    else {
        panic!("a scan has no other answer")
    };
    kvs.first().map(|kv| kv.key.clone())
}

#[test]
fn scans_that_keep_skipping_deleted_keys_cause_a_merge() {
    let story = Scenario::prepared_with(1, None, |config| {
        (config.snapshot_bytes_max, config.block_cache_bytes) = (2 << 20, 16 << 20);
        config.scrub_bytes_per_s = 0;
    });
    story.cluster.boot(NODE);
    story.wait(|story| story.leader().is_some());
    // The deleted keys have so few of the bytes that an idle shard does not merge for them.
    change(&story, 0..100_000, |key| Operation::Put {
        value: vec![0; if key < self::key(DELETED) { 1 } else { 32 }].into(),
        key,
        return_previous: Previous::Omit,
    });
    story.pass(Duration::from_secs(3));
    change(&story, 0..DELETED, |key| Operation::Delete { key, return_previous: Previous::Omit });
    let digest = || replica(&story, NODE).map(|it| it.state_digest);
    let before = digest();
    assert_eq!(head(&story), None);
    story.pass(Duration::from_secs(3));
    assert_eq!(head(&story), None, "one scan is no reason for a merge");

    for _ in 0..30 {
        head(&story);
    }
    story.pass(Duration::from_secs(3));
    assert_eq!((head(&story), digest()), (Some(key(DELETED)), before));
}
