//! Full keyspaces, repeated restores, and the loss of one of two nodes.

use std::process::Command;

use serde_json::json;

use super::{by_name, start};
use crate::processes::kvctl::Kvctl;
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, KVSERVER, Process, web};

async fn wait_for_status(kvctl: &Kvctl, holds: impl Fn(&str) -> bool) {
    wait_until("the status is as expected", async || {
        let status = Process::run(kvctl.command("status")).await;
        observe(status, |status| status.code == Some(0) && holds(&status.output))
    })
    .await;
}

#[tokio::test]
async fn a_full_keyspace_without_a_port_is_reported_and_unblocked() {
    let mut cluster = Cluster::new(1, &[]);
    let kvctl = start(&mut cluster).await;
    kvctl.text("keyspace create a --quota 100KB");
    kvctl.text("put native v");
    let put = format!("--keyspace a put k {}", "v".repeat(40_000));
    kvctl.text(&put);
    kvctl.text(&put);
    kvctl.assert_fails(&put, 3, "space exceeded");
    wait_for_status(&kvctl, |table| table.contains(" 2     1 keyspaces with a NOSPACE alarm")).await;
    let status = kvctl.json("status");
    assert_eq!(json!([status["keys"], status["keyspace_keys"]]), json!([1, 1]));
    web::wait_for(cluster.node(1), "/status.json", 200, |data| data.contains(r#""name":"alarm""#)).await;
    web::wait_for(cluster.node(1), "/health", 200, |_| true).await;
    assert_eq!(kvctl.text("alarm disarm"), "ok disarmed=0\n");
    assert_eq!(kvctl.json("--keyspace a alarm list"), json!({"alarm": "NOSPACE", "member": 1}));

    kvctl.assert_fails("--keyspace a compact", 2, "REVISION");
    kvctl.assert_fails("--keyspace a compact 4", 2, "future revision");
    kvctl.assert_fails("--keyspace native compact 1", 2, "only with --keyspace etcd");
    for (arguments, revision) in [("--keep 9", 1), ("2", 2), ("--keep 0", 3), ("--keep 0", 3)] {
        assert_eq!(kvctl.json(&format!("--keyspace a compact {arguments}"))["compacted"], revision);
    }
    assert_eq!(kvctl.text("--keyspace a alarm disarm"), "ok disarmed=1\n");
    kvctl.text(&put);
    wait_for_status(&kvctl, |table| table.contains("  ok")).await;
}

#[tokio::test]
async fn a_restore_after_a_deletion_repeats_no_revision() {
    let mut cluster = Cluster::new(1, &[]);
    let (kvctl, file) = (start(&mut cluster).await, cluster.backup_file().display().to_string());
    kvctl.text(&format!("keyspace backup etcd {file}"));
    let restore = |name: &str| {
        kvctl.text(&format!("keyspace restore {name} {file}"));
        kvctl.json(&format!("--keyspace {name} put k v"))["revision"].as_i64().expect("a number")
    };
    let first = restore("a");
    kvctl.text("keyspace delete a --yes");
    assert!(restore("a") > first);
    let advanced = by_name(&kvctl, "a").advance_revision(1 << 45).await.expect("a valid revision");
    kvctl.text("keyspace delete a --yes --force");
    cluster.terminate(1).await;
    start(&mut cluster).await;
    assert!(restore("a") > advanced);
    assert_eq!(restore("b"), first);
}

#[tokio::test]
async fn each_of_two_nodes_with_a_keyspace_recovers_from_the_other() {
    let mut cluster = Cluster::new_quick(2);
    let kvctl = start(&mut cluster).await;
    kvctl.text("--timeout 25s keyspace create a");
    let keyspace = by_name(&kvctl, "a");
    wait_until("the key is written", async || keyspace.put("k", "v").await).await;
    for id in [2, 1] {
        cluster.wipe(id);
        let survivor = Kvctl(cluster.node(3 - id).address.clone());
        wait_until("the status fails", async || {
            Process::run(survivor.command("status --timeout 1s")).await.observe(1, "")
        })
        .await;
        cluster.start_with(id, "--recover");
        cluster.wait_until_ready(id).await;
        wait_for_status(&kvctl, |table| table.matches("  ok").count() == 2).await;
        assert_eq!(kvctl.text("--timeout 25s --keyspace a get k"), "v");
    }
}

#[tokio::test]
async fn the_proxies_of_etcd_name_their_replacement() {
    for name in ["gateway", "grpc-proxy"] {
        let mut command = Command::new(KVSERVER);
        command.args([name, "start"]);
        Process::run(command).await.assert_error(2, &[name, "from a release of etcd"]);
    }
}
