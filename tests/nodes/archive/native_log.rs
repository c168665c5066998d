//! The entries of the shards in an archive: the points that they give, their gaps, and their losses.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use distribkv_archive::encryption::is_encrypted;
use distribkv_archive::time::Time;

use super::encryption::new_key_file;
use super::native_keys::stop;
use super::site::{Site, assert_has, cluster_id, new_runtime, printed_flags};
use super::source::{assert_exit, word_after};
use crate::processes::tools::fixture;
use crate::processes::wait::{WAIT, observe};
use crate::processes::{Cluster, Process};

/// Each node reads the holds once a second.
const HOLD_DELAY: Duration = Duration::from_secs(3);

/// The time before which a restore has all writes.
pub fn restored_time(output: &str) -> Time {
    Time::parse(word_after(output, "with all writes up to ").trim_end_matches(',')).expect(output)
}

fn one_shard() -> Site {
    let mut site = Site { shards: 1, ..Site::of(Cluster::with_small_files(1, "", &[]), new_runtime()) };
    site.start_nodes();
    site
}

fn follow(site: &Site, flags: &str) -> Process {
    let archiver = site.archiver(flags);
    site.wait_until_archived(&["with all writes"]);
    archiver
}

#[track_caller]
fn dry_run(site: &Site, flags: &str, code: i32, text: &str) -> String {
    assert_exit(
        site.exit_of(site.restore_command(1, &format!("--from archive --dry-run {flags}"))),
        code,
        text,
    )
}

/// Runs commands, and returns a time whose point has them, and no later ones.
fn archived(site: &Site, script: &str) -> Time {
    site.run(script);
    let done = Time::now();
    WAIT.block_until("the writes are archived", || {
        observe(restored_time(&dry_run(site, "", 0, "")), |it| *it > done)
    });
    Time::now()
}

/// The objects with the entries of shard 0 of the only timeline, in their order.
fn objects(site: &Site) -> Vec<PathBuf> {
    let children = |dir: PathBuf| fs::read_dir(dir).expect("a folder").map(|it| it.expect("a name").path());
    let timeline = children(site.cluster.dir().join("archive/_log")).next().expect("a timeline");
    let mut paths = Vec::from_iter(children(timeline.join("0")));
    paths.retain(|it| !it.to_string_lossy().contains("gap"));
    paths.sort();
    paths
}

#[test]
fn a_time_undoes_a_delete_and_the_hosts_get_one_point() {
    let mut site = Site::start(Cluster::new_quick(3));
    fs::write(site.cluster.dir().join("key"), new_key_file().0).expect("it is writable");
    site.key = "key";
    site.run("put a 1");
    let archiver = follow(&site, "");
    let before = archived(&site, "put b 2; put c 3 --ttl 1h; increment n 5; append a 1");
    archived(&site, "delete a; delete b; increment n 1");
    let first = dry_run(&site, "", 0, "native keys: 2 ");
    archived(&site, "put d 4");
    dry_run(&site, printed_flags(&first), 0, cluster_id(&first));
    assert_ne!(cluster_id(&dry_run(&site, "", 0, "native keys: 3 ")), cluster_id(&first));
    assert!(is_encrypted(&fs::read(&objects(&site)[0]).expect("an object")));

    let rows = site.json("archive list archive --native");
    assert!(rows.len() == 1 && rows[0]["entry_bytes"].as_u64() > Some(0), "{rows:?}");
    dry_run(&site, &format!("--native-backup {}", rows[0]["name"].as_str().expect("a name")), 0, "keys: 1 ");
    site.run("archive verify archive --max-age 1h");

    site.restore(&format!("--from archive --to-time {before} --elapsed 30m"));
    for (key, value) in [("a", "11"), ("b", "2"), ("n", "5")] {
        site.kvctl(&format!("get {key}"), 0, value);
    }
    let left = site.json("ttl c")[0]["ttl_ms"].as_u64().expect("it expires");
    assert!((1_700_000..=1_800_000).contains(&left), "{left}");
    // The archiver continues with the restored cluster.
    site.run("put e 5; put f 6");
    site.wait_until_archived(&["native keys: 6 with all writes"]);
    stop(&site, archiver);
}

#[test]
fn the_entries_after_the_first_backup_are_held() {
    let site = one_shard();
    let archiver = site.archiver("");
    site.runtime.block_on(archiver.wait_for_line("stored a backup of the native keys"));
    archiver.signal("STOP");
    site.run("put a 1; snapshot; put b 2; snapshot");
    archiver.signal("CONT");
    site.wait_until_archived(&["native keys: 2 with all writes"]);
    assert!(!stop(&site, archiver).contains("gap"));
}

#[test]
fn a_stop_stores_the_last_entries_and_a_start_continues_them() {
    let mut site = one_shard();
    let slow = || site.command("archive run archive --interval 1h --require-last-backup");
    let archiver = Process::start(slow());
    site.runtime.block_on(archiver.wait_for_line("stored a backup of the native keys"));
    site.run("put a 1");
    stop(&site, archiver);
    dry_run(&site, "", 0, "native keys: 1 ");

    // Each snapshot would release the entries, and a start forgets them.
    site.run("put b 2; snapshot; put c 3; snapshot");
    site.cluster.kill(1);
    site.start_nodes();
    let archiver = site.archiver("");
    site.wait_until_archived(&["native keys: 3 "]);
    assert!(!stop(&site, archiver).contains("backup of the native keys"));
    assert_eq!(site.json("archive list archive --native").len(), 1);
}

