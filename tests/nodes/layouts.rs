//! The lanes of groups in new data directories, and in those with the layout of earlier versions.

use std::collections::BTreeMap;
use std::fs;

use distribkv::env::executor::{CorePlacement, ExecutorOptions, start_executor};
use distribkv::env::ring::RingEnv;
use distribkv::host::open::{NodeConfig, open_identity};
use distribkv_cluster::config::Settings;
use distribkv_log::{LANE_DIR_PREFIX, table_of_name};

use crate::processes::wait::wait_until;
use crate::processes::{Cluster, KVCTL, SHARDS, get, key_of, put, web};

/// The lanes of the shards, of `etcd`, of the system group and of one created keyspace, on three cores.
const EARLIER: [u32; 11] = [0, 0, 0, 1, 1, 1, 2, 2, 2, 0, 0];
const SPREAD: [u32; 11] = [0, 1, 2, 1, 2, 0, 2, 0, 1, 1, 2];

/// Gives a node the identity that an earlier version creates on three cores.
fn create_earlier_identity(cluster: &Cluster, id: u32) {
    let (peers, dir) = (cluster.addresses(), cluster.node(id).data_dir.to_string_lossy());
    let text = format!("[cluster]\npeers = {peers:?}\n[node]\nid = {id}\ndata_dir = {dir:?}");
    let mut node = NodeConfig::new(Settings::of_layers(&[("test".into(), text)]).expect("valid"), 3);
    node.spreads_groups = false;
    let core = start_executor(ExecutorOptions::new("identity", CorePlacement::Anywhere), async move || {
        let env = RingEnv::new().expect("the kernel has random numbers");
        drop(open_identity(&env, &node).await.expect("the directory is new"));
    });
    core.expect("an executor starts").join().expect("the executor does not panic");
}

fn start(cluster: &mut Cluster, id: u32, cores: &str) {
    cluster.start_with(id, &format!("--cores {cores}"));
}

/// The lane that has the tables of each group, in the order of the groups.
async fn lanes_with_tables(cluster: &Cluster, id: u32) -> Vec<u32> {
    // A backup flushes every group.
    let kvctl = KVCTL;
    wait_until("a backup succeeds", async || cluster.back_up_with(kvctl, id).await.observe(0, "")).await;
    let mut lanes = BTreeMap::new();
    for lane in 0..3 {
        let dir = cluster.node(id).data_dir.join(format!("{LANE_DIR_PREFIX}{lane}"));
        for entry in fs::read_dir(dir).expect("the lane exists").flatten() {
            if let Some((group, _)) = table_of_name(&entry.file_name().to_string_lossy()) {
                assert_eq!(*lanes.entry(group).or_insert(lane), lane, "group {group} of node {id}");
            }
        }
    }
    lanes.into_values().collect()
}

#[tokio::test]
async fn an_earlier_directory_keeps_its_lanes_beside_new_ones_until_it_is_replaced() {
    let mut cluster = Cluster::new(3, &[]);
    create_earlier_identity(&cluster, 1);
    for id in 1..=3 {
        start(&mut cluster, id, "3");
    }
    for id in 1..=3 {
        cluster.wait_until_ready(id).await;
    }
    let keys = || (0..SHARDS).map(|shard| key_of(shard, "key"));
    for key in keys() {
        wait_until("the key is put", async || cluster.node(1).kv().put(put(&key, "v")).await).await;
    }
    cluster.kvctl("keyspace create red").await.assert_prints(&[]);
    for line in ["--keyspace etcd put key v", "--keyspace red put key v"] {
        wait_until(line, async || cluster.kvctl(line).await.observe(0, "")).await;
    }

    // The number of cores changes no lane.
    for (id, cores, lanes) in [(1, "4", EARLIER), (2, "2", SPREAD)] {
        cluster.kill(id);
        start(&mut cluster, id, cores);
        cluster.wait_until_ready(id).await;
        assert_eq!(lanes_with_tables(&cluster, id).await, lanes, "node {id}");
    }

    cluster.wipe(1);
    cluster.start_with(1, "--cores 3 --recover");
    cluster.wait_until_ready(1).await;
    cluster.wait_until_recovered(1).await;
    assert_eq!(lanes_with_tables(&cluster, 1).await, SPREAD);
    for key in keys() {
        let is_read =
            async || cluster.node(1).kv().get(get(&key)).await.is_ok_and(|it| it.get_ref().kv.is_some());
        wait_until("the key is read", is_read).await;
    }
}

/// The watermark of node 1, once it is above a value.
async fn watermark_above(cluster: &Cluster, bytes: f64) -> f64 {
    let watermark = |scrape: &str| web::sum(scrape, "distribkv_disk_watermark_bytes");
    watermark(&web::wait_for(cluster.node(1), "/metrics", 200, |scrape| watermark(scrape) > bytes).await)
}

#[tokio::test]
async fn a_keyspace_in_an_unused_lane_takes_little_space_and_survives_a_kill() {
    const MIB: f64 = 1_048_576.0;
    // The shards and `etcd` take nine lanes. Each has two segments of 12 MiB, and reserves two more, 64 MiB
    // for changes and 1 MiB for small files.
    let mut cluster = Cluster::with_small_files(1, "snapshot_bytes_max = 33554432\n", &[]);
    let lane = cluster.node(1).data_dir.join(format!("{LANE_DIR_PREFIX}9"));
    let before = (9.0 * (24.0 + 64.0 + 1.0) + 1.0) * MIB;
    start(&mut cluster, 1, "10");
    cluster.wait_until_ready(1).await;
    cluster.kvctl("keyspace create red").await.assert_prints(&[]);
    for line in ["--keyspace red put one first-value", "--keyspace red put two second-value"] {
        wait_until(line, async || cluster.kvctl(line).await.observe(0, "")).await;
    }
    let added = watermark_above(&cluster, before + 4.0 * MIB).await - before;
    assert!(added < 30.0 * MIB, "the keyspace reserves {added} bytes");

    cluster.kill(1);
    let files = || fs::read_dir(&lane).expect("the lane exists").flatten();
    let has_value = |bytes: Vec<u8>| bytes.windows(12).any(|part| part == b"second-value");
    assert!(files().any(|file| fs::read(file.path()).is_ok_and(has_value)), "the keyspace is in lane 9");
    start(&mut cluster, 1, "2");
    cluster.wait_until_ready(1).await;
    let read = async || cluster.kvctl("--keyspace red get one").await.observe(0, "");
    wait_until("the keyspace serves", read).await;
    cluster.kvctl("--keyspace red get one").await.assert_prints(&["first-value"]);
    cluster.kvctl("--keyspace red get two").await.assert_prints(&["second-value"]);
    let largest = files().filter_map(|file| Some(file.metadata().ok()?.len())).max();
    assert!(largest <= Some(4 << 20), "the lane ignores segment_bytes_min: {largest:?}");
}
