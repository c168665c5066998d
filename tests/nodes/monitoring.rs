//! Metrics, probes and the data of the status page of real nodes; the dashboard and the alert rules.

use std::collections::BTreeSet;
use std::fs;
use std::process::{Command, Stdio};

use distribkv::ids::ShardId;
use distribkv::log::table_name;
use distribkv::metrics::{Kind, Metric};
use distribkv::wire::etcdserverpb as etcd;
use distribkv::wire::v1;
use distribkv_env::metrics::keyspaces::{self, KeyspaceReadings};
use futures_lite::stream;
use serde_json::{Value, json};

use crate::processes::etcd as keyspace;
use crate::processes::skip::works_or_skip;
use crate::processes::web::{samples, sum, wait_for};
use crate::processes::{Cluster, Node, SHARDS, get, key_of, put};

/// The source of the status page, with the full names of the metrics that it reads.
fn page_script() -> String {
    let files = fs::read_dir("src/crates/edge/src/web/page").expect("the folder exists").flatten();
    let mut script: String = files.map(|file| fs::read_to_string(file.path()).expect("a text")).collect();
    script = script.replace("\"distribkv_\"", "");
    for call in ["metric(node, \"", "metric(own, \"", "sumOf(holders, \"", "total(\""] {
        script = script.replace(call, "distribkv_");
    }
    script
}

/// Uses both APIs, each call on a new connection. Returns an open watch.
async fn use_everything(node: &Node) -> tonic::Streaming<etcd::WatchResponse> {
    for shard in 0..SHARDS {
        node.kv().put(put(&key_of(shard, "k"), "v")).await.expect("the put succeeds");
    }
    node.kv().put(put("", "v")).await.expect_err("the key is empty");
    let operations = ["a", "b", ""]
        .map(|key| v1::PipelineRequest { tag: 1, operation: Some(v1::Operation::put(key, "v")) });
    let mut answers = node.kv().pipeline(stream::iter(operations)).await.expect("it opens").into_inner();
    while answers.message().await.expect("the stream ends in order").is_some() {}
    node.maintenance().snapshot(v1::SnapshotRequest::default()).await.expect("tables are written");
    node.kv().get(get("a")).await.expect("the get succeeds");

    let put = etcd::PutRequest { key: "k".into(), ..Default::default() };
    etcd::kv_client::KvClient::new(node.channel()).put(put).await.expect("the put succeeds");
    let grant = etcd::LeaseGrantRequest { ttl: 600, id: 0 };
    etcd::lease_client::LeaseClient::new(node.channel()).lease_grant(grant).await.expect("it is granted");
    let create = etcd::watch_request::RequestUnion::CreateRequest(etcd::WatchCreateRequest::default());
    let requests = stream::iter(vec![etcd::WatchRequest { request_union: Some(create) }; 2]);
    let watch = etcd::watch_client::WatchClient::new(node.channel()).watch(requests).await;
    let mut watch = watch.expect("the stream opens").into_inner();
    for _ in 0..2 {
        assert!(watch.message().await.expect("it stays open").is_some_and(|answer| answer.created));
    }
    watch
}

/// Every shard has had one election, and at most one in each term. A lone node starts a further term if its
/// vote takes long to reach the disk.
async fn assert_elections(node: &Node, scrape: &str) {
    let status = node.cluster().status(v1::StatusRequest {}).await.expect("the node answers");
    let terms: u64 = status.into_inner().replicas.iter().map(|replica| replica.term).sum();
    for name in ["elections", "leader_changes_seen"] {
        let count = sum(scrape, &format!("distribkv_server_{name}_total hashed"));
        assert!((f64::from(SHARDS)..=terms as f64).contains(&count), "{name}: {count} in {terms} terms");
    }
}

