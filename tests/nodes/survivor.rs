//! A node that survives the majority of its cluster: `kvctl scan --stale` reads from it, and
//! `kvserver restore --from-data-dir` makes a new cluster from its directory.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use distribkv::wire::v1;

use crate::processes::kvctl::Kvctl;
use crate::processes::stored::{Stored, lane_files, noise};
use crate::processes::wait::WAIT;
use crate::processes::{Cluster, Exit, Process, SHARDS, error_of, get, key_of, put};

/// Runs a restore of node `id` into `dir`.
async fn restore(cluster: &Cluster, id: u32, from: &Path, dir: &Path, more: &[&str]) -> Exit {
    let node = cluster.bare_command(id);
    let mut command = Command::new(node.get_program());
    command.arg("restore").args(node.get_args()).arg("--from-data-dir").arg(from);
    command.arg("--data-dir").arg(dir).args(more);
    Process::run(command).await
}

/// Gives a stopped node a restored directory, and returns the report.
async fn replace(cluster: &mut Cluster, id: u32, from: &Path, more: &[&str]) -> String {
    let dir = PathBuf::from(format!("{}-restored", cluster.node(id).data_dir.display()));
    let exit = restore(cluster, id, from, &dir, more).await;
    assert_eq!(exit.code, Some(0), "{}", exit.output);
    cluster.nodes[id as usize - 1].data_dir = dir;
    let verified = cluster.verify(id);
    // A slow restore may close a lane while that prepares its next segment.
    let first = verified.output.lines().find(|line| !line.contains(".log: byte 0: not in the manifest"));
    assert!(first.is_some_and(|line| line.starts_with("clean: 0 damaged")), "{}", verified.output);
    exit.output
}

/// Restores a stopped cluster of one node from its own directory, starts it, and returns the report.
async fn restart_restored(cluster: &mut Cluster, more: &[&str]) -> String {
    let from = cluster.node(1).data_dir.clone();
    let report = replace(cluster, 1, &from, more).await;
    cluster.start_all().await;
    report
}

/// The time of the last change of a directory and of everything in it.
fn modified(path: &Path) -> BTreeMap<PathBuf, SystemTime> {
    let own = fs::metadata(path).and_then(|found| found.modified()).expect("the path exists");
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    entries.flat_map(|entry| modified(&entry.path())).chain([(path.to_owned(), own)]).collect()
}

/// All keys with their values, revisions and versions.
async fn contents(cluster: &Cluster) -> Vec<v1::KeyValue> {
    let scan = cluster.node(1).kv().scan(v1::ScanRequest::default()).await;
    let (mut pages, mut all) = (scan.expect("the scan starts").into_inner(), Vec::new());
    while let Some(page) = pages.message().await.expect("the scan continues") {
        all.extend(page.kvs);
    }
    all
}

/// Appends to keys, so that an entry that is skipped or applied twice changes the result.
async fn append_all(cluster: &Cluster, numbers: std::ops::Range<usize>, bytes: usize) {
    let mut kv = cluster.node(1).kv();
    for number in numbers {
        let (key, value) = (format!("key-{number:03}"), format!("value-{number:03}{}", noise(number, bytes)));
        let append = v1::AppendRequest { key: key.into(), value: value.into(), ..Default::default() };
        kv.append(append).await.expect("the call succeeds");
    }
}

async fn snapshot(cluster: &Cluster) {
    cluster.node(1).maintenance().snapshot(v1::SnapshotRequest::default()).await.expect("tables are written");
}

async fn kvctl_scan(cluster: &Cluster, args: &[&str]) -> Exit {
    let mut command = Kvctl(cluster.addresses().join(",")).command("scan --keys-only");
    command.args(args);
    Process::run(command).await
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in:\n{text}");
}

