//! The etcd API on real nodes: sizes, maintenance, and the loss of leaders and of disk space.

mod work;

use distribkv::wire::etcdserverpb as pb;
use pb::cluster_client::ClusterClient;
use pb::request_op::Request::RequestRange;
use pb::response_op::Response::ResponseRange;
use tonic::{Code, Request};

use crate::processes::Cluster;
use crate::processes::etcd::{self, assert_fails, get, prefix, put};
use crate::processes::small_disk::{SmallDisk, exceeds_largest_reserve};
use crate::processes::wait::{observe, wait_until};

#[tokio::test]
async fn requests_have_a_size_limit_and_answers_may_be_much_larger() {
    let mut cluster = Cluster::new(1, &["--max-request-bytes", "4194304"]);
    cluster.start_all().await;
    let mut kv = etcd::kv(cluster.node(1));
    // The message has 9 bytes more, and etcd counts another 18.
    let largest = (4 << 20) - 27;
    let mut puts = tokio::task::JoinSet::new();
    for number in 0..5 {
        let mut kv = kv.clone();
        puts.spawn(async move { kv.put(put(&format!("k{number}"), vec![number; largest])).await });
    }
    for outcome in puts.join_all().await {
        outcome.expect("one connection carries several of the largest Puts at once");
    }
    assert_fails(
        kv.put(put("k5", vec![0; largest + 1])).await,
        Code::InvalidArgument,
        "request is too large",
    );
    let status = kv.put(put("k5", vec![0; 5_000_000])).await.expect_err("the message is too long");
    assert_eq!(status.code(), Code::ResourceExhausted);
    assert_eq!(status.message(), "grpc: received message larger than max (5000009 vs. 4718592)");

    let op = pb::RequestOp { request: Some(RequestRange(prefix("k"))) };
    let (mut second, mut third) = (kv.clone(), kv.clone());
    let (range, txn, written) = tokio::join!(
        kv.range(prefix("k")),
        second.txn(pb::TxnRequest { success: vec![op], ..Default::default() }),
        third.put(put("other", "1")),
    );
    written.expect("large answers leave room for requests");
    let kvs = range.expect("a large Range").into_inner().kvs;
    assert_eq!(kvs.len(), 5);
    assert!(kvs.iter().zip(0u8..).all(|(kv, number)| kv.value == vec![number; largest]));
    let inner = txn.expect("a large Txn").into_inner().responses.remove(0).response;
    assert!(matches!(inner, Some(ResponseRange(range)) if range.kvs == kvs));
}

#[tokio::test]
async fn a_bulk_load_waits_for_the_merges() {
    let mut cluster = Cluster::with_small_files(1, "snapshot_bytes_max = 65536\n", &[]);
    cluster.start_all().await;
    let mut kv = etcd::kv(cluster.node(1));
    // Each value alone fills the memtable.
    for number in 0..8 {
        let answer = kv.put(put("k", vec![0; 200_000])).await.expect("the Put waits instead of failing");
        assert_eq!(answer.into_inner().header.expect("a header").revision, number + 2);
    }
}

#[tokio::test]
async fn every_member_has_the_same_history_after_a_compaction_and_a_restart() {
    let mut cluster = Cluster::quick(3).await;
    for node in &cluster.nodes {
        let answer = etcd::kv(node).put(put("a", node.id.to_string())).await.expect("any node accepts a Put");
        let header = answer.into_inner().header.expect("a header");
        assert_eq!((header.member_id, header.revision), (node.id.into(), i64::from(node.id) + 1));
    }
    let compaction = pb::CompactionRequest { revision: 3, physical: true };
    etcd::kv(cluster.node(1)).compact(compaction).await.expect("the revision exists");
    etcd::maintenance(cluster.node(2)).defragment(pb::DefragmentRequest {}).await.expect("a merge");
    (1..=3).for_each(|id| cluster.kill(id));
    cluster.start_all().await;
    let mut hashes = Vec::new();
    for node in &cluster.nodes {
        let at = async |revision| etcd::kv(node).range(pb::RangeRequest { revision, ..get("a") }).await;
        assert_eq!(at(3).await.expect("the oldest revision").into_inner().kvs[0].value, "2");
        assert_fails(at(2).await, Code::OutOfRange, "mvcc: required revision has been compacted");
        let hash = etcd::maintenance(node).hash_kv(pb::HashKvRequest { revision: 4 }).await.expect("a hash");
        hashes.push((hash.get_ref().hash, hash.get_ref().compact_revision));
    }
    assert_eq!(hashes, [(hashes[0].0, 3); 3]);

    let mut members = ClusterClient::new(cluster.node(2).channel());
    let list = members.member_list(pb::MemberListRequest { linearizable: true }).await.expect("a list");
    let urls = list.into_inner().members.into_iter().flat_map(|member| member.client_ur_ls);
    assert!(urls.eq(cluster.addresses().iter().map(|address| format!("http://{address}"))));
}

