//! The calls that set and read a time to live, and the effect of expiry on all others.

use std::time::Duration;

use distribkv::client::{Clerk, ErrorKind};
use distribkv::wire::v1::{self, Condition, Operation, TxnRequest};
use tonic::Code;
use v1::operation::Operation as Op;
use v1::operation_result::Result as Of;
use v1::shard_operation::Operation as ShardOp;

use super::support::{HOUR, Lifetime, SHORT, ttl_of, wait_for_stored};
use crate::batch;
use crate::clerk_calls::{connect, kind};
use crate::processes::{Cluster, Node, WAIT_MAX, get, put};
use crate::shard_batch::shard_batch;

fn create(key: &str) -> v1::PutRequest {
    v1::PutRequest { if_mod_revision: Some(0), return_previous: true, ..put(key, "new") }
}

async fn in_batch(node: &Node, operation: Op) -> Of {
    batch::run(node, WAIT_MAX, batch::batch([operation])).await.remove(0).expect("it succeeds")
}

async fn in_pipeline(node: &Node, operation: Op) -> Of {
    let request = v1::PipelineRequest { tag: 1, operation: Some(Operation { operation: Some(operation) }) };
    let mut answers = node.kv().pipeline(futures_lite::stream::once(request)).await.expect("it opens");
    match answers.get_mut().message().await.expect("it is open").and_then(|it| it.outcome) {
        Some(v1::pipeline_response::Outcome::Result(it)) => it.result.expect("it is never empty"),
        other => panic!("{other:?} is no result"),
    }
}

#[tokio::test]
async fn a_time_is_set_read_renewed_and_removed() {
    let cluster = Cluster::quick(1).await;
    let (clerk, lifetime) = (&connect(&cluster, None), Lifetime::start(HOUR));
    assert!(clerk.expiring_put(create("lock"), HOUR).await.expect("a put").succeeded);
    let lost = clerk.expiring_put(create("lock"), SHORT).await.expect("a put");
    let held = lost.previous.expect("the holder");
    assert!(!lost.succeeded);
    let renew = async |revision| {
        let request = v1::SetTtlRequest {
            key: "lock".into(),
            ttl_ms: Some(7_200_000),
            if_mod_revision: Some(revision),
        };
        let response = clerk.set_ttl_with(request).await.expect("a renewal");
        (response.succeeded, response.header.expect("a header").revision - held.mod_revision)
    };
    assert_eq!([renew(0).await, renew(held.mod_revision + 1).await], [(false, 0); 2]);
    lifetime.assert_kept(clerk, "lock").await;
    let renewed = Lifetime::start(2 * HOUR);
    assert_eq!([renew(held.mod_revision).await, renew(held.mod_revision).await], [(true, 1), (true, 2)]);
    renewed.assert_kept(clerk, "lock").await;

    assert!(clerk.remove_ttl("lock").await.expect("a removal").succeeded);
    let request = v1::GetTtlRequest { key: "lock".into(), with_value: true, ..Default::default() };
    let read = clerk.get_ttl_with(request).await.expect("a read");
    assert_eq!((read.kv.as_ref(), read.ttl_ms), (Some(&held), None));
    let read = clerk.get_ttl("lock").await.expect("a read");
    assert_eq!(read.kv, Some(v1::KeyValue { value: "".into(), ..held }));

    let txn = TxnRequest::when([Condition::absent("{t}plain")])
        .then([Operation::put("{t}plain", "v")])
        .then_put_with_ttl("{t}then", "v", HOUR)
        .otherwise([Operation::get("{t}plain")])
        .otherwise_put_with_ttl("{t}otherwise", "v", 2 * HOUR);
    for succeeds in [true, false] {
        assert_eq!(clerk.expiring_txn(txn.clone()).await.expect("a txn").succeeded, succeeds);
    }
    assert_eq!(ttl_of(clerk, "{t}plain").await, None);
    lifetime.assert_kept(clerk, "{t}then").await;
    renewed.assert_kept(clerk, "{t}otherwise").await;
}

