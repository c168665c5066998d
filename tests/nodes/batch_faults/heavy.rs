//! Short entries that read or copy many large values stay within the memory of every replica, in a cgroup.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use distribkv::client::Clerk;
use distribkv::wire::v1::condition::{Comparison, Target};
use distribkv::wire::v1::{self, Condition, Operation, TxnRequest};

use super::{assert_all_ok, concurrently};
use crate::footprint::status_of;
use crate::heads::{fill_memory, store_many_keys};
use crate::processes::cgroup::{Cgroup, Limit};
use crate::processes::small_disk::SmallDisk;
use crate::processes::wait::{WAIT, wait_until};
use crate::processes::{Cluster, KVSERVER, key_of, within};
use crate::upgrade::earlier_kvserver;

const MEMORY_BYTES: u64 = 256 << 20;
const KEYS: usize = 128;
/// It leaves room for some Appends.
const VALUE_BYTES: usize = (1 << 20) - 16;
/// The shards with large values. They run on different cores.
const SHARDS: [u32; 2] = [0, 1];

/// The settings of all nodes, and those of a node that flushes only on request.
const PROFILE: &str = "pin = false\nspin_us = 0\nheap_ready_bytes = 0\n\
                       segment_bytes = 16_777_216\n";
const LARGE: &str = "memory_bytes = \"16GiB\"\nsnapshot_bytes_min = \"1GiB\"\nsnapshot_bytes_max = \"1GiB\"\n\
                     snapshot_interval_s = 3600\nlog_segments_max = 100\n";
/// A node writes up to 1 GiB in one wait.
const LONG: Duration = Duration::from_secs(120);

/// The nodes end before the cgroup is removed.
struct Nodes {
    cluster: Cluster,
    cgroup: Cgroup,
}

impl Nodes {
    fn new(count: u32) -> Option<Self> {
        let cgroup = Cgroup::or_skip(Limit::MemoryBytes, MEMORY_BYTES)?;
        Some(Self { cluster: Cluster::new(count, &[]), cgroup })
    }

    fn use_profile(&mut self, id: u32, settings: &str) {
        let file = self.cluster.dir().join(format!("{id}.toml"));
        let cores = std::thread::available_parallelism().map_or(1, usize::from).min(2);
        let profile = format!("[node]\ncores = \"{cores}\"\n{PROFILE}{settings}");
        fs::write(&file, profile).expect("the test directory is writable");
        self.cluster.flags = vec!["--profile".into(), file.to_string_lossy().into_owned()];
        // A large node copies all values of a Txn in one turn.
        self.cluster.flags.extend(["--election-timeout-ms".into(), "3000".into()]);
    }

    fn start_large(&mut self, id: u32) {
        self.use_profile(id, LARGE);
        self.cluster.start(id);
    }

    /// Starts node 1 in the cgroup.
    fn start_small(&mut self) {
        self.use_profile(1, &format!("memory_bytes = {MEMORY_BYTES}\nlog_segments_max = 2\n"));
        self.cluster.launch(1, self.cgroup.enclose(&self.cluster.command(1)));
    }

    /// A Clerk for a node that listens. It may still replay its log.
    async fn clerk(&self, id: u32) -> Clerk {
        let node = self.cluster.node(id);
        wait_until("the node answers", async || node.cluster().status(v1::StatusRequest {}).await).await;
        Clerk::connect([self.cluster.address(id).to_owned()]).expect("a valid address").with_timeout(LONG)
    }

    /// Stores the large values in the tables of a node.
    async fn fill(&self, id: u32) -> Clerk {
        let clerk = self.clerk(id).await;
        put_large(&clerk, &all_keys()).await;
        let flush = within(LONG, v1::SnapshotRequest::default());
        self.cluster.node(id).maintenance().snapshot(flush).await.expect("the tables are written");
        clerk
    }

    /// The replicas of node 1 that have the large values.
    async fn replicas(&self) -> Vec<v1::ReplicaStatus> {
        let status = self.cluster.node(1).cluster().status(v1::StatusRequest {}).await;
        let all = status.expect("the node is alive").into_inner().replicas;
        all.into_iter().filter(|replica| SHARDS.contains(&replica.shard)).collect()
    }

    async fn digests(&self) -> Vec<u64> {
        self.replicas().await.iter().map(|replica| replica.state_digest).collect()
    }

    /// A cgroup with swap would not end the node. The kernel can evict the pages of files.
    fn assert_within_memory(&self, what: &str) {
        let process = self.cluster.node(1).process().id();
        let peak = status_of(process, "VmHWM:").saturating_sub(status_of(process, "RssFile:")) << 10;
        println!("peak after {what}: {} MiB", peak >> 20);
        assert!(peak < MEMORY_BYTES, "{what} took {} MiB", peak >> 20);
    }
}

