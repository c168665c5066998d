//! Creating, changing, listing and deleting keyspaces.

use std::fs;
use std::net::{TcpListener, TcpStream};

use distribkv::client::Error;
use distribkv::wire::etcdserverpb::RangeRequest;
use serde_json::json;

use super::{by_name, listed, start};
use crate::keyspace_clerk::all_keys;
use crate::processes::kvctl::Kvctl;
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, Node, SHARDS, free_port, free_ports};

#[test]
fn mistakes_are_refused_before_any_call() {
    let kvctl = Kvctl(format!("127.0.0.1:{}", free_port()));
    for (line, message) in [
        ("keyspace create Team_A", "lowercase letters"),
        ("keyspace create system", "reserved"),
        ("keyspace delete etcd --yes", "reserved"),
        ("keyspace create a --port 70000", "65535"),
        ("keyspace create a --quota lots", "like 2GiB"),
        ("keyspace create a --auto-compaction-retention 5ms", "at least 1s"),
        ("keyspace update a", "--quota"),
        ("keyspace update a --calls-per-second 0", "above 0, or none"),
        ("keyspace update a --weight 10001", "from 1 to 10000"),
        ("keyspace update a --bytes-per-second fast", "like 10MiB"),
        ("keyspace restore a --cancel --replace", "cannot be used"),
        ("cluster set domain=a", "keyspace-domain=DOMAIN"),
        ("--keyspace a auth disable", "the whole cluster"),
        ("--keyspace a backup -", "kvctl keyspace backup"),
        ("--keyspace a status", "does not apply"),
    ] {
        kvctl.assert_fails(line, 2, message);
    }
}

#[tokio::test]
async fn a_keyspace_survives_a_restart_and_reports_its_ports() {
    let mut cluster = Cluster::new_quick(3);
    let (kvctl, port) = (start(&mut cluster).await, free_ports());
    let create = format!("keyspace create a --port {port} --quota 1.5MiB");
    for node in [1, 3] {
        let address = format!("127.0.0.1:{}", port + node - 1);
        let _taken = TcpListener::bind(&address).expect("a free port");
        kvctl.assert_fails(&create, 2, &format!("node {node}: {address} is in use"));
    }
    assert!(listed(&kvctl, "a").is_null());
    let urls = [0, 1, 2].map(|offset| format!("http://127.0.0.1:{}", port + offset));
    assert_eq!(kvctl.json(&create)["urls"], json!(urls));
    kvctl.assert_fails(&create, 2, "exists already");
    kvctl.assert_fails(&format!("keyspace create b --port {port}"), 2, "in use by keyspace a");
    kvctl.assert_fails("keyspace update b --quota 1G", 2, "there is no keyspace b");
    assert_eq!(kvctl.text("--keyspace a put k v"), "ok revision=2 version=1\n");

    for id in 1..=3 {
        cluster.kill(id);
    }
    wait_until("the port is free", async || TcpListener::bind(("127.0.0.1", port + 2))).await;
    let taken = TcpListener::bind(("127.0.0.1", port + 2)).expect("a free port");
    start(&mut cluster).await;
    assert_eq!(Kvctl(urls[1].clone()).text("--keyspace a get k"), "v");
    let row = listed(&kvctl, "a");
    assert_eq!(json!([row["state"], row["keys"], row["quota_bytes"]]), json!(["serving", 1, 3 << 19]));
    assert!(kvctl.text("keyspace list").contains(&format!("node 3: 127.0.0.1:{} is in use", port + 2)));
    let status = kvctl.command("status --timeout 5s").output().expect("kvctl was built");
    assert!(String::from_utf8_lossy(&status.stdout).contains("1 keyspaces without a leader or a port"));
    assert_eq!(status.status.code(), Some(1));
    drop(taken);
    wait_until("all nodes listen", async || observe(listed(&kvctl, "a"), |it| it["urls"] == json!(urls)))
        .await;

    cluster.kill(3);
    kvctl.assert_fails("keyspace update a --port none", 0, "node 3 was not checked");
    wait_until("the port is closed", async || TcpStream::connect(("127.0.0.1", port)).is_err()).await;
    cluster.kill(2);
    let table = kvctl.text("keyspace list --timeout 2s");
    assert_eq!(
        Vec::from_iter(table.lines().filter_map(|line| line.split(' ').next())),
        ["NAME", "etcd", "a"]
    );
}

