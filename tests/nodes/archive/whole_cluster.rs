//! One `kvserver restore` on each host brings back keyspaces, settings, users and native keys.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::json;

use super::site::{Site, assert_has, cluster_id};
use crate::processes::kvctl::Kvctl;
use crate::processes::wait::wait_until;
use crate::processes::{Cluster, free_ports};

const ALL: &str = "--all-keyspaces";
const ROOT: Option<&str> = Some("root:pw");

/// The files below a directory whose names contain a text.
pub fn files(dir: &Path, part: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).expect("a directory").flatten() {
        if entry.path().is_dir() {
            found.extend(files(&entry.path(), part));
        } else if entry.file_name().to_string_lossy().contains(part) {
            found.push(entry.path());
        }
    }
    found
}

#[test]
fn three_nodes_return_with_the_changes_after_their_snapshots() {
    let mut site = Site::start(Cluster::new(3, &[]));
    let port = free_ports();
    site.run(
        "put n native; --keyspace etcd put k etcd; keyspace create blue --quota 1GiB; keyspace create green;
         cluster set keyspace-domain=old.example; user add root:pw; user add gone:pw;
         --keyspace blue user add gone:pw",
    );
    site.user = ROOT;
    let mut archiver = site.archiver(ALL);
    site.wait_until_archived(&["keyspace blue: 0 keys", "keyspace green: 0 keys", "native keys: 1 "]);
    site.run(&format!(
        "keyspace update blue --quota 3GiB --port {port} --auto-compaction-retention 5m; user delete gone;
         keyspace update blue --bytes-per-second 1GiB;
         --keyspace blue user delete gone; --keyspace blue user add alice:pw; --keyspace blue put k blue;
         --keyspace blue user grant-role alice root; cluster set keyspace-domain=ks.example; auth enable"
    ));
    let blue = format!(
        "keyspace blue: 1 keys of revision 2, 1 users, port {port}, quota 3 GiB, 1 GiB/s, retention 300s"
    );
    let expected =
        [&blue, "access control on", ": keyspace domain: ks.example", "former keyspace domain: old."];
    site.wait_until_archived(&expected);
    archiver.kill();
    site.destroy();

    let dry = site.assert_creates_nothing("--from archive --dry-run", 0, "Nothing was changed");
    let output = site.restore("--from archive");
    assert_has(&output, &[cluster_id(&dry), "2 further keyspaces: 1 keys", "1 with all writes up to"]);
    site.kvctl("get n", 0, "native");
    site.kvctl("--keyspace etcd get k", 0, "etcd");
    site.run("--keyspace green put k green");
    let row = &site.json("keyspace list")[1];
    assert_eq!(json!([row["port"], row["quota_bytes"], row["retention"]]), json!([port, 3_u64 << 30, "5m"]));
    assert_eq!(row["bytes_per_second"], 1 << 30);
    site.runtime.block_on(wait_until("the tenant reads at its port", async || {
        let mut get = Kvctl(format!("127.0.0.1:{port}")).command("--user alice:pw --keyspace blue get k");
        get.output().is_ok_and(|it| it.stdout.starts_with(b"blue"))
    }));
    // A backup shows the catalog and the policy that the new cluster has.
    site.run("backup after");
    let saved = site.exit_of(site.restore_command(1, "--from after --dry-run"));
    assert_has(&saved.output, &expected[1..]);

    site.kvctl(
        "keyspace restore copy archive --from-keyspace blue --with-users",
        0,
        "1 keys, 0 leases, 1 users",
    );
    site.kvctl("--user alice:pw --keyspace copy get k", 0, "blue");
    site.user = None;
    for keyspace in ["etcd", "blue", "copy"] {
        site.kvctl(&format!("--keyspace {keyspace} get k"), 2, "user");
        site.kvctl(&format!("--user gone:pw --keyspace {keyspace} get k"), 2, "password");
    }
}

#[test]
fn a_time_has_the_keyspaces_that_existed_then() {
    let mut site = Site::start(Cluster::new_quick(1));
    site.run("keyspace create a; --keyspace a put k first; keyspace create b; --keyspace b user add bob:pw");
    let first = site.archive(ALL, &["keyspace a: 1 keys", "keyspace b:"]);
    site.run(
        "keyspace delete b --yes; keyspace create c; --keyspace c put k second; keyspace backup c c.db;
         keyspace restore a c.db --replace --yes; --keyspace a put other v",
    );
    let second = site.archive(ALL, &["keyspace a: 2 keys", "keyspace c: 1 keys"]);
    site.run("keyspace create b; --keyspace b put k new; user add root:pw; auth enable");
    site.user = ROOT;
    site.archive(ALL, &["keyspace b: 1 keys of revision 2, 0 users", "access control on"]);

    site.restore("--from archive --without-keyspace c");
    assert_eq!(site.keyspace_names(), ["etcd", "a", "b"]);
    site.user = None;
    site.restore(&format!("--from archive --to-time {second}"));
    assert_eq!(site.keyspace_names(), ["etcd", "a", "c"]);
    site.kvctl("--keyspace a get k", 0, "second");
    // Without native keys, the number of shards may change.
    site.shards = 5;
    site.restore(&format!("--from archive --to-time {first}"));
    assert_eq!(site.keyspace_names(), ["etcd", "a", "b"]);
    site.kvctl("--keyspace a get k", 0, "first");
    site.kvctl("--keyspace b user list", 0, "bob");
    site.run("keyspace create c; --keyspace c put k v; put k v");
}

