//! The values of the metrics with etcd's names, and the durations that its alert rules read.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::processes::Cluster;
use crate::processes::web::{post, sum, wait_for};

const PAUSE: Duration = Duration::from_millis(200);

/// Each bound is a time that the client has measured, so a stall cannot break it.
#[tokio::test]
async fn durations_include_neither_idle_time_nor_waits_for_other_clients() {
    let cluster = Cluster::quick(1).await;
    let (node, address) = (cluster.node(1), &cluster.node(1).address);
    let recorded = async |method: &str| {
        let scrape = wait_for(node, "/metrics", 200, |_| true).await;
        Duration::from_secs_f64(sum(&scrape, &format!("grpc_server_handling_seconds_sum {method}")))
    };
    tokio::time::sleep(PAUSE).await;
    let began = Instant::now();
    assert_eq!(post(address, "kv/put", json!({"key": "YQ=="})).await, 200);
    let took = began.elapsed();
    tokio::time::sleep(PAUSE).await;
    assert!((Duration::from_micros(1)..took).contains(&recorded("Put").await));

    for (path, method, lease) in [("lock/lock", "Lock", 1), ("election/campaign", "Campaign", 3)] {
        for id in [lease, lease + 1] {
            post(address, "lease/grant", json!({"ID": id, "TTL": 600})).await;
        }
        let claim = |id| post(address, path, json!({"name": method, "lease": id}));
        let has_waiter = |scrape: &str| sum(scrape, "etcd_debugging_mvcc_watcher_total") > 0.0;
        wait_for(node, "/metrics", 200, |scrape| !has_waiter(scrape)).await;
        let began = Instant::now();
        assert_eq!(claim(lease).await, 200);
        let release = async {
            wait_for(node, "/metrics", 200, has_waiter).await;
            let until_waiting = began.elapsed();
            tokio::time::sleep(PAUSE).await;
            post(address, "lease/revoke", json!({"ID": lease})).await;
            until_waiting
        };
        let (code, until_waiting) = tokio::join!(claim(lease + 1), release);
        assert!(code == 200 && recorded(method).await < until_waiting, "{method}: {code}");
    }
}

#[tokio::test]
async fn the_names_of_etcd_have_its_types_and_exact_values() {
    let mut cluster = Cluster::new(1, &["--cores", "2"]);
    cluster.start_all().await;
    let node = cluster.node(1);
    let put = |value: &str| json!([{"request_put": {"key": "Yg==", "value": value}}]);
    for (path, body, code) in [
        ("lease/grant", json!({"ID": 1, "TTL": 1}), 200),
        ("lease/grant", json!({"ID": 2, "TTL": 512}), 200),
        ("lease/grant", json!({"ID": 2, "TTL": 512}), 400),
        ("lease/keepalive", json!({"ID": 2}), 200),
        ("lease/revoke", json!({"ID": 2}), 200),
        ("kv/put", json!({"key": "YQ==", "value": "AAAA"}), 200),
        ("kv/txn", json!({"success": put("AAAA"), "failure": put("AAAAAAAA")}), 200),
        ("kv/compaction", json!({"revision": 2}), 200),
        ("maintenance/defragment", json!({}), 200),
        ("maintenance/alarm", json!({"action": "ACTIVATE", "alarm": "NOSPACE"}), 200),
    ] {
        assert_eq!(post(&node.address, path, body).await, code, "{path}");
    }
    wait_for(node, "/health?exclude=NOSPACE", 200, |_| true).await;
    wait_for(node, "/livez", 200, |_| true).await;
    let has_expired = |scrape: &str| sum(scrape, "etcd_debugging_lease_revoked_total") == 2.0;
    let scrape = wait_for(node, "/metrics", 200, has_expired).await;
    for expected in [
        "# TYPE etcd_debugging_mvcc_keys_total gauge",
        "etcd_debugging_mvcc_keys_total 2",
        "etcd_debugging_mvcc_current_revision 3",
        "etcd_debugging_mvcc_compact_revision 2",
        "etcd_debugging_mvcc_total_put_size_in_bytes 8",
        "etcd_debugging_lease_granted_total 2",
        "etcd_debugging_lease_renewed_total 1",
        "etcd_debugging_server_lease_expired_total 1",
        r#"etcd_debugging_lease_ttl_total_bucket{le="256"} 1"#,
        r#"etcd_debugging_lease_ttl_total_bucket{le="512"} 2"#,
        r#"etcd_debugging_server_alarms{alarm_type="NOSPACE",server_id="1"} 1"#,
        "etcd_disk_backend_defrag_duration_seconds_count 1",
        "etcd_disk_defrag_inflight 0",
        "# TYPE etcd_server_health_success counter",
        "etcd_server_health_success 1",
        r#"etcd_server_healthcheck{name="serializable_read",type="livez"} 1"#,
        r#"etcd_server_request_duration_seconds_count{success="false",type="LeaseGrant"} 1"#,
        r#"etcd_network_known_peers{Local="1",Remote="1"} 1"#,
    ] {
        assert!(scrape.lines().any(|line| line == expected), "{expected} is missing");
    }
    assert!(sum(&scrape, "etcd_debugging_mvcc_db_compaction_last") > 1.7e9);
}
