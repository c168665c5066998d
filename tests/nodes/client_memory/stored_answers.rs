//! Idle sessions that acknowledge nothing leave a node within its memory, and block no small write.

use distribkv::wire::v1;
use tokio::task::JoinSet;
use tonic::Code;
use v1::shard_operation::Operation;

use crate::footprint::status_of;
use crate::heads::{fill_memory, store_many_keys};
use crate::processes::cgroup::{Cgroup, Limit};
use crate::processes::stored::lane_files;
use crate::processes::{Cluster, Node, SHARDS, key_of, put, web};

const MIB: usize = 1 << 20;
const STORED: &str = "distribkv_session_answers_size_bytes";

async fn start(cluster: &mut Cluster, cgroup: &Cgroup) {
    cluster.launch(1, cgroup.enclose(&cluster.command(1)));
    cluster.wait_until_ready(1).await;
}

async fn metric(node: &Node, name: &str) -> usize {
    web::sum(&web::wait_for(node, "/metrics", 200, |_| true).await, name) as usize
}

/// The first batch of a new session.
async fn batch(node: &Node, key: &str, operations: Vec<Operation>) -> v1::ShardBatchRequest {
    let open = v1::OpenSessionRequest { key: key.to_owned().into(), ttl_ms: 3_600_000 };
    let session = node.sessions().open(open).await.expect("the shard has room").into_inner().session;
    v1::ShardBatchRequest {
        operations: operations.into_iter().map(|it| v1::ShardOperation { operation: Some(it) }).collect(),
        id: Some(v1::RequestId { session, sequence: 1, acknowledged: 0 }),
    }
}

/// Lets sessions of each key fail a condition on it at the same time. Returns the answered requests.
async fn fill_shares(node: &Node, keys: &[String], sessions: usize) -> Vec<v1::ShardBatchRequest> {
    let mut answered = Vec::new();
    for key in keys {
        let failing = Operation::Put(v1::PutRequest { if_mod_revision: Some(0), ..put(key, "") });
        let mut requests = Vec::new();
        for _ in 0..sessions {
            requests.push((node.kv(), batch(node, key, vec![failing.clone()]).await));
        }
        let calls = requests
            .into_iter()
            .map(|(mut kv, it)| async move { kv.shard_batch(it.clone()).await.map(|_| it) });
        for outcome in JoinSet::from_iter(calls).join_all().await {
            match outcome {
                Ok(request) => answered.push(request),
                Err(status) => assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}"),
            }
        }
    }
    answered
}

/// Sends each kind of write with a small answer once, without a retry.
async fn assert_small_writes_pass(node: &Node) {
    let key = |number| format!("{{small}}{number}");
    let swap =
        |number| Operation::Put(v1::PutRequest { return_previous: true, ..put(&key(number), [7; 64]) });
    let large = key_of(0, "large");
    for (key, operations) in [
        (key(0), (0..512).map(swap).collect()),
        (key(0), vec![swap(0)]),
        (key(0), vec![Operation::Put(v1::PutRequest { if_mod_revision: Some(0), ..put(&key(1), "") })]),
        (key(0), vec![Operation::Delete(v1::DeleteRequest { key: key(2).into(), ..Default::default() })]),
        (
            large.clone(),
            vec![Operation::SetTtl(v1::SetTtlRequest { key: large.clone().into(), ..Default::default() })],
        ),
        (large.clone(), vec![Operation::Put(put(&large, vec![8; MIB]))]),
    ] {
        node.kv().shard_batch(batch(node, &key, operations).await).await.expect("its answer is small");
    }
}

#[tokio::test]
async fn a_node_holds_the_answers_of_idle_sessions_and_restarts() {
    let Some(cgroup) = Cgroup::or_skip(Limit::MemoryBytes, 256 << 20) else { return };
    let mut cluster = Cluster::new_quick(1);
    start(&mut cluster, &cgroup).await;
    let keys = Vec::from_iter((0..SHARDS).map(|shard| key_of(shard, "large")));
    for key in &keys {
        cluster.node(1).kv().put(put(key, vec![7; MIB])).await.expect("it fits");
    }
    store_many_keys(&cluster).await;
    fill_memory(&cluster).await;
    let answered = fill_shares(cluster.node(1), &keys, 40).await;
    assert_eq!(answered.len(), 16);
    // The first start replays the log. The second one opens tables, and has no key in memory.
    for command in ["status", "snapshot"] {
        assert_small_writes_pass(cluster.node(1)).await;
        cluster.kvctl(command).await.assert_prints(&[]);
        cluster.kill(1);
        start(&mut cluster, &cgroup).await;
        fill_memory(&cluster).await;
        for request in &answered {
            cluster.node(1).kv().shard_batch(request.clone()).await.expect("a resend passes");
        }
        assert_eq!(metric(cluster.node(1), STORED).await / MIB, 16);
    }
    assert_small_writes_pass(cluster.node(1)).await;
    assert_eq!(fill_shares(cluster.node(1), &keys[..1], 1).await, []);
}

#[tokio::test]
async fn a_start_keeps_only_the_answers_of_the_newest_run() {
    let mut cluster =
        Cluster::with_small_files(1, "snapshot_bytes_max = 65536\n", &["--memory-bytes", "4GiB"]);
    cluster.start_all().await;
    cluster.node(1).kv().put(put("{a}", vec![7; MIB])).await.expect("it fits");
    cluster.kvctl("snapshot").await.assert_prints(&[]);
    assert_eq!(fill_shares(cluster.node(1), &["{a}".into()], 12).await.len(), 12);
    // Each run is half as large as the one before, so no merge is due.
    for run in 0..9 {
        let puts =
            (0..256 >> run).map(|number| Operation::Put(put(&format!("{{a}}{run}/{number}"), [7; 100])));
        let node = cluster.node(1);
        node.kv().shard_batch(batch(node, "{a}", puts.collect()).await).await.expect("it fits");
        cluster.kvctl("snapshot").await.assert_prints(&[]);
    }
    cluster.kill(1);
    let tables = lane_files(&cluster.node(1).data_dir, "table");
    let stored: u64 = tables.iter().map(|file| file.metadata().expect("it exists").len()).sum();
    assert!(stored > 100 << 20, "{stored} bytes in {tables:?}");
    cluster.start_all().await;
    assert_eq!(metric(cluster.node(1), STORED).await / MIB, 12);
    let process = cluster.node(1).process().id();
    let peak = (status_of(process, "VmHWM:") - status_of(process, "RssFile:")) << 10;
    assert!(peak < stored, "{peak} bytes of memory for {stored} in tables");
}
