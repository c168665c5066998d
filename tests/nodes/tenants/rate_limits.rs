//! The limits of a keyspace on calls and bytes a second. No test sets an upper bound on a time.

use std::time::{Duration, Instant};

use distribkv::wire::etcdserverpb::kv_client::KvClient;
use serde_json::{Value, json};
use tonic::Request;

use super::secure_cluster::{Client, SecureCluster};
use crate::processes::etcd::{get, put, wait_until};
use crate::processes::{WAIT_MAX, web};

/// The value of a series for the keyspace `red`.
fn metric(cluster: &SecureCluster, series: &str) -> f64 {
    web::sum(&cluster.root(1).get("/metrics/keyspaces").1, &format!("distribkv_keyspace_{series} red"))
}

async fn listed_limits(cluster: &SecureCluster) -> Value {
    let output = cluster.kvctl("--output json keyspace list").await.output;
    let row = output.lines().find(|line| line.contains(r#""name":"red""#)).expect("it is listed");
    let row: Value = serde_json::from_str(row).expect("an object");
    json!([row["calls_per_second"], row["bytes_per_second"]])
}

/// On a slow host the client's own timer may end a read first, so the timeout grows.
async fn wait_for_refusal(client: &Client, key: &str) {
    let (mut kv, mut timeout) = (KvClient::new(client.channel()), Duration::from_millis(200));
    wait_until("a read is refused", async || {
        let mut request = Request::new(get(key));
        timeout = (timeout * 2).min(WAIT_MAX / 4);
        request.set_timeout(timeout);
        kv.range(request).await.is_err_and(|status| status.message() == "etcdserver: too many requests")
    })
    .await;
}

#[tokio::test]
async fn all_cores_and_both_protocols_share_the_limit_on_calls() {
    let cluster = SecureCluster::start(1).await;
    cluster.kvctl("keyspace create red --calls-per-second 10").await.assert_prints(&[]);
    assert_eq!(listed_limits(&cluster).await, json!([10, null]));
    cluster.kvctl("keyspace list").await.assert_prints(&["10 calls/s"]);
    // Each call has its own connection, which any core may accept.
    let red = cluster.root(1).naming("red");
    red.wait_for("/readyz", 200, "ok").await;
    let began = Instant::now();
    for _ in 0..15 {
        red.ask("Range", r#"{"key": 'a'}"#).await;
        assert!(red.post("/v3/kv/range", r#"{"key": 'a'}"#)[0]["header"].is_object());
    }
    assert!(began.elapsed() >= Duration::from_secs(2), "only the first ten calls need no time");
    wait_until("the calls are counted", async || metric(&cluster, "kv_calls_total") >= 30.0).await;
    for series in ["received_bytes_total", "sent_bytes_total", "kv_seconds_total", "call_rate_limit"] {
        assert!(metric(&cluster, series) > 0.0, "{series}");
    }
}

#[tokio::test]
async fn a_debt_of_bytes_delays_all_but_renewals_health_checks_and_operators() {
    let cluster = SecureCluster::start(1).await;
    let red = cluster.create("red").await;
    KvClient::new(red.channel()).put(put("big", vec![7; 1_000_000])).await.expect("a put");
    red.ask("LeaseGrant", r#"{"ID": 7, "TTL": 600}"#).await;
    cluster.kvctl("keyspace update red --bytes-per-second 100").await.assert_prints(&[]);
    assert_eq!(listed_limits(&cluster).await, json!([null, 100]));
    // The first answer is sent, and is paid off after some hours.
    wait_for_refusal(&red, "big").await;
    wait_until("the refusal is counted", async || metric(&cluster, "refused_calls_total") > 0.0).await;
    assert!(metric(&cluster, "delay_seconds_total") > 0.0 && metric(&cluster, "sent_bytes_total") > 1e6);

    assert_eq!(red.ask("LeaseKeepAlive", r#"{"ID": 7}"#).await["TTL"], 600);
    for (method, request) in
        [("Status", "{}"), ("MemberList", "{}"), ("Alarm", "{}"), ("Range", r#"{"key": 'health'}"#)]
    {
        red.ask(method, request).await;
    }

    // A new limit ends the debt, and wakes a watch. Its event is the next debt.
    let create = r#"{"create_request": {"key": 'big', "start_revision": 2}}"#;
    let mut watch = red.open("Watch", create).await.expect("a stream is never refused");
    cluster.kvctl("keyspace update red --bytes-per-second 200").await.assert_prints(&[]);
    for response in ["the watcher is created", "its event follows"] {
        tokio::time::timeout(WAIT_MAX, watch.next::<()>()).await.expect(response).expect(response);
    }
    wait_for_refusal(&red, "small").await;

    for line in ["user add root --no-password", "auth enable"] {
        cluster.kvctl(line).await.assert_prints(&[]);
    }
    let is_served = async || red.call("Range", r#"{"key": 'small'}"#).await[0]["code"].is_null();
    wait_until("an operator reads", is_served).await;
    cluster.kvctl("auth disable --yes").await.assert_prints(&[]);
    cluster.kvctl("keyspace update red --bytes-per-second none").await.assert_prints(&[]);
    assert_eq!(listed_limits(&cluster).await, json!([null, null]));
    red.ask("Range", r#"{"key": 'big'}"#).await;
}
