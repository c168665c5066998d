//! The load generator's audit against real processes: it passes on a correct cluster, also while a node is
//! killed and restarted, and fails if reads are stale. Its watch lag shows a stopped node.

use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;
use std::time::Duration;

use serde_json::Value;

use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, Exit, Process, etcd};

/// Few keys, so that every key is read soon after it is written; `--route any` reads from every node.
const LOAD: &str = "--keys 8 --in-flight 32 --route any --warmup 0s --output json --audit";

pub static LOADGEN: LazyLock<PathBuf> = LazyLock::new(build_loadgen);

/// Builds the load generator and returns its path. Cargo sets no `CARGO_BIN_EXE_…` for a binary of another
/// package, so this runs cargo, which waits if a build is in progress.
///
/// The profile and the features are those of `cargo test --workspace`, after which nothing is compiled here.
/// `cargo build` would resolve the features without the dev-dependencies.
fn build_loadgen() -> PathBuf {
    let this = std::env::current_exe().expect("this test runs from a file");
    let built = this.parent().and_then(|deps| deps.parent()).expect("cargo has a directory for a profile");
    let (target, profile) = (built.parent().expect("cargo has a target directory"), built.file_name());
    let profile = match profile.and_then(|name| name.to_str()).expect("a profile has a name") {
        "debug" => "test",
        name => name,
    };
    let mut build = Command::new(env!("CARGO"));
    build.args(["test", "--no-run", "--offline", "--workspace", "--test", "command_line"]);
    build.args(["--profile", profile]).arg("--target-dir").arg(target);
    let done = build.current_dir(env!("CARGO_MANIFEST_DIR")).output().expect("cargo runs this test");
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    built.join("loadgen")
}

/// Starts load on a cluster.
fn start_load(cluster: &Cluster, more: &str) -> Process {
    let mut command = Command::new(&*LOADGEN);
    command.args(["--endpoints", &cluster.addresses().join(",")]);
    command.args(LOAD.split_whitespace()).args(more.split_whitespace());
    Process::start(command)
}

fn result_of(exit: &Exit) -> Value {
    let result = exit.output.lines().find(|line| line.starts_with('{'));
    let result = result.unwrap_or_else(|| panic!("no JSON result: {}", exit.output));
    serde_json::from_str(result).expect("the result is valid JSON")
}

fn audit_of(exit: &Exit) -> Value {
    result_of(exit)["audit"].clone()
}

#[tokio::test]
async fn the_audit_passes_on_a_correct_cluster() {
    let cluster = Cluster::quick(3).await;
    for more in ["mixed:50", "cas", "mixed:50 --target pipeline", "append --value-size 20"] {
        let exit = start_load(&cluster, &format!("--duration 1s --workload {more}")).wait_for_exit().await;
        let audit = audit_of(&exit);
        assert_eq!((exit.code, &audit["passed"]), (Some(0), &Value::Bool(true)), "{more}: {}", exit.output);
        // More operations than were in flight at once. How many more depends on the disk.
        assert!(audit["operations"].as_u64() > Some(32), "{more}: {audit}");
    }
}

#[tokio::test]
async fn the_audit_passes_while_a_node_is_killed_and_restarted() {
    let mut cluster = Cluster::quick(3).await;
    let mut load =
        start_load(&cluster, "--workload mixed:50 --duration 4s --timeout 1s --errors-max-percent 100");
    load.wait_for_line("op/s").await;
    cluster.kill(2);
    wait_until("the others lead all shards", async || !cluster.leaders(1).await.contains(&2)).await;
    cluster.start(2);
    let exit = load.wait_for_exit().await;
    let audit = audit_of(&exit);
    assert_eq!((exit.code, &audit["passed"]), (Some(0), &Value::Bool(true)), "{}", exit.output);
    assert_eq!(audit["unread"], 0, "{audit}");
}

#[tokio::test]
async fn an_audited_load_of_batches_survives_kills() {
    audit_during_kills("batch").await;
}

#[tokio::test]
async fn an_audited_load_through_the_clerk_survives_kills() {
    audit_during_kills("clerk").await;
}

