//! Archives and directories of version 0.2.0 restore and continue. `.ci/long upgrade` runs these tests.

use std::path::PathBuf;
use std::process::Command;

use distribkv::client::keyspace::Keyspace;
use distribkv::client::{Clerk, Options, Security};
use distribkv::wire::mvccpb::KeyValue;
use serde_json::Value;
use tokio::runtime::{Builder, Runtime};

use crate::processes::etcd::{prefix, put, wait_until};
use crate::processes::{Cluster, Process, WAIT_MAX};
use crate::upgrade::{earlier_cluster, earlier_kvserver};

const KEYSPACES: [&str; 2] = ["etcd", "blue"];

fn current_kvctl() -> PathBuf {
    env!("CARGO_BIN_EXE_kvctl").into()
}

/// A revision and its keys.
type State = (i64, Vec<KeyValue>);

/// Commands run in the directory of the cluster, where the URL is `archive`.
struct Upgrade {
    archiver: Option<Process>,
    cluster: Cluster,
    runtime: Runtime,
    /// The state of each keyspace after each step.
    points: Vec<[State; 2]>,
}

impl Upgrade {
    fn start() -> Self {
        let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
        let cluster = runtime.block_on(earlier_cluster());
        let mut upgrade = Self { archiver: None, cluster, runtime, points: Vec::new() };
        upgrade.kvctl("keyspace create blue --quota 64MiB");
        upgrade.kvctl("--keyspace blue user add tenant:secret");
        upgrade.kvctl("put native early");
        upgrade.start_archiver(earlier_kvserver().with_file_name("kvctl"));
        // The second point follows the snapshots.
        upgrade.add_point();
        upgrade.add_point();
        upgrade
    }

    fn spawn(&self, mut command: Command, line: &str) -> Process {
        command.args(line.split_whitespace()).current_dir(self.cluster.dir());
        command.env("TMPDIR", self.cluster.dir()).env("KVCTL_ENDPOINTS", self.cluster.addresses().join(","));
        Process::start(command)
    }

    #[track_caller]
    fn output_of(&self, mut process: Process) -> String {
        let exit = self.runtime.block_on(process.wait_for_exit());
        assert_eq!(exit.code, Some(0), "{}", exit.output);
        exit.output
    }

    #[track_caller]
    fn kvctl(&self, line: &str) -> String {
        self.output_of(self.spawn(Command::new(current_kvctl()), &format!("--timeout 30s {line}")))
    }

    fn start_archiver(&mut self, kvctl: PathBuf) {
        let line = "archive run archive --all-keyspaces --interval 200ms";
        self.archiver = Some(self.spawn(Command::new(kvctl), line));
    }

    fn stop_archiver(&mut self) {
        let archiver = self.archiver.take().expect("the archiver runs");
        archiver.signal("TERM");
        println!("{}", self.output_of(archiver));
    }

    fn keyspace(&self, name: &str) -> Keyspace {
        let _context = self.runtime.enter();
        let options = Options { timeout: WAIT_MAX, ..Options::default() };
        let security = Security::default().with_keyspace(name);
        Clerk::connect_secure(self.cluster.addresses(), options, security).expect("endpoints").keyspace()
    }

    fn state(&self, name: &str) -> State {
        let answer = self.runtime.block_on(self.keyspace(name).range(prefix("key/"))).expect("a Range");
        (answer.header.expect("a header").revision, answer.kvs)
    }

    fn write(&self) {
        for name in KEYSPACES {
            let (keys, key) = (self.keyspace(name), format!("key/{}", self.points.len()));
            self.runtime.block_on(wait_until("a put", async || keys.put_with(put(&key, name)).await.is_ok()));
        }
    }

    /// The rows of `archive list`, which fails before the first snapshot.
    async fn rows(&self) -> Vec<Value> {
        let mut list = self.spawn(Command::new(current_kvctl()), "archive list archive --output json");
        list.wait_for_exit().await.output.lines().flat_map(serde_json::from_str).collect()
    }

    /// Writes, and waits until the only span of each keyspace has the write.
    fn add_point(&mut self) {
        self.write();
        let states = KEYSPACES.map(|name| self.state(name));
        for (name, (revision, _)) in KEYSPACES.into_iter().zip(&states) {
            self.runtime.block_on(wait_until(&format!("{name} is archived up to {revision}"), async || {
                let mut rows = self.rows().await;
                rows.retain(|row| row["keyspace"] == name);
                assert!(rows.len() <= 1, "a gap or a second timeline: {rows:?}");
                rows.iter()
                    .any(|row| row["kind"] == "span" && row["last_revision"].as_i64() >= Some(*revision))
            }));
        }
        self.points.push(states);
    }

    fn upgrade_nodes(&mut self) {
        for id in 1..=3 {
            self.runtime.block_on(self.cluster.terminate(id)).assert_prints(&[]);
            self.write();
            self.runtime.block_on(self.cluster.start_all());
            self.add_point();
        }
    }

    fn upgrade_archiver(&mut self) {
        self.stop_archiver();
        self.write();
        self.start_archiver(current_kvctl());
        self.add_point();
    }

    fn spawn_restore(&self, id: u32, flags: &str) -> Process {
        let node = self.cluster.command(id);
        let mut command = Command::new(node.get_program());
        command.arg("restore").args(node.get_args());
        self.spawn(command, &format!("--from archive {flags}"))
    }

    fn destroy_and_restore_nodes(&mut self) {
        self.stop_archiver();
        self.kvctl("archive verify archive");
        (1..=3).for_each(|id| self.cluster.wipe(id));
        for id in 1..=3 {
            println!("{}", self.output_of(self.spawn_restore(id, "")));
        }
        self.runtime.block_on(self.cluster.start_all());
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
            self.kvctl(&format!("keyspace restore copy archive --replace --yes {point}"));
            assert_eq!(&self.state("copy").1, keys, "{point}");
        }
    }

    fn assert_restores_everything(&mut self) {
        self.runtime.block_on(wait_until("the archive has the native keys", async || {
            self.rows().await.iter().any(|row| row["native_keys"].is_string())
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
    upgrade.kvctl("keyspace restore blue archive");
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
