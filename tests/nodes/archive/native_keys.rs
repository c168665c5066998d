//! The additional backups of a cluster that is not finalized: when they are taken, selected and thinned.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use distribkv_archive::encryption::is_encrypted;
use distribkv_archive::time::Time;
use serde_json::Value;

use super::encryption::new_key_file;
use super::site::{Site, assert_has, cluster_id, printed_flags};
use super::source::{assert_exit, word_after};
use crate::processes::wait::{WAIT, observe};
use crate::processes::web::{sum, wait_for};
use crate::processes::{Node, Process, free_port};

const OFTEN: &str = "--native-interval 50ms";
const DRY: &str = "--from archive --dry-run";

fn listed(site: &Site) -> Vec<Value> {
    site.json("archive list archive --native")
}

fn text<'a>(row: &'a Value, field: &str) -> &'a str {
    row[field].as_str().expect(field)
}

fn time(row: &Value, field: &str) -> Time {
    Time::parse(text(row, field)).expect("a time")
}

pub(super) fn stop(site: &Site, mut archiver: Process) -> String {
    archiver.signal("TERM");
    assert_exit(site.runtime.block_on(archiver.wait_for_exit()), 0, "stopped")
}

#[test]
fn changes_are_backed_up_and_unchanged_keys_are_not() {
    let mut site = Site::unfinalized(1);
    fs::write(site.cluster.dir().join("key"), new_key_file().0).expect("it is writable");
    site.key = "key";
    site.run("put a 1");
    site.archive(OFTEN, &["native keys: 1 "]);
    // Neither a restart nor the session of a failed comparison is a change.
    let address = format!("127.0.0.1:{}", free_port());
    let process = Some(site.archiver(&format!("{OFTEN} --listen-metrics {address}")));
    let mut archiver = Node { address, process, ..Node::default() };
    let wait_for_age = |site: &Site, holds: fn(f64) -> bool| {
        let is_expected = |it: &str| holds(sum(it, "distribkv_archive_native_restorable_age_seconds"));
        site.runtime.block_on(wait_for(&archiver, "/metrics", 200, is_expected));
    };
    site.exit_of(site.command("delete absent"));
    sleep(Duration::from_secs(2));
    wait_for_age(&site, |it| it < 0.5);
    assert_eq!(listed(&site).len(), 1);

    site.run("put b 2");
    site.wait_until_archived(&["native keys: 2 "]);
    site.destroy();
    wait_for_age(&site, |it| it > 1.0);
    // The archiver continues with the restored cluster.
    site.restore("--from archive");
    site.kvctl("get b", 0, "2");
    site.run("put c 3");
    site.wait_until_archived(&["native keys: 3 "]);
    stop(&site, archiver.process.take().expect("it runs"));

    let extra = &listed(&site).into_iter().find(|it| it["additional"] == true).expect("one");
    let path = site.cluster.dir().join(text(extra, "url"));
    let mut bytes = fs::read(&path).expect("it is listed");
    assert!(is_encrypted(&bytes));
    site.kvctl("archive verify archive", 0, text(extra, "name"));
    *bytes.last_mut().expect("a byte") ^= 1;
    fs::write(&path, bytes).expect("it exists");
    site.kvctl("archive verify archive", 1, &format!("damaged {}", text(extra, "url")));
}

#[test]
fn a_stop_saves_the_last_writes_and_the_hosts_get_one_backup() {
    let site = &mut Site::unfinalized(3);
    site.run("put a 1");
    let archiver = site.archiver("");
    site.wait_until_archived(&["native keys: 1 "]);
    site.run("put b 2");
    assert_has(&stop(site, archiver), &["stored an additional backup"]);
    let archiver = site.archiver("");
    let dry = |flags: &str, code, text: &str| {
        assert_exit(site.exit_of(site.restore_command(2, &format!("{DRY} {flags}"))), code, text)
    };
    let first = dry("", 0, "native keys: 2 ");
    assert_has(&first, &["may select other keys on another host"]);
    let pin = word_after(&first, "--native-backup ");
    site.run("put c 3");
    WAIT.block_until("the archiver runs", || archiver.output().contains("continues after"));
    stop(site, archiver);

    let rows = listed(site);
    assert_eq!(text(&rows[1], "name"), pin);
    assert_eq!(site.json("archive list archive")[0]["native_keys"], rows[2]["from"]);
    dry("--to-revision 1", 0, "native keys: 3 ");
    dry(&format!("--to-time {}", time(&rows[2], "to")), 0, "native keys: 3 ");
    dry(&format!("--to-time {}", time(&rows[2], "from")), 0, "native keys: 2 ");
    dry(&format!("--to-revision 1 --native-backup {pin}"), 0, cluster_id(&first));
    let pinned = dry(printed_flags(&first), 0, cluster_id(&first));
    assert!(!pinned.contains("another host"), "{pinned}");

    let remove = |row| fs::remove_file(site.cluster.dir().join(text(row, "url"))).expect("it is listed");
    remove(&rows[1]);
    dry(&format!("--native-backup {pin}"), 2, "has no such backup");
    remove(&rows[2]);
    dry("", 0, "a newer backup of the native keys");
}