/// Kills and restarts two leaders in turn under an audited load. The run ends by a signal, so it covers the
/// kills on a host of any speed.
async fn audit_during_kills(target: &str) {
    let mut cluster = Cluster::quick(3).await;
    // The appends show a write that is executed twice, and the gets a stale read.
    let operations = |key| format!("append a{key} 20\nput p{key} 20\nget p{key}\n");
    let trace = cluster.dir().join("trace");
    std::fs::write(&trace, String::from_iter((0..32).map(operations))).expect("the directory is writable");
    let mut command = Command::new(&*LOADGEN);
    command.args(["--endpoints", &cluster.addresses().join(","), "--target", target]);
    command.arg("--trace").arg(&trace);
    // The rate keeps the history below the limit of the audit. Each millisecond several calls start together.
    command.args("--rate 8000 --gather 1ms --in-flight 256 --duration 5m --warmup 0s".split(' '));
    command.args("--audit --errors-max-percent 100 --output json".split(' '));
    let mut load = Process::start(command);
    wait_for_operations(&load, 0).await;
    for victim in [1, 2] {
        cluster.shard_led_by(victim).await;
        cluster.kill(victim);
        wait_until("the others lead all shards", async || !cluster.leaders(3).await.contains(&victim)).await;
        // The next line may count operations from before the kill.
        wait_for_operations(&load, rates_of(&load).len() + 1).await;
        cluster.start_ready(&[victim]).await;
    }
    load.signal("TERM");
    let exit = load.wait_for_exit().await;
    let audit = audit_of(&exit);
    assert_eq!((exit.code, &audit["passed"]), (Some(0), &Value::Bool(true)), "{}", exit.output);
    assert_eq!(audit["unread"], 0, "{audit}");
    assert!(result_of(&exit)["operations"].as_u64() > Some(256), "{}", exit.output);
}

/// The successful operations per second in each progress line so far.
fn rates_of(load: &Process) -> Vec<u64> {
    let rate = |line: &String| line.split_once(" op/s  errors")?.0.rsplit(' ').next()?.parse().ok();
    load.output_lines().iter().filter_map(rate).collect()
}

/// Waits until a progress line after the first `skipped` ones reports successful operations.
async fn wait_for_operations(load: &Process, skipped: usize) {
    let has_some = |rates: &Vec<u64>| rates.iter().skip(skipped).any(|rate| *rate > 0);
    wait_until("operations succeed", async || observe(rates_of(load), has_some).map_err(|_| load.output()))
        .await;
}

#[cfg(debug_assertions)]
#[tokio::test]
async fn the_audit_fails_on_stale_reads() {
    let mut cluster = Cluster::new(3, &["--planted-bug", "ReadServedByAnyNode"]);
    cluster.start_all().await;
    for target in ["kv", "pipeline"] {
        let load = format!("--workload mixed:50 --duration 2s --target {target}");
        let exit = start_load(&cluster, &load).wait_for_exit().await;
        let audit = audit_of(&exit);
        assert_eq!((exit.code, &audit["passed"]), (Some(1), &Value::Bool(false)), "{}", exit.output);
        assert_eq!(audit["violations"][0]["kind"], "stale read", "{audit}");
        assert!(exit.output.contains("loadgen: the audit failed"), "{}", exit.output);
    }
}

#[tokio::test]
async fn the_watch_lag_shows_a_stopped_follower() {
    let cluster = Cluster::quick(3).await;
    let mut addresses = cluster.addresses();
    let follower = etcd::leader(&cluster).await % 3 + 1;
    addresses.swap(0, follower as usize - 1);
    // The second pause outlasts the run.
    for (duration, pause) in [("4s", Duration::from_secs(2)), ("3s", Duration::from_secs(4))] {
        let mut command = Command::new(&*LOADGEN);
        command.args(["--endpoints", &addresses.join(","), "--duration", duration]);
        command.args("--target etcd --rate 100 --watchers 5 --warmup 0s --output json".split(' '));
        let mut load = Process::start(command);
        load.wait_for_line("op/s").await;
        cluster.node(follower).process().signal("STOP");
        tokio::time::sleep(pause).await;
        cluster.node(follower).process().signal("CONT");
        let watchers = result_of(&load.wait_for_exit().await)["watchers"].clone();
        assert!(watchers["lag_us"]["max"].as_f64() > Some(500_000.0), "{duration}: {watchers}");
    }
}
