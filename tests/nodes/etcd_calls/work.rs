//! The limit on the work of a Txn.

use distribkv::wire::etcdserverpb as pb;
use pb::compare::{CompareResult, TargetUnion};
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request;
use tonic::Code;

use crate::processes::etcd::{get, kv, prefix, put, put_op, txn_of};
use crate::processes::{Cluster, Node};

/// An operation of each kind that examines all keys under `k/`.
fn scans() -> [(&'static str, Request); 4] {
    let all = prefix("k/");
    let (key, range_end) = (all.key.clone(), all.range_end.clone());
    let compare = pb::Compare {
        result: CompareResult::Greater.into(),
        key: key.clone(),
        range_end: range_end.clone(),
        target_union: Some(TargetUnion::Version(0)),
        ..Default::default()
    };
    let sort_target = SortTarget::Mod.into();
    [
        ("sort", Request::RequestRange(pb::RangeRequest { sort_target, limit: 1, keys_only: true, ..all })),
        ("compare", Request::RequestTxn(pb::TxnRequest { compare: vec![compare], ..Default::default() })),
        (
            "filter",
            Request::RequestRange(pb::RangeRequest { min_mod_revision: i64::MAX, limit: 1, ..prefix("k/") }),
        ),
        ("delete", Request::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: false })),
    ]
}

/// Repeating a scan 4000 times is refused and changes nothing. Repeating it three times works.
async fn check_scans(node: &Node) {
    for (name, scan) in scans() {
        let repeated = |times| vec![pb::RequestOp { request: Some(scan.clone()) }; times];
        let writing = |times| txn_of([vec![put_op(put(name, ""))], repeated(times)].concat(), 63);
        let read_only = (name != "delete").then(|| txn_of(repeated(4000), 63));
        for txn in [writing(4000)].into_iter().chain(read_only) {
            let status = kv(node).txn(txn).await.map(drop).expect_err(name);
            let is_refused =
                status.code() == Code::ResourceExhausted && status.message().contains("examines");
            assert!(is_refused, "{name}: {status:?}");
        }
        assert_eq!(kv(node).range(get(name)).await.expect(name).into_inner().count, 0);
        kv(node).txn(writing(3)).await.expect(name);
    }
}

/// Large values reach the limit with few keys.
#[tokio::test]
async fn a_txn_that_examines_too_much_is_refused() {
    let cluster = Cluster::quick(1).await;
    let node = cluster.node(1);
    for number in 0..4 {
        kv(node).put(put(&format!("k/{number}"), vec![0; 1 << 20])).await.expect("the node serves");
    }
    check_scans(node).await;
}

/// Scans of all keys would exceed the limit.
#[tokio::test]
async fn a_range_after_a_put_examines_only_the_keys_up_to_its_limit() {
    let cluster = Cluster::quick(1).await;
    let mut kv = kv(cluster.node(1));
    for number in 100..300 {
        kv.put(put(&format!("k/{number}"), vec![0; 50 << 10])).await.expect("the node serves");
    }
    let first = pb::RangeRequest { limit: 1, keys_only: true, ..prefix("k/") };
    let last = pb::RangeRequest { sort_order: SortOrder::Descend.into(), ..first.clone() };
    let count = pb::RangeRequest { count_only: true, ..prefix("k/") };
    for (range, key) in [(first, Some("k/0")), (last, Some("k/299")), (count, None)] {
        let ranges = vec![pb::RequestOp { request: Some(Request::RequestRange(range)) }; 500];
        let mut txn = txn_of([&[put_op(put("k/0", ""))], &ranges[..]].concat(), 63);
        txn.success.push(ranges[0].clone());
        let result = kv.txn(txn).await.expect("it is within the limit").into_inner().responses.pop();
        let Some(pb::response_op::Response::ResponseRange(found)) = result.and_then(|it| it.response) else {
            panic!("the last result is not a Range")
        };
        assert_eq!((found.count, found.kvs.first().map(|kv| &kv.key[..])), (201, key.map(str::as_bytes)));
    }
}

#[tokio::test]
#[ignore = "needs an optimized build"]
async fn a_txn_that_examines_too_many_small_keys_is_refused() {
    let cluster = Cluster::quick(1).await;
    let node = cluster.node(1);
    for first in (0..100_000).step_by(4000) {
        let puts = (first..first + 4000).map(|number| put_op(put(&format!("k/{number}"), "")));
        kv(node).txn(txn_of(puts.collect(), 64)).await.expect("the node serves");
    }
    check_scans(node).await;
}