#[test]
fn the_pause_follows_the_size_and_the_duration_also_after_a_restart() {
    let site = Site::unfinalized(1);
    site.run("put a 1");
    site.archive(OFTEN, &["native keys: 1 "]);
    let mut archiver = site.archiver(OFTEN);
    WAIT.block_until("three backups", || {
        site.run("put a 2");
        observe(listed(&site), |it| it.len() >= 3)
    });
    archiver.kill();
    let rows = listed(&site);
    let period = |row| time(row, "to").since(time(row, "from")) * 10;
    for pair in rows.windows(2) {
        assert!(time(&pair[1], "from").since(time(&pair[0], "from")) >= period(&pair[0]), "{pair:?}");
    }

    let newest = rows.last().expect("a backup");
    let file = fs::File::options().write(true).open(site.cluster.dir().join(text(newest, "url")));
    file.and_then(|it| it.set_len(1 << 30)).expect("a sparse file");
    site.run("put a 3");
    let archiver = site.archiver(OFTEN);
    WAIT.block_until("the keys are checked", || archiver.output().contains("the thinning"));
    sleep(period(newest) + Duration::from_secs(1));
    assert_eq!(listed(&site).len(), rows.len());
}

#[test]
fn the_flags_shorten_the_pause_and_a_finalization_ends_the_backups() {
    let site = Site::unfinalized(1);
    site.archive(OFTEN, &["native keys: 0 "]);
    let path = site.cluster.dir().join(text(&listed(&site)[0], "url"));
    let file = fs::File::options().write(true).open(path);
    file.and_then(|it| it.set_len(1 << 30)).expect("a sparse file");
    site.run("put a 1");
    let archiver = site.archiver(&format!("{OFTEN} --native-rate 10GiB --native-time-share 100"));
    site.wait_until_archived(&["native keys: 1 "]);

    site.run("cluster finalize");
    site.wait_until_archived(&["native keys: 1 with all writes"]);
    let backups = listed(&site).len();
    site.run("put b 2");
    site.wait_until_archived(&["native keys: 2 with all writes"]);
    stop(&site, archiver);
    assert_eq!(listed(&site).len(), backups);
}

#[test]
fn the_stored_rule_thins_only_while_the_cluster_answers() {
    let mut site = Site::unfinalized(1);
    let archiver = site.archiver("--native-thinning 1s:3650d");
    WAIT.block_until("the rule is stored", || archiver.output().contains("native backups is 1s:3650d"));
    stop(&site, archiver);
    let archiver = site.archiver(OFTEN);
    for count in 1..=2 {
        site.run(&format!("put k{count} v"));
        site.wait_until_archived(&[&format!("native keys: {count} ")]);
    }
    WAIT.block_until("one additional backup is left", || observe(listed(&site), |it| it.len() == 2));
    site.wait_until_archived(&["native keys: 2 "]);
    stop(&site, archiver);

    // An earlier backup in the same period appears after the loss of the cluster.
    let archiver = site.archiver(OFTEN);
    WAIT.block_until("the rule is read", || archiver.output().contains("native backups is 1s:3650d"));
    site.destroy();
    sleep(Duration::from_millis(1200));
    let rows = listed(&site);
    let newest = site.cluster.dir().join(text(&rows[1], "url"));
    let name = format!("extra-{}-{:016x}.kvbackup", time(&rows[0], "to").in_name(), 7);
    fs::copy(&newest, newest.with_file_name(name)).expect("it is listed");
    sleep(Duration::from_millis(2500));
    assert_eq!(listed(&site).len(), 3);
    site.restore("--from archive");
    WAIT.block_until("the earlier timeline keeps its newest", || {
        let mut left = listed(&site);
        left.retain(|it| it["timeline"] == rows[0]["timeline"]);
        observe(left, |it| *it == rows)
    });
}
