//! Restores from the directories of several nodes.

use std::fs;
use std::process::Command;

use distribkv::client::Clerk;
use distribkv::wire::v1;

use crate::processes::skip::works_or_skip;
use crate::processes::stored::lane_files;
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, Exit, Process, QUICK_FLAGS, SHARDS, key_of};

/// Sets one key in each shard.
async fn put_all(cluster: &Cluster, value: &'static str) {
    let clerk = Clerk::connect(cluster.endpoints()).expect("the addresses are valid");
    for shard in 0..SHARDS {
        clerk.put(key_of(shard, "key"), value).await.expect("the cluster serves");
    }
}

async fn assert_values(cluster: &Cluster, expected: impl Fn(u32) -> &'static str) {
    let clerk = Clerk::connect(cluster.endpoints()).expect("the addresses are valid");
    for shard in 0..SHARDS {
        let found = clerk.get(key_of(shard, "key")).await.expect("the cluster serves").kv;
        assert_eq!(found.expect("the key exists").value, expected(shard), "shard {shard}");
    }
}

/// Stops the running nodes, and moves the directories of all to `old/ID`.
fn retire(cluster: &mut Cluster) {
    cluster.running().into_iter().for_each(|id| cluster.kill(id));
    fs::create_dir_all(cluster.dir().join("old")).expect("it is writable");
    for node in &cluster.nodes {
        fs::rename(&node.data_dir, cluster.dir().join(format!("old/{}", node.id))).expect("it exists");
    }
}

/// Stops a node, and copies its directory to `old/NAME`.
async fn stop_and_copy(cluster: &mut Cluster, id: u32, name: &str) {
    cluster.terminate(id).await;
    fs::create_dir_all(cluster.dir().join("old")).expect("it is writable");
    let copied =
        cluster.tool("cp").arg("-r").arg(&cluster.node(id).data_dir).arg(format!("old/{name}")).status();
    assert!(copied.expect("cp runs").success());
}

/// Waits until node 1 has applied the values, and has them in its tables.
async fn flush_first_node(cluster: &Cluster, value: &str) {
    for shard in 0..SHARDS {
        let line = format!("get --stale {}", key_of(shard, "key"));
        wait_until("node 1 has it", async || cluster.kvctl_at(1, &line).await.observe(0, value)).await;
    }
    cluster.node(1).maintenance().snapshot(v1::SnapshotRequest::default()).await.expect("it flushes");
}

/// Writes newer values, which node 1 then loses with its tables.
async fn retire_without_first_tables(cluster: &mut Cluster) {
    // A whole log would replace the tables. The second round makes the release of its start durable.
    for value in ["newer", "newest"] {
        put_all(cluster, value).await;
        flush_first_node(cluster, value).await;
    }
    retire(cluster);
    for file in lane_files(&cluster.dir().join("old/1"), "table-") {
        fs::remove_file(file).expect("it exists");
    }
}

fn restore_command(cluster: &Cluster, id: u32, sources: &str, flags: &str) -> Command {
    let mut command = cluster.restore_command(id, flags);
    command.args(sources.split(' ').map(|name| format!("--from-data-dir=old/{name}")));
    command
}

async fn restore(cluster: &Cluster, sources: &str, flags: &str) -> Exit {
    Process::run(restore_command(cluster, 1, sources, flags)).await
}

