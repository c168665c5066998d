//! `kvserver restore --replicas`: each node of the new cluster gets only its shards.

use std::collections::BTreeSet;
use std::fs;

use distribkv::client::Clerk;

use super::zone_of;
use crate::archive::encryption::new_key_file;
use crate::archive::site::{cluster_id, printed_flags};
use crate::processes::stored::{Stored, noise};
use crate::processes::tools::fixture;
use crate::processes::wait::{WAIT, observe, wait_until};
use crate::processes::{Cluster, Exit, KVSERVER, Process, QUICK_FLAGS, SHARDS, WAIT_MAX, key_of};

const KEYS: u32 = 4 * SHARDS;
const KEY_FLAG: &str = "--encryption-key-file key";

fn pairs() -> impl Iterator<Item = (String, String)> {
    (0..KEYS).map(|number| (key_of(number % SHARDS, &format!("{number}/")), noise(number as usize, 50_000)))
}

fn clerk(cluster: &Cluster) -> Clerk {
    Clerk::connect(cluster.endpoints()).expect("the addresses are valid").with_timeout(WAIT_MAX)
}

/// A stopped node with keys, its backups `plain` and `sealed`, and its encrypted `archive`.
async fn saved() -> Cluster {
    let mut cluster = Cluster::elastic(1).await;
    fs::write(cluster.dir().join("key"), new_key_file().0).expect("it is writable");
    let clerk = clerk(&cluster);
    for (key, value) in pairs() {
        clerk.put(key, value).await.expect("the cluster serves");
    }
    let script = format!(
        "keyspace create blue; --keyspace blue put k kept; --keyspace etcd put k kept; backup plain; \
         backup sealed {KEY_FLAG}"
    );
    for line in script.split("; ") {
        cluster.kvctl(line).await.assert_prints(&[]);
    }
    let archiver =
        cluster.start_kvctl(&format!("archive run archive --all-keyspaces --interval 20ms {KEY_FLAG}"));
    for text in [&format!("native keys: {KEYS} "), "keyspace blue: 1 keys"] {
        let flags = format!("--from archive --dry-run {KEY_FLAG}");
        wait_until("the archive is complete", async || restore(&cluster, 1, &flags).await.observe(0, text))
            .await;
    }
    drop(archiver);
    cluster.kill(1);
    cluster
}

async fn restore(cluster: &Cluster, id: u32, flags: &str) -> Exit {
    Process::run(cluster.restore_command(id, flags)).await
}

/// Replaces all nodes by founders with the directories `NAME-ID`. Returns the flag with their zones.
pub(super) fn refound(cluster: &mut Cluster, nodes: u32, name: &str) -> String {
    cluster.found(nodes);
    for id in 1..=nodes {
        cluster.give_zone(id);
        cluster.node_mut(id).data_dir = cluster.dir().join(format!("{name}-{id}"));
    }
    format!("--zones {}", Vec::from_iter((1..=nodes).map(zone_of)).join(","))
}

/// Restores the first node with these flags, and the others with the printed ones. Starts them, and checks
/// that each keeps the shards that its restore has named. Returns the id of the cluster.
async fn restore_all(cluster: &mut Cluster, source: &str, flags: &str) -> String {
    let mut exits = vec![restore(cluster, 1, &format!("{source} {flags}")).await];
    exits[0].assert_prints(&[]);
    for id in 2..=cluster.nodes.len() as u32 {
        let flags = format!("{source} {} --cores {}", printed_flags(&exits[0].output), id % 3 + 1);
        exits.push(restore(cluster, id, &flags).await);
        exits[id as usize - 1].assert_prints(&[]);
        cluster.verify(id).assert_prints(&["clean"]);
    }
    (1..=exits.len() as u32).for_each(|id| cluster.start(id));
    for node in &cluster.nodes {
        wait_for_admission(node.process()).await;
    }
    cluster.kvctl("placement").await.assert_prints(&["moves=0", "or of a zone"]);
    for (id, exit) in (1..).zip(&exits) {
        let held = Vec::from_iter(cluster.local_shards(id).await.iter().map(u32::to_string)).join(", ");
        exit.assert_prints(&[&if held.is_empty() {
            "holds 0 of".into()
        } else {
            format!(" shards: {held}\n")
        }]);
        assert!(!cluster.node(id).process().output().contains("moving a shard"));
    }
    cluster_id(&exits[0].output).into()
}

