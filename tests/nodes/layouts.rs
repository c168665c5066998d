//! The lanes of groups in new data directories, and in those with the layout of earlier versions.

use std::collections::BTreeMap;
use std::fs;

use distribkv::env::executor::{CorePlacement, ExecutorOptions, start_executor};
use distribkv::env::ring::RingEnv;
use distribkv::host::open::{NodeConfig, open_identity};
use distribkv_log::{LANE_DIR_PREFIX, table_of_name};
use distribkv_shard::config::Settings;

use crate::access::support::kvctl;
use crate::processes::etcd::wait_until;
use crate::processes::{Cluster, SHARDS, get, key_of, put};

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
    cluster.start_program(id, env!("CARGO_BIN_EXE_kvserver"), &["--cores", cores]);
}

/// The lane that has the tables of each group, in the order of the groups.
async fn lanes_with_tables(cluster: &Cluster, id: u32) -> Vec<u32> {
    // A backup flushes every group.
    let kvctl = env!("CARGO_BIN_EXE_kvctl");
    wait_until("a backup succeeds", async || cluster.back_up_with(kvctl, id).await.code == Some(0)).await;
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
        wait_until("the key is put", async || cluster.node(1).kv().put(put(&key, "v")).await.is_ok()).await;
    }
    kvctl(&cluster, "keyspace create red").await.assert_prints(&[]);
    for line in ["--keyspace etcd put key v", "--keyspace red put key v"] {
        wait_until(line, async || kvctl(&cluster, line).await.code == Some(0)).await;
    }

    // The number of cores changes no lane.
    for (id, cores, lanes) in [(1, "4", EARLIER), (2, "2", SPREAD)] {
        cluster.kill(id);
        start(&mut cluster, id, cores);
        cluster.wait_until_ready(id).await;
        assert_eq!(lanes_with_tables(&cluster, id).await, lanes, "node {id}");
    }

    cluster.wipe(1);
    cluster.start_program(1, env!("CARGO_BIN_EXE_kvserver"), &["--cores", "3", "--recover"]);
    cluster.wait_until_ready(1).await;
    cluster.wait_until_recovered(1).await;
    assert_eq!(lanes_with_tables(&cluster, 1).await, SPREAD);
    for key in keys() {
        let is_read =
            async || cluster.node(1).kv().get(get(&key)).await.is_ok_and(|it| it.get_ref().kv.is_some());
        wait_until("the key is read", is_read).await;
    }
}
