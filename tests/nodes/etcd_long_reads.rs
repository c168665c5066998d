//! Reads of the etcd API that exceed a node's memory for answers, or that a compaction overtakes.

use std::fs;

use distribkv::wire::etcdserverpb as pb;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Streaming};

use crate::long_calls::wait_for_metric;
use crate::processes::etcd::{assert_fails, delete_prefix, kv, maintenance, prefix, put, put_op, status};
use crate::processes::small_disk::{SmallDisk, exceeds_largest_reserve};
use crate::processes::stored::noise;
use crate::processes::{Cluster, Node, web};

const PINNED_BYTES: &str = "distribkv_table_pinned_bytes";
/// It gives 4 MiB for one answer, and 1 MiB for the sorter of a snapshot.
const SMALL_MEMORY: &str = "memory_bytes = 67108864\n";

async fn small_node() -> Cluster {
    let mut cluster = Cluster::with_small_files(1, SMALL_MEMORY, &[]);
    cluster.start_all().await;
    cluster
}

/// Writes a hundred keys in each revision.
async fn write(node: &Node, puts: &[pb::PutRequest]) {
    let mut kv = kv(node);
    for puts in puts.chunks(100) {
        let success = puts.iter().cloned().map(put_op).collect();
        kv.txn(pb::TxnRequest { success, ..Default::default() }).await.expect("it is served");
    }
}

async fn range(node: &Node, request: pb::RangeRequest) -> pb::RangeResponse {
    kv(node).range(request).await.expect("it is served").into_inner()
}

async fn defragment(node: &Node) {
    maintenance(node).defragment(pb::DefragmentRequest {}).await.expect("it is served");
}

/// A connection on which the node can send only 64 KiB that the client has not read.
fn narrow_channel(node: &Node) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{}", node.address)).expect("host and port");
    endpoint.initial_stream_window_size(64 << 10).connect_lazy()
}

/// Starts a Range, and returns when its answer has begun.
async fn begin_range(node: &Node, request: pb::RangeRequest) -> Streaming<pb::RangeResponse> {
    let mut grpc = tonic::client::Grpc::new(narrow_channel(node)).max_decoding_message_size(usize::MAX);
    grpc.ready().await.expect("a lazy channel is ready");
    let path = "/etcdserverpb.KV/Range".parse().expect("a valid path");
    let answer = grpc.server_streaming(Request::new(request), path, tonic_prost::ProstCodec::default()).await;
    answer.expect("it is served").into_inner()
}

/// Reads the first part of a snapshot. The result reads the others, and returns the file.
async fn begin_snapshot(channel: Channel) -> impl Future<Output = Vec<u8>> {
    let stream = MaintenanceClient::new(channel).snapshot(pb::SnapshotRequest {}).await;
    let mut stream = stream.expect("it is served").into_inner();
    let mut file = stream.message().await.expect("it is served").expect("a part").blob.to_vec();
    async move {
        while let Some(part) = stream.message().await.expect("the snapshot ends well") {
            file.extend_from_slice(&part.blob);
        }
        file
    }
}

async fn snapshot(node: &Node) -> Vec<u8> {
    begin_snapshot(node.channel()).await.await
}

/// The result of a call, and its lookups in the block cache.
async fn with_lookups<T>(node: &Node, call: impl Future<Output = T>) -> (T, f64) {
    let lookups = async || {
        let scrape = web::wait_for(node, "/metrics", 200, |_| true).await;
        web::sum(&scrape, "distribkv_block_cache_hits_total")
            + web::sum(&scrape, "distribkv_block_cache_misses_total")
    };
    let before = lookups().await;
    (call.await, lookups().await - before)
}

#[tokio::test]
async fn slow_lists_and_snapshots_outlast_a_compaction_and_a_defragmentation() {
    let cluster = small_node().await;
    let node = cluster.node(1);
    let puts: Vec<_> =
        (0..1000).map(|number| put(&format!("k/{number:03}"), noise(number, 10_000))).collect();
    write(node, &puts).await;
    defragment(node).await;
    let (whole, file) = (range(node, prefix("k/")).await, snapshot(node).await);
    assert!(whole.kvs.iter().map(|kv| &kv.value).eq(puts.iter().map(|put| &put.value)));

    let saving = begin_snapshot(narrow_channel(node)).await;
    let parts = KvClient::new(narrow_channel(node)).range_stream(prefix("k/")).await;
    let mut parts = parts.expect("it is served").into_inner();
    let first = parts.message().await.expect("it is served");
    let mut merged = first.and_then(|part| part.range_response).expect("a part");
    let mut list = begin_range(node, prefix("k/")).await;

    kv(node).delete_range(delete_prefix("k/")).await.expect("it is served");
    let revision = status(node).await.header.expect("a header").revision;
    kv(node).compact(pb::CompactionRequest { revision, physical: true }).await.expect("it is served");
    defragment(node).await;
    wait_for_metric(node, PINNED_BYTES, |bytes| bytes > 0.0).await;
    let late = kv(node).range(pb::RangeRequest { revision: revision - 1, ..prefix("k/") }).await;
    assert_fails(late, Code::OutOfRange, "mvcc: required revision has been compacted");

    while let Some(part) = parts.message().await.expect("the stream ends well") {
        let part = part.range_response.expect("a part");
        merged = pb::RangeResponse { kvs: [merged.kvs, part.kvs].concat(), ..part };
    }
    assert!(merged == whole, "the RangeStream differs");
    assert!(list.message().await.expect("the Range ends well") == Some(whole), "the Range differs");
    assert!(saving.await == file, "the snapshot differs");
    wait_for_metric(node, PINNED_BYTES, |bytes| bytes == 0.0).await;
}

