//! An audited load on three nodes loses and repeats no write while leaders are killed.

use std::process::Command;

use serde_json::Value;

use crate::processes::loadgen::{LOADGEN, audit_of, result_of};
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, Process};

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
