//! Backups and archives of a placed cluster, and restores from them and from its nodes.

use std::fs;
use std::path::{Path, PathBuf};

use distribkv::client::Clerk;

use crate::processes::stored::noise;
use crate::processes::wait::{WAIT, observe, wait_until};
use crate::processes::{Cluster, KVCTL, KVSERVER, Process, QUICK_FLAGS, SHARDS, WAIT_MAX, key_of};
use crate::start_plans::files;
use crate::upgrade::earlier_kvserver;

const KEYS: usize = 6 * SHARDS as usize;
/// A shard takes more than one piece of a backup.
const VALUE_BYTES: usize = 50_000;

fn pairs() -> impl Iterator<Item = (String, String)> {
    (0..KEYS)
        .map(|number| (key_of(number as u32 % SHARDS, &format!("{number}/")), noise(number, VALUE_BYTES)))
}

fn clerk(cluster: &Cluster) -> Clerk {
    Clerk::connect(cluster.endpoints()).expect("the addresses are valid")
}

async fn fill(cluster: &Cluster) {
    let clerk = clerk(cluster);
    for (key, value) in pairs() {
        clerk.put(key, value).await.expect("the cluster serves");
    }
    cluster.kvctl("--keyspace etcd put shared kept").await.assert_prints(&[]);
}

/// Checks a restored cluster of one node.
async fn assert_filled(cluster: &Cluster) {
    let clerk = clerk(cluster);
    for (key, value) in pairs() {
        let found = clerk.get(key.clone()).await.expect("the cluster serves").kv;
        assert!(found.is_some_and(|it| it.value == value), "{key} is lost");
    }
    cluster.kvctl("--keyspace etcd get shared").await.assert_prints(&["kept"]);
    if cluster.kvserver == Path::new(KVSERVER) {
        cluster.kvctl("--output json placement").await.assert_prints(&[r#""placed":false"#]);
    }
}

/// Replaces all nodes by a stopped one with a new directory.
fn refound(cluster: &mut Cluster, dir: &str) {
    cluster.found(1);
    cluster.node_mut(1).data_dir = cluster.dir().join(dir);
}

async fn assert_restores(cluster: &mut Cluster, flag: &str, source: &str) {
    refound(cluster, &format!("{source}-restored"));
    Process::run(cluster.restore_command(1, &format!("{flag} {source}"))).await.assert_prints(&["restored"]);
    cluster.start_ready(&[1]).await;
    assert_filled(cluster).await;
}

/// The nodes are of this version. The backups and the restores use these programs.
async fn back_up_during_moves(kvctl: PathBuf, kvserver: PathBuf) {
    let mut cluster = Cluster::new_zoned(3, &[&QUICK_FLAGS[..], &["--cores=2"]].concat());
    cluster.start_all().await;
    cluster.place("3").await;
    fill(&cluster).await;
    let new = cluster.join().await;
    cluster.kvctl("placement resume").await.assert_prints(&[]);
    let mut moves = cluster.start_kvctl("placement --wait");
    let patient = WAIT.within(4 * WAIT_MAX).every_ms(200);
    patient
        .until("the moves end", async || {
            let have_ended = moves.has_exited();
            for id in [1, new] {
                cluster.back_up_with(&kvctl, id).await.assert_prints(&["ok bytes="]);
            }
            if !cluster.dir().join("moving.backup").exists() {
                fs::copy(cluster.backup_file(), cluster.dir().join("moving.backup")).expect("it is writable");
            }
            observe(moves.output(), |_| have_ended)
        })
        .await;
    cluster.settle().await;
    assert!(cluster.local_shards(new).await.len() < SHARDS as usize);
    cluster.kvctl_at(new, "keyspace backup etcd etcd.db").await.assert_prints(&[]);

    let mut archiver = cluster.tool(&kvctl);
    archiver.args(["--endpoints", cluster.address(new), "archive", "run", "archive", "--interval", "20ms"]);
    let mut archiver = Process::start(archiver);
    archiver.wait_for_line("backup of the native keys").await;
    wait_until("the archive is complete", async || {
        let dry_run = Process::run(cluster.restore_command(1, "--from archive --dry-run")).await;
        dry_run.observe(0, &format!("native keys: {KEYS} "))
    })
    .await;
    archiver.signal("TERM");
    archiver.wait_for_exit().await.assert_prints(&[]);

    cluster.kvserver = kvserver;
    for source in ["moving.backup", "cluster.backup", "archive"] {
        assert_restores(&mut cluster, "--from", source).await;
    }
}

#[tokio::test]
async fn backups_and_archives_have_all_shards() {
    back_up_during_moves(KVCTL.into(), KVSERVER.into()).await;
}

#[tokio::test]
#[ignore = "needs the programs of 0.5.0 or later in EARLIER_KVSERVER"]
async fn the_previous_release_makes_and_restores_them_too() {
    back_up_during_moves(earlier_kvserver().with_file_name("kvctl"), earlier_kvserver()).await;
}

#[tokio::test]
async fn only_a_node_with_all_shards_is_a_survivor() {
    let mut cluster = Cluster::placed(4).await;
    fill(&cluster).await;
    // Node 2 is alone in its zone. After its backup, it has every key.
    cluster.back_up(2).await;
    let held = cluster.local_shards(1).await;
    let lacking: Vec<_> = (0..SHARDS).filter(|it| !held.contains(it)).map(|it| it.to_string()).collect();
    let text = format!("it lacks shards {} (held by other nodes)", lacking.join(", "));
    let [partial, whole] = [1, 2].map(|id| cluster.node(id).data_dir.clone());

    refound(&mut cluster, "refused");
    let state =
        || files(&partial).into_iter().filter(|(path, _)| !path.ends_with("LOCK")).collect::<Vec<_>>();
    let before = state();
    for flags in [&[][..], &["--skip-damaged"]] {
        cluster.restore_node(1, &partial, flags).await.assert_error(1, &[&text, "Nothing was restored"]);
        assert!(!cluster.node(1).data_dir.exists());
    }
    cluster.node_mut(1).data_dir.clone_from(&partial);
    cluster.start_with(1, "--force-new-cluster --dry-run");
    cluster.exit_of(1).await.assert_error(1, &[&text]);
    cluster.start_with(1, "--force-new-cluster");
    cluster.exit_of(1).await.assert_error(1, &[&text]);
    assert_eq!(state(), before);

    assert_restores(&mut cluster, "--from-data-dir", &whole.display().to_string()).await;
    cluster.kill(1);
    cluster.node_mut(1).data_dir = whole;
    cluster.start_with(1, "--force-new-cluster --dry-run");
    cluster.exit_of(1).await.assert_prints(&["plan: restore "]);
    cluster.start_with(1, "--force-new-cluster");
    cluster.wait_until_ready(1).await;
    assert_filled(&cluster).await;
}