#[tokio::test]
async fn a_stale_scan_reads_from_a_lone_survivor_also_right_after_its_restart() {
    let mut cluster = Cluster::quick(3).await;
    append_all(&cluster, 0..400, 20_000).await;
    // The commit index reaches the disk with the next entry of its shard.
    for shard in 0..SHARDS {
        cluster.node(1).kv().put(put(&key_of(shard, "last"), "")).await.expect("the call succeeds");
    }
    cluster.wait_until_converged().await;
    (1..=2).for_each(|id| cluster.kill(id));
    assert_eq!(kvctl_scan(&cluster, &["--timeout", "500ms"]).await.code, Some(3));
    let expected: Vec<String> = (0..400).map(|number| format!("key-{number:03}")).collect();
    assert_eq!(kvctl_scan(&cluster, &["--stale", "--prefix", "key-"]).await.output, expected.join("\n"));

    cluster.kill(3);
    cluster.start(3);
    // The first answer must not come from a partly replayed log.
    let stale = v1::GetRequest { consistency: v1::Consistency::Stale.into(), ..get("key-399") };
    let read = async || cluster.node(3).kv().get(stale.clone()).await;
    let first = WAIT.every_ms(1).until("node 3 answers", read).await.into_inner();
    assert!(first.kv.is_some(), "{first:?}");
    assert_eq!(kvctl_scan(&cluster, &["--stale", "--prefix", "key-"]).await.output, expected.join("\n"));
}

#[tokio::test]
async fn a_new_cluster_has_all_writes_of_the_survivor_and_refuses_other_survivors() {
    let mut cluster = Cluster::quick(3).await;
    append_all(&cluster, 0..40, 0).await;
    let open = v1::OpenSessionRequest { ttl_ms: 60_000, key: "once".into() };
    let session = cluster.node(1).sessions().open(open).await.expect("it opens").into_inner().session;
    let id = Some(v1::RequestId { session, sequence: 1, acknowledged: 0 });
    let once = v1::AppendRequest { id, key: "once".into(), value: "x".into(), if_mod_revision: None };
    cluster.node(1).kv().append(once.clone()).await.expect("the call succeeds");
    cluster.wait_until_converged().await;
    snapshot(&cluster).await;
    cluster.node(1).kv().append(once.clone()).await.expect("a retry gets the first answer");
    append_all(&cluster, 20..60, 0).await;
    let expected = contents(&cluster).await;
    cluster.wait_until_converged().await;
    for id in 1..=3 {
        // A node may apply an entry before its own disk has it. A clean stop writes it.
        cluster.terminate(id).await;
    }

    let (survivor, other) = (cluster.node(1).data_dir.clone(), cluster.node(2).data_dir.clone());
    let (before, copy) = (modified(&survivor), cluster.dir().join("copy"));
    assert!(Command::new("cp").arg("-r").args([&survivor, &copy]).status().expect("cp runs").success());
    let report = replace(&mut cluster, 1, &survivor, &[]).await;
    (0..SHARDS).for_each(|shard| assert_has(&report, &format!("shard {shard} reached entry ")));
    assert_has(&report, "later acknowledged writes may be missing");
    assert_has(&report, "8 shards, 61 keys, from node 1 of cluster");
    assert_eq!(report.matches("warning").count(), 1, "{report}");
    replace(&mut cluster, 2, &copy, &["--cores", "2"]).await;
    replace(&mut cluster, 3, &other, &[]).await;
    (1..=2).for_each(|id| cluster.start(id));
    Process::run(cluster.command(3)).await.assert_error(19, &["belongs to cluster"]);
    replace(&mut cluster, 3, &survivor, &[]).await;
    assert_eq!(modified(&survivor), before);

    cluster.start_all().await;
    assert_eq!(contents(&cluster).await, expected);
    let resent = cluster.node(2).kv().append(once).await.expect_err("the sessions have ended");
    assert_eq!(error_of(&resent).reason(), v1::Reason::SessionExpired);
    let answer = cluster.node(3).kv().put(put("new", "v")).await.expect("the call succeeds").into_inner();
    assert!(answer.header.is_some_and(|header| header.revision > 1 << 40), "{answer:?}");
    cluster.wait_until_converged().await;
}

