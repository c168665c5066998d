//! Damaged logs on real nodes: no acknowledged write is lost, and shards come back without an operator unless
//! a majority has lost its votes.

use std::fs;
use std::path::Path;
use std::time::Duration;

use distribkv::env::BLOCK_BYTES;
use distribkv::wire::v1;
use distribkv_log::format::batch::Batch;
use distribkv_log::metadata::reach::Reach;

use crate::processes::small_disk::SmallDisk;
use crate::processes::stored::{Stored, lane_files};
use crate::processes::wait::{WAIT, observe, wait_until};
use crate::processes::{Cluster, QUICK_ELECTION, SHARDS, WAIT_MAX, get, key_of, put, within};

const A: u32 = 1;
const B: u32 = 2;
const C: u32 = 3;

const OLD: &str = "the old value";
const NEW: &str = "the new value";

/// The output of all running nodes.
fn logs(cluster: &Cluster) -> String {
    let processes = cluster.nodes.iter().filter_map(|node| node.process.as_ref());
    processes.map(|process| process.output()).collect::<Vec<_>>().join("\n\n")
}

/// Puts a key through A, and retries during elections.
async fn write(cluster: &Cluster, key: &str, value: &str) {
    let write = async || cluster.node(A).kv().put(within(WAIT_MAX, put(key, value))).await;
    wait_until(&format!("put {key}"), async || write().await.map_err(|status| (status, logs(cluster)))).await;
}

/// The first answer to a read within `limit`, empty for a missing key; `None` if there is no answer.
async fn read(cluster: &Cluster, id: u32, request: v1::GetRequest, limit: Duration) -> Option<String> {
    let read = async || cluster.node(id).kv().get(within(QUICK_ELECTION, request.clone())).await;
    let answer = WAIT.within(limit).every_ms(20).try_until(tokio::time::sleep, read).await.ok()?;
    Some(String::from_utf8_lossy(&answer.into_inner().kv.unwrap_or_default().value).into_owned())
}

async fn assert_value(cluster: &Cluster, id: u32, key: &str, value: &str) {
    let found = read(cluster, id, get(key), WAIT_MAX).await;
    assert_eq!(found.as_deref(), Some(value), "{key} through node {id}\n{}", logs(cluster));
}

/// Starts nodes and waits until they have read their logs. They may never become ready.
async fn start(cluster: &mut Cluster, ids: &[u32]) {
    ids.iter().for_each(|id| cluster.start(*id));
    for id in ids {
        cluster.node(*id).process().wait_for_line("tables opened").await;
    }
}

/// Asserts that every shard takes a write, and that all replicas become whole and equal.
async fn assert_healed(cluster: &Cluster) {
    for shard in 0..SHARDS {
        write(cluster, &key_of(shard, "healed"), "").await;
    }
    for id in [A, B, C] {
        cluster.wait_until_recovered(id).await;
    }
    cluster.wait_until_converged().await;
}

/// A running cluster in which all nodes have k=old.
async fn cluster_with_old_value() -> Cluster {
    let cluster = Cluster::quick(3).await;
    write(&cluster, "k", OLD).await;
    cluster.wait_until_converged().await;
    cluster
}

/// Waits until a node has recorded that the batch with this text is durable.
async fn wait_for_reach_mark(cluster: &Cluster, id: u32, text: &str) {
    let dir = &cluster.node(id).data_dir;
    let covers_text = |mark: Reach| {
        let stored = Stored::try_find(dir, "seg-", text)?;
        let segment = fs::read(&stored.file).ok()?;
        let mut blocks = (0..stored.offset as usize).step_by(BLOCK_BYTES).rev();
        let batch = blocks.find_map(|start| Batch::decode(&segment[start..], &mark.place).ok())?;
        Some(batch.header.sequence <= mark.sequence)
    };
    wait_until(&format!("the reach mark of node {id} covers {text:?}"), async || {
        let files = lane_files(dir, "reach-").into_iter().flat_map(fs::read);
        files.filter_map(|block| Reach::decode(&block)).any(|mark| covers_text(mark) == Some(true))
    })
    .await;
}

/// Kills C, lets A and B acknowledge k=new as their last entry, and kills them too.
async fn write_new_value_without_c(cluster: &mut Cluster) {
    cluster.kill(C);
    for shard in 0..SHARDS {
        write(cluster, &key_of(shard, "elected"), "").await;
    }
    write(cluster, "k", NEW).await;
    wait_for_reach_mark(cluster, A, NEW).await;
    wait_for_reach_mark(cluster, B, NEW).await;
    cluster.kill(A);
    cluster.kill(B);
}

/// B has lost k=new. It must not form a quorum with C, and must heal when A returns.
async fn assert_b_waits_for_a(mut cluster: Cluster) {
    let verified = cluster.verify(B);
    assert_eq!(verified.code, Some(3), "{}", verified.output);
    start(&mut cluster, &[B, C]).await;
    let found = read(&cluster, C, get("k"), QUICK_ELECTION * 5).await;
    assert_eq!(found, None, "B and C answer without A\n{}", logs(&cluster));
    assert!(cluster.recovering_replicas(B).await > 0, "{}", logs(&cluster));
    start(&mut cluster, &[A]).await;
    assert_value(&cluster, B, "k", NEW).await;
    assert_healed(&cluster).await;
}

fn zero_segments(data_dir: &Path) {
    for path in lane_files(data_dir, "seg-") {
        let length = fs::metadata(&path).expect("the file exists").len();
        fs::File::create(path).and_then(|file| file.set_len(length)).expect("the file can be written");
    }
}

