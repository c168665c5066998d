//! Data that exceeds the cache: writes need no reads, and a busy core postpones optional merges.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use distribkv::client::Clerk;

use crate::processes::loadgen::{AuditedLoad, LOADGEN};
use crate::processes::wait::{WAIT, observe};
use crate::processes::{Cluster, KVSERVER, Process, web};
use crate::upgrade::earlier_kvserver;

const HEADS: &str = "distribkv_heads_size_bytes";
const PENDING: &str = "distribkv_heads_pending_blocks";
const CACHED: &str = "distribkv_block_cache_size_bytes";
const HITS: &str = "distribkv_block_cache_hits_total";
const MISSES: &str = "distribkv_block_cache_misses_total";
const DEAD: &str = "distribkv_table_dead_bytes";

/// The keys take several times the cache, and their heads fit.
const SMALL_CACHE: &str = "block_cache_bytes = 2097152\n";
/// The heads also fit twice, as between an overwrite and its merge, and beside the output of that merge.
const CACHE_FOR_OVERWRITES: &str = "block_cache_bytes = 3145728\n";
const KEYS: &str = "--target clerk --in-flight 256 --keys 20000";
const LONG: Duration = Duration::from_secs(300);

fn loadgen(cluster: &Cluster, arguments: &str) -> Process {
    let mut command = Command::new(&*LOADGEN);
    command
        .args(["--endpoints", &cluster.addresses().join(","), "--timeout", "60s"])
        .args(arguments.split(' '));
    Process::start(command)
}

/// Writes each key once, and flushes.
async fn load(cluster: &Cluster, arguments: &str) {
    let mut process = loadgen(cluster, &format!("--load {arguments}"));
    WAIT.within(LONG).until("the load ends", async || process.has_exited()).await;
    process.wait_for_exit().await.assert_prints(&[]);
    cluster.kvctl("snapshot").await.assert_prints(&[]);
}

async fn metric(cluster: &Cluster, name: &str) -> u64 {
    web::sum(&web::wait_for(cluster.node(1), "/metrics", 200, |_| true).await, name) as u64
}

async fn wait_for_heads(cluster: &Cluster) {
    let state = async || [metric(cluster, HEADS).await, metric(cluster, PENDING).await];
    let are_read = async || observe(state().await, |[bytes, pending]| *bytes > 0 && *pending == 0);
    WAIT.within(LONG).until("node 1 has its heads", are_read).await;
}

/// With `FULL_HEADS`, the tests of a node with 256 MiB begin with more keys than its heads have room for.
fn many_keys() -> Option<&'static str> {
    std::env::var_os("FULL_HEADS").map(|_| "--target clerk --in-flight 2048 --keys 4000000 --value-size 32")
}

pub async fn store_many_keys(cluster: &Cluster) {
    if let Some(keys) = many_keys() {
        load(cluster, keys).await;
    }
}

/// Fills the heads and the cache of node 1 with these keys.
pub async fn fill_memory(cluster: &Cluster) {
    let Some(keys) = many_keys() else { return };
    wait_for_heads(cluster).await;
    let mut gets = loadgen(cluster, &format!("{keys} --workload get --warmup 0s --duration 3s"));
    gets.wait_for_exit().await.assert_prints(&[]);
    let (heads, cached) = (metric(cluster, HEADS).await >> 20, metric(cluster, CACHED).await >> 20);
    println!("{heads} MiB of heads, and {cached} MiB in the cache");
    assert!(heads >= 40 && cached >= 8);
}

#[tokio::test]
async fn puts_read_no_block_after_flushes_or_a_restart_and_each_get_counts_once() {
    let mut cluster = Cluster::with_small_files(1, CACHE_FOR_OVERWRITES, &[]);
    cluster.start_all().await;
    load(&cluster, KEYS).await;
    load(&cluster, &format!("{KEYS} --value-size 1024")).await;
    assert_eq!(metric(&cluster, MISSES).await, 0);
    cluster.kill(1);
    cluster.start_all().await;
    wait_for_heads(&cluster).await;
    load(&cluster, KEYS).await;
    assert_eq!(metric(&cluster, MISSES).await, 0);

    let clerk = Clerk::connect(cluster.addresses()).expect("a valid address");
    clerk.put("key", "1").await.expect("the node serves");
    cluster.kvctl("snapshot").await.assert_prints(&[]);
    cluster.kill(1);
    cluster.start_all().await;
    wait_for_heads(&cluster).await;
    for _ in 0..3 {
        assert!(clerk.get("key").await.expect("the node serves").kv.is_some());
    }
    assert_eq!(metric(&cluster, HITS).await + metric(&cluster, MISSES).await, 3);
}

/// Node 1 loses its directory once, and node 3 runs `third`.
async fn kill_under_load(third: &Path) {
    let mut cluster = Cluster::with_small_files(3, SMALL_CACHE, &[]);
    let start = |cluster: &mut Cluster, id| {
        cluster.start_program(id, if id == 3 { third } else { Path::new(KVSERVER) }, &[]);
    };
    for id in 1..=3 {
        start(&mut cluster, id);
    }
    for id in 1..=3 {
        cluster.wait_until_ready(id).await;
    }
    load(&cluster, KEYS).await;
    let arguments = format!("{KEYS} --workload mixed:30 --timeout 30s");
    let audited = AuditedLoad::start(&cluster.addresses(), arguments.split(' ')).await;
    cluster.wipe(1);
    cluster.start_with(1, "--recover");
    cluster.wait_until_ready(1).await;
    cluster.wait_until_recovered(1).await;
    wait_for_heads(&cluster).await;
    for ids in [&[3][..], &[1, 2, 3]] {
        for &id in ids {
            cluster.kill(id);
        }
        for &id in ids {
            start(&mut cluster, id);
        }
        audited.wait_for_operations().await;
    }
    audited.stop_and_check().await;
    cluster.wait_until_converged().await;
}

#[tokio::test]
async fn an_audited_load_survives_kills() {
    kill_under_load(Path::new(KVSERVER)).await;
}

#[tokio::test]
#[ignore = "needs the programs of an earlier version in EARLIER_KVSERVER"]
async fn an_audited_load_survives_kills_between_versions() {
    kill_under_load(&earlier_kvserver()).await;
}

#[tokio::test]
#[ignore = "it saturates a core for two minutes; `.ci/long forms` runs it"]
async fn only_heavy_reads_postpone_a_merge_and_not_for_ever() {
    let settings = "snapshot_interval_s = 1\nsnapshot_bytes_max = 4194304\n";
    let mut cluster = Cluster::with_small_files(1, settings, &["--shards", "1"]);
    cluster.start_all().await;
    load(&cluster, KEYS).await;
    let is_merged = async || observe(metric(&cluster, DEAD).await, |bytes| *bytes == 0);
    let overwrite = async || load(&cluster, "--target clerk --keys 2500").await;

    let light = loadgen(&cluster, "--keys 20000 --workload get --rate 100 --duration 10m");
    overwrite().await;
    WAIT.until("the merge runs beside light reads", is_merged).await;
    drop(light);

    let heavy = loadgen(&cluster, "--keys 20000 --workload scan --in-flight 256 --duration 10m");
    heavy.wait_for_line("op/s").await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    overwrite().await;
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert!(metric(&cluster, DEAD).await > 0, "the merge has not waited");
    WAIT.within(LONG).until("the merge runs beside heavy reads", is_merged).await;
}