#[tokio::test]
async fn a_running_node_and_wrong_arguments_are_refused() {
    let mut cluster = Cluster::quick(1).await;
    let (from, dir) = (cluster.node(1).data_dir.clone(), cluster.dir().join("new"));
    restore(&cluster, 1, &from, &dir, &[]).await.assert_error(10, &["running node"]);
    cluster.kill(1);
    let before = modified(&from);
    restore(&cluster, 1, &from, &from, &[]).await.assert_error(2, &["must be outside"]);
    restore(&cluster, 1, &from, &from.join("a/b"), &[]).await.assert_error(2, &["must be outside"]);
    restore(&cluster, 1, &from.join("none"), &dir, &[]).await.assert_error(1, &["none"]);
    restore(&cluster, 1, &from.join("lane-0"), &dir, &[]).await.assert_error(2, &["no identity"]);
    restore(&cluster, 1, &from, &dir, &["--shards", "4"]).await.assert_error(2, &["--shards 8"]);
    assert_eq!(restore(&cluster, 1, &from, &dir, &["--from", "file"]).await.code, Some(2));
    assert_eq!(modified(&from), before);

    lane_files(&from, "manifest-").iter().for_each(|file| fs::remove_file(file).expect("it exists"));
    restore(&cluster, 1, &from, &dir, &[]).await.assert_error(17, &["manifest", "--skip-damaged"]);
    let public = restore(&cluster, 1, &from, &dir, &["--skip-damaged"]).await;
    public.assert_error(2, &["system group has lost data", "--allow-public"]);
    let skipped = restore(&cluster, 1, &from, &dir, &["--skip-damaged", "--allow-public"]).await;
    assert_has(&skipped.output, "shard 7: all keys are missing");
}

#[tokio::test]
async fn a_log_larger_than_the_memtable_gives_the_same_cluster() {
    let mut cluster = Cluster::with_small_files(1, "", &["--shards", "1"]);
    cluster.start_all().await;
    for _ in 0..3 {
        append_all(&cluster, 0..20, 20_000).await;
    }
    let expected = contents(&cluster).await;
    cluster.kill(1);
    let at_once = restore(&cluster, 1, &cluster.node(1).data_dir, &cluster.dir().join("new"), &[]).await;
    let small = cluster.dir().join("small-memory.toml");
    fs::write(&small, "[node]\nsnapshot_bytes_max = 65536\nblock_cache_bytes = 1048576\n").expect("writable");
    let report = restart_restored(&mut cluster, &["--config", &small.to_string_lossy()]).await;
    assert_eq!(report, at_once.output);
    assert_has(&report, "20 keys, 1 entries applied past the recorded commit index");
    assert!(contents(&cluster).await == expected);
}

/// Damages the tenth of 20 writes to shard 0. Shard 1 has writes on both sides of it.
async fn restore_from_damaged_log(is_restarted: bool) {
    let mut cluster = Cluster::quick(2).await;
    let mut kv = cluster.node(1).kv();
    let key = |shard, number| key_of(shard, &format!("{shard}-{number:02}-"));
    for (shard, number) in (1..=20).flat_map(|number| [(0, number), (1, number)]) {
        kv.put(put(&key(shard, number), format!("value-{shard}-{number}"))).await.expect("the call succeeds");
    }
    let mut expected = contents(&cluster).await;
    (1..=2).for_each(|id| cluster.kill(id));
    let from = cluster.node(1).data_dir.clone();
    Stored::find(&from, "seg-", "value-0-10").flip_bit();
    if is_restarted {
        cluster.start(1);
        cluster.node(1).process().wait_for_line("tables opened").await;
        cluster.kill(1);
    }
    for id in 1..=2 {
        let report = replace(&mut cluster, id, &from, &[]).await;
        assert_has(&report, "is damaged at byte");
        assert_has(&report, "warning: shard 0: entries ");
        assert!(!report.contains("warning: shard 1"), "{report}");
    }
    cluster.start_all().await;
    expected.drain(9..20);
    assert_eq!(contents(&cluster).await, expected);
}

