//! Archives and directories of version 0.2.0 restore and continue. `.ci/long upgrade` runs these tests.

use std::path::PathBuf;

use distribkv::wire::mvccpb::KeyValue;
use serde_json::Value;

use super::site::{Site, new_runtime};
use super::source::assert_exit;
use crate::processes::etcd::{prefix, put};
use crate::processes::wait::{observe, wait_until};
use crate::processes::{KVCTL, Process};
use crate::upgrade::{earlier_cluster, earlier_kvserver};

const KEYSPACES: [&str; 2] = ["etcd", "blue"];

/// A revision and its keys.
type KeysAtRevision = (i64, Vec<KeyValue>);

struct Upgrade {
    archiver: Option<Process>,
    site: Site,
    /// The state of each keyspace after each step.
    points: Vec<[KeysAtRevision; 2]>,
}

impl Upgrade {
    fn start() -> Self {
        let runtime = new_runtime();
        let site = Site::of(runtime.block_on(earlier_cluster()), runtime);
        let mut upgrade = Self { archiver: None, site, points: Vec::new() };
        upgrade.kvctl("keyspace create blue --quota 64MiB");
        upgrade.kvctl("--keyspace blue user add tenant:secret");
        upgrade.kvctl("put native early");
        upgrade.start_archiver(earlier_kvserver().with_file_name("kvctl"));
        // The second point follows the snapshots.
        upgrade.add_point();
        upgrade.add_point();
        upgrade
    }

    #[track_caller]
    fn kvctl(&self, line: &str) -> String {
        self.site.kvctl(line, 0, "")
    }

    fn start_archiver(&mut self, kvctl: PathBuf) {
        let mut command = self.site.cluster.tool(kvctl);
        command.args("archive run archive --all-keyspaces --interval 200ms".split(' '));
        command.env("KVCTL_ENDPOINTS", self.site.cluster.addresses().join(","));
        self.archiver = Some(Process::start(command));
    }

    fn stop_archiver(&mut self) {
        let mut archiver = self.archiver.take().expect("the archiver runs");
        archiver.signal("TERM");
        println!("{}", assert_exit(self.site.runtime.block_on(archiver.wait_for_exit()), 0, ""));
    }

    fn state(&self, name: &str) -> KeysAtRevision {
        let answer =
            self.site.runtime.block_on(self.site.keyspace(name).range(prefix("key/"))).expect("a Range");
        (answer.header.expect("a header").revision, answer.kvs)
    }

    fn write(&self) {
        for name in KEYSPACES {
            let (keys, key) = (self.site.keyspace(name), format!("key/{}", self.points.len()));
            self.site.runtime.block_on(wait_until("a put", async || keys.put_with(put(&key, name)).await));
        }
    }

    /// The rows of `archive list`, which fails before the first snapshot.
    async fn rows(&self) -> Vec<Value> {
        let list = self.site.cluster.kvctl("archive list archive --output json").await;
        list.output.lines().flat_map(serde_json::from_str).collect()
    }

    /// Writes, and waits until the only span of each keyspace has the write.
    fn add_point(&mut self) {
        self.write();
        let states = KEYSPACES.map(|name| self.state(name));
        for (name, (revision, _)) in KEYSPACES.into_iter().zip(&states) {
            let rows = async || {
                let mut rows = self.rows().await;
                rows.retain(|row| row["keyspace"] == name);
                assert!(rows.len() <= 1, "a gap or a second timeline: {rows:?}");
                let covers =
                    |row: &Value| row["kind"] == "span" && row["last_revision"].as_i64() >= Some(*revision);
                observe(rows, |rows| rows.iter().any(covers))
            };
            self.site.runtime.block_on(wait_until(&format!("{name} is archived up to {revision}"), rows));
        }
        self.points.push(states);
    }

    fn upgrade_nodes(&mut self) {
        for id in 1..=3 {
            self.site.runtime.block_on(self.site.cluster.terminate(id)).assert_prints(&[]);
        }
        for ids in [&[1, 2][..], &[3]] {
            self.site.runtime.block_on(self.site.cluster.start_ready(ids));
            self.add_point();
        }
    }

    fn upgrade_archiver(&mut self) {
        self.stop_archiver();
        self.write();
        self.start_archiver(KVCTL.into());
        self.add_point();
    }

    fn destroy_and_restore_nodes(&mut self) {
        self.stop_archiver();
        self.kvctl("archive verify archive");
        (1..=3).for_each(|id| self.site.cluster.wipe(id));
        for id in 1..=3 {
            let restore = self.site.cluster.restore_command(id, "--from archive");
            println!("{}", assert_exit(self.site.exit_of(restore), 0, ""));
        }
        self.site.runtime.block_on(self.site.cluster.start_all());
    }

    /// The cluster has the newest point, and the archive restores each earlier one.
    fn assert_points(&self) {
        for (name, (revision, keys)) in KEYSPACES.into_iter().zip(self.points.last().expect("a point")) {
            let restored = self.state(name);
            assert_eq!(&restored.1, keys, "{name}");
            assert!(restored.0 > *revision, "{name} is at revision {}", restored.0);
        }
        for (name, (revision, keys)) in self.points.iter().flat_map(|it| KEYSPACES.into_iter().zip(it)) {
            let point = format!("--from-keyspace {name} --to-revision {revision}");
            self.kvctl(&format!("keyspace restore copy archive --replace --yes --allow-public {point}"));
            assert_eq!(&self.state("copy").1, keys, "{point}");
        }
    }

    fn assert_restores_everything(&mut self) {
        self.site.runtime.block_on(wait_until("the archive has the native keys", async || {
            observe(self.rows().await, |rows| rows.iter().any(|row| row["native_keys"].is_string()))
        }));
        self.add_point();
        self.destroy_and_restore_nodes();
        self.assert_points();
        assert_eq!(self.kvctl("get native"), "early");
        assert!(self.kvctl("--keyspace blue user list").contains("tenant"));
        let list = self.kvctl("keyspace list --output json");
        let mut rows = list.lines().flat_map(serde_json::from_str::<Value>);
        assert!(rows.any(|row| row["name"] == "blue" && row["quota_bytes"] == 64 << 20), "{list}");
    }
}

#[test]
#[ignore = "needs the programs of an earlier version in EARLIER_KVSERVER"]
fn an_earlier_archive_restores() {
    let mut upgrade = Upgrade::start();
    upgrade.destroy_and_restore_nodes();
    // Such an archive has no catalog.
    upgrade.site.kvctl("keyspace restore blue archive", 2, "may have had access control");
    upgrade.kvctl("keyspace restore blue archive --allow-public");
    upgrade.assert_points();
}

#[test]
#[ignore = "needs the programs of an earlier version in EARLIER_KVSERVER"]
fn an_archive_continues_if_the_nodes_are_upgraded_first() {
    let mut upgrade = Upgrade::start();
    upgrade.upgrade_nodes();
    upgrade.upgrade_archiver();
    upgrade.assert_restores_everything();
}

#[test]
#[ignore = "needs the programs of an earlier version in EARLIER_KVSERVER"]
fn an_archive_continues_if_the_archiver_is_upgraded_first() {
    let mut upgrade = Upgrade::start();
    upgrade.upgrade_archiver();
    upgrade.upgrade_nodes();
    upgrade.assert_restores_everything();
}