fn keys(shard: u32) -> impl Iterator<Item = String> {
    let tag = key_of(shard, "tag");
    (0..KEYS).map(move |number| format!("{{{tag}}}{number}"))
}

fn all_keys() -> Vec<String> {
    SHARDS.into_iter().flat_map(keys).collect()
}

async fn put_large(clerk: &Clerk, keys: &[String]) {
    for keys in keys.chunks(4) {
        let put = |clerk: Clerk, key: String| async move { clerk.put(key, vec![7; VALUE_BYTES]).await };
        assert_all_ok(&concurrently(keys.iter().map(|key| put(clerk.clone(), key.clone()))).await);
    }
}

/// Takes all but 16 MiB of a disk without writing them. Returns the file.
fn fill_disk(disk: &SmallDisk) -> PathBuf {
    let filler = disk.path().join("allocated");
    let mut allocate = std::process::Command::new("fallocate");
    allocate.arg(format!("-l{}", disk.free_bytes() - (16 << 20))).arg(&filler);
    assert!(allocate.status().expect("fallocate runs").success());
    filler
}

fn appends(shard: u32) -> TxnRequest {
    TxnRequest::default().then(keys(shard).map(|key| Operation::append(key, "x")))
}

fn comparisons(shard: u32) -> TxnRequest {
    TxnRequest::when(
        keys(shard).map(|key| Condition::new(key, Comparison::Greater, Target::Value(vec![7].into()))),
    )
}

/// Runs a Txn on each shard at once.
async fn on_all(clerk: &Clerk, txn: impl Fn(u32) -> TxnRequest) {
    let run = |clerk: Clerk, txn| async move { clerk.txn(txn).await };
    for result in concurrently(SHARDS.into_iter().map(|shard| run(clerk.clone(), txn(shard)))).await {
        assert!(result.expect("the Txn runs").succeeded);
    }
}

/// Appends to each key in a call of its own. The Clerk combines them into shard batches.
async fn append_singly(clerk: &Clerk) {
    let append = |clerk: Clerk, key| async move { clerk.append(key, "x").await };
    assert_all_ok(&concurrently(all_keys().into_iter().map(|key| append(clerk.clone(), key))).await);
}

async fn assert_appended(clerk: &Clerk, times: usize) {
    let expected = [vec![7; VALUE_BYTES], vec![b'x'; times]].concat();
    for key in all_keys().into_iter().step_by(51) {
        let found = clerk.get(key).await.expect("the node serves").kv.expect("the key exists");
        assert!(found.value == expected, "{} bytes after {times} Appends", found.value.len());
    }
}

#[tokio::test]
async fn comparisons_appends_and_renewals_stay_within_the_memory() {
    let Some(mut nodes) = Nodes::new(1) else { return };
    nodes.start_small();
    nodes.fill(1).await.close().await;
    store_many_keys(&nodes.cluster).await;
    nodes.cluster.kill(1);
    nodes.start_small();
    let clerk = nodes.clerk(1).await;
    fill_memory(&nodes.cluster).await;
    on_all(&clerk, comparisons).await;
    on_all(&clerk, |shard| comparisons(shard).then([Operation::put(key_of(shard, "tag"), "")])).await;
    nodes.assert_within_memory("the comparisons");
    fill_memory(&nodes.cluster).await;
    on_all(&clerk, appends).await;
    nodes.assert_within_memory("the Appends");
    let renew = |clerk: Clerk, key| async move { clerk.set_ttl(key, Duration::from_secs(3600)).await };
    assert_all_ok(&concurrently(all_keys().into_iter().map(|key| renew(clerk.clone(), key))).await);
    assert_appended(&clerk, 1).await;
    nodes.assert_within_memory("the renewals");
}

/// Lets a large node 1 leave a log in which each key has `1 + txns` Appends. Returns its digests.
async fn write_log(nodes: &mut Nodes, kvserver: &Path, txns: usize) -> Vec<u64> {
    nodes.cluster.kvserver = kvserver.into();
    // The log keeps little of the values, so its release frees little disk space later.
    nodes.use_profile(1, "log_segments_max = 2\n");
    nodes.cluster.start(1);
    nodes.fill(1).await.close().await;
    store_many_keys(&nodes.cluster).await;
    nodes.cluster.kill(1);
    nodes.start_large(1);
    nodes.cluster.wait_until_ready(1).await;
    let clerk = nodes.clerk(1).await;
    let filled = nodes.replicas().await;
    for _ in 0..txns {
        on_all(&clerk, appends).await;
    }
    append_singly(&clerk).await;
    clerk.close().await;
    for (now, before) in nodes.replicas().await.iter().zip(filled) {
        assert_eq!(now.snapshot_index, before.snapshot_index, "only the log has the Appends");
    }
    let digests = nodes.digests().await;
    nodes.cluster.kill(1);
    nodes.cluster.kvserver = KVSERVER.into();
    digests
}

