//! Both restores read backups, snapshots and archives: from files and pipes, encrypted, and in a dry run.

use std::fs;
use std::process::Command;

use distribkv::wire::etcdserverpb::PutRequest;
use serde_json::json;

use super::encryption::new_key_file;
use super::site::{Site, assert_has, cluster_id};
use super::source::assert_exit;
use crate::keyspace_clerk::all_keys;
use crate::processes::Cluster;
use crate::processes::etcd::put;

/// Runs a command with a file in a pipe. It stays a child of the test, for `--die-with-parent`.
#[track_caller]
fn assert_piped(site: &Site, file: &str, command: &Command, text: &str) {
    let mut shell = Command::new("bash");
    shell.args(["-c", r#"exec "$@" < <(cat "$0")"#, file]);
    shell.arg(command.get_program()).args(command.get_args());
    shell.current_dir(site.cluster.dir()).env("TMPDIR", site.cluster.dir());
    assert_exit(site.exit_of(shell), 0, text);
}

#[test]
fn a_keyspace_is_restored_from_a_backup_of_the_cluster() {
    let site = Site::start(Cluster::with_small_files(1, "", &[]));
    site.run("keyspace create a; --keyspace a user add alice:pw; --keyspace etcd put k etcd");
    let keys = site.keyspace("a");
    let lease = site.runtime.block_on(keys.grant(600)).expect("a lease").id;
    // Several runs and value files, with old versions. The long keys fill more than one page of a scan.
    for number in 0..400_usize {
        let key = format!("{}/{:04000}", number % 2, number % 300);
        let value = vec![number as u8; [0, 10, 100, 30_000][number % 7 % 4]];
        let request = PutRequest { lease: lease * (number % 2) as i64, ..put(&key, &value) };
        site.runtime.block_on(keys.put_with(request)).expect("a put");
    }
    site.run(&format!("--keyspace a delete 0/{:04000}; backup saved", 2));
    let range = |name| site.runtime.block_on(site.keyspace(name).range(all_keys())).expect("a range").kvs;
    let expected = range("a");
    site.run("--keyspace a put later v");

    site.kvctl("keyspace restore b saved", 2, "pass --from-keyspace with one of etcd, a");
    site.kvctl("keyspace restore a saved --replace --to-revision 2", 2, "the URL of an archive");
    site.kvctl("keyspace restore b saved --from-keyspace a", 0, "299 keys, 1 leases, 1 users");
    site.kvctl("--keyspace b user list", 0, "alice");
    site.run("keyspace restore a saved --replace --yes");
    for name in ["a", "b"] {
        assert!(range(name) == expected, "keyspace {name}");
        assert_eq!(site.runtime.block_on(site.keyspace(name).renew(lease)), Ok(600));
    }
    site.kvctl("keyspace restore c saved --from-keyspace a --prefix 0/", 0, "149 keys, 0 leases, 0 users");
    assert_piped(&site, "saved", &site.command("keyspace restore d - --from-keyspace etcd"), "0 users");
    site.kvctl("--keyspace d get k", 0, "etcd");

    let path = site.cluster.dir().join("saved");
    let mut bytes = fs::read(&path).expect("it was written");
    bytes[5000] ^= 1;
    fs::write(&path, bytes).expect("it exists");
    site.kvctl("keyspace restore e saved --from-keyspace a", 2, "checksum mismatch");
    assert_eq!(site.keyspace_names(), ["etcd", "a", "b", "c", "d"]);
}

/// Writes a backup, a snapshot and an archive, and then changes the key.
fn save_all(site: &Site) -> [&'static str; 3] {
    site.run(
        "put n v; keyspace create a --quota 1GiB; --keyspace a put k saved; --keyspace a user add alice:pw",
    );
    site.run("backup backup; keyspace backup a snapshot");
    site.archive("--all-keyspaces", &["keyspace a: 1 keys", "native keys: 1 "]);
    site.run("--keyspace a put k later");
    ["backup", "snapshot", "archive"]
}

#[test]
fn a_dry_run_predicts_the_restore_and_changes_nothing() {
    let mut site = Site::start(Cluster::new_quick(1));
    let sources = save_all(&site);
    for from in sources {
        let line = format!("keyspace restore a {from} --dry-run");
        site.kvctl(&line, 2, "exists already");
        site.kvctl(&format!("{line} --replace"), 0, "would replace keyspace a: 1 keys");
    }
    let new = &site.json("keyspace restore b backup --from-keyspace a --quota 2GiB --dry-run")[0];
    assert_eq!(json!([new["result"], new["users"], new["quota_bytes"]]), json!(["dry_run", 1, 2_u64 << 30]));
    assert_eq!(site.keyspace_names(), ["etcd", "a"]);
    site.kvctl("--keyspace a get k", 0, "later");
    assert_exit(site.exit_of(site.restore_command(1, "--from backup --dry-run")), 0, "is not empty");

    for from in sources {
        site.destroy();
        let dry = site.assert_creates_nothing(&format!("--from {from} --dry-run"), 0, "access control off");
        if from != "snapshot" {
            assert_has(&dry, &["keyspace a: 1 keys of revision 2, 1 users, quota 1 GiB", "native keys: 1 "]);
        }
        assert_eq!(cluster_id(&site.restore(&format!("--from {from}"))), cluster_id(&dry));
    }
    site.destroy();
    site.assert_creates_nothing("--from backup --without-keyspace a", 2, "the URL of an archive");
    site.shards = 3;
    site.assert_creates_nothing("--from backup --dry-run", 2, "use --shards 2");
}

#[test]
fn an_encrypted_source_needs_its_key() {
    const RIGHT: &str = "--encryption-key-file right";
    const REFUSED: [(&str, &str); 2] =
        [("", "set --encryption-key-file"), ("--encryption-key-file wrong", "another key")];
    let mut site = Site::start(Cluster::new_quick(1));
    for name in ["right", "wrong"] {
        fs::write(site.cluster.dir().join(name), new_key_file().0).expect("a new file");
    }
    site.key = "right";
    let sources = save_all(&site);
    site.key = "";
    for from in sources {
        let line = format!("keyspace restore a {from} --replace --yes");
        for (flag, cause) in REFUSED {
            site.kvctl(&format!("{line} {flag}"), 2, cause);
        }
        site.kvctl("--keyspace a get k", 0, "later");
        site.run(&format!("{line} {RIGHT}"));
        site.kvctl("--keyspace a put k later --previous", 0, "saved");
    }
    assert_piped(&site, "snapshot", &site.command(&format!("keyspace restore b - {RIGHT}")), "1 keys");
    for (from, keyspace) in sources.into_iter().zip(["a", "etcd", "a"]) {
        site.destroy();
        for (flag, cause) in REFUSED {
            site.assert_creates_nothing(&format!("--from {from} {flag}"), 2, cause);
        }
        site.restore(&format!("--from {from} {RIGHT}"));
        site.kvctl(&format!("--keyspace {keyspace} get k"), 0, "saved");
    }
    // The restores of encrypted files are recorded beside them too.
    assert_has(&site.restore(&format!("--from backup {RIGHT}")), &["this is attempt 3"]);
    site.destroy();
    assert_piped(&site, "backup", &site.restore_command(1, &format!("--from - {RIGHT}")), "restored");
}
