//! The backup and the restore of one keyspace.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use distribkv::client::Clerk;
use distribkv::client::keyspace::{Keyspace, WatchError};
use distribkv::wire::etcdserverpb::PutRequest;
use distribkv::wire::mvccpb::KeyValue;
use distribkv::wire::v1::ChangeKeyspaceRequest;
use distribkv::wire::v1::change_keyspace_request::{BeginRestore, Change};
use serde_json::json;
use tokio::time::timeout;

use super::{by_name, listed, start};
use crate::keyspace_clerk::all_keys;
use crate::processes::{Cluster, WAIT_MAX};

async fn keys_of(keyspace: &Keyspace) -> Vec<KeyValue> {
    keyspace.range(all_keys()).await.expect("a range").kvs
}

fn file_in(cluster: &Cluster) -> String {
    cluster.dir().join("snapshot.db").display().to_string()
}

#[tokio::test]
async fn a_restore_keeps_revisions_versions_leases_and_users() {
    let mut cluster = Cluster::new_quick(3);
    let (kvctl, file) = (start(&mut cluster).await, file_in(&cluster));
    let source = by_name(&kvctl, "etcd");
    for key in ["a/leased", "b/leased"] {
        let lease = source.grant(600).await.expect("a lease").id;
        source.put_with(PutRequest { key: key.into(), lease, ..Default::default() }).await.expect("a put");
    }
    // Several batches, and a value that exceeds one.
    for number in 0..12 {
        source.put(format!("b/{}", number % 10), vec![number; 100_000]).await.expect("a put");
    }
    source.put("c", vec![1; 1_500_000]).await.expect("a put");
    kvctl.text("user add root:pw");
    kvctl.text("user add alice:pw");
    let saved = kvctl.json(&format!("keyspace backup etcd {file}"));
    assert_eq!(
        json!([saved["revision"], saved["keys"], saved["leases"], saved["users"]]),
        json!([16, 13, 2, 2])
    );
    assert_eq!(fs::metadata(&file).expect("the file exists").permissions().mode() & 0o777, 0o600);

    let (expected, whole) = (keys_of(&source).await, by_name(&kvctl, "whole"));
    kvctl.assert_fails(&format!("keyspace restore whole {file}"), 0, "the snapshot's user root");
    assert!(keys_of(&whole).await == expected);
    assert_eq!(whole.renew(expected[0].lease).await, Ok(600));
    assert!(kvctl.text("--keyspace whole user list").contains("alice"));
    assert!(kvctl.json("--keyspace whole put k v")["revision"].as_u64() > Some(1 << 34));

    kvctl.text(&format!("keyspace restore part {file} --prefix a/"));
    let part = by_name(&kvctl, "part");
    assert_eq!(keys_of(&part).await, expected[..1]);
    assert_eq!(part.leases().await, Ok(vec![expected[0].lease]));
    assert_eq!(kvctl.text("--keyspace part user list"), "");
    kvctl.assert_fails(&format!("keyspace restore tight {file} --quota 1MB"), 0, "exceeds the quota");
}

#[tokio::test]
async fn a_replacement_ends_watches_and_keeps_users_and_settings() {
    let mut cluster = Cluster::new_quick(1);
    let (kvctl, file) = (start(&mut cluster).await, file_in(&cluster));
    kvctl.text("keyspace create a --quota 1G");
    kvctl.text("--keyspace a put k saved");
    kvctl.text(&format!("keyspace backup a {file}"));
    kvctl.text("--keyspace a user add alice:pw");
    let (keyspace, restore) = (by_name(&kvctl, "a"), format!("keyspace restore a {file}"));
    kvctl.assert_fails(&restore, 2, "--replace");
    kvctl.assert_fails(&format!("{restore} --replace"), 2, "pass --yes");
    for flags in ["--replace --yes", "--replace --yes --force"] {
        keyspace.put("later", "v").await.expect("a put");
        let mut watcher = keyspace.watch_prefix(b"").await.expect("a watch");
        assert!(kvctl.text(&format!("{restore} {flags}")).contains("0 leases, its present users"));
        let ended = timeout(WAIT_MAX, watcher.next()).await.expect("the watch ends");
        assert!(matches!(ended, Err(WatchError::Compacted { .. })), "{ended:?}");
        assert_eq!(kvctl.text("--keyspace a scan"), "k\tsaved\n");
    }
    assert_eq!(kvctl.text("--keyspace a user list"), "alice\n");
    assert_eq!(listed(&kvctl, "a")["quota_bytes"], 1 << 30);
}

#[tokio::test]
async fn a_failed_or_cancelled_restore_leaves_no_keyspace() {
    let mut cluster = Cluster::new_quick(1);
    let (kvctl, file) = (start(&mut cluster).await, file_in(&cluster));
    let restore = format!("keyspace restore a {file}");
    kvctl.assert_fails(&format!("keyspace backup a {file}"), 2, "there is no keyspace a");
    kvctl.assert_fails(&restore, 2, "No such file");
    kvctl.text(&format!("backup {file}"));
    kvctl.assert_fails(&restore, 2, "a backup of a whole cluster");
    kvctl.text(&format!("keyspace backup etcd {file}"));
    kvctl.assert_fails(&format!("{restore} --prefix x"), 2, "no key of the snapshot has the prefix x");

    let change = Some(Change::BeginRestore(BeginRestore::default()));
    let request = ChangeKeyspaceRequest { name: "a".into(), change, ..Default::default() };
    let keyspaces = Clerk::connect([&kvctl.0]).expect("an endpoint").keyspaces();
    keyspaces.change(request.clone()).await.expect("a hidden group");
    assert_eq!(listed(&kvctl, "a")["state"], "restoring");
    kvctl.assert_fails(&restore, 2, "unfinished restore");
    kvctl.text("keyspace restore a --cancel");

    kvctl.text("role add large");
    for number in 0..20 {
        kvctl.text(&format!("role grant-permission large read {number:04000}"));
    }
    kvctl.text(&format!("keyspace backup etcd {file}.large"));
    kvctl.assert_fails(&format!("{restore}.large"), 2, "exceed 64 kB");
    // In place of an unfinished restore, only the last step finds that the role is too large.
    keyspaces.change(request).await.expect("a hidden group");
    kvctl.assert_fails(&format!("{restore}.large --replace --yes"), 2, "the restore is cancelled");

    let bytes = fs::read(&file).expect("the file exists");
    let database = &bytes[..bytes.len() - 32];
    for (hash, message) in [(&[0; 32][..], "does not match its SHA-256"), (&[], "--skip-hash-check")] {
        fs::write(&file, [database, hash].concat()).expect("the directory is writable");
        kvctl.assert_fails(&restore, 2, message);
    }
    assert!(listed(&kvctl, "a").is_null());
    assert_eq!(kvctl.json(&format!("{restore} --skip-hash-check"))["keys"], 0);
    kvctl.assert_fails("keyspace restore a --cancel", 2, "no restore");
}