#[test]
fn no_revision_goes_back_in_a_second_restore() {
    let mut site = Site::start(Cluster::new_quick(1));
    site.run("put n saved; keyspace create a");
    let write = |site: &Site| {
        let put = |name| site.json(&format!("--keyspace {name} put k v"))[0]["revision"].as_u64();
        ["native", "etcd", "a"].map(|name| put(name).expect("a revision"))
    };
    let original = write(&site);
    let time = site.archive(ALL, &["keyspace a: 1 keys", "native keys: 2 "]);
    site.run("--keyspace etcd put later v");
    site.archive(ALL, &["keyspace etcd: 2 keys"]);
    let flags = format!("--from archive --to-time {time}");
    site.restore(&flags);
    let first = write(&site);
    // The archive gets the revisions of this cluster only for `etcd`.
    site.archive("", &[&format!("keyspace etcd: 1 keys of revision {}", first[1])]);
    site.restore(&flags);
    site.kvctl("get n", 0, "saved");
    let second = write(&site);

    site.destroy();
    site.shards = 1;
    site.assert_creates_nothing(&flags, 2, "use --shards 2");
    site.restore(&format!("{flags} --without-native-keys"));
    site.kvctl("get n", 1, "no such key");
    for (before, after) in [(original, first), (first, second), (first, write(&site))] {
        assert!(before.iter().zip(after).all(|(old, new)| old + (1 << 39) < new), "{before:?}, {after:?}");
    }
}

#[test]
fn native_keys_are_redistributed_and_the_archiver_continues() {
    let mut site = Site::start(Cluster::new_quick(2));
    site.run(
        "put m 1; put n 2; put o 3; keyspace create a; --keyspace a put k v; user add root:pw; auth enable",
    );
    site.user = ROOT;
    let _archiver = site.archiver(ALL);
    site.wait_until_archived(&["keyspace a: 1 keys", "native keys: 3 ", "access control on"]);
    let keys = site.json("scan");
    site.destroy();
    site.shards = 5;
    site.assert_creates_nothing("--from archive", 2, "--redistribute");
    assert_has(&site.restore("--from archive --redistribute"), &["3 native keys move from 2 to 5 shards"]);
    assert_eq!(site.json("scan"), keys);
    site.run("--keyspace a put l v");
    // Without the flag, a dry run passes only with a backup of the new shards.
    site.wait_until_archived(&["keyspace a: 2 keys", "native keys: 3 "]);
}

#[test]
fn damage_in_any_part_is_found_before_the_node_is_written() {
    let mut site = Site::start(Cluster::new_quick(1));
    site.run("put n v; keyspace create a; --keyspace a put k v");
    site.archive(ALL, &["keyspace a: 1 keys", "native keys: 1 "]);
    site.destroy();
    let whole = site.assert_creates_nothing("--from archive --dry-run", 0, "");
    for (folder, kind, flag) in
        [("a", "snapshot", "--without-keyspace a"), ("", "native-", "--without-native-keys")]
    {
        let path = &files(&site.cluster.dir().join("archive").join(folder), kind)[0];
        let intact = fs::read(path).expect("it is listed");
        let mut flipped = intact.clone();
        flipped[intact.len() / 2] ^= 1;
        fs::write(path, flipped).expect("it exists");
        site.assert_creates_nothing("--from archive", 17, kind);
        site.assert_creates_nothing("--from archive --dry-run", 17, kind);
        let partial = site.assert_creates_nothing(&format!("--from archive --dry-run {flag}"), 0, "");
        assert_ne!(cluster_id(&partial), cluster_id(&whole));
        fs::write(path, intact).expect("it exists");
    }
}

#[test]
fn the_users_of_a_snapshot_win_if_they_are_newer() {
    let mut site = Site::start(Cluster::new_quick(1));
    site.run("keyspace create a; --keyspace a user add gone:pw; user add root:pw");
    site.archive(ALL, &["keyspace a: 0 keys of revision 1, 1 users"]);
    let (archive, other) = (site.cluster.dir().join("archive"), site.cluster.dir().join("other"));
    fs::rename(&archive, &other).expect("it exists");
    site.run("--keyspace a user delete gone; --keyspace a put k v; --keyspace etcd put k v; auth enable");
    site.user = ROOT;
    let expected = ["keyspace a: 1 keys of revision 2, 0 users", "access control on"];
    site.archive(ALL, &expected);
    // Version 0.2 adds snapshots to an archive, but no records.
    for path in files(&archive, "snapshot") {
        fs::copy(&path, other.join(path.strip_prefix(&archive).expect("it is below")))
            .expect("the same timeline");
    }
    site.kvctl("keyspace restore b other --from-keyspace a --with-users", 0, "1 keys, 0 leases, 0 users");
    assert_has(&site.restore("--from other"), &expected);
    site.kvctl("--keyspace a get k", 0, "v");
    site.user = None;
    site.kvctl("--keyspace a get k", 2, "user");
}