#[tokio::test]
async fn every_scrape_has_the_exact_counts_of_all_cores() {
    let mut cluster = Cluster::new(1, &["--cores", "2"]);
    cluster.start_all().await;
    let node = cluster.node(1);
    let watch = use_everything(node).await;
    let mut before = String::new();
    for _ in 0..8 {
        let scrape = wait_for(node, "/metrics", 200, |_| true).await;
        for (selector, expected) in [
            ("grpc_server_started_total distribkv.v1.KV Put unary", SHARDS + 1),
            ("grpc_server_handled_total distribkv.v1.KV Put OK", SHARDS),
            ("grpc_server_handled_total distribkv.v1.KV Put InvalidArgument", 1),
            ("grpc_server_handling_seconds_count distribkv.v1.KV Put", SHARDS + 1),
            ("grpc_server_handled_total Pipeline bidi_stream OK", 1),
            ("grpc_server_handled_total etcdserverpb.KV Put OK", 1),
            ("distribkv_pipeline_operations_total Put OK", 2),
            ("distribkv_pipeline_operations_total Put InvalidArgument", 1),
            ("distribkv_server_cores", 2),
            ("distribkv_server_groups_led", SHARDS + 2),
            ("distribkv_server_has_leader system", 1),
            ("distribkv_store_keys hashed", SHARDS + 2),
            ("distribkv_store_keys ordered", 1),
            ("distribkv_mvcc_current_revision", 2),
            ("distribkv_mvcc_leases", 1),
            ("distribkv_mvcc_watchers", 2),
            ("distribkv_mvcc_watch_streams", 1),
        ] {
            assert_eq!(sum(&scrape, selector), f64::from(expected), "{selector}");
        }
        assert_elections(node, &scrape).await;
        let now = samples(&scrape);
        for (series, value) in samples(&before) {
            let is_total = series.contains("_total") && !series.contains("_watcher_total");
            let is_counter = is_total || series.contains("_seconds_");
            assert!(!is_counter || now[series] >= value, "{series} fell from {value} to {}", now[series]);
        }
        before = scrape;
    }
    let lookups = ["hits", "misses"].map(|kind| sum(&before, &format!("distribkv_block_cache_{kind}_total")));
    assert_ne!(lookups, [0.0; 2], "the get read a table");
    for selector in [
        "grpc_server_handling_seconds_sum distribkv.v1.KV Put",
        "distribkv_pipeline_operation_duration_seconds_sum",
        "distribkv_disk_wal_fsync_duration_seconds_sum",
        "distribkv_server_proposals_committed_total ordered",
        "distribkv_table_write_bytes_total",
        "distribkv_table_size_bytes hashed",
    ] {
        assert!(sum(&before, selector) > 0.0, "{selector}");
    }
    drop(watch);
    wait_for(node, "/metrics", 200, |scrape| sum(scrape, "distribkv_mvcc_watchers") == 0.0).await;
}

/// For each node: the number of replicas that it reports, or `down`.
fn node_states(status: &str) -> Value {
    let status: Value = serde_json::from_str(status).expect("it is JSON");
    let state = |node: &Value| match node["link_error"].is_string() {
        true => json!("down"),
        false => json!(node["summary"]["replicas"].as_array().map(Vec::len)),
    };
    status["nodes"].as_array().expect("a list").iter().map(state).collect()
}