/// Waits until a node with a new directory is ready. It durably records all others, which share its disk.
async fn wait_for_admission(node: &Process) {
    let is_ready = async || observe(node.output(), |it| it.contains("kvserver ready:"));
    WAIT.within(4 * WAIT_MAX).until("a new directory is admitted", is_ready).await;
}

async fn assert_serves(cluster: &Cluster) {
    let clerk = clerk(cluster);
    for (key, value) in pairs() {
        let found = clerk.get(key.clone()).await.expect("the cluster serves").kv;
        assert!(found.is_some_and(|it| it.value == value), "{key} is lost");
        clerk.put(format!("{key}/later"), "").await.expect("the cluster serves");
    }
    for name in ["etcd", "blue"] {
        cluster.kvctl(&format!("--keyspace {name} get k")).await.assert_prints(&["kept"]);
    }
}

/// Wipes a node, and recovers it with nothing but its flags.
async fn recover(cluster: &mut Cluster, id: u32, cluster_id: &str) {
    let held = cluster.local_shards(id).await;
    cluster.wipe(id);
    cluster.start(id);
    cluster.exit_of(id).await.assert_error(2, &["restore --replicas", "--recover"]);
    let flag = format!("--recover={cluster_id}");
    cluster.start_with(id, "--recover");
    cluster.exit_of(id).await.assert_error(19, &[&flag]);
    cluster.start_with(id, &flag);
    wait_for_admission(cluster.node(id).process()).await;
    cluster.node(id).process().wait_for_line("data directory finalized").await;
    cluster.wait_until_recovered(id).await;
    assert_eq!(cluster.local_shards(id).await, held);
}

#[tokio::test]
#[ignore = "runs nine nodes"]
async fn nine_nodes_return_from_an_encrypted_archive() {
    let mut cluster = saved().await;
    let flags = format!("--replicas 3 {}", refound(&mut cluster, 9, "new"));
    let id = restore_all(&mut cluster, &format!("--from archive {KEY_FLAG}"), &flags).await;
    cluster.kvctl("keyspace create green").await.assert_prints(&[]);
    // Only one of them is a voter of version 0. Their shards need both after the loss of zone `a`.
    recover(&mut cluster, 2, &id).await;
    recover(&mut cluster, 9, &id).await;
    for id in [1, 4, 7] {
        cluster.kill(id);
    }
    assert_serves(&cluster).await;
    cluster.dump_group(7, SHARDS - 1).await.assert_prints(&[&key_of(SHARDS - 1, "7/")]);
    cluster.verify(7).assert_prints(&[]);
}

#[tokio::test]
async fn the_shards_of_others_are_verified_but_not_stored() {
    let mut cluster = saved().await;
    let spread = format!("--replicas 3 {}", refound(&mut cluster, 9, "new"));
    let plain = cluster.dir().join("plain");
    let bytes = fs::metadata(&plain).expect("it exists").len();
    // A dry run writes only temporary files. None may have more than two thirds of the backup.
    let script = format!("trap '' XFSZ; ulimit -f {}; cat plain | \"$@\"", bytes * 2 / 3 / 512);
    let limited = async |id, flags: String| {
        let restore = cluster.restore_command(id, &format!("--dry-run {KEY_FLAG} {flags}"));
        let words = restore.get_args().filter(|it| !it.to_string_lossy().starts_with("--die-with-parent"));
        let mut command = cluster.tool("sh");
        command.args(["-c", &script, "sh", KVSERVER]).args(words);
        Process::run(command).await
    };
    for source in ["-", "sealed", "archive"] {
        for (id, shards) in [(1, 8), (5, 24), (9, 5)] {
            let flags = format!("--from {source} {spread} --shards {shards} --redistribute");
            limited(id, flags).await.assert_prints(&["would be restored"]);
        }
        let whole = limited(1, format!("--from {source} {spread} --shards 1 --redistribute")).await;
        whole.assert_error(1, &["File too large"]);
    }
    // The record of restores recognizes a backup without its first shard.
    restore(&cluster, 9, &format!("--from sealed {KEY_FLAG} {spread}")).await.assert_prints(&[]);
    assert!(cluster.dir().join(".kvserver-restores").exists());
    Stored { file: plain, offset: bytes / 16 }.flip_bit();
    limited(8, format!("--from - {spread}")).await.assert_error(17, &["checksum"]);
}

