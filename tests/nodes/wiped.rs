//! A node that has lost its data directory, from the operator's point of view: the refusal names the recovery
//! command, and after that command the node votes again. No acknowledged write is lost.

use std::fs;
use std::process::Command;
use std::time::Duration;

use distribkv::wire::v1;

use crate::processes::kvctl::Kvctl;
use crate::processes::load::Load;
use crate::processes::web::wait_for;
use crate::processes::{self, Cluster, Process, SHARDS, WAIT_MAX, get, put, within};

/// The text before the command in the refusal.
const BEFORE_COMMAND: &str = "If the directory is lost for good, recover this node with: ";

/// The table printed by `kvctl status` with this node as its endpoint.
fn kvctl_status(cluster: &Cluster, id: u32) -> String {
    let printed = Kvctl(cluster.address(id).into()).command("status").output();
    String::from_utf8(printed.expect("the program was built with the test").stdout).expect("a table is text")
}

/// Starts a wiped node with its usual command, asserts that it is refused, and returns the recovery command
/// that the refusal names.
async fn refused(cluster: &Cluster, id: u32) -> String {
    let exit = Process::run(cluster.command(id)).await;
    exit.assert_error(20, &["refused by node", "replaced or wiped", "neither votes nor acknowledges"]);
    let (_, command) = exit.output.split_once(BEFORE_COMMAND).expect("the refusal names the command");
    let command = command.lines().next().expect("the command is on one line").to_owned();
    assert!(command.ends_with(" --recover"), "{command}");
    command
}

/// Starts a node with a shell command.
fn start_by(cluster: &mut Cluster, id: u32, command: &str) {
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("exec {command}")]);
    cluster.launch(id, shell);
}

#[tokio::test]
async fn a_wiped_node_recovers_with_the_command_in_the_refusal() {
    tokio::task::LocalSet::new().run_until(wipe_and_recover()).await;
}

async fn wipe_and_recover() {
    let mut cluster = Cluster::quick(3).await;
    let load = Load::start(cluster.addresses(), 4);
    load.wait_for_writes(300).await;
    cluster.kill(3);
    fs::remove_dir_all(&cluster.node(3).data_dir).expect("the node is stopped");
    load.wait_for_writes(100).await;
    let command = refused(&cluster, 3).await;
    load.wait_for_writes(100).await;

    // Recovery needs the state of both peers. With one of them down, the node waits.
    cluster.kill(2);
    start_by(&mut cluster, 3, &command);
    let text = cluster.node(3).process().wait_for_line("kvserver waiting: ").await;
    assert!(text.contains("known to 1 of the 2 other nodes"), "{text}");
    assert_eq!(cluster.recovering_replicas(3).await, SHARDS as usize);
    let mut patient = cluster.node(3).kv();
    let waiting = tokio::spawn(async move { patient.get(within(WAIT_MAX, get("any"))).await });
    wait_for(cluster.node(3), "/readyz", 503, |body| body.contains("[-]non_learner failed")).await;
    wait_for(cluster.node(3), "/livez", 200, |body| body == "ok\n").await;
    let printed = kvctl_status(&cluster, 3);
    assert!(printed.contains(&format!("{SHARDS} replicas recovering")), "{printed}");
    let stale = v1::GetRequest { consistency: v1::Consistency::Stale.into(), ..get("any") };
    processes::assert_refused(
        cluster.node(3).kv().get(within(Duration::from_secs(2), stale)).await,
        tonic::Code::Unavailable,
        v1::Reason::Damaged,
    );
    cluster.start(2);
    waiting.await.expect("no panic").expect("the call waits until the node knows the access policy");
    cluster.wait_until_ready(3).await;
    cluster.wait_until_recovered(3).await;
    load.wait_for_writes(100).await;
    assert!(!kvctl_status(&cluster, 1).contains("recovering"));
    cluster
        .node(1)
        .process()
        .wait_for_line("node recovered: its lost directory is refused from now on")
        .await;

    // With node 1 down, every quorum needs the recovered node.
    cluster.kill(1);
    load.wait_for_writes(200).await;
    cluster.start_all().await;
    // The next start needs no `--recover`.
    cluster.kill(3);
    cluster.start_ready(&[3]).await;
    cluster.wait_until_recovered(3).await;
    let tally = load.stop_and_check().await;
    println!("{tally:?}");
    cluster.wait_until_converged().await;
}

#[tokio::test]
async fn the_procedure_of_a_deployment_replaces_the_command() {
    let mut cluster = Cluster::elastic(3).await;
    cluster.wipe(3);
    for flags in [&["--join", cluster.address(1)][..], &[]] {
        let mut command = cluster.command(3);
        command.args(flags).env("DISTRIBKV_RECOVERY_ADVICE", "replace its volume");
        let exit = Process::run(command).await;
        exit.assert_error(20, &["To recover this node: replace its volume"]);
        assert!(!exit.output.contains("--recover"), "{}", exit.output);
    }
}

#[tokio::test]
async fn recover_is_refused_if_the_directory_is_intact() {
    let mut cluster = Cluster::quick(3).await;
    cluster.node(1).kv().put(put("k", "v")).await.expect("the call succeeds");
    assert_eq!(cluster.terminate(3).await.code, Some(0));
    let mut recovers = cluster.command(3);
    recovers.arg("--recover");
    let exit = Process::run(recovers).await;
    exit.assert_error(
        15,
        &["is not the directory that was meant", "nothing was changed", "without --recover"],
    );
    cluster.start_ready(&[3]).await;
    assert_eq!(cluster.recovering_replicas(3).await, 0);
    cluster.wait_until_converged().await;
}

#[tokio::test]
async fn recover_is_refused_in_a_cluster_of_one_node() {
    let cluster = Cluster::new(1, &[]);
    let mut recovers = cluster.command(1);
    recovers.arg("--recover");
    Process::run(recovers).await.assert_error(2, &["--recover", "a single-node cluster"]);
    assert!(!cluster.node(1).data_dir.exists(), "the data directory must not be created");
}
