//! Connections and links move to the core that has their data.

use std::cell::Cell;
use std::time::Duration;

use distribkv::wire::etcdserverpb as pb;
use futures_lite::future::{or, zip};
use pb::kv_client::KvClient;
use prost::Message as _;
use tonic::Code;
use tonic::transport::Channel;

use super::isolation::cluster_with_access_control;
use super::secure_cluster::Client;
use crate::access::support::code_of_late_message;
use crate::processes::etcd::{get, prefix, put, put_op};
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, web};

const MOVED: &str = "distribkv_network_client_connections_moved";
const RETURNED: &str = "distribkv_network_client_connections_returned_total";

fn metric(cluster: &Cluster, name: &str) -> f64 {
    web::sum(&cluster.root(1).get("/metrics").1, name)
}

async fn write_and_read(kv: &mut KvClient<Channel>, value: &str) {
    kv.put(put("key", value)).await.expect("a move fails no call");
    let read = kv.range(get("key")).await.expect("a move fails no call").into_inner();
    assert_eq!(read.kvs[0].value, value);
}

/// Opens connections until one has moved. A core that waits for its CPU takes none.
async fn guest(cluster: &Cluster, client: &Client) -> Channel {
    wait_until("earlier guests are gone", async || observe(metric(cluster, MOVED), |it| *it == 0.0)).await;
    let mut channel = client.channel();
    wait_until("a connection moves", async || {
        channel = client.channel();
        let mut kv = KvClient::new(channel.clone());
        for number in 0..10 {
            write_and_read(&mut kv, &number.to_string()).await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        metric(cluster, MOVED) > 0.0
    })
    .await;
    channel
}

#[tokio::test]
async fn a_moved_connection_keeps_its_keyspace_and_user_and_leaves_a_busy_core() {
    let mut cluster = cluster_with_access_control().await;
    cluster.create("red").await;
    let (main, red) = (cluster.root(1), cluster.root(1).naming("red"));
    let mut kv = KvClient::new(guest(&cluster, &red).await);
    // More than the windows of the connection, in both directions.
    for letter in ["a", "b", "c", "d", "e", "f"] {
        write_and_read(&mut kv, &letter.repeat(1 << 20)).await;
    }
    assert!(main.ask("Range", r#"{"key": 'key'}"#).await["kvs"].is_null(), "the calls went to `etcd`");
    drop(kv);

    let mut kv = KvClient::new(guest(&cluster, &red).await);
    cluster.kvctl("keyspace delete red --yes").await.assert_prints(&[]);
    let refused = kv.put(put("key", "late")).await.expect_err("its keyspace is gone");
    assert_ne!(refused.code(), Code::DeadlineExceeded, "{refused}");
    assert!(main.ask("Range", r#"{"key": 'key'}"#).await["kvs"].is_null(), "the call went to `etcd`");

    let mut filler = KvClient::new(main.channel());
    for batch in 0..20 {
        let success = (0..100).map(|number| put_op(put(&format!("list/{batch}/{number}"), "v"))).collect();
        filler.txn(pb::TxnRequest { success, ..Default::default() }).await.expect("the node is ready");
    }
    drop(filler);
    let before = metric(&cluster, RETURNED);
    let (mut kv, has_returned) = (KvClient::new(guest(&cluster, &main).await), Cell::new(false));
    let sort = async |mut kv: KvClient<Channel>| {
        let sort_target = pb::range_request::SortTarget::Value.into();
        while !has_returned.get() {
            let sorted = kv.range(pb::RangeRequest { sort_target, limit: 1, ..prefix("list/") }).await;
            assert_eq!(sorted.expect("a move fails no call").into_inner().count, 2000);
        }
    };
    let returned = async {
        wait_until("the connection returns", async || observe(metric(&cluster, RETURNED), |it| *it > before))
            .await;
        has_returned.set(true);
        std::future::pending().await
    };
    or(zip(zip(sort(kv.clone()), sort(kv.clone())), sort(kv.clone())), returned).await;
    write_and_read(&mut kv, "back").await;
    drop(kv);

    // A call that is open at a shutdown may finish.
    let channel = guest(&cluster, &main).await;
    let stop = async {
        write_and_read(&mut KvClient::new(channel.clone()), "after the headers").await;
        cluster.node(1).process().signal("TERM");
        tokio::time::sleep(Duration::from_millis(300)).await;
    };
    let late = code_of_late_message(
        channel.clone(),
        "/etcdserverpb.KV/Put",
        put("key", "last").encode_to_vec(),
        stop,
    );
    assert_eq!(late.await, Code::Ok);
    assert_eq!(cluster.exit_of(1).await.code, Some(0));
}

#[tokio::test]
async fn links_move_to_the_core_of_their_sender() {
    let mut cluster = Cluster::new(2, &["--cores", "8", "--no-pin"]);
    cluster.start_all().await;
    // The kernel chooses the right core for all eight links once in 16 million runs.
    let has_moved = |scrape: &str| web::sum(scrape, "distribkv_network_peer_links_moved_total") > 0.0;
    web::wait_for(cluster.node(1), "/metrics", 200, has_moved).await;
    let mut kv = KvClient::new(cluster.node(1).channel());
    write_and_read(&mut kv, "replicated").await;
}