async fn write_tables(cluster: &Cluster, id: u32) {
    cluster.node(id).maintenance().snapshot(v1::SnapshotRequest::default()).await.expect("they are written");
}

#[tokio::test]
async fn a_node_with_a_log_of_zeros_waits_for_its_peers() {
    let mut cluster = cluster_with_old_value().await;
    write_new_value_without_c(&mut cluster).await;
    zero_segments(&cluster.node(B).data_dir);
    assert_b_waits_for_a(cluster).await;
}

#[tokio::test]
async fn a_node_with_tables_and_a_log_of_zeros_waits_for_its_peers() {
    let mut cluster = cluster_with_old_value().await;
    write_tables(&cluster, B).await;
    write_new_value_without_c(&mut cluster).await;
    zero_segments(&cluster.node(B).data_dir);
    assert_b_waits_for_a(cluster).await;
}

#[tokio::test]
async fn a_node_with_swapped_segments_waits_for_its_peers() {
    let mut cluster = cluster_with_old_value().await;
    write_tables(&cluster, B).await;
    wait_until("B has a spare segment", async || lane_files(&cluster.node(B).data_dir, "seg-").len() > 1)
        .await;
    write_new_value_without_c(&mut cluster).await;
    let segments = lane_files(&cluster.node(B).data_dir, "seg-");
    let [first, second] = &segments[..] else { panic!("not a segment and its spare: {segments:?}") };
    let aside = &cluster.dir().join("aside");
    for (from, to) in [(first, aside), (second, first), (aside, second)] {
        fs::rename(from, to).expect("the file exists");
    }
    assert_b_waits_for_a(cluster).await;
}

#[tokio::test]
async fn the_loss_of_the_last_batch_and_its_seal_is_no_torn_tail() {
    let mut cluster = cluster_with_old_value().await;
    write_new_value_without_c(&mut cluster).await;
    let mut batch = Stored::find(&cluster.node(B).data_dir, "seg-", NEW);
    batch.offset -= batch.offset % BLOCK_BYTES as u64;
    // More than two blocks, so that no batch of a late election remains as evidence.
    batch.overwrite(&vec![0; 64 * BLOCK_BYTES]);
    assert_b_waits_for_a(cluster).await;
}

fn entry_key(number: u32) -> String {
    key_of(0, &format!("entry-{number}-"))
}

/// Writes 30 entries to shard 0, of which C gets the first `on_c`. Then damages entry 10 on A and 20 on B.
async fn two_damaged_nodes_heal(on_c: u32) {
    let mut cluster = Cluster::quick(3).await;
    for number in 1..=on_c {
        write(&cluster, &entry_key(number), NEW).await;
        // Keeps each entry in a batch of its own on every node.
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    cluster.wait_until_converged().await;
    wait_for_reach_mark(&cluster, C, &entry_key(on_c)).await;
    cluster.kill(C);
    for number in on_c + 1..=30 {
        write(&cluster, &entry_key(number), NEW).await;
    }
    cluster.kill(A);
    cluster.kill(B);
    Stored::find(&cluster.node(A).data_dir, "seg-", &entry_key(10)).flip_bit();
    Stored::find(&cluster.node(B).data_dir, "seg-", &entry_key(20)).flip_bit();
    start(&mut cluster, &[A, B, C]).await;
    for number in 1..=30 {
        assert_value(&cluster, C, &entry_key(number), NEW).await;
    }
    assert_healed(&cluster).await;
}

#[tokio::test]
async fn all_shards_get_a_leader_after_one_flipped_bit_on_two_nodes() {
    two_damaged_nodes_heal(30).await;
}

#[tokio::test]
async fn two_damaged_nodes_heal_although_the_third_lacks_the_last_entry() {
    two_damaged_nodes_heal(29).await;
}

#[tokio::test]
async fn a_majority_that_lost_its_votes_waits_and_names_the_restore() {
    let mut cluster = cluster_with_old_value().await;
    write_new_value_without_c(&mut cluster).await;
    zero_segments(&cluster.node(A).data_dir);
    zero_segments(&cluster.node(B).data_dir);
    start(&mut cluster, &[A, B, C]).await;
    let names_restore = |line: &str| line.contains("ERROR") && line.contains("restore --from-data-dir");
    wait_until("an error names the command", async || {
        let found = read(&cluster, C, get("k"), QUICK_ELECTION * 5).await;
        assert_eq!(found, None, "the cluster goes on without an acknowledged write\n{}", logs(&cluster));
        observe(logs(&cluster), |logs| logs.lines().any(names_restore))
    })
    .await;
}

#[tokio::test]
async fn a_node_that_starts_without_one_free_block_serves_reads() {
    let Some(disk) = SmallDisk::or_skip(100 << 20) else { return };
    let settings = "snapshot_bytes_max = 1048576\nsegment_bytes_min = 2097152\n";
    let mut cluster = Cluster::with_small_files(3, settings, &[]);
    cluster.nodes[B as usize - 1].data_dir = disk.path().join("data");
    cluster.start_all().await;
    // The second entry takes the commit index of the first to the disk.
    write(&cluster, "k", NEW).await;
    write(&cluster, "k", NEW).await;
    cluster.wait_until_converged().await;
    cluster.terminate(B).await;
    disk.fill();
    cluster.start(B);
    assert_value(&cluster, B, "k", NEW).await;
    let stale = v1::GetRequest { consistency: v1::Consistency::Stale.into(), ..get("k") };
    assert_eq!(read(&cluster, B, stale, WAIT_MAX).await.as_deref(), Some(NEW), "{}", logs(&cluster));
    disk.free();
    assert_healed(&cluster).await;
}