#[tokio::test]
async fn every_put_removes_the_time_and_other_writes_keep_it() {
    let cluster = Cluster::quick(1).await;
    let (clerk, node) = (&connect(&cluster, None), cluster.node(1));
    for is_in_tables in [false, true] {
        let replaced = ["clerk", "txn", "unary", "batch", "pipeline", "deleted"];
        for key in replaced {
            Lifetime::put(clerk, key, HOUR).await;
        }
        let lifetime = Lifetime::put(clerk, "kept", HOUR).await;
        if is_in_tables {
            cluster.kvctl("snapshot").await.assert_prints(&[]);
        }
        // A value of the same length can be overwritten in place.
        clerk.put("clerk", "2").await.expect("a put");
        clerk.txn(TxnRequest::when([]).then([Operation::put("txn", "2")])).await.expect("a txn");
        node.kv().put(put("unary", "2")).await.expect("a put");
        in_batch(node, Op::Put(put("batch", "2"))).await;
        in_pipeline(node, Op::Put(put("pipeline", "2"))).await;
        clerk.delete("deleted").await.expect("a delete");
        clerk.append("deleted", "2").await.expect("an append");
        for key in replaced {
            assert_eq!(ttl_of(clerk, key).await, None, "{key}");
        }
        clerk.append("kept", "2").await.expect("an append");
        clerk.txn(TxnRequest::when([]).then([Operation::append("kept", "3")])).await.expect("a txn");
        assert_eq!(clerk.increment("kept", 1).await.expect("an increment").value, 124);
        assert_eq!(clerk.increment_with_ttl("kept", 1, 2 * HOUR).await.expect("an increment").value, 125);
        lifetime.assert_kept(clerk, "kept").await;
        wait_for_stored(node, 7, 1).await;
    }
}

async fn assert_no_read_finds(clerk: &Clerk, node: &Node, key: &'static str) {
    for consistency in [v1::Consistency::Stale, v1::Consistency::Linearizable].map(i32::from) {
        assert_eq!(clerk.get_with(v1::GetRequest { consistency, ..get(key) }).await.expect(key).kv, None);
        let request = v1::GetTtlRequest { key: key.into(), consistency, with_value: true };
        let read = clerk.get_ttl_with(request).await.expect(key);
        assert_eq!((read.kv, read.ttl_ms), (None, None));
        let scan = v1::ScanRequest { start: key.into(), limit: 1, consistency, ..Default::default() };
        let found = clerk.scan(scan).next().await.expect(key).expect("an expired key uses up no limit");
        assert_eq!(found[0].key, "{t}z");
    }
    let many = clerk.get_many([key, "{t}z"]).await.into_iter().map(|it| it.expect(key).kv.is_some());
    assert_eq!(Vec::from_iter(many), [false, true]);
    for result in [in_batch(node, Op::Get(get(key))).await, in_pipeline(node, Op::Get(get(key))).await] {
        assert!(matches!(&result, Of::Get(it) if it.kv.is_none()), "{result:?}");
    }
    for (condition, holds) in [(Condition::absent(key), true), (Condition::value_is(key, "7"), false)] {
        let txn = TxnRequest::when([condition]).then([Operation::get(key)]).otherwise([Operation::get(key)]);
        let response = clerk.txn(txn).await.expect(key);
        assert_eq!((response.succeeded, response.results[0].found()), (holds, None));
    }
}

