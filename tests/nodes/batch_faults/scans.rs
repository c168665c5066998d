//! A Scan asks only the shards that may have its keys, and reads little more than it returns.

use std::collections::BTreeSet;

use distribkv::client::range_of_prefix;
use distribkv::route::slot::shard_of_key;
use distribkv::wire::v1;
use prost::Message as _;

use super::fill;
use crate::processes::stored::noise;
use crate::processes::wait::wait_until;
use crate::processes::web::{sum, wait_for};
use crate::processes::{Cluster, Node, SHARDS, WAIT_MAX, within};

/// All pages of a Scan, joined.
async fn scan(node: &Node, request: v1::ScanRequest) -> v1::ScanResponse {
    let mut pages = node.kv().scan(within(WAIT_MAX, request)).await.expect("the Scan starts").into_inner();
    let mut joined = v1::ScanResponse::default();
    while let Some(page) = pages.message().await.expect("the Scan succeeds") {
        joined.kvs.extend(page.kvs);
        joined.headers.extend(page.headers);
    }
    joined
}

async fn link_bytes(cluster: &Cluster) -> f64 {
    let mut bytes = 0.0;
    for node in &cluster.nodes {
        bytes += sum(&wait_for(node, "/metrics", 200, |_| true).await, "etcd_network_peer_sent_bytes_total");
    }
    bytes
}

#[tokio::test]
async fn a_scan_within_a_tag_asks_one_shard() {
    let cluster = Cluster::quick(1).await;
    let keys = (0..20).flat_map(|tag| ["a", "b"].map(|field| format!("user/{{{tag}}}{field}")));
    fill(&cluster, keys, "value").await;
    let scan_prefix = async |prefix: &str| {
        let (start, end) = range_of_prefix(prefix.as_bytes());
        scan(cluster.node(1), v1::ScanRequest { start, end, ..Default::default() }).await
    };
    assert_eq!(scan_prefix("user/{1").await.kvs.len(), 22, "an incomplete tag spans shards");
    for (prefix, count) in [("user/{1}", 2), ("user/{1}a", 1)] {
        let found = scan_prefix(prefix).await;
        assert_eq!(found.kvs.len(), count, "{prefix}");
        let shards = BTreeSet::from_iter(found.headers.iter().map(|header| header.shard));
        assert_eq!(shards, BTreeSet::from([shard_of_key(prefix.as_bytes(), SHARDS).0]), "{prefix}");
    }
}

#[tokio::test]
async fn the_links_carry_less_than_three_times_the_result_of_a_limited_scan() {
    const LIMIT: usize = 100;
    let key = |number: usize| format!("key/{number:04}");
    let mut cluster = Cluster::new(3, &["--shards", "24"]);
    cluster.start_all().await;
    fill(&cluster, (0..50 * LIMIT).map(key), &noise(0, 400)).await;
    // The replication of the keys must not count.
    for node in &cluster.nodes {
        let consistency = v1::Consistency::Stale.into();
        let local = v1::ScanRequest { consistency, keys_only: true, ..Default::default() };
        wait_until("the node has all keys", async || scan(node, local.clone()).await.kvs.len() == 50 * LIMIT)
            .await;
    }

    let before = link_bytes(&cluster).await;
    let mut result_bytes = 0;
    for (first, node) in (0..30 * LIMIT).step_by(LIMIT).zip(cluster.nodes.iter().cycle()) {
        let request = v1::ScanRequest { start: key(first).into(), limit: LIMIT as u64, ..Default::default() };
        let found = scan(node, request).await;
        result_bytes += found.encoded_len();
        let keys = Vec::from_iter(found.kvs.into_iter().map(|kv| kv.key));
        assert_eq!(keys, Vec::from_iter((first..first + LIMIT).map(key)));
    }
    let ratio = (link_bytes(&cluster).await - before) / result_bytes as f64;
    assert!(ratio < 3.0, "the links carried {ratio:.1} times the results");
}