#[tokio::test]
async fn a_damaged_log_is_restored_up_to_the_lost_entry() {
    restore_from_damaged_log(false).await;
}

#[tokio::test]
async fn a_survivor_that_was_started_with_the_damage_loses_no_more() {
    restore_from_damaged_log(true).await;
}

/// A stopped node with 30 keys in a table and 5 more in its log, and its contents.
async fn node_with_table(settings: &str) -> (Cluster, Vec<v1::KeyValue>) {
    let mut cluster = Cluster::with_small_files(1, settings, &["--shards", "1"]);
    cluster.start_all().await;
    append_all(&cluster, 0..30, 5000).await;
    snapshot(&cluster).await;
    append_all(&cluster, 30..35, 0).await;
    let expected = contents(&cluster).await;
    cluster.terminate(1).await;
    (cluster, expected)
}

#[tokio::test]
async fn a_complete_log_replaces_a_damaged_table() {
    let (mut cluster, expected) =
        node_with_table("snapshot_keep_entries = 1000\nlog_segments_max = 8\n").await;
    Stored::find(&cluster.node(1).data_dir, "table-", "value-015").flip_bit();
    assert_has(&restart_restored(&mut cluster, &[]).await, ".tab");
    assert!(contents(&cluster).await == expected);
}

#[tokio::test]
async fn a_damaged_table_is_skipped_on_request_and_the_lost_keys_are_named() {
    let (mut cluster, mut expected) = node_with_table("").await;
    let from = cluster.node(1).data_dir.clone();
    let stored = Stored::find(&from, "table-", "value-015");
    stored.flip_bit();
    let refused = restore(&cluster, 1, &from, &cluster.dir().join("new"), &[]).await;
    refused.assert_error(17, &[".tab", "--skip-damaged", "Nothing was restored"]);
    let report = restart_restored(&mut cluster, &["--skip-damaged"]).await;
    let found = contents(&cluster).await;
    let first = expected.iter().position(|kv| !found.contains(kv)).expect("a block is lost");
    let lost = expected.drain(first..first + 35 - found.len()).count();
    assert!(lost < 10 && found == expected, "{report}");
    assert_has(&report, &format!("between \"key-{:03}\" and \"key-{:03}\"", first - 1, first + lost));
    assert_has(&report, &format!("{lost} keys of the table are missing"));

    cluster.kill(1);
    fs::remove_file(&stored.file).expect("the value file exists");
    assert_has(
        &replace(&mut cluster, 1, &from, &["--skip-damaged"]).await,
        "30 keys of the table are missing",
    );
    // The node may have stopped before it deleted a replaced run.
    while let Some(run) = Stored::try_find(&from, "table-", "key-015") {
        fs::remove_file(run.file).expect("the run exists");
    }
    assert_has(&replace(&mut cluster, 1, &from, &["--skip-damaged"]).await, "all writes up to entry 31");
    cluster.start_all().await;
    assert_eq!(kvctl_scan(&cluster, &[]).await.output, "key-030\nkey-031\nkey-032\nkey-033\nkey-034");
}

#[tokio::test]
async fn a_directory_of_format_1_with_a_recovering_replica_is_restored() {
    let mut cluster = Cluster::with_small_files(1, "", &["--shards", "2"]);
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/directory-1");
    // A restore is recorded next to its source.
    let copy = cluster.dir().join("copy");
    assert!(Command::new("cp").arg("-r").args([&fixture, &copy]).status().expect("cp runs").success());
    let report = replace(&mut cluster, 1, &copy, &[]).await;
    assert_has(&report, "shard 0 reached entry 6 of term 2, revision 5: 3 keys, 1 entries applied past");
    assert_has(&report, "shard 1 reached entry 9 of term 2, revision 10: 1 keys");
    assert_has(&report, "shard 1: the log is damaged or the replica was recovering");
}