#[tokio::test]
async fn hosts_take_the_newest_copies_from_read_only_mounts_in_any_order() {
    if !works_or_skip("unshare --mount true") {
        return;
    }
    let mut cluster = Cluster::placed(4).await;
    put_all(&cluster, "old").await;
    // Node 2 holds all shards, and so do nodes 1 and 4 together. From now on, each quorum needs one of these.
    cluster.terminate(2).await;
    put_all(&cluster, "new").await;
    cluster.kvctl("--keyspace etcd put shared kept").await.assert_prints(&[]);
    retire(&mut cluster);

    let mut flags = "--replicas 3 --zones a,b,c,a".to_owned();
    for (id, sources) in (1..).zip(["1 2 4", "4 2 1", "2 1 4", "2 4 1"]) {
        if id == 2 {
            let other = Process::run(restore_command(&cluster, id, "2 4", &flags)).await;
            other.assert_error(2, &["would get the cluster id"]);
        }
        let (plain, mut mounted) = (restore_command(&cluster, id, sources, &flags), cluster.tool("unshare"));
        mounted.args(["--mount", "sh", "-c", r#"mount --bind -o ro old old && exec "$@""#, "sh"]);
        mounted.arg(plain.get_program()).args(plain.get_args());
        let restored = Process::run(mounted).await;
        restored.assert_prints(&[
            "from nodes 1, ",
            "Read-only file system",
            "nodes in each zone: 2 in a, 1 in b, 1 in c",
        ]);
        assert_eq!(
            restored.output.contains("keys on this node"),
            [1, 4].contains(&id),
            "{}",
            restored.output
        );
        assert_eq!(restored.output.matches("restore: warning").count(), 1, "{}", restored.output);
        let (_, printed) = restored.output.split_once("note: restore every node with ").expect("a note");
        flags = printed.split_once(", before").expect("it continues").0.to_owned();
    }
    let tables = |id| lane_files(&cluster.node(id).data_dir, "table-").len();
    assert!(tables(1) < tables(2));
    cluster.start_all().await;
    assert_values(&cluster, |_| "new").await;
    cluster.kvctl("--keyspace etcd get shared").await.assert_prints(&["kept"]);

    // A restored node has no mark for the shards that it never held.
    fs::remove_dir_all(cluster.dir().join("old")).expect("it exists");
    retire(&mut cluster);
    restore(&cluster, "4", "--allow-outdated-shards").await.assert_error(1, &["(held by other nodes)"]);
    restore(&cluster, "4 1", "").await.assert_prints(&["8 shards, 9 keys"]);
}

#[tokio::test]
async fn the_copy_of_a_former_holder_needs_a_flag() {
    let mut cluster = Cluster::new_zoned(5, &QUICK_FLAGS);
    cluster.start_all().await;
    put_all(&cluster, "old").await;
    cluster.wait_until_converged().await;
    stop_and_copy(&mut cluster, 1, "early").await;
    cluster.start_ready(&[1]).await;
    cluster.place("3").await;
    // Without the node of the third zone, each write needs both other holders.
    cluster.terminate(3).await;
    put_all(&cluster, "new").await;
    let holders = cluster.holders(1).await;
    let holds = |id, shard: u32| holders[shard as usize].contains(&id);
    let moved = (0..SHARDS).find(|shard| !holds(1, *shard)).expect("node 4 has some");
    let other = if holds(2, moved) { 5 } else { 2 };
    let lacking = (0..SHARDS).filter(|shard| !holds(1, *shard) && !holds(other, *shard));
    let lacking: Vec<_> = lacking.map(|shard| shard.to_string()).collect();
    retire(&mut cluster);

    cluster.found(1);
    let absent = restore(&cluster, &format!("1 {other}"), "--allow-outdated-shards --skip-damaged").await;
    absent.assert_error(1, &[&format!(" {} (held by other nodes)", lacking.join(", "))]);
    let sources = format!("early {other}");
    let text = format!(" {} (only a former or dead holder's copy", lacking.join(", "));
    restore(&cluster, &sources, "--skip-damaged").await.assert_error(1, &[&text, "Nothing was restored"]);
    assert!(!cluster.node(1).data_dir.exists());
    let restored = restore(&cluster, &sources, "--allow-outdated-shards").await;
    restored.assert_prints(&[&format!("shard {moved} is taken from node 1, a former or dead holder")]);
    assert_eq!(restored.output.matches("a former or dead holder").count(), lacking.len());
    cluster.start_all().await;
    assert_values(&cluster, |shard| if holds(other, shard) { "new" } else { "old" }).await;
}

#[tokio::test]
async fn intact_copies_replace_damaged_ones_but_only_of_the_same_cluster() {
    let mut cluster = Cluster::with_small_files(2, "", &QUICK_FLAGS);
    // Both clusters have the same settings, and so the same id.
    for value in ["other", "own"] {
        cluster.start_all().await;
        put_all(&cluster, value).await;
        cluster.node(1).maintenance().snapshot(v1::SnapshotRequest::default()).await.expect("it flushes");
        for node in &cluster.nodes {
            let line = "--keyspace etcd get none";
            let answer = async || observe(cluster.kvctl_at(node.id, line).await, |it| it.code < Some(2));
            wait_until("the node knows the instance", answer).await;
        }
        retire(&mut cluster);
        for id in 1..=2 {
            let [from, to] =
                [format!("old/{id}"), format!("old/{value}-{id}")].map(|it| cluster.dir().join(it));
            fs::rename(from, to).expect("it exists");
        }
    }
    restore(&cluster, "own-1 other-2", "").await.assert_error(1, &["belong to different clusters"]);
    restore(&cluster, "own-1 own-1", "").await.assert_error(1, &["both the directory of node 1"]);
    restore(&cluster, "own-1 own-2/lane-0", "").await.assert_error(1, &["lane-0: it has no identity"]);
    for (id, prefix) in [(1, "table-"), (2, "manifest-")] {
        for file in lane_files(&cluster.dir().join("old/own-1"), prefix) {
            fs::remove_file(file).expect("it exists");
        }
        Process::run(restore_command(&cluster, id, "own-1", "")).await.assert_error(17, &["--skip-damaged"]);
        let restored = Process::run(restore_command(&cluster, id, "own-1 own-2", "")).await;
        restored.assert_prints(&["8 shards, 8 keys", prefix]);
    }
}

#[tokio::test]
async fn an_older_copy_replaces_a_damaged_one_only_with_a_flag() {
    let mut cluster = Cluster::with_small_files(3, "", &QUICK_FLAGS);
    cluster.start_all().await;
    put_all(&cluster, "old").await;
    cluster.wait_until_converged().await;
    cluster.terminate(2).await;
    retire_without_first_tables(&mut cluster).await;

    cluster.found(1);
    for flags in ["", "--skip-damaged"] {
        let refused = restore(&cluster, "1 2", flags).await;
        refused.assert_error(1, &["The copy of node 2 ends at entry", "--allow-outdated-shards"]);
    }
    let restored = restore(&cluster, "1 2", "--allow-outdated-shards").await;
    restored.assert_prints(&["shard 0 is taken from node 2. The newer copy of node 1"]);
    cluster.start_all().await;
    assert_values(&cluster, |_| "old").await;
}

#[tokio::test]
async fn the_old_disk_of_a_node_replaces_its_damaged_one_only_with_a_flag() {
    let mut cluster = Cluster::with_small_files(3, "", &QUICK_FLAGS);
    cluster.start_all().await;
    put_all(&cluster, "old").await;
    cluster.wait_until_converged().await;
    stop_and_copy(&mut cluster, 1, "former").await;
    cluster.wipe(1);
    cluster.start_with(1, "--recover");
    cluster.wait_until_ready(1).await;
    retire_without_first_tables(&mut cluster).await;

    cluster.found(1);
    let refused = restore(&cluster, "1 former", "").await;
    refused.assert_error(1, &["The copy of node 1 ends at entry", "accepts the loss"]);
    let restored = restore(&cluster, "1 former", "--allow-outdated-shards").await;
    restored.assert_prints(&["8 shards, 8 keys", "shard 0 is taken from node 1. The newer copy of node 1"]);
}

#[tokio::test]
async fn a_lagging_holder_does_not_hide_the_newer_copy_of_a_former_one() {
    let mut cluster = Cluster::placed(4).await;
    put_all(&cluster, "old").await;
    stop_and_copy(&mut cluster, 2, "lagging").await;
    put_all(&cluster, "new").await;
    flush_first_node(&cluster, "new").await;
    cluster.start_ready(&[2]).await;
    stop_and_copy(&mut cluster, 1, "former").await;
    cluster.wipe(1);
    cluster.start_with(1, "--recover");
    cluster.wait_until_ready(1).await;
    cluster.settle_with_transfers().await;
    // Node 4 has the newest catalog, and the shards that node 1 does not hold.
    cluster.terminate(4).await;
    retire(&mut cluster);

    cluster.found(1);
    let refused = restore(&cluster, "former lagging 4", "").await;
    refused.assert_error(1, &["former or dead holder's copy on node 1", "--allow-outdated-shards"]);
    restore(&cluster, "former lagging 4", "--allow-outdated-shards").await.assert_prints(&[]);
    cluster.start_all().await;
    assert_values(&cluster, |_| "new").await;
}