#[tokio::test]
async fn probes_and_the_status_follow_the_loss_and_return_of_nodes() {
    let mut cluster = Cluster::new(3, &["--cores", "2"]);
    cluster.start_all().await;
    let all = SHARDS + 2;
    for node in cluster.nodes.iter().cycle().take(9) {
        wait_for(node, "/status.json", 200, |body| node_states(body) == json!([all, all, all])).await;
    }
    wait_for(cluster.node(1), "/readyz?verbose", 200, |body| body.matches("[+]").count() == 4).await;
    cluster.kill(2);
    cluster.kill(3);
    let node = cluster.node(1);
    wait_for(node, "/status.json", 200, |body| node_states(body) == json!([all, "down", "down"])).await;
    let scrape =
        wait_for(node, "/metrics", 200, |body| sum(body, "distribkv_server_has_leader") == 0.0).await;
    assert_eq!(sum(&scrape, "distribkv_network_peer_up"), 0.0);
    assert_eq!(sum(&scrape, "etcd_network_active_peers"), 0.0);
    assert!(sum(&scrape, "etcd_network_disconnected_peers_total") >= 2.0);
    for (path, code, expected) in [
        ("/health", 503, r#"{"health":"false","reason":"RAFT NO LEADER"}"#),
        ("/health?serializable=true", 200, r#"{"health":"true","reason":""}"#),
        ("/livez", 200, "ok\n"),
        ("/livez/serializable_read?verbose", 200, "[+]serializable_read ok\nok\n"),
        ("/livez/linearizable_read", 404, "not found"),
        ("/readyz", 503, "[+]data_corruption ok\n[+]serializable_read ok\n[-]linearizable_read failed: "),
        ("/readyz/linearizable_read", 503, "[-]linearizable_read failed: leaderless replicas: 10\n"),
        ("/readyz?exclude=unknown&exclude=linearizable_read", 200, "ok\n"),
    ] {
        wait_for(node, path, code, |body| body.starts_with(expected)).await;
    }
    cluster.start(3);
    let node = cluster.node(1);
    wait_for(node, "/health", 200, |body| body.contains("true")).await;
    wait_for(node, "/status.json", 200, |body| node_states(body) == json!([all, "down", all])).await;
}

#[tokio::test]
async fn health_reports_the_alarm_of_an_operator() {
    let cluster = Cluster::quick(1).await;
    let node = cluster.node(1);
    let set_alarm = async |action: etcd::alarm_request::AlarmAction| {
        let alarm = etcd::AlarmType::Nospace.into();
        let request = etcd::AlarmRequest { action: action.into(), member_id: 1, alarm };
        keyspace::maintenance(node).alarm(request).await.expect("the node answers");
    };
    set_alarm(etcd::alarm_request::AlarmAction::Activate).await;
    for path in ["/health", "/health?serializable=true"] {
        wait_for(node, path, 503, |body| body.contains(r#""reason":"ALARM NOSPACE""#)).await;
    }
    for path in ["/health?exclude=NOSPACE", "/readyz", "/livez"] {
        wait_for(node, path, 200, |_| true).await;
    }
    set_alarm(etcd::alarm_request::AlarmAction::Deactivate).await;
    wait_for(node, "/health", 200, |_| true).await;
}

#[tokio::test]
async fn probes_fail_until_a_follower_has_fetched_the_table_of_the_keyspace() {
    let mut cluster = Cluster::with_small_files(3, "", &[]);
    cluster.start_all().await;
    let leader = keyspace::leader(&cluster).await;
    let (behind, other) = (cluster.node(leader % 3 + 1), cluster.node((leader + 1) % 3 + 1));
    behind.process().signal("STOP");
    for key in 0..100 {
        // A write may time out if the load of the machine causes an election.
        let _ = keyspace::kv(other).put(keyspace::put(&key.to_string(), "v")).await;
    }
    for node in [cluster.node(leader), other] {
        keyspace::maintenance(node).defragment(etcd::DefragmentRequest {}).await.expect("a table is written");
    }
    // Every fetch fails on a directory with the name of an incomplete table.
    let obstacle = behind.data_dir.join("lane-0").join(table_name(ShardId(SHARDS), 1) + ".part");
    fs::create_dir(&obstacle).expect("the directory is writable");
    behind.process().signal("CONT");
    wait_for(behind, "/readyz", 503, |body| body.contains("failed: lagging replicas: 1")).await;
    wait_for(behind, "/health", 503, |body| body.contains("RANGE ERROR:lagging replicas: 1")).await;
    wait_for(behind, "/livez", 200, |_| true).await;
    fs::remove_dir(obstacle).expect("it is empty");
    wait_for(behind, "/readyz", 200, |_| true).await;
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
}

/// Drops the metrics of etcd whose suffix `_total` contradicts their type, because promtool reports that.
fn without_misnamed(scrape: &str) -> String {
    let is_misnamed = |metric: &&Metric| {
        let name = metric.name();
        name.starts_with("etcd_") && name.ends_with("_total") != (metric.kind() == Kind::Counter)
    };
    let names: Vec<_> = Metric::ALL.iter().filter(is_misnamed).map(|metric| metric.name()).collect();
    scrape.split_inclusive('\n').filter(|line| !names.iter().any(|name| line.contains(name))).collect()
}

fn promtool(arguments: &[&str], input: Stdio) {
    let mut command = Command::new("promtool");
    command.args(arguments).current_dir(env!("CARGO_MANIFEST_DIR")).stdin(input);
    let output = command.output().expect("promtool is installed");
    assert!(output.status.success(), "{arguments:?}: {output:?}");
}

#[tokio::test]
async fn the_dashboard_the_rules_and_the_page_use_the_metrics_of_a_real_scrape() {
    let mut cluster = Cluster::new(2, &[]);
    cluster.start_all().await;
    let _watch = use_everything(cluster.node(1)).await;
    wait_for(cluster.node(1), "/livez", 200, |_| true).await;
    let scrape = wait_for(cluster.node(1), "/metrics", 200, |body| body.contains("\nprocess_open_fds")).await;
    let scrape = scrape + &keyspaces::encode(&[("a".into(), KeyspaceReadings::default())].into());
    let mut known: BTreeSet<&str> = samples(&scrape).into_keys().flat_map(words).collect();
    // The tests of TLS check its series.
    known.insert(Metric::CertificateExpiry.name());
    for name in Metric::ALL.iter().map(|metric| metric.name()) {
        assert!(known.contains(name) || known.contains(&*format!("{name}_bucket")), "{name} has no series");
    }
    // No node serves the archiver's metrics. The tests of the manual check its list of them.
    let manual = include_str!("../../tuning/metrics.md");
    known.extend(words(manual).filter(|word| word.starts_with("distribkv_archive_")));
    let dashboard = include_str!("../../tuning/grafana.json");
    let script = page_script();
    for text in [dashboard, include_str!("../../tuning/alerts.yml"), &script] {
        let is_name =
            |word: &&str| ["distribkv_", "grpc_", "process_"].iter().any(|start| word.starts_with(start));
        let used: BTreeSet<&str> = words(text).filter(is_name).collect();
        assert!(used.len() > 10 && used.is_subset(&known), "unknown: {:?}", &used - &known);
    }

    let dashboard = dashboard.replace("$__rate_interval", "1m");
    let dashboard: Value = serde_json::from_str(&dashboard).expect("the dashboard is JSON");
    let panels = dashboard["panels"].as_array().expect("a list");
    let queries = panels.iter().filter_map(|panel| panel["targets"].as_array()).flatten();
    let rule =
        |(number, query): (usize, &Value)| json!({ "record": format!("q{number}"), "expr": query["expr"] });
    let rules: Value = queries.enumerate().map(rule).collect();
    let rules = json!({ "groups": [{ "name": "queries", "rules": rules }] });
    let (rules_path, scrape_path) = (cluster.dir().join("queries.yml"), cluster.dir().join("scrape"));
    fs::write(&rules_path, rules.to_string()).expect("the directory is writable");
    fs::write(&scrape_path, without_misnamed(&scrape)).expect("the directory is writable");
    if !works_or_skip("promtool --version") {
        return;
    }
    promtool(&["check", "metrics"], fs::File::open(scrape_path).expect("it was written").into());
    promtool(&["check", "rules", "tuning/alerts.yml", &rules_path.to_string_lossy()], Stdio::null());
    promtool(&["test", "rules", "tests/nodes/alerts_test.yml"], Stdio::null());
}
