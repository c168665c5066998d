//! The commands that an operator runs on a cluster: backup, restore, recovery and dump.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{Cluster, Exit, Process};

/// The path of a fixture.
pub fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures").join(name)
}

/// The format version of a backup.
pub fn backup_format(file: &Path) -> u8 {
    std::fs::read(file).expect("the backup exists")[16]
}

impl Exit {
    /// Asserts exit code 0, and that the output contains these texts.
    pub fn assert_prints(&self, texts: &[&str]) {
        assert_eq!(self.code, Some(0), "{}", self.output);
        texts.iter().for_each(|text| assert!(self.output.contains(text), "no {text:?} in {}", self.output));
    }
}

impl Cluster {
    /// The file that backups are written to.
    pub fn backup_file(&self) -> PathBuf {
        self.dir().join("cluster.backup")
    }

    /// Makes a backup through a node, with this kvctl.
    pub async fn back_up_with(&self, kvctl: impl AsRef<OsStr>, id: u32) -> Exit {
        let mut command = Command::new(kvctl);
        command.args(["--endpoints", &self.node(id).address, "backup"]).arg(self.backup_file());
        Process::start(command).wait_for_exit().await
    }

    /// Makes a backup through a node, and returns its format version.
    pub async fn back_up(&self, id: u32) -> u8 {
        self.back_up_with(env!("CARGO_BIN_EXE_kvctl"), id).await.assert_prints(&["ok bytes="]);
        backup_format(&self.backup_file())
    }

    /// Gives a stopped node a new directory, restored from a backup or from a data directory.
    pub async fn restore_node(&mut self, id: u32, from: &Path, flags: &[&str]) -> Exit {
        self.nodes[id as usize - 1].data_dir.as_mut_os_string().push("-restored");
        let node = self.command(id);
        let mut command = Command::new(node.get_program());
        command.arg("restore").args(node.get_args()).args(flags);
        command.arg(if from.is_dir() { "--from-data-dir" } else { "--from" }).arg(from);
        Process::start(command).wait_for_exit().await
    }

    /// Starts a stopped node with this kvserver and further flags.
    pub fn start_program(&mut self, id: u32, kvserver: impl AsRef<OsStr>, flags: &[&str]) {
        let mut command = Command::new(kvserver);
        command.args(self.command(id).get_args()).args(flags);
        self.nodes[id as usize - 1].process = Some(Process::start(command));
    }

    /// Kills a node and removes its directory.
    pub fn wipe(&mut self, id: u32) {
        self.kill(id);
        std::fs::remove_dir_all(&self.node(id).data_dir).expect("the node is stopped");
    }

    /// Dumps one group of a stopped node, with values.
    pub async fn dump_group(&self, id: u32, group: impl ToString) -> Exit {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kvserver"));
        command.args(["dump", "--values", "--shard", &group.to_string(), "--data-dir"]);
        command.arg(&self.node(id).data_dir);
        Process::start(command).wait_for_exit().await
    }
}
