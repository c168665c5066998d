//! The limits of a keyspace on calls and bytes a second. No test sets an upper bound on a time.

use std::time::{Duration, Instant};

use distribkv::wire::etcdserverpb::kv_client::KvClient;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tonic::Request;

use super::secure_cluster::Client;
use crate::processes::etcd::{get, put};
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, WAIT_MAX, web};

/// The value of a series for the keyspace `red`.
fn metric(cluster: &Cluster, series: &str) -> f64 {
    web::sum(&cluster.root(1).get("/metrics/keyspaces").1, &format!("distribkv_keyspace_{series} red"))
}

async fn listed_limits(cluster: &Cluster) -> Value {
    let output = cluster.kvctl("--output json keyspace list").await.output;
    let row = output.lines().find(|line| line.contains(r#""name":"red""#)).expect("it is listed");
    let row: Value = serde_json::from_str(row).expect("an object");
    json!([row["calls_per_second"], row["bytes_per_second"]])
}

const REFUSED: &str = "etcdserver: too many requests";

/// Repeats a read until it has this outcome: the message of a failure, or `None` for a success.
async fn wait_for_read(client: &Client, key: &str, outcome: Option<&str>) {
    let (mut kv, mut timeout) = (KvClient::new(client.channel()), Some(Duration::from_secs(1)));
    wait_until(&format!("a read ends with {outcome:?}"), async || {
        let mut request = Request::new(get(key));
        if let Some(timeout) = timeout {
            request.set_timeout(timeout);
        }
        let failure = tokio::time::timeout(WAIT_MAX, kv.range(request)).await.expect("an outcome").err();
        let message = failure.as_ref().map(tonic::Status::message);
        // On a slow host the client's timer ends a read first. Without a deadline, only the node has one.
        if message.is_some_and(|message| message != REFUSED) {
            timeout = None;
        }
        message == outcome
    })
    .await;
}

/// Sends ten reads at once, and returns the number of served ones. Any core may accept their connections.
async fn burst(client: &Client, is_json: bool) -> u32 {
    let mut reads = JoinSet::new();
    for _ in 0..10 {
        if is_json {
            let client = client.clone();
            reads.spawn_blocking(move || {
                client.post("/v3/kv/range", r#"{"key": 'a'}"#)[0]["header"].is_object()
            });
        } else {
            let mut kv = KvClient::new(client.channel());
            reads.spawn(async move { kv.range(get("a")).await.is_ok() });
        }
    }
    let served = tokio::time::timeout(WAIT_MAX, reads.join_all()).await.expect("the reads end");
    served.into_iter().map(u32::from).sum()
}

#[tokio::test]
async fn all_cores_and_both_protocols_share_the_limit_on_calls() {
    let cluster = Cluster::secure(1).await;
    cluster.kvctl("keyspace create red --calls-per-second 4 --weight 300").await.assert_prints(&[]);
    assert_eq!(listed_limits(&cluster).await, json!([4, null]));
    cluster
        .kvctl("keyspace list")
        .await
        .assert_prints(&["RETENTION  PROBLEMS  LIMITS", "4 calls/s, weight 300"]);
    let red = cluster.root(1).naming("red");
    red.wait_for("/readyz", 200, "ok").await;
    let (began, mut served) = (Instant::now(), 0);
    for is_json in [false, true] {
        let delays = metric(&cluster, "delays_total");
        wait_until("a call is delayed", async || {
            served += burst(&red, is_json).await;
            wait_until("the calls are counted", async || {
                metric(&cluster, "kv_calls_total") >= f64::from(served)
            })
            .await;
            metric(&cluster, "delays_total") > delays
        })
        .await;
    }
    assert!(f64::from(served) <= 4.0 * (1.0 + began.elapsed().as_secs_f64()), "{served} calls were served");
    for series in [
        "received_bytes_total",
        "sent_bytes_total",
        "kv_seconds_total",
        "core_seconds_total",
        "call_rate_limit",
    ] {
        assert!(metric(&cluster, series) > 0.0, "{series}");
    }
}

#[tokio::test]
async fn a_debt_of_bytes_delays_calls_but_no_events_renewals_health_checks_or_operators() {
    let cluster = Cluster::secure(1).await;
    let red = cluster.create("red").await;
    KvClient::new(red.channel()).put(put("big", vec![7; 1_000_000])).await.expect("a put");
    red.ask("LeaseGrant", r#"{"ID": 7, "TTL": 600}"#).await;
    cluster.kvctl("keyspace update red --bytes-per-second 100").await.assert_prints(&[]);
    assert_eq!(listed_limits(&cluster).await, json!([null, 100]));
    // The first answer is sent, and is paid off after a minute.
    wait_for_read(&red, "big", Some(REFUSED)).await;
    wait_until("the refusal is counted", async || {
        observe(metric(&cluster, "refused_calls_total"), |it| *it > 0.0)
    })
    .await;
    assert!(metric(&cluster, "delay_seconds_total") > 0.0 && metric(&cluster, "sent_bytes_total") > 1e6);

    assert_eq!(red.ask("LeaseKeepAlive", r#"{"ID": 7}"#).await["TTL"], 600);
    for (method, request) in
        [("Status", "{}"), ("MemberList", "{}"), ("Alarm", "{}"), ("Range", r#"{"key": 'health'}"#)]
    {
        red.ask(method, request).await;
    }

    // A watch has a debt of its own, and a new limit ends all debts.
    let create = r#"{"create_request": {"key": 'big', "start_revision": 2}}"#;
    for (rate, outcome) in [(200, Some(REFUSED)), (300, None)] {
        cluster.kvctl(&format!("keyspace update red --bytes-per-second {rate}")).await.assert_prints(&[]);
        if outcome.is_some() {
            wait_for_read(&red, "big", outcome).await;
        }
        let mut watch = red.open("Watch", create).await.expect("a stream is never refused");
        for response in ["the watcher is created", "its event follows"] {
            tokio::time::timeout(WAIT_MAX, watch.next::<()>()).await.expect(response).expect(response);
        }
        wait_for_read(&red, "small", outcome).await;
    }
    wait_for_read(&red, "big", Some(REFUSED)).await;

    for line in ["user add root --no-password", "auth enable"] {
        cluster.kvctl(line).await.assert_prints(&[]);
    }
    wait_for_read(&red, "small", None).await;
    cluster.kvctl("auth disable --yes").await.assert_prints(&[]);
    cluster.kvctl("keyspace update red --bytes-per-second none").await.assert_prints(&[]);
    assert_eq!(listed_limits(&cluster).await, json!([null, null]));
    assert!(!cluster.kvctl("keyspace list").await.output.contains("LIMITS"));
    wait_for_read(&red, "big", None).await;
}
