//! Transfers that take longer than a timeout succeed, and move little more than their size.

use std::time::Duration;

use distribkv::client::Config;
use distribkv::wire::v1::{Operation, TxnRequest};
use serde_json::json;

use super::{connect, fill};
use crate::processes::relay::{Relay, Speed};
use crate::processes::stored::noise;

const VALUE_BYTES: usize = 500_000;

/// Each command needs 1.5 s for its bytes.
#[tokio::test]
async fn imports_and_exports_outlast_their_timeout() {
    const KEYS: usize = 15;
    let (mut cluster, relay) = Relay::with_node(Speed::BytesPerSecond(5_000_000)).await;
    cluster.kvctl_flags = "--timeout 1200ms".into();
    let line = json!({"key": "key/", "value": "v".repeat(VALUE_BYTES)}).to_string();
    let lines = Vec::from_iter((0..KEYS).map(|key| line.replacen('/', &key.to_string(), 1)));
    std::fs::write(cluster.dir().join("in"), lines.join("\n")).expect("a writable directory");
    for command in ["import in", "export out", "--keyspace etcd import in", "--keyspace etcd export out"] {
        let before = relay.moved_bytes();
        cluster.kvctl(command).await.assert_prints(&["keys=15 "]);
        let moved = relay.moved_bytes() - before;
        assert!(moved < KEYS * VALUE_BYTES * 3 / 2, "{command} moved {moved} bytes");
    }
}

/// The answer needs 1 s.
#[tokio::test]
async fn a_large_answer_outlasts_the_timeout_of_its_attempt() {
    const GETS: usize = 7;
    let (cluster, relay) = Relay::with_node(Speed::BytesPerSecond(3_500_000)).await;
    fill(&cluster, ["key".into()], &noise(0, VALUE_BYTES)).await;
    let policy = Config { attempt_timeout: Duration::from_millis(300), ..Config::default() };
    let reads = TxnRequest::when([]).then(vec![Operation::get("key"); GETS]);
    let before = relay.moved_bytes();
    connect(cluster.address(1), policy).txn(reads).await.expect("the call succeeds");
    let moved = relay.moved_bytes() - before;
    assert!(moved < (GETS + 1) * VALUE_BYTES, "the Clerk moved {moved} bytes");
}