async fn replay_log_of(kvserver: &Path) {
    let Some(mut nodes) = Nodes::new(1) else { return };
    let digests = write_log(&mut nodes, kvserver, 2).await;
    nodes.start_small();
    assert_appended(&nodes.clerk(1).await, 3).await;
    assert_eq!(nodes.digests().await, digests);
    nodes.assert_within_memory("the replay");
}

#[tokio::test]
async fn a_small_node_replays_the_log_of_a_large_one() {
    replay_log_of(Path::new(KVSERVER)).await;
}

#[tokio::test]
#[ignore = "needs the programs of an earlier version in EARLIER_KVSERVER"]
async fn a_small_node_replays_a_log_between_versions() {
    replay_log_of(&earlier_kvserver()).await;
}

#[tokio::test]
#[ignore = "it writes gigabytes; `.ci/long forms` runs it"]
async fn a_replay_waits_for_a_full_disk_while_other_shards_serve() {
    let Some(disk) = SmallDisk::or_skip(8 << 30) else { return };
    let Some(mut nodes) = Nodes::new(1) else { return };
    nodes.cluster.node_mut(1).data_dir = disk.path().join("node");
    let digests = write_log(&mut nodes, Path::new(KVSERVER), 1).await;
    let filler = fill_disk(&disk);
    nodes.start_small();
    let clerk = nodes.clerk(1).await;
    let has_appends = |replica: &v1::ReplicaStatus| {
        replica.bytes > (KEYS * VALUE_BYTES + keys(replica.shard).map(|key| key.len()).sum::<usize>()) as u64
    };
    wait_until("one shard applies its Txn", async || nodes.replicas().await.iter().any(has_appends)).await;
    clerk.delete(key_of(2, "other")).await.expect("a delete passes");
    assert_ne!(nodes.digests().await, digests, "both Txns do not fit without a flush");
    fs::remove_file(filler).expect("the file exists");
    assert_appended(&clerk, 2).await;
    assert_eq!(nodes.digests().await, digests);
    nodes.assert_within_memory("the replay");
}

#[tokio::test]
async fn a_small_follower_applies_the_entries_of_a_large_leader() {
    let Some(mut nodes) = Nodes::new(3) else { return };
    nodes.start_small();
    nodes.start_large(2);
    nodes.start_large(3);
    let clerk = nodes.fill(2).await;
    store_many_keys(&nodes.cluster).await;
    fill_memory(&nodes.cluster).await;
    for shard in SHARDS {
        let line = format!("transfer {shard} 2");
        wait_until("a large node leads", async || nodes.cluster.kvctl(&line).await.code == Some(0)).await;
    }
    on_all(&clerk, appends).await;
    append_singly(&clerk).await;
    clerk.close().await;
    let is_applied = |replica: &v1::ReplicaStatus| replica.applied_index == replica.last_index;
    WAIT.within(LONG)
        .until("node 1 catches up", async || nodes.replicas().await.iter().all(is_applied))
        .await;
    nodes.cluster.wait_until_converged().await;
    nodes.assert_within_memory("following");
}

#[tokio::test]
#[ignore = "it writes gigabytes; `.ci/long forms` runs it"]
async fn a_follower_of_many_shards_queues_few_entries_for_a_full_disk() {
    const PUTS: usize = 400;
    let Some(disk) = SmallDisk::or_skip(2 << 30) else { return };
    let Some(mut nodes) = Nodes::new(3) else { return };
    nodes.cluster.node_mut(1).data_dir = disk.path().join("node");
    for node in &mut nodes.cluster.nodes {
        node.flags = "--shards 48".into();
    }
    nodes.start_small();
    nodes.start_large(2);
    nodes.start_large(3);
    nodes.cluster.wait_until_ready(1).await;
    let filler = fill_disk(&disk);
    let clerk = nodes.clerk(2).await;
    wait_until("node 1 hands over", async || !nodes.cluster.leaders(2).await.contains(&1)).await;
    put_large(&clerk, &Vec::from_iter((0..PUTS).map(|number| number.to_string()))).await;
    nodes.assert_within_memory("the puts");
    fs::remove_file(filler).expect("the file exists");
    let has_all = async || {
        let status = nodes.cluster.node(1).cluster().status(v1::StatusRequest {}).await;
        let replicas = status.expect("the node is alive").into_inner().replicas;
        replicas.iter().map(|replica| replica.keys).sum::<u64>() == PUTS as u64
    };
    WAIT.within(LONG).until("node 1 catches up", has_all).await;
    nodes.assert_within_memory("catching up");
}