#[tokio::test]
async fn the_leader_moves_and_its_loss_is_reported() {
    let mut cluster = Cluster::quick(3).await;
    etcd::kv(cluster.node(1)).put(put("a", "1")).await.expect("a Put");
    wait_until("the leadership moves", async || {
        let leader = etcd::leader(&cluster).await;
        let target = leader % 3 + 1;
        let request = pb::MoveLeaderRequest { target_id: target.into() };
        let moved = etcd::maintenance(cluster.node(leader)).move_leader(request).await;
        moved.is_ok() && etcd::leader(&cluster).await == target
    })
    .await;
    let mut kv = etcd::kv(cluster.node(1));
    kv.range(get("a")).await.expect("node 1 applies the Put");
    (2..=3).for_each(|id| cluster.kill(id));
    let node = cluster.node(1);
    wait_until("no leader", async || {
        observe(etcd::status(node).await.errors, |it| *it == ["etcdserver: no leader"])
    })
    .await;

    let stale = pb::RangeRequest { serializable: true, ..get("a") };
    assert_eq!(kv.range(stale.clone()).await.expect("it needs no leader").into_inner().count, 1);
    let mut strict = Request::new(stale);
    strict.metadata_mut().insert("hasleader", "true".parse().expect("ASCII"));
    assert_fails(kv.range(strict).await, Code::Unavailable, "no leader");
    let moved = etcd::maintenance(node).move_leader(pb::MoveLeaderRequest { target_id: 1 }).await;
    assert_fails(moved, Code::FailedPrecondition, "not leader");
    let (mut writer, mut leases) = (kv.clone(), etcd::leases(node));
    let (read, written, time) = tokio::join!(
        kv.range(get("a")),
        writer.put(put("a", "2")),
        leases.lease_time_to_live(pb::LeaseTimeToLiveRequest { id: 1, keys: false }),
    );
    assert_fails(read, Code::Unavailable, "request timed out");
    assert_fails(written, Code::Unavailable, "request timed out");
    assert_fails(time, Code::Unavailable, "no leader");
}

#[tokio::test]
async fn a_disk_that_is_short_of_space_raises_an_alarm() {
    let mut small_disk = None;
    let mut cluster = Cluster::with_small_files(1, "disk_reserve_bytes = 1099511627776\n", &[]);
    if exceeds_largest_reserve(cluster.dir()) {
        let Some(disk) = SmallDisk::or_skip(200 << 20) else { return };
        cluster.nodes[0].data_dir = small_disk.insert(disk).path().join("data");
    }
    cluster.start_all().await;
    let node = cluster.node(1);
    wait_until("an alarm", async || {
        observe(etcd::status(node).await.errors, |it| *it == ["memberID:1 alarm:NOSPACE"])
    })
    .await;
    let listed = etcd::maintenance(node).alarm(pb::AlarmRequest::default()).await.expect("a list");
    let own = pb::AlarmMember { member_id: 1, alarm: pb::AlarmType::Nospace.into() };
    assert_eq!(listed.into_inner().alarms, [own]);
    let mut kv = etcd::kv(node);
    assert_fails(kv.put(put("a", "1")).await, Code::ResourceExhausted, "mvcc: database space exceeded");
    let delete = pb::DeleteRangeRequest { key: "a".into(), ..Default::default() };
    kv.delete_range(delete).await.expect("deletes are served");
}
