//! Large requests and answers of the etcd API, and the settings that limit them.

use distribkv::wire::etcdserverpb as pb;
use tonic::Code;

use crate::processes::etcd::{
    assert_fails, delete_prefix, get, kv, leader, maintenance, prefix, put, put_op, status,
};
use crate::processes::stored::noise;
use crate::processes::wait::wait_until;
use crate::processes::{Cluster, Node};

async fn started(nodes: u32, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::new(nodes, flags);
    cluster.start_all().await;
    cluster
}

/// Puts values of 100 kB below `k/`.
async fn put_values(node: &Node, count: usize) {
    for number in 0..count {
        kv(node).put(put(&format!("k/{number:03}"), noise(number, 100_000))).await.expect("it is served");
    }
}

#[tokio::test]
async fn the_parts_of_a_range_stream_are_the_answer_of_a_range() {
    let cluster = started(1, &[]).await;
    let mut kv = kv(cluster.node(1));
    put_values(cluster.node(1), 100).await;
    for limit in [0, 70] {
        let request = pb::RangeRequest { limit, ..prefix("k/") };
        let whole = kv.range(request.clone()).await.expect("it is served").into_inner();
        let mut stream = kv.range_stream(request).await.expect("it is served").into_inner();
        let (mut merged, mut parts) = (pb::RangeResponse::default(), 0);
        while let Some(part) = stream.message().await.expect("the stream ends well") {
            assert!(merged.header.is_none(), "only the last part has a header");
            let part = part.range_response.expect("a part");
            merged = pb::RangeResponse { kvs: [merged.kvs, part.kvs].concat(), ..part };
            parts += 1;
            kv.put(put("k/069", format!("{limit} {parts}"))).await.expect("it is served");
        }
        assert!(merged == whole && parts >= 4, "{parts} parts with limit {limit}");
    }
}

#[tokio::test]
async fn a_delete_through_any_node_returns_140_values_of_100_kb() {
    let cluster = started(2, &[]).await;
    for node in &cluster.nodes {
        put_values(node, 140).await;
        let pb::RangeRequest { key, range_end, .. } = prefix("k/");
        let deleted = kv(node).delete_range(pb::DeleteRangeRequest { key, range_end, prev_kv: true }).await;
        let values = deleted.expect("it is served").into_inner().prev_kvs.into_iter().map(|kv| kv.value);
        assert!(values.eq((0..140).map(|number| noise(number, 100_000))));
    }
}

#[tokio::test]
async fn a_delete_through_a_follower_returns_20_values_of_1_mb_unless_it_is_in_a_txn() {
    let cluster = started(2, &[]).await;
    let mut kv = kv(cluster.node(3 - leader(&cluster).await));
    for number in 0..20 {
        kv.put(put(&format!("k/{number:02}"), vec![number; 1_000_000])).await.expect("it is served");
    }
    let delete = pb::DeleteRangeRequest { prev_kv: true, ..delete_prefix("k/") };
    let op = pb::RequestOp { request: Some(pb::request_op::Request::RequestDeleteRange(delete.clone())) };
    let refused = kv.txn(pb::TxnRequest { success: vec![op], ..Default::default() }).await;
    let refused = refused.map(drop).expect_err("the answer of a Txn has a limit");
    assert!(
        refused.code() == Code::ResourceExhausted && refused.message().contains("too large"),
        "{refused}"
    );
    let answer = kv.delete_range(delete).await.expect("it is served").into_inner();
    assert_eq!((answer.deleted, answer.header.expect("a header").revision), (20, 22));
    assert!(
        answer.prev_kvs.into_iter().map(|kv| kv.value).eq((0..20_u8).map(|number| vec![number; 1_000_000]))
    );
    assert_eq!(kv.range(prefix("k/")).await.expect("it is served").into_inner().count, 0);
}

#[tokio::test]
async fn values_of_10_mib_are_replicated_and_recovered_with_the_smallest_segments() {
    let settings = "segment_bytes_min = 2097152\n";
    let mut cluster = Cluster::with_small_files(3, settings, &["--max-request-bytes", "10485760"]);
    cluster.start_all().await;
    let value = |id: u32| noise(id as usize, (10 << 20) - 100);
    for node in &cluster.nodes {
        let request = put(&format!("k/{}", node.id), value(node.id));
        // A large entry may outlast the short election timeout.
        wait_until("the put is served", async || kv(node).put(request.clone()).await).await;
    }
    let refused = kv(cluster.node(1)).put(put("k", vec![0; 10 << 20])).await;
    assert_fails(refused, Code::InvalidArgument, "request is too large");
    (1..=3).for_each(|id| cluster.kill(id));
    cluster.start_all().await;
    cluster.wait_until_converged().await;
    for node in &cluster.nodes {
        let found = kv(node).range(pb::RangeRequest { serializable: true, ..prefix("k/") }).await;
        let values = found.expect("it is served").into_inner().kvs.into_iter().map(|kv| kv.value);
        assert!(values.eq((1..=3).map(value)), "node {}", node.id);
    }
}

#[tokio::test]
async fn a_txn_may_have_as_many_operations_as_the_setting_says() {
    let mut cluster = started(1, &["--max-txn-ops", "1000"]).await;
    let txn = |count| {
        let success = (0..count).map(|number| put_op(put(&format!("k/{number}"), "v"))).collect();
        pb::TxnRequest { success, ..Default::default() }
    };
    let refused = kv(cluster.node(1)).txn(txn(1001)).await;
    assert_fails(refused, Code::InvalidArgument, "too many operations in txn request");
    kv(cluster.node(1)).txn(txn(1000)).await.expect("it is served");
    cluster.kill(1);
    cluster.start_all().await;
    let found = kv(cluster.node(1)).range(prefix("k/")).await.expect("it is served");
    assert_eq!(found.into_inner().count, 1000);
}

#[tokio::test]
async fn a_write_beyond_the_quota_raises_an_alarm_that_an_operator_clears() {
    let cluster = started(1, &["--quota-backend-bytes", "1000000"]).await;
    let (node, mut kv) = (cluster.node(1), kv(cluster.node(1)));
    assert_eq!(status(node).await.db_size_quota, 1_000_000);
    put_values(node, 9).await;
    for value in [vec![0; 200_000], vec![0]] {
        assert_fails(kv.put(put("k", value)).await, Code::ResourceExhausted, "mvcc: database space exceeded");
    }
    assert_eq!(kv.range(get("k/008")).await.expect("reads are served").into_inner().count, 1);
    let pb::RangeRequest { key, range_end, .. } = prefix("k/");
    kv.delete_range(pb::DeleteRangeRequest { key, range_end, prev_kv: false }).await.expect("it is served");
    kv.compact(pb::CompactionRequest { revision: 11, physical: true }).await.expect("it is served");
    let (action, alarm) = (pb::alarm_request::AlarmAction::Deactivate.into(), pb::AlarmType::Nospace.into());
    maintenance(node).alarm(pb::AlarmRequest { action, member_id: 1, alarm }).await.expect("it is served");
    put_values(node, 5).await;
}
