//! A cluster that is archived, destroyed and restored at the same addresses.
//!
//! Commands run in its directory, where the URL is `archive`.

use std::fs;
use std::process::Command;

use distribkv::client::keyspace::Keyspace;
use distribkv::wire::v1;
use distribkv_archive::time::Time;
use serde_json::Value;
use tokio::runtime::{Builder, Runtime};

use super::source::{assert_exit, word_after};
use crate::clerk_calls::connect;
use crate::processes::tools::fixture;
use crate::processes::wait::{WAIT, observe};
use crate::processes::{Cluster, Exit, Process, etcd};

pub struct Site {
    pub cluster: Cluster,
    pub runtime: Runtime,
    /// The number of hashed shards for later starts and restores.
    pub shards: u32,
    /// The user and the password of later commands.
    pub user: Option<&'static str>,
    /// The file with the encryption key of later commands.
    pub key: &'static str,
}

#[track_caller]
pub fn assert_has(output: &str, parts: &[&str]) {
    for part in parts {
        assert!(output.contains(part), "{part:?} is not in {output}");
    }
}

pub fn new_runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().expect("a runtime")
}

pub fn cluster_id(output: &str) -> &str {
    word_after(output, "restored: cluster ")
}

/// The flags that a restore prints for the other nodes.
pub fn printed_flags(output: &str) -> &str {
    let note = output.lines().find_map(|it| it.split_once(", before any of them")?.0.split_once("with "));
    note.expect(output).1
}

impl Site {
    /// A site whose nodes may run already.
    pub fn of(cluster: Cluster, runtime: Runtime) -> Self {
        Self { cluster, runtime, shards: 2, user: None, key: "" }
    }

    pub fn start(cluster: Cluster) -> Self {
        let mut site = Self::of(cluster, new_runtime());
        site.start_nodes();
        site
    }

    /// A cluster without keys that is not finalized, so its archiver follows no log.
    pub fn unfinalized(nodes: u32) -> Self {
        let mut site = Self { shards: 1, ..Self::of(Cluster::new_quick(nodes), new_runtime()) };
        fs::copy(fixture("backup-1"), site.cluster.dir().join("old")).expect("the fixture exists");
        for id in site.ids() {
            assert_exit(site.exit_of(site.restore_command(id, "--from old")), 0, "restored");
        }
        site.start_nodes();
        site.runtime.block_on(async {
            let clerk = connect(&site.cluster, None);
            let mut scan = clerk.scan(v1::ScanRequest::default());
            while let Some(page) = scan.next().await.expect("the cluster serves") {
                for kv in page {
                    clerk.delete(kv.key).await.expect("the cluster serves");
                }
            }
        });
        site
    }

    fn ids(&self) -> std::ops::RangeInclusive<u32> {
        1..=self.cluster.nodes.len() as u32
    }

    /// Without offsets, the nodes would collide when they check the port of a keyspace.
    pub fn start_nodes(&mut self) {
        let shards = format!("--shards={}", self.shards);
        self.runtime.block_on(self.cluster.start_all_with(|id, command| {
            command.arg(&shards).arg(format!("--keyspace-port-offset={}", id - 1));
        }));
    }

    fn with_key(&self, mut command: Command) -> Command {
        command.env("DISTRIBKV_ENCRYPTION_KEY_FILE", self.key);
        command
    }

    pub fn command(&self, line: &str) -> Command {
        let user = self.user.filter(|_| !line.contains("--user")).map(|it| format!("--user {it} "));
        self.with_key(self.cluster.kvctl_command(&format!("{}{line}", user.unwrap_or_default())))
    }

    pub fn exit_of(&self, command: Command) -> Exit {
        self.runtime.block_on(Process::run(command))
    }

    #[track_caller]
    pub fn kvctl(&self, line: &str, code: i32, text: &str) -> String {
        println!("kvctl {line}");
        assert_exit(self.exit_of(self.command(line)), code, text)
    }

    /// Runs commands that are separated by semicolons.
    #[track_caller]
    pub fn run(&self, script: &str) {
        for line in script.split(';') {
            self.kvctl(line, 0, "");
        }
    }

    pub fn json(&self, line: &str) -> Vec<Value> {
        let output = self.kvctl(&format!("--output json {line}"), 0, "");
        output.lines().filter_map(|it| serde_json::from_str(it).ok()).collect()
    }

    pub fn keyspace_names(&self) -> Vec<Value> {
        self.json("keyspace list").into_iter().map(|mut row| row["name"].take()).collect()
    }

    pub fn keyspace(&self, name: &str) -> Keyspace {
        let _context = self.runtime.enter();
        etcd::keyspace(self.cluster.addresses(), name)
    }

    pub fn restore_command(&self, id: u32, flags: &str) -> Command {
        self.with_key(self.cluster.restore_command(id, &format!("--shards={} {flags}", self.shards)))
    }

    /// Runs `kvserver restore` for node 1, which must not create its directory.
    #[track_caller]
    pub fn assert_creates_nothing(&self, flags: &str, code: i32, text: &str) -> String {
        let count = || fs::read_dir(self.cluster.dir()).expect("it exists").count();
        let before = count();
        let output = assert_exit(self.exit_of(self.restore_command(1, flags)), code, text);
        assert!(!self.cluster.node(1).data_dir.exists() && count() == before, "{output}");
        output
    }

    pub fn archiver(&self, flags: &str) -> Process {
        Process::start(self.command(&format!("archive run archive --interval 20ms {flags}")))
    }

    /// Waits until a dry run prints these texts.
    pub fn wait_until_archived(&self, parts: &[&str]) {
        WAIT.block_until(&format!("the archive has {parts:?}"), || {
            let exit = self.exit_of(self.restore_command(1, "--from archive --dry-run"));
            observe(exit, |exit| exit.code == Some(0) && parts.iter().all(|it| exit.output.contains(it)))
        });
    }

    /// Runs an archiver until a dry run prints these texts. Returns a time before any later change.
    pub fn archive(&self, flags: &str, parts: &[&str]) -> Time {
        let mut archiver = self.archiver(flags);
        self.wait_until_archived(parts);
        archiver.signal("TERM");
        assert_exit(self.runtime.block_on(archiver.wait_for_exit()), 0, "stopped");
        Time::now()
    }

    pub fn destroy(&mut self) {
        for id in self.ids() {
            if self.cluster.node(id).data_dir.exists() {
                self.cluster.wipe(id);
            }
        }
    }

    /// Replaces all nodes, and returns the output for the first. The others get the flags of its note.
    #[track_caller]
    pub fn restore(&mut self, flags: &str) -> String {
        self.destroy();
        let first = assert_exit(self.exit_of(self.restore_command(1, flags)), 0, "restored");
        for id in self.ids().skip(1) {
            let flags = format!("--from archive {}", printed_flags(&first));
            assert_exit(self.exit_of(self.restore_command(id, &flags)), 0, cluster_id(&first));
        }
        self.start_nodes();
        first
    }
}
