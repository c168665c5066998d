//! The policy and its tokens through leader changes, restarts, a lost disk, and a restore.

use std::fs;
use std::process::Command;

use distribkv::wire::v1;
use tonic::Code;

use super::support::{GET, add_users, as_root, code_of, kvctl, token_of};
use crate::processes::{Cluster, Process, get};

/// A stale read needs no quorum, so only access control refuses it.
async fn stale_read(cluster: &Cluster, id: u32, token: &str) -> Code {
    let request = v1::GetRequest { consistency: v1::Consistency::Stale.into(), ..get("app/k") };
    code_of(cluster.node(id), token, GET, &request).await
}

/// Starts a node with further flags, and waits until it listens.
async fn start_with(cluster: &mut Cluster, id: u32, flags: &[&str]) {
    let mut command = cluster.command(id);
    command.args(flags);
    cluster.nodes[id as usize - 1].process.insert(Process::start(command)).wait_for_line("starting").await;
}

async fn assert_all_nodes(cluster: &Cluster, token: &str, code: Code) {
    for node in &cluster.nodes {
        assert_eq!(stale_read(cluster, node.id, token).await, code, "node {}", node.id);
    }
}

#[tokio::test]
async fn every_node_enforces_the_policy_through_failures() {
    let mut cluster = Cluster::quick(3).await;
    add_users(&cluster).await;
    cluster.terminate(3).await;
    let refused = kvctl(&cluster, "auth enable").await;
    assert!(refused.output.contains("stays off: no confirmation from node 3"), "{refused:?}");
    cluster.start_all().await;
    assert_all_nodes(&cluster, "", Code::Ok).await;
    as_root(&cluster, &["auth enable"]).await;
    assert_all_nodes(&cluster, "", Code::Unauthenticated).await;
    let token = token_of(cluster.node(1), "app").await;

    // Every group gets a new leader. Node 3 starts alone, with only its own copy.
    (1..=3).for_each(|id| cluster.kill(id));
    start_with(&mut cluster, 3, &[]).await;
    let alone = stale_read(&cluster, 3, "").await;
    assert!(matches!(alone, Code::Unauthenticated | Code::Unavailable), "{alone:?}");
    cluster.start_all().await;
    assert_all_nodes(&cluster, &token, Code::Ok).await;
    as_root(&cluster, &["user revoke-role app app"]).await;
    assert_all_nodes(&cluster, &token, Code::PermissionDenied).await;

    // A wiped node can forward calls to the leaders before its own copy is back.
    cluster.kill(3);
    fs::remove_dir_all(&cluster.node(3).data_dir).expect("the node is stopped");
    start_with(&mut cluster, 3, &["--recover"]).await;
    let early = code_of(cluster.node(3), "", GET, &get("app/k")).await;
    assert!(matches!(early, Code::Unauthenticated | Code::Unavailable), "{early:?}");
    cluster.node(3).process().wait_for_line("access control is on").await;
    assert_eq!(stale_read(&cluster, 3, &token).await, Code::PermissionDenied);
}

#[tokio::test]
async fn a_restore_keeps_the_policy_and_the_operator_can_reset_root() {
    let mut cluster = Cluster::quick(1).await;
    add_users(&cluster).await;
    let [backup, password] =
        ["backup", "password"].map(|name| cluster.dir().join(name).display().to_string());
    as_root(&cluster, &["auth enable", "put app/k v", &format!("backup {backup}")]).await;
    cluster.kill(1);
    let mut dump = Command::new(env!("CARGO_BIN_EXE_kvserver"));
    dump.args(["dump", "--values", "--data-dir"]).arg(&cluster.node(1).data_dir);
    let dump = Process::start(dump).wait_for_exit().await.output;
    let records: Vec<_> = dump.lines().filter(|line| line.contains("auth/policy")).collect();
    assert!(!records.is_empty() && records.iter().all(|line| !line.contains("\\x00")), "{records:?}");

    fs::remove_dir_all(&cluster.node(1).data_dir).expect("the node is stopped");
    let mut restore = Command::new(env!("CARGO_BIN_EXE_kvserver"));
    restore.args(["restore", "--from", &backup]).args(cluster.command(1).get_args());
    assert_eq!(Process::start(restore).wait_for_exit().await.code, Some(0));
    fs::write(&password, "replaced\n").expect("a writable directory");
    start_with(&mut cluster, 1, &["--reset-root-password", &password]).await;
    assert_eq!(stale_read(&cluster, 1, "").await, Code::Unauthenticated);
    cluster.node(1).process().wait_for_line("the password of root was reset").await;
    for (user, code) in [("app:app-secret", 0), ("root:replaced", 0), ("root:root-secret", 2)] {
        assert_eq!(kvctl(&cluster, &format!("--user {user} get app/k")).await.code, Some(code), "{user}");
    }
}