#[test]
fn a_stop_without_the_last_writes_fails() {
    let mut site = one_shard();
    let mut archiver = follow(&site, "--require-last-backup --timeout 1s");
    site.cluster.kill(1);
    archiver.signal("TERM");
    assert_exit(site.runtime.block_on(archiver.wait_for_exit()), 3, "may lack the native writes after");
}

#[test]
fn a_lost_damaged_or_foreign_object_fails_with_its_cause() {
    let (site, other) = (one_shard(), one_shard());
    let archiver = follow(&site, "");
    // The first time needs the object of `b`, which shows that no other write precedes it. That is not lost.
    let times = ["put a 1", "put b 2", "put c 3", "put d 4"].map(|script| archived(&site, script));
    stop(&site, archiver);
    let archiver = follow(&other, "");
    archived(&other, "put a 1");
    stop(&other, archiver);

    let paths = objects(&site);
    let (last, bytes) = (&paths[paths.len() - 1], fs::read(&paths[paths.len() - 1]).expect("an object"));
    let mut flipped = bytes.clone();
    flipped[bytes.len() / 2] ^= 1;
    let name = last.file_name().expect("a name").to_string_lossy();
    let foreign = fs::read(&objects(&other)[0]).expect("an object");
    for (content, cause) in [(flipped, &*name), (foreign, "another name or timeline")] {
        fs::write(last, content).expect("it is writable");
        assert_has(&dry_run(&site, "", 17, cause), &[&name]);
        site.kvctl("archive verify archive", 1, cause);
    }
    fs::write(last, &bytes).expect("it is writable");

    for lost in [last, &paths[paths.len() - 2]] {
        let hidden = site.cluster.dir().join("hidden");
        fs::rename(lost, &hidden).expect("it exists");
        let output = dry_run(&site, "", 2, "has lost the objects with the entries");
        dry_run(
            &site,
            &format!("--to-time {}", word_after(&output, "--to-time ").trim_end_matches(',')),
            0,
            "",
        );
        dry_run(&site, &format!("--to-time {}", times[0]), 0, "native keys: 1 ");
        site.kvctl("archive verify archive", 1, "lost");
        fs::rename(&hidden, lost).expect("it exists");
    }
    dry_run(&site, "", 0, "native keys: 4 ");

    let folder = last.parent().and_then(|it| it.parent()).expect("the folder of the timeline");
    let names = fs::read_dir(folder).expect("a folder").map(|it| it.expect("a name").path());
    names.filter(|it| it.is_file()).for_each(|record| fs::remove_file(record).expect("it exists"));
    dry_run(&site, "", 2, "has lost a record");
}

/// The entries of 0.7.0, with sessions, a transaction and expiring keys. Every later version must reach the
/// digests of their marks.
#[test]
fn the_archive_of_a_release_is_replayed() {
    let mut site = Site { shards: 1, ..Site::of(Cluster::new_quick(1), new_runtime()) };
    let mut copy = Command::new("cp");
    copy.arg("-r").arg(fixture("archive-entries-1")).arg(site.cluster.dir().join("archive"));
    assert_exit(site.exit_of(copy), 0, "");
    site.kvctl("archive verify archive", 0, "objects with entries continue it");
    assert_has(&site.restore("--from archive"), &["native keys: 6 with all writes"]);
    for (key, value) in [("a", "12"), ("n", "5"), ("{t}a", "1")] {
        site.kvctl(&format!("get {key}"), 0, value);
    }
}

#[test]
fn a_gap_is_reported_and_closed_by_a_backup() {
    // The other shard is idle.
    let mut site = Site::start(Cluster::with_small_files(1, "", &[]));
    let archiver = follow(&site, "");
    let before = archived(&site, "put a 1");
    stop(&site, archiver);
    site.run("archive forget archive");
    sleep(HOLD_DELAY);
    site.run("put b 2");
    let inside = Time::now();
    site.run("put filler 1; snapshot; put filler 2; snapshot");

    let archiver = site.archiver("--native-interval 50ms");
    site.runtime.block_on(archiver.wait_for_line("gap: the nodes have released the entries"));
    site.runtime.block_on(archiver.wait_for_line("stored a backup of the native keys"));
    archived(&site, "put c 3");
    stop(&site, archiver);
    dry_run(&site, "", 0, "native keys: 4 with all writes");
    dry_run(&site, &format!("--to-time {before}"), 0, "native keys: 1 ");
    assert_has(
        &dry_run(&site, &format!("--to-time {inside}"), 0, "native keys: 1 "),
        &["may lack the writes"],
    );
    site.kvctl("archive verify archive", 1, "it has a gap from entry");
    site.restore("--from archive");
    site.kvctl("get b", 0, "2");
}
