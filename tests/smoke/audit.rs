//! An audited load on three nodes loses and repeats no write while leaders are killed.

use crate::processes::Cluster;
use crate::processes::loadgen::{AuditedLoad, result_of};
use crate::processes::wait::wait_until;

#[tokio::test]
async fn an_audited_load_of_batches_survives_kills() {
    audit_during_kills("batch").await;
}

#[tokio::test]
async fn an_audited_load_through_the_clerk_survives_kills() {
    audit_during_kills("clerk").await;
}

/// Kills and restarts two leaders in turn under an audited load.
async fn audit_during_kills(target: &str) {
    let mut cluster = Cluster::quick(3).await;
    // The appends show a write that is executed twice, and the gets a stale read.
    let operations = |key| format!("append a{key} 20\nput p{key} 20\nget p{key}\n");
    let trace = cluster.dir().join("trace");
    std::fs::write(&trace, String::from_iter((0..32).map(operations))).expect("the directory is writable");
    // Each millisecond several calls start together.
    let pace = "--rate 8000 --gather 1ms --in-flight 256".split(' ');
    let arguments = pace.chain(["--target", target, "--trace", trace.to_str().expect("the path is text")]);
    let load = AuditedLoad::start(&cluster.addresses(), arguments).await;
    for victim in [1, 2] {
        cluster.shard_led_by(victim).await;
        cluster.kill(victim);
        wait_until("the others lead all shards", async || !cluster.leaders(3).await.contains(&victim)).await;
        load.wait_for_operations().await;
        cluster.start_ready(&[victim]).await;
    }
    let exit = load.stop_and_check().await;
    assert!(result_of(&exit)["operations"].as_u64() > Some(256), "{}", exit.output);
}
