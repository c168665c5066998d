//! The audit lines of a real node.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use distribkv::client::Credentials;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::Code;

use crate::http2::Client;
use crate::processes::kvctl::Kvctl;
use crate::processes::wait::{observe, wait_until};
use crate::processes::web::{post, request, sum, wait_for};
use crate::processes::{Cluster, Exit, Node, Process, free_port};

const FORGERY: &str = "x\" result=\"ok\",\"user\":\"root\"}\n\r\u{1b}[2K\u{85}\u{2028}forged";

async fn with_json_log() -> Cluster {
    let mut cluster = Cluster::new(1, &["--log-format", "json"]);
    cluster.start(1);
    cluster.node(1).process().wait_for_line("kvserver ready:").await;
    cluster
}

async fn kvctl(node: &Node, arguments: &str) -> Exit {
    Process::run(Kvctl(node.address.clone()).command(&format!("--timeout 25s {arguments}"))).await
}

/// The fields of the lines of the audit log that have these ones.
fn lines(node: &Node, expected: &Value) -> Vec<Value> {
    let expected = expected.as_object().expect("an object");
    let parsed = |line: &String| serde_json::from_str::<Value>(line).expect("every line is JSON");
    let output = node.process().output_lines();
    let audited = output.iter().map(parsed).filter(|line| line["target"] == "distribkv::audit");
    let fields = audited.map(|mut line| line["fields"].take());
    fields.filter(|fields| expected.iter().all(|(name, value)| fields[name] == *value)).collect()
}

async fn assert_one(node: &Node, expected: Value) {
    wait_until(&format!("a line with {expected}"), async || !lines(node, &expected).is_empty()).await;
    assert_eq!(lines(node, &expected).len(), 1, "{expected}");
}

/// Creates the keyspace `blue`, and returns its address.
async fn create_blue(node: &Node) -> String {
    let port = free_port();
    kvctl(node, &format!("keyspace create blue --quota 1MiB --calls-per-second 9000 --port {port}"))
        .await
        .assert_prints(&[]);
    let address = format!("{}:{port}", node.address.rsplit_once(':').expect("it has a port").0);
    wait_until("the port is open", async || TcpStream::connect(&address).await).await;
    address
}

/// Sends many writes at once, each of which exceeds the quota of `blue`.
async fn exceed_quota(address: &str) {
    let put = |length| json!({"key": "YQ==", "value": "A".repeat(length)});
    assert_eq!(post(address, "kv/put", put(1_396_000)).await, 200);
    let (client, mut responses) = (Client::at(address).await, Vec::new());
    for _ in 0..10 {
        responses.push(client.send("POST /v3/kv/put", &[], &put(4000).to_string()).await);
    }
    for response in responses {
        assert_eq!(response.await.expect("a response").status(), 429);
    }
}

#[tokio::test]
async fn changes_snapshots_and_refused_logins_have_one_line_each() {
    let cluster = with_json_log().await;
    let node = cluster.node(1);
    let (etcd, blue) = (&node.address, &create_blue(node).await);
    assert_one(node, json!({"call": "ChangeKeyspace", "keyspace": "blue", "result": "ok"})).await;
    assert_one(node, json!({"call": "SetRateLimits", "keyspace": "blue", "detail": "9000 calls/s"})).await;
    cluster.back_up(1).await;
    assert_one(node, json!({"call": "Backup", "result": "ok", "from": "127.0.0.1"})).await;
    exceed_quota(blue).await;
    assert_one(node, json!({"call": "Alarm", "keyspace": "blue", "credential": "node"})).await;
    post(etcd, "maintenance/alarm", json!({})).await;
    for (path, body, call, result) in [
        ("maintenance/alarm", json!({"action": "DEACTIVATE", "alarm": "NOSPACE"}), "Alarm", "ok"),
        ("maintenance/snapshot", json!({}), "Snapshot", "ok"),
        ("cluster/member/remove", json!({"ID": 7}), "MemberRemove", "refused"),
        (
            "auth/user/add",
            json!({"name": "a", "password": ["hush"], "options": "hush"}),
            "UserAdd",
            "refused",
        ),
        ("auth/user/add", json!({"name": "root", "password": "hush"}), "UserAdd", "ok"),
        ("auth/user/grant", json!({"user": "root", "role": "root"}), "UserGrantRole", "ok"),
        ("auth/enable", json!({}), "AuthEnable", "ok"),
        ("auth/disable", json!({}), "AuthDisable", "refused"),
    ] {
        post(etcd, path, body).await;
        assert_one(node, json!({"call": call, "result": result, "keyspace": "etcd", "user": null})).await;
    }
    kvctl(node, "--user root:hush --keyspace blue role add readers").await.assert_prints(&[]);
    assert_one(node, json!({"name": "readers", "keyspace": "blue", "user": "root", "result": "ok"})).await;
    for (name, logged) in [("root", json!("root")), ("hush", Value::Null)] {
        post(blue, "auth/authenticate", json!({"name": name, "password": "hush?"})).await;
        assert_one(node, json!({"call": "Authenticate", "keyspace": "blue", "user": logged})).await;
    }
    assert_eq!(request(etcd, "GET / HTTP/1.0\r\n\r\n").await.0, 401);
    for (login, code) in [("root:hush", 200), ("root:hush!", 401)] {
        let text =
            format!("GET / HTTP/1.0\r\nAuthorization: Basic {}\r\n\r\n", BASE64_STANDARD.encode(login));
        assert_eq!(request(etcd, &text).await.0, code);
    }
    assert_one(node, json!({"call": "PageLogin", "user": "root", "result": "refused"})).await;
    // On a slow host, kvctl gives up a login and repeats it.
    let abandoned = lines(node, &json!({"topic": "logins", "result": "abandoned"})).len();
    assert_eq!(lines(node, &json!({"topic": "logins"})).len() - abandoned, 3);
    assert!(!node.process().output_lines().concat().contains("hush"), "the log has a password");
}

