//! The commands that an operator runs on a cluster: backup, restore, recovery and dump.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;

use distribkv::tls::{Authority, Subject};

use super::wait::observe;
use super::{Cluster, Exit, KVCTL, KVSERVER, Process};

/// The path of a fixture.
pub fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures").join(name)
}

/// The format version of a backup.
pub fn backup_format(file: &Path) -> u8 {
    std::fs::read(file).expect("the backup exists")[16]
}

impl Exit {
    /// Ends a wait if it has this exit code, and its output contains this text.
    pub fn observe(self, code: i32, text: &str) -> Result<Self, Self> {
        observe(self, |exit| exit.code == Some(code) && exit.output.contains(text))
    }

    /// Asserts exit code 0, and that the output contains these texts.
    pub fn assert_prints(&self, texts: &[&str]) {
        assert_eq!(self.code, Some(0), "{}", self.output);
        texts.iter().for_each(|text| assert!(self.output.contains(text), "no {text:?} in {}", self.output));
    }
}

impl Cluster {
    /// A program that runs in the directory of the cluster, and has its temporary files there.
    pub fn tool(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        command.current_dir(self.dir()).env("TMPDIR", self.dir()).envs(self.variables.iter().cloned());
        command
    }

    /// Writes `FILE.crt` and `FILE.key`. The first call creates the CA, and writes `ca.crt`.
    pub fn issue(&mut self, file: &str, subject: Subject<'_>) {
        let dir = self.dir.path();
        let ca = self.ca.get_or_insert_with(|| Authority::new("ca").expect("a CA"));
        if !dir.join("ca.crt").exists() {
            std::fs::write(dir.join("ca.crt"), ca.pem()).expect("the test directory is writable");
        }
        ca.issue(subject).and_then(|issued| issued.write(dir, file)).expect("the names are valid");
    }

    /// The file that backups are written to.
    pub fn backup_file(&self) -> PathBuf {
        self.dir().join("cluster.backup")
    }

    /// Makes a backup through a node, with this kvctl.
    pub async fn back_up_with(&self, kvctl: impl AsRef<OsStr>, id: u32) -> Exit {
        let mut command = Command::new(kvctl);
        command.args(["--endpoints", &self.node(id).address, "backup"]).arg(self.backup_file());
        Process::run(command).await
    }

    /// Makes a backup through a node, and returns its format version.
    pub async fn back_up(&self, id: u32) -> u8 {
        self.back_up_with(KVCTL, id).await.assert_prints(&["ok bytes="]);
        backup_format(&self.backup_file())
    }

    /// Makes a backup of a finalized cluster, and returns whether it has `etcd` and the system group.
    pub async fn backup_has_groups(&self, id: u32) -> bool {
        assert_eq!(self.back_up(id).await, 4);
        std::fs::read(self.backup_file()).expect("the backup exists")[56] & 1 != 0
    }

    /// `kvserver restore` with the flags of a node, and further ones.
    pub fn restore_command(&self, id: u32, flags: &str) -> Command {
        let mut command = self.tool(&self.kvserver);
        command.arg("restore").args(self.command(id).get_args()).args(flags.split_whitespace());
        command
    }

    /// Gives a stopped node a new directory, restored from a backup or from a data directory.
    pub async fn restore_node(&mut self, id: u32, from: &Path, flags: &[&str]) -> Exit {
        self.node_mut(id).data_dir.as_mut_os_string().push("-restored");
        let mut command = self.restore_command(id, "");
        command.args(flags).arg(if from.is_dir() { "--from-data-dir" } else { "--from" }).arg(from);
        Process::run(command).await
    }

    /// Starts a stopped node with this kvserver and further flags.
    pub fn start_program(&mut self, id: u32, kvserver: impl AsRef<OsStr>, flags: &[&str]) {
        let mut command = Command::new(kvserver);
        command.args(self.command(id).get_args()).args(flags).current_dir(self.dir());
        self.launch(id, command);
    }

    /// Kills a node if it runs, and removes its directory.
    pub fn wipe(&mut self, id: u32) {
        self.node_mut(id).process = None;
        std::fs::remove_dir_all(&self.node(id).data_dir).expect("the node is stopped");
    }

    /// Dumps one group of a stopped node, with values.
    pub async fn dump_group(&self, id: u32, group: impl ToString) -> Exit {
        let mut command = Command::new(KVSERVER);
        command.args(["dump", "--values", "--shard", &group.to_string(), "--data-dir"]);
        command.arg(&self.node(id).data_dir);
        Process::run(command).await
    }
}
