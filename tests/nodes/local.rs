//! `kvserver local`, the quick start for new users: it serves, prints example commands, and stops on Ctrl-C.

use std::fs;
use std::io::{self, BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use distribkv::client::Clerk;
use distribkv::wire::v1;
use tonic::transport::Endpoint;
use v1::kv_client::KvClient;

use crate::processes::skip::works_or_skip;
use crate::processes::{self, KVSERVER, Process, free_port, get, new_dir, put};

/// The first of three consecutive free ports that no other test uses.
fn base_port() -> u16 {
    let mut ports = [free_port(), free_port(), free_port()];
    for _ in 0..1000 {
        if ports[1] == ports[0] + 1 && ports[2] == ports[1] + 1 {
            return ports[0];
        }
        ports = [ports[1], ports[2], free_port()];
    }
    panic!("no three consecutive ports are free");
}

#[tokio::test]
async fn a_local_cluster_serves_and_stops_on_an_interrupt() {
    let (dir, port) = (new_dir(), base_port());
    let mut command = Command::new(KVSERVER);
    command.arg("local").args(["--base-port", &port.to_string()]).arg("--data-dir").arg(dir.path());
    let mut local = Process::start(command);
    let endpoints: Vec<String> = (port..port + 3).map(|port| format!("localhost:{port}")).collect();
    let endpoints = endpoints.join(",");
    let served = local.wait_for_line("3 nodes serve on").await;
    assert!(served.contains(&endpoints), "{served}");
    // The command must name the endpoints, because they are not kvctl's default ones.
    local.wait_for_line(&format!("kvctl -- --endpoints {endpoints} --keyspace etcd put")).await;
    for node in 1..=3 {
        local.wait_for_line(&format!("[node {node}] kvserver ready: node {node} of 3")).await;
    }
    let ids = local.wait_for_line("Process ids of the nodes: ").await;
    let third = ids.split(' ').next_back().expect("the line has words");
    let arguments = std::fs::read_to_string(format!("/proc/{third}/cmdline")).expect("the process runs");
    assert!(arguments.contains("\0--id\x003\0"), "{ids}: {arguments:?}");
    let channel =
        |port: u16| Endpoint::from_shared(format!("http://127.0.0.1:{port}")).map(|to| to.connect_lazy());
    let mut first = KvClient::new(channel(port).expect("a valid address"));
    let mut last = KvClient::new(channel(port + 2).expect("a valid address"));
    first.put(put("greeting", "hello")).await.expect("the call succeeds");
    let found = last.get(get("greeting")).await.expect("the call succeeds").into_inner();
    assert_eq!(found.kv.map(|kv| kv.value), Some(b"hello".as_slice().into()));
    local.signal("INT");
    let exit = local.wait_for_exit().await;
    assert_eq!(exit.code, Some(0), "{}", exit.output);
    assert!(exit.output.contains("stopping 3 nodes"), "{}", exit.output);
    for node in 1..=3 {
        let is_there = dir.path().join(format!("node-{node}")).join("lane-0").is_dir();
        assert!(is_there, "node {node} has no data in the given directory");
    }
}

/// Wraps a command so that it runs as process 1 of a container, or skips the test.
pub fn in_container_or_skip(command: &Command) -> Option<Command> {
    let flags = "--user --map-root-user --pid --fork --kill-child --mount-proc";
    let mut contained = Command::new("unshare");
    contained.args(flags.split(' ')).arg(command.get_program()).args(command.get_args());
    works_or_skip(&format!("unshare {flags} true")).then_some(contained)
}

#[tokio::test]
async fn a_local_cluster_serves_as_process_1_of_a_container() {
    let (dir, port) = (new_dir(), free_port());
    let mut command = Command::new(KVSERVER);
    command
        .args(["local", "--nodes", "1", "--base-port", &port.to_string()])
        .arg("--data-dir")
        .arg(dir.path());
    let Some(contained) = in_container_or_skip(&command) else { return };
    let local = Process::start(contained);
    local.wait_for_line("1 nodes serve on").await;
}

/// Finds the process of a node of the cluster in `dir` by its command line.
fn node_in(dir: &Path, node: u32) -> Option<u32> {
    let data_dir = dir.join(format!("node-{node}"));
    let processes = fs::read_dir("/proc").expect("this is Linux").flatten();
    let ids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let runs_there = |id: &u32| {
        let line = fs::read(format!("/proc/{id}/cmdline")).unwrap_or_default();
        line.split(|byte| *byte == 0).any(|word| word == data_dir.as_os_str().as_encoded_bytes())
    };
    ids.into_iter().find(runs_there)
}

/// Kills and reaps a process when dropped.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test]
async fn a_local_cluster_survives_a_closed_output_and_a_killed_node() {
    let (dir, port) = (new_dir(), base_port());
    let mut command = Command::new(KVSERVER);
    command.arg("local").args(["--base-port", &port.to_string()]).arg("--data-dir").arg(dir.path());
    let started = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
    let mut local = KillOnDrop(started.expect("the program was built with the test"));
    let mut text = BufReader::new(local.0.stdout.take().expect("the stream is piped")).lines();
    let is_last = |line: io::Result<String>| line.expect("the output is text").contains("Ctrl-C stops them");
    assert!(text.any(is_last), "the cluster did not start");
    drop(text);

    let victim = node_in(dir.path(), 3).expect("node 3 runs");
    processes::send_signal(victim, "KILL");
    let clerk = Clerk::connect([format!("localhost:{port}"), format!("localhost:{}", port + 1)]);
    let clerk = clerk.expect("valid endpoints");
    // The launcher notices the exit within a moment; the writes continue beyond that.
    for number in 0..100 {
        clerk.put(format!("key-{number}"), "v").await.expect("two of three serve");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(node_in(dir.path(), 3), None);
    assert!(
        local.0.try_wait().expect("it is a child process").is_none(),
        "the launcher must outlive the node"
    );
    processes::send_signal(local.0.id(), "TERM");
    assert_eq!(local.0.wait().expect("it is a child process").code(), Some(0));
}
