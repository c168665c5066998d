//! A network namespace for a test whose nodes listen beyond loopback, so that no other host reaches them.

use std::fs::File;
use std::os::fd::AsFd as _;
use std::process::Command;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::skip::works_or_skip;
use super::{Cluster, Process};

/// An address of the namespace that is not one of loopback.
pub const HOST: &str = "192.0.2.1";

/// The thread of the test and its new processes are in the namespace until this is dropped.
pub struct PrivateNetwork {
    before: File,
}

impl PrivateNetwork {
    /// `None` after a skip.
    pub async fn enter() -> Option<Self> {
        if !works_or_skip("unshare --net ip link set lo up") {
            return None;
        }
        let script = format!("ip link set lo up && ip address add {HOST} dev lo && echo up && exec sleep 60");
        let mut command = Command::new("unshare");
        command.args(["--net", "sh", "-c", &script]);
        let holder = Process::start(command);
        holder.wait_for_line("up").await;
        let open = |process: &str| File::open(format!("/proc/{process}/ns/net")).expect("a namespace");
        let before = open("thread-self");
        switch_to(&open(&holder.id().to_string()));
        Some(Self { before })
    }

    /// A stopped cluster whose nodes listen on [`HOST`].
    pub fn cluster(&self, nodes: u32) -> Cluster {
        let mut cluster = Cluster::new(nodes, &["--shards", "2"]);
        for node in &mut cluster.nodes {
            node.address = node.address.replace("127.0.0.1", HOST);
        }
        cluster
    }
}

impl Drop for PrivateNetwork {
    fn drop(&mut self) {
        switch_to(&self.before);
    }
}

fn switch_to(namespace: &File) {
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).expect("root may switch");
}