#[tokio::test]
async fn each_keyspace_has_its_own_quota_and_retention() {
    let mut cluster = Cluster::new_quick(1);
    let kvctl = start(&mut cluster).await;
    let create = "keyspace create small --quota 100KB --auto-compaction-retention 1s";
    kvctl.assert_fails(create, 0, "access control is off");
    kvctl.text("keyspace create large");
    let (small, large) = (by_name(&kvctl, "small"), by_name(&kvctl, "large"));
    for keyspace in [&large, &large, &small, &small] {
        keyspace.put("k", "v").await.expect("a put");
    }
    let first = || RangeRequest { revision: 2, ..all_keys() };
    let is_compacted = |error: Error| error.to_string().contains("compacted");
    wait_until("the history is compacted", async || small.range(first()).await.is_err_and(is_compacted))
        .await;
    assert_eq!(large.range(first()).await.expect("it has its history").count, 1);

    let value = || vec![7; 200_000];
    wait_until("the quota applies", async || {
        matches!(small.put("k", value()).await, Err(Error::FreeSpace { .. }))
    })
    .await;
    large.put("k", value()).await.expect("it has no quota");
    wait_until("the alarm is listed", async || observe(listed(&kvctl, "small"), |it| it["alarm"] == true))
        .await;
    assert!(listed(&kvctl, "large")["alarm"] == false && listed(&kvctl, "etcd")["alarm"] == false);
    kvctl.assert_fails("keyspace update small --quota default", 0, "alarm disarm");
    kvctl.assert_fails("keyspace update small --auto-compaction-retention 500", 2, "needs a unit");
    let row = listed(&kvctl, "small");
    assert_eq!(json!([row["quota_bytes"], row["retention"]]), json!([null, "1s"]));
    kvctl.text("keyspace update small --auto-compaction-retention default");
    assert!(listed(&kvctl, "small")["retention"].is_null());
}

/// Whether a node stores a table of the first created keyspace, or has one open.
fn has_tables(node: &Node) -> bool {
    let paths = |dir| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let open = paths(format!("/proc/{}/fd", node.process().id()).into()).flat_map(fs::read_link);
    let name = format!("table-{:05}-", SHARDS + 2);
    paths(node.data_dir.clone()).flat_map(paths).chain(open).any(|it| it.to_string_lossy().contains(&name))
}

#[tokio::test]
async fn a_deletion_releases_the_files_and_leaves_nothing_to_the_next_owner() {
    let mut cluster = Cluster::new_quick(1);
    let kvctl = start(&mut cluster).await;
    let create = format!("keyspace create a --port {}", free_port());
    kvctl.text(&format!("{create} --quota 1G"));
    for line in ["put k v", "user add alice:pw", "role add readers", "snapshot"] {
        kvctl.text(&format!("--keyspace a {line}"));
    }
    by_name(&kvctl, "a").grant(600).await.expect("a lease");
    assert_eq!(kvctl.text("user list"), "");
    kvctl.assert_fails("keyspace delete a", 2, "pass --yes");
    assert!(has_tables(cluster.node(1)));
    assert_eq!(kvctl.text("keyspace delete a --yes"), "deleted keyspace a\n");
    for line in ["keyspace delete a --yes", "--keyspace a get k", "--keyspace a user list"] {
        kvctl.assert_fails(line, 2, "there is no keyspace a");
    }
    wait_until("the tables are released", async || !has_tables(cluster.node(1))).await;

    kvctl.text(&create);
    for line in ["scan", "user list", "role list"] {
        assert_eq!(kvctl.text(&format!("--keyspace a {line}")), "");
    }
    assert_eq!(by_name(&kvctl, "a").leases().await, Ok(Vec::new()));
    let row = listed(&kvctl, "a");
    assert_eq!(json!([row["revision"], row["quota_bytes"]]), json!([1, null]));
}