#[tokio::test]
async fn an_expired_key_is_absent_for_every_call_and_starts_again_at_version_1() {
    let cluster = Cluster::quick(1).await;
    let (clerk, node) = (&connect(&cluster, None), cluster.node(1));
    let written = ["{t}create", "{t}append", "{t}increment", "{t}put", "{t}batch", "{t}pipeline"];
    // One transaction gives all keys the same deadline.
    let mut txn =
        TxnRequest::when([]).then([Operation::put("{t}z", "v")]).then_put_with_ttl("{t}y", "7", SHORT);
    for key in written.into_iter().chain(["{t}delete", "{t}renew", "{t}keep", "{t}swap"]) {
        txn = txn.then_put_with_ttl(key, "7", SHORT);
    }
    let lifetime = Lifetime::start(SHORT);
    let revision = clerk.expiring_txn(txn).await.expect("a txn").header.expect("a header").revision;
    lifetime.wait_for_end(clerk, "{t}y").await;

    // The calls start together, to arrive before the keys are freed.
    tokio::join!(
        assert_no_read_finds(clerk, node, "{t}y"),
        async { assert_eq!(clerk.put_with(create("{t}create")).await.expect("a put").previous, None) },
        async { assert_eq!(clerk.append("{t}append", "ab").await.expect("an append").length, 2) },
        async { assert_eq!(clerk.increment("{t}increment", 2).await.expect("an increment").value, 2) },
        async { assert!(!clerk.delete("{t}delete").await.expect("a delete").existed) },
        async { assert!(!clerk.set_ttl("{t}renew", HOUR).await.expect("a renewal").succeeded) },
        async { assert!(!clerk.remove_ttl("{t}keep").await.expect("a removal").succeeded) },
        async { assert!(!clerk.compare_and_swap("{t}swap", revision, "v").await.expect("a put").succeeded) },
        async { node.kv().put(put("{t}put", "8")).await.expect("a put") },
        in_batch(node, Op::Put(put("{t}batch", "8"))),
        in_pipeline(node, Op::Put(put("{t}pipeline", "8"))),
    );
    wait_for_stored(node, 7, 0).await;
    for key in written {
        let read = clerk.get_ttl(key).await.expect(key);
        let kv = read.kv.expect(key);
        assert_eq!((kv.version, kv.create_revision, read.ttl_ms), (1, kv.mod_revision, None), "{key}");
        assert_eq!(read.header.expect(key).revision, revision + 7, "six writes, and one list of freed keys");
    }
}

#[tokio::test]
async fn invalid_times_are_refused() {
    let cluster = Cluster::quick(1).await;
    let clerk = &connect(&cluster, None);
    let longest = Lifetime::put(clerk, "k", 100 * 365 * 24 * HOUR).await;
    for ttl in [Duration::ZERO, 101 * 365 * 24 * HOUR, Duration::MAX] {
        let kinds = [
            kind(clerk.put_with_ttl("k", "v", ttl).await),
            kind(clerk.set_ttl("k", ttl).await),
            kind(clerk.increment_with_ttl("k", 1, ttl).await),
            kind(clerk.expiring_txn(TxnRequest::when([]).then_put_with_ttl("k", "v", ttl)).await),
        ];
        let is_refused = |it| matches!(it, Some(ErrorKind::InvalidRequest | ErrorKind::LimitExceeded));
        assert!(kinds.into_iter().all(is_refused), "{ttl:?}: {kinds:?}");
    }
    let txn = |operation, then_ttl_ms| {
        let txn = Some(TxnRequest::when([]).then([operation]));
        ShardOp::ExpiringTxn(v1::ExpiringTxnRequest { txn, then_ttl_ms, ..Default::default() })
    };
    for operation in [
        ShardOp::ExpiringPut(v1::ExpiringPutRequest { put: Some(put("k", "v")), ttl_ms: 0 }),
        ShardOp::ExpiringPut(v1::ExpiringPutRequest { put: None, ttl_ms: 1 }),
        ShardOp::SetTtl(v1::SetTtlRequest { key: "k".into(), ttl_ms: Some(0), if_mod_revision: None }),
        ShardOp::Increment(v1::IncrementRequest { key: "k".into(), amount: 1, ttl_ms: Some(u64::MAX) }),
        txn(Operation::append("k", "v"), vec![1]),
        txn(Operation::put("k", "v"), vec![0, 1]),
    ] {
        let refused = cluster.node(1).kv().shard_batch(shard_batch(None, [operation.clone()])).await;
        assert_eq!(refused.err().map(|it| it.code()), Some(Code::InvalidArgument), "{operation:?}");
    }
    longest.assert_kept(clerk, "k").await;
    assert_eq!(clerk.get("k").await.expect("a get").kv.map(|kv| kv.version), Some(1));
    Lifetime::put(clerk, "k", Duration::from_nanos(1)).await.wait_for_end(clerk, "k").await;
}
