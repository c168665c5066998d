//! The load generator's audit against real processes: it passes on a correct cluster, also while a node is
//! killed and restarted, and fails if reads are stale or keys are lost. Its watch lag shows a stopped
//! node.

use std::process::Command;
use std::time::Duration;

use distribkv::client::Clerk;
use distribkv::wire::v1;
use serde_json::Value;

use crate::processes::loadgen::{AuditedLoad, LOADGEN, audit_of, result_of};
use crate::processes::wait::wait_until;
use crate::processes::{Cluster, Process, etcd};

/// Few keys, so that every key is read soon after it is written; `--route any` reads from every node.
const LOAD: &str = "--keys 8 --in-flight 32 --route any --warmup 0s --output json --audit";

/// Starts load on a cluster.
fn start_load(cluster: &Cluster, more: &str) -> Process {
    let mut command = Command::new(&*LOADGEN);
    command.args(["--endpoints", &cluster.addresses().join(",")]);
    command.args(LOAD.split_whitespace()).args(more.split_whitespace());
    Process::start(command)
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
    let arguments = "--workload mixed:50 --keys 8 --in-flight 32 --route any --timeout 1s".split(' ');
    let load = AuditedLoad::start(&cluster.addresses(), arguments).await;
    cluster.kill(2);
    wait_until("the others lead all shards", async || !cluster.leaders(1).await.contains(&2)).await;
    cluster.start_ready(&[2]).await;
    load.stop_and_check().await;
}

#[tokio::test]
async fn the_audit_fails_on_lost_keys() {
    let cluster = Cluster::quick(1).await;
    let clerk = Clerk::connect(cluster.addresses()).expect("well-formed addresses");
    for (workload, kind) in [
        ("--workload increment --keys 8 --in-flight 1024", "acknowledged write lost"),
        ("--workload insert --keys 1 --ttl 10m --rate 500", "key expired early"),
    ] {
        let load = AuditedLoad::start(&cluster.addresses(), workload.split(' ')).await;
        let mut scan = clerk.scan(v1::ScanRequest { limit: 16, ..Default::default() });
        while let Some(kvs) = scan.next().await.expect("the scan succeeds") {
            for kv in kvs {
                clerk.delete(kv.key).await.expect("the delete succeeds");
            }
        }
        let exit = load.stop().await;
        let audit = audit_of(&exit);
        assert_eq!((exit.code, &audit["violations"][0]["kind"]), (Some(1), &kind.into()), "{}", exit.output);
        assert!(audit["reads"].as_u64() > audit["keys"].as_u64(), "only the final values were read: {audit}");
    }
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
