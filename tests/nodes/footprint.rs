//! The memory and the disk space of a node with the default profile.

use std::fs;

use crate::processes::stored::noise;
use crate::processes::wait::{WAIT, observe, wait_until};
use crate::processes::{Cluster, put};

const MIB: u64 = 1 << 20;

/// Starts a node, and waits until each lane has its spare segment. Returns the size of the log too.
async fn empty_node(cores: &str) -> (Cluster, u64) {
    let mut cluster = Cluster::new(1, &["--profile", "balanced", "--no-pin", "--cores", cores]);
    cluster.start_all().await;
    let lanes = async || {
        let status = cluster.node(1).cluster().status(distribkv::wire::v1::StatusRequest {}).await;
        observe(status.expect("the node answers").into_inner().lanes, |it| {
            it.iter().all(|lane| lane.segments == 2)
        })
    };
    let lanes = WAIT.every_ms(20).until("each lane has two segments", lanes).await;
    (cluster, lanes.iter().map(|lane| lane.log_bytes).sum())
}

/// A number in the kernel's status of a process.
pub fn status_of(process: u32, field: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{process}/status")).expect("the process runs");
    let value = status.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().next());
    value.and_then(|value| value.parse().ok()).expect("Linux reports it")
}

#[tokio::test]
async fn an_empty_node_with_eight_cores_is_small() {
    let (cluster, log_bytes) = empty_node("8").await;
    assert!(log_bytes <= 48 * MIB, "the log has {log_bytes} bytes");
    // The pages of the program do not count, because their number depends on the build.
    let memory_bytes = status_of(cluster.node(1).process().id(), "RssAnon:") << 10;
    assert!(memory_bytes <= 36 * MIB, "{memory_bytes} bytes are resident");
}

#[tokio::test]
async fn a_prefaulted_heap_leaves_most_of_a_small_node_free() {
    let mut cluster = Cluster::with_small_files(1, "memory_bytes = \"512MiB\"\n", &[]);
    let profile = cluster.dir().join("small.toml");
    let settings = fs::read_to_string(&profile).expect("the cluster has written it");
    fs::write(&profile, settings.replace("heap_ready_bytes = 0", "heap_ready_bytes = \"512MiB\""))
        .expect("the test directory is writable");
    cluster.start_all().await;
    cluster.node(1).process().wait_for_line("heap prefaulted only in part").await;
    let memory_bytes = status_of(cluster.node(1).process().id(), "RssAnon:") << 10;
    assert!(memory_bytes <= 128 * MIB, "{memory_bytes} bytes are resident");
}

#[tokio::test]
async fn a_growing_heap_gets_huge_pages() {
    let (cluster, _) = empty_node("1").await;
    let (mut kv, process) = (cluster.node(1).kv(), cluster.node(1).process().id());
    assert_eq!(status_of(process, "THP_enabled:"), 0);
    for number in 0..32 {
        kv.put(put(&format!("k{number}"), noise(number, 1_000_000))).await.expect("the call succeeds");
    }
    let setting = |process| status_of(process, "THP_enabled:");
    wait_until("huge pages are enabled", async || setting(process) == setting(std::process::id())).await;
}
