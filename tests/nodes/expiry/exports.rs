//! `kvctl export` and `kvctl import` with times to live.

use std::fs;

use distribkv::client::Clerk;
use serde_json::Value;

use super::support::{HOUR, Lifetime, for_each, ttl_of, wait_for_stored};
use crate::batch_faults::http2_proxy;
use crate::clerk_calls::connect;
use crate::processes::Cluster;
use crate::shard_batch::SHARD_BATCH;

async fn export(cluster: &Cluster) -> Vec<Value> {
    let exit = cluster.kvctl("export keys").await;
    let text = fs::read_to_string(cluster.dir().join("keys")).expect(&exit.output);
    exit.assert_prints(&[&format!("ok keys={} ", text.lines().count())]);
    text.lines().map(|line| serde_json::from_str(line).expect(line)).collect()
}

/// Asserts that the value of each line is its time in hours, rounded up.
fn assert_times_match_values(lines: &[Value]) {
    for line in lines {
        let hours = line.get("ttl_ms").map_or(0, |ms| ms.as_u64().expect("a number").div_ceil(3_600_000));
        assert_eq!(line["value"], hours.to_string(), "{line}");
    }
}

/// Gives each key one of four states: no time, one hour, two hours, or deleted.
async fn write(clerk: &Clerk, keys: usize, round: usize) {
    for_each(clerk, 0..keys, |clerk, number| async move {
        let key = format!("key-{number}");
        match (number + round) as u32 % 4 {
            0 => clerk.put(key, "0").await.map(drop),
            3 => clerk.delete(key).await.map(drop),
            hours => clerk.put_with_ttl(key, hours.to_string(), hours * HOUR).await.map(drop),
        }
    })
    .await;
}

#[tokio::test]
async fn an_import_restores_the_remaining_times() {
    let cluster = Cluster::quick(1).await;
    let clerk = &connect(&cluster, None);
    write(clerk, 6000, 0).await;
    let lifetime = Lifetime::read(clerk, "key-1").await;
    let mut lines = export(&cluster).await;
    assert_times_match_values(&lines);
    for line in &mut lines {
        line.as_object_mut().expect("an object").remove("ttl_ms");
    }
    let scanned = cluster.kvctl("scan --output json").await.output;
    assert!(lines.iter().map(Value::to_string).eq(scanned.lines()));

    write(clerk, 3, 2).await;
    cluster.kvctl("import keys").await.assert_prints(&["ok keys=4500 "]);
    lifetime.assert_kept(clerk, "key-1").await;
    assert_eq!(ttl_of(clerk, "key-0").await, None);
    assert_times_match_values(&export(&cluster).await);
    wait_for_stored(cluster.node(1), 4500, 3000).await;

    let refused = cluster.kvctl("import keys --keyspace etcd").await;
    refused.observe(2, "line 2: only native keys have a time to live").expect("it is refused");
    assert_eq!(cluster.kvctl("scan --keyspace etcd").await.output, "key-0\t0");
}

#[tokio::test]
async fn a_key_that_changes_during_an_export_has_the_time_of_its_value() {
    let cluster = Cluster::quick(1).await;
    let clerk = &connect(&cluster, None);
    write(clerk, 200, 0).await;
    let writes = async {
        for round in 1..usize::MAX {
            write(clerk, 200, round).await;
        }
    };
    let exports = async {
        for _ in 0..10 {
            let lines = export(&cluster).await;
            assert!(!lines.is_empty());
            assert_times_match_values(&lines);
        }
    };
    futures_lite::future::or(exports, writes).await;
}

#[tokio::test]
async fn no_proxy_makes_an_export_lose_times_silently() {
    for (hidden, code, text) in [
        (&[SHARD_BATCH][..], 2, "Let the proxy pass"),
        (&[SHARD_BATCH, "/distribkv.v1.Cluster/Features"], 0, "the export has no times to live"),
    ] {
        let mut cluster = Cluster::new_quick(1);
        http2_proxy::start(&mut cluster, 1, hidden).await;
        cluster.start_all().await;
        cluster.kvctl("put key v").await.assert_prints(&[]);
        cluster.kvctl("export keys").await.observe(code, text).expect("it names the proxy");
        assert_eq!(cluster.dir().join("keys").exists(), code == 0);
    }
}

#[tokio::test]
async fn an_export_may_pass_through_pandas() {
    let cluster = Cluster::quick(1).await;
    let lines = r#"{"create_revision":2,"key":"a\/1","ttl_ms":1799481.0,"value":"1","value_base64":null}
        {"create_revision":2,"key":"a\/2","ttl_ms":null,"value":null,"value_base64":"MA=="}
        {"key":"a\/3","ttl_ms":"7200000","value":"2"}"#;
    fs::write(cluster.dir().join("edited"), lines).expect("the directory exists");
    cluster.kvctl("import edited").await.assert_prints(&["ok keys=3 "]);
    assert_times_match_values(&export(&cluster).await);
}