#[tokio::test]
async fn a_snapshot_beyond_the_memory_takes_one_scan_or_several_on_a_full_disk() {
    const KEYS: usize = 12_000;
    let mut small_disk = None;
    let mut cluster = Cluster::with_small_files(1, SMALL_MEMORY, &[]);
    if exceeds_largest_reserve(cluster.dir()) {
        let Some(disk) = SmallDisk::or_skip(200 << 20) else { return };
        cluster.nodes[0].data_dir = small_disk.insert(disk).path().join("data");
    }
    cluster.start_all().await;
    let node = cluster.node(1);
    // The order of the keys is unrelated to that of their revisions.
    let put_of = |number: usize| {
        let bytes = if number.is_multiple_of(100) { 5000 } else { 300 };
        put(&format!("k/{:05}", number * 7919 % KEYS), noise(number, bytes))
    };
    write(node, &Vec::from_iter((0..KEYS).map(put_of))).await;
    kv(node).delete_range(delete_prefix("k/000")).await.expect("it is served");
    defragment(node).await;
    let before = range(node, prefix("k/")).await;
    let without_matches = pb::RangeRequest { min_mod_revision: i64::MAX, ..prefix("k/") };
    let (_, scan) = with_lookups(node, range(node, without_matches)).await;
    let (file, lookups) = with_lookups(node, snapshot(node)).await;
    assert!(lookups < 3.0 * scan, "{lookups} lookups, and {scan} for one scan");

    let profile = cluster.dir().join("small.toml");
    let settings = fs::read_to_string(&profile).expect("the profile exists");
    cluster.kill(1);
    fs::write(&profile, format!("{settings}disk_reserve_bytes = 1099511627776\n")).expect("it is writable");
    cluster.start_all().await;
    let (second, lookups) = with_lookups(cluster.node(1), snapshot(cluster.node(1))).await;
    cluster.node(1).process().wait_for_line("cannot sort a snapshot on disk").await;
    assert!(lookups > 3.0 * scan, "{lookups} lookups, and {scan} for one scan");
    assert!(second == file, "the snapshots differ");

    cluster.kill(1);
    fs::write(&profile, settings).expect("it is writable");
    fs::write(cluster.backup_file(), file).expect("it is writable");
    cluster.restore_node(1, &cluster.backup_file(), &[]).await.assert_prints(&["11900 keys"]);
    cluster.start_all().await;
    assert!(range(cluster.node(1), prefix("k/")).await.kvs == before.kvs, "the restored keys differ");
}

#[tokio::test]
async fn only_a_range_in_key_order_may_exceed_the_limit_of_answers() {
    const KEYS: usize = 3000;
    let cluster = small_node().await;
    let node = cluster.node(1);
    // Each page has keys of all revisions, so a filter skips keys at its ends.
    let put_of =
        |number| put(&format!("k/{:04}{}", number * 7919 % KEYS, "x".repeat(2500)), noise(number, 100));
    let puts = Vec::from_iter((0..KEYS).map(put_of));
    write(node, &puts).await;
    let mut stored: Vec<_> =
        puts.iter().zip(0..).map(|(put, at)| (&put.key[..], &put.value[..], 2 + at / 100)).collect();
    stored.sort_unstable();
    for request in [
        prefix("k/"),
        pb::RangeRequest { keys_only: true, ..prefix("k/") },
        pb::RangeRequest { limit: 2999, ..prefix("k/") },
        pb::RangeRequest { limit: 3000, serializable: true, ..prefix("k/") },
        pb::RangeRequest { min_mod_revision: 10, ..prefix("k/") },
        pb::RangeRequest { min_mod_revision: 10, limit: 2000, keys_only: true, ..prefix("k/") },
        pb::RangeRequest { revision: 25, limit: 2000, ..prefix("k/") },
    ] {
        let mut wanted = stored.clone();
        wanted.retain(|(.., revision)| request.revision == 0 || *revision <= request.revision);
        let count = wanted.len() as i64;
        wanted.retain(|(.., revision)| *revision >= request.min_mod_revision);
        let limit = if request.limit == 0 { wanted.len() } else { request.limit as usize };
        let got = range(node, request.clone()).await;
        assert_eq!((got.kvs.len(), got.count, got.more), (limit, count, limit < wanted.len()), "{request:?}");
        assert_eq!(got.header.expect("a header").revision, 31);
        for (kv, (key, value, revision)) in got.kvs.iter().zip(wanted) {
            let value = if request.keys_only { &[] } else { value };
            assert!(kv.key == key && kv.value == value && kv.mod_revision == revision, "{request:?}");
        }
    }
    let sorted = pb::RangeRequest { sort_target: pb::range_request::SortTarget::Mod.into(), ..prefix("k/") };
    let refused = kv(node).range(sorted).await.map(drop).expect_err("a sort needs all keys in memory");
    assert!(
        refused.code() == Code::ResourceExhausted && refused.message().contains("too large"),
        "{refused}"
    );
    wait_for_metric(node, "distribkv_client_memory_bytes answers", |bytes| bytes == 0.0).await;
}