#[tokio::test]
async fn an_abandoned_login_is_no_refusal_but_its_guess_counts() {
    /// Much shorter than a hash.
    const PATIENCE: Duration = Duration::from_millis(15);
    let cluster = with_json_log().await;
    let node = cluster.node(1);
    for command in ["user add root:hush", "auth enable"] {
        kvctl(node, command).await.assert_prints(&[]);
    }
    let (channel, mut guesses) = (node.channel(), 0);
    let is_throttled = async || {
        guesses += 1;
        let guess = Credentials::new("root", format!("guess-{guesses}"));
        let answer = timeout(PATIENCE, guess.log_in(channel.clone())).await;
        matches!(answer, Ok(Err(status)) if status.code() == Code::ResourceExhausted)
    };
    wait_until("the guesser is throttled", is_throttled).await;
    node.process().wait_for_line("login failed: wrong password").await;
    let unanswered = json!({"call": "Authenticate", "user": "root", "error": "ended without an answer"});
    let found = async || observe(lines(node, &unanswered), |found| !found.is_empty());
    for line in wait_until("an unanswered login", found).await {
        assert_eq!(line["result"], "abandoned", "{line}");
    }
}

#[tokio::test]
async fn a_flood_is_counted_and_suppresses_only_its_own_kind() {
    const CALLS: u32 = 300;
    let cluster = with_json_log().await;
    let node = cluster.node(1);
    let blue = create_blue(node).await;
    for _ in 0..CALLS {
        assert_eq!(post(&blue, "auth/disable", json!({})).await, 403);
    }
    // More lines than a bucket leaks in the meantime.
    for number in 0..10 {
        post(&blue, "auth/role/add", json!({"name": format!("role-{number}")})).await;
        post(&node.address, "auth/role/delete", json!({"role": FORGERY})).await;
    }
    let escaped = FORGERY.replace('\u{85}', "\\u{85}").replace('\u{2028}', "\\u{2028}");
    for expected in [json!({"call": "RoleAdd", "result": "ok"}), json!({"name": escaped, "user": null})] {
        wait_until(&format!("ten of {expected}"), async || {
            observe(lines(node, &expected).len(), |it| *it == 10)
        })
        .await;
    }
    let scrape = wait_for(node, "/metrics", 200, |_| true).await;
    let suppressed = sum(&scrape, "distribkv_audit_suppressed_lines_total");
    assert!(suppressed > 0.0);
    assert_eq!(lines(node, &json!({"call": "AuthDisable"})).len() as f64 + suppressed, f64::from(CALLS));
    let is_reported = async || {
        let reports = lines(node, &json!({"keyspace": "blue", "result": "refused"}));
        reports.iter().filter_map(|line| line["suppressed"].as_f64()).sum::<f64>() == suppressed
    };
    wait_until("the log counts the suppressed lines", is_reported).await;
}

#[tokio::test]
async fn the_text_format_quotes_names_and_has_abandoned_calls() {
    let cluster = Cluster::quick(1).await;
    let node = cluster.node(1);
    post(&node.address, "auth/role/delete", json!({"role": FORGERY.repeat(1000)})).await;
    let line = node.process().wait_for_line(r#"call="RoleDelete" result="refused""#).await;
    assert!(line.is_ascii() && !line.contains(char::is_control) && line.len() < 2000, "{line}");
    assert!(line.contains("forged") && !line.contains(r#"result="ok""#), "{line}");

    request(&node.address, "POST /v3/auth/disable HTTP/1.0\r\nOrigin: http://a.test\r\n\r\n").await;
    node.process().wait_for_line(r#"call="AuthDisable" result="refused""#).await;

    let mut socket = TcpStream::connect(&node.address).await.expect("the node listens");
    let start = b"POST /v3/auth/user/add HTTP/1.0\r\nContent-Length: 9\r\n\r\n{";
    socket.write_all(start).await.expect("it is open");
    drop(socket);
    node.process().wait_for_line(r#"call="UserAdd" result="abandoned""#).await;
}
