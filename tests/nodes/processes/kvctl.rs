//! Runs kvctl.

use std::process::Command;

use serde_json::Value;

use super::{Cluster, Exit, KVCTL, Process};

/// Runs kvctl with these endpoints.
pub struct Kvctl(pub String);

impl Kvctl {
    /// Each space ends an argument, so an argument may be empty.
    pub fn command(&self, line: &str) -> Command {
        let mut command = Command::new(KVCTL);
        command.args(["--endpoints", &self.0]).args(line.split(' '));
        command
    }

    /// The standard output of a successful command.
    pub fn text(&self, line: &str) -> String {
        let output = self.command(line).output().expect("kvctl was built");
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).expect("text")
    }

    pub fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.text(&format!("--output json {line}"))).expect("one object")
    }

    pub fn assert_fails(&self, line: &str, code: i32, message: &str) {
        let output = self.command(line).output().expect("kvctl was built");
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(message), "{line}: {output:?}");
    }
}

impl Cluster {
    /// The addresses that a client knows.
    pub fn endpoints(&self) -> Vec<String> {
        let known = self.nodes.iter().filter(|node| node.membership.is_none() || node.process.is_some());
        known.map(|node| node.address.clone()).collect()
    }

    pub fn kvctl_command_at(&self, endpoints: &str, line: &str) -> Command {
        let mut command = self.tool(KVCTL);
        command.args(["--endpoints", endpoints]).args(self.kvctl_flags.split_whitespace());
        command.args(line.split_whitespace());
        command
    }

    /// kvctl with all endpoints and the words of a line.
    pub fn kvctl_command(&self, line: &str) -> Command {
        self.kvctl_command_at(&self.endpoints().join(","), line)
    }

    pub fn start_kvctl(&self, line: &str) -> Process {
        Process::start(self.kvctl_command(line))
    }

    pub async fn kvctl(&self, line: &str) -> Exit {
        Process::run(self.kvctl_command(line)).await
    }

    /// Runs kvctl with one node as its endpoint.
    pub async fn kvctl_at(&self, id: u32, line: &str) -> Exit {
        Process::run(self.kvctl_command_at(self.address(id), line)).await
    }
}