#[tokio::test]
async fn nodes_with_other_flags_are_of_another_cluster() {
    let mut cluster = Cluster::new_elastic(5, &[&QUICK_FLAGS[..], &["--shards=1"]].concat());
    // It is not finalized, and has neither of the shared groups.
    fs::copy(fixture("backup-1"), cluster.dir().join("old")).expect("it is writable");
    let (right, mistyped) = ("--replicas 3 --zones a,b,c,a,b", "--replicas 3 --zones a,b,b,a,c");
    let mut ids = BTreeSet::new();
    for flags in ["", "--replicas 3", "--replicas 5", "--replicas 3 --zones a,b,x,a,b", right, mistyped] {
        let exit = restore(&cluster, 1, &format!("--from old --dry-run {flags}")).await;
        assert!(ids.insert(cluster_id(&exit.output).to_owned()), "{flags}");
    }
    let first = restore(&cluster, 1, &format!("--from old {right}")).await;
    first.assert_prints(&[right, "start this node with --zone a"]);
    for (flags, text) in [
        (&*format!("{mistyped} --expect-cluster-id {}", cluster_id(&first.output)), "flags differ"),
        (&format!("{mistyped} --zone b"), "--zones has c for this node"),
        ("--replicas 3 --zones a,b,c", "has 3 entries"),
        ("--replicas 3 --zones a,b,,a,b", "--zones has \"\""),
    ] {
        restore(&cluster, 5, &format!("--from old {flags}")).await.assert_error(2, &[text]);
        assert!(!cluster.node(5).data_dir.exists());
    }
    for (id, flags) in [(2, right), (3, right), (4, right), (5, mistyped)] {
        restore(&cluster, id, &format!("--from old {flags}")).await.assert_prints(&[]);
    }
    (1..=3).for_each(|id| cluster.give_zone(id));
    cluster.node_mut(4).flags = "--zone d".into();
    cluster.start_ready(&[1, 2, 3, 4]).await;
    cluster.node(4).process().wait_for_line("the shards were placed for").await;
    for line in ["put k v", "--keyspace etcd put k v"] {
        cluster.kvctl(line).await.assert_prints(&[]);
    }
    cluster.start(5);
    for text in ["the same --attempt, --peers, --replicas and --zones", "is known to 0 of"] {
        cluster.node(5).process().wait_for_line(text).await;
    }

    for (nodes, flags, text) in
        [(4, "--replicas 5", "needs 5 nodes"), (8, "", "add --replicas 3"), (17, "--replicas 3", "up to 16")]
    {
        refound(&mut cluster, nodes, "refused");
        restore(&cluster, 1, &format!("--from old {flags}")).await.assert_error(2, &[text]);
    }
    // The zones follow the list, although `n10` gets the id 2.
    let list = Vec::from_iter((1..=10).map(|id| format!("n{id}=http://{}", cluster.address(id)))).join(",");
    cluster
        .set_membership(10, format!("--name n10 --initial-cluster {list} --initial-cluster-state existing"));
    let named =
        restore(&cluster, 10, "--from old --attempt 2 --replicas 3 --zones a,b,c,a,b,c,a,b,c,a").await;
    named.assert_prints(&["node 2 of 10"]);
}

#[tokio::test]
#[ignore = "runs 16 nodes"]
async fn sixteen_nodes_get_redistributed_shards() {
    let mut cluster = saved().await;
    let flags = format!("--replicas 5 --redistribute {}", refound(&mut cluster, 16, "new"));
    cluster.flags = ["--cores=1", "--shards=20"].map(String::from).into();
    let id = restore_all(&mut cluster, &format!("--from sealed {KEY_FLAG}"), &flags).await;
    recover(&mut cluster, 16, &id).await;
    for id in [2, 5, 8, 11, 14] {
        cluster.kill(id);
    }
    assert_serves(&cluster).await;
}

#[tokio::test]
#[ignore = "runs nine nodes, and moves shards"]
async fn a_survivor_is_spread_and_the_members_change() {
    let mut cluster = saved().await;
    let source = format!("--from-data-dir {}", cluster.node(1).data_dir.display());
    let flags = format!("--replicas 3 {}", refound(&mut cluster, 8, "new"));
    restore_all(&mut cluster, &source, &flags).await;
    let joined = cluster.join().await;
    cluster.settle().await;
    assert!(!cluster.local_shards(joined).await.is_empty());
    cluster.kvctl("member remove 8").await.assert_prints(&[]);
    cluster.exit_of(8).await;
    assert_serves(&cluster).await;

    // Zone `a` has every shard, and no node of it has all.
    let source = [1, 4, 7].map(|id| format!("--from-data-dir new-{id}")).join(" ");
    let flags = format!("--replicas 3 {}", refound(&mut cluster, 6, "again"));
    restore_all(&mut cluster, &source, &flags).await;
    assert_serves(&cluster).await;
}
