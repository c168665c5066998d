//! The flags that the first host's restore prints give another host the same cluster, or an error.

use std::fs;

use distribkv_archive::time::Time;

use super::site::{Site, cluster_id, printed_flags};
use super::source::assert_exit;
use super::whole_cluster::files;
use crate::processes::wait::WAIT;
use crate::processes::{Cluster, KVSERVER};

const ALL: &str = "--all-keyspaces";

/// Restores a node of a cluster of two, which never starts. A failure must leave no directory.
#[track_caller]
fn restore(site: &Site, id: u32, flags: &str, code: i32, text: &str) -> String {
    let mut command = site.cluster.tool(KVSERVER);
    let node = format!("--id={id} --peers=127.0.0.1:1,127.0.0.1:2 --profile=dev --shards=2 --data-dir=new");
    command.arg("restore").args(node.split(' ')).args(flags.split_whitespace());
    let output = assert_exit(site.exit_of(command), code, text);
    let was_created = fs::remove_dir_all(site.cluster.dir().join("new")).is_ok();
    assert_eq!(was_created, code == 0 && !flags.contains("--dry-run"), "{output}");
    output
}

#[test]
fn an_archive_changes_between_the_hosts() {
    let site = Site::start(Cluster::new_quick(1));
    site.run("put n v; keyspace create a; keyspace create b; keyspace create idle; --keyspace a put k v");
    let first = |flags: &str| restore(&site, 1, &format!("--from archive --dry-run {flags}"), 0, "");
    let second = |first: &str, code, text: &str| {
        restore(&site, 2, &format!("--from archive {}", printed_flags(first)), code, text);
    };
    site.archive("", &["native keys: 1 "]);
    let only_etcd = first("");
    site.archive(ALL, &["keyspace a: 1 keys", "keyspace b:", "keyspace idle:"]);
    let to_time = format!("--to-time {}", Time::now());
    site.run("--keyspace a put l v");
    site.archive(ALL, &["keyspace a: 2 keys"]);
    let outputs = ["", "--to-revision 1", &to_time, "--from-keyspace a", "--without-keyspace b"].map(first);
    let snapshots = || files(&site.cluster.dir().join("archive/idle"), "snapshot");
    let old_snapshots = snapshots();

    site.run(
        "put o v; --keyspace a put m v; --keyspace a user add ann:pw; user add bob:pw; keyspace create c;
         keyspace delete b --yes; keyspace update a --quota 1GiB",
    );
    let archiver = site.archiver("--all-keyspaces --snapshot-now --native-interval 50ms");
    site.wait_until_archived(&[
        "keyspace a: 3 keys of revision 4, 1 users",
        "keyspace c:",
        "native keys: 2 ",
    ]);
    WAIT.block_until("a second snapshot of one revision", || snapshots().len() > old_snapshots.len());
    for output in outputs.iter().chain([&only_etcd]) {
        second(output, 0, cluster_id(output));
    }

    site.run("keyspace backup c c.db; keyspace restore a c.db --replace --yes");
    site.wait_until_archived(&["keyspace a: 0 keys"]);
    drop(archiver);
    second(&outputs[0], 2, "a new timeline");
    for path in old_snapshots {
        fs::remove_file(path).expect("it is listed");
    }
    second(&outputs[0], 2, "cannot find keyspace idle");
}

#[test]
fn a_file_is_replaced_between_the_hosts() {
    let site = Site::start(Cluster::new_quick(1));
    for save in ["backup saved", "keyspace backup etcd saved"] {
        site.run(save);
        let first = restore(&site, 1, "--from saved --attempt 2", 0, "");
        let flags = format!("--from saved {}", printed_flags(&first));
        restore(&site, 2, &flags, 0, cluster_id(&first));
        site.run(&format!("--keyspace etcd put k v; {save}"));
        restore(&site, 2, &flags, 2, "the source has changed");
    }
}
