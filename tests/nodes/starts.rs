//! Real nodes that start, and that are asked to stop before they are ready: signals, waiting messages and
//! output nobody reads.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, Stdio};

use crate::local::in_container_or_skip;
use crate::processes::wait::wait_until;
use crate::processes::{Cluster, Process, die_with_parent_flag, obeying_signals, put, send_signal};

/// The size of the first segment after a start.
const SEGMENT_BYTES: u64 = 2 << 20;

#[tokio::test]
async fn a_node_stopped_before_it_is_ready_exits_with_0() {
    let cluster = Cluster::new(3, &[]);
    let node = cluster.node(1);
    // While the node waits for its address. Its first warning shows that signals are already handled.
    let holder = TcpListener::bind(&node.address).expect("the port is free");
    let mut command = cluster.command(1);
    command.arg("--snapshot-count=1");
    let mut process = Process::start(command);
    process.wait_for_line("ignoring these settings").await;
    process.signal("TERM");
    let exit = process.wait_for_exit().await;
    assert_eq!(exit.code, Some(0), "{}", exit.output);
    assert!(exit.output.contains("stopped during startup"), "{}", exit.output);
    drop(holder);
    // While the node waits until its peers have recorded its new directory.
    let mut process = Process::start(cluster.command(1));
    process.wait_for_line("log recovered").await;
    process.signal("INT");
    let exit = process.wait_for_exit().await;
    assert_eq!(exit.code, Some(0), "{}", exit.output);
    assert!(!exit.output.contains("kvserver ready"), "{}", exit.output);
}

#[tokio::test]
async fn a_node_without_a_quorum_prints_its_address_and_the_missing_peers() {
    let mut cluster = Cluster::quick(3).await;
    for id in 1..=3 {
        assert_eq!(cluster.terminate(id).await.code, Some(0));
    }
    cluster.start(1);
    let text = cluster.node(1).process().wait_for_line("kvserver waiting: ").await;
    let place = format!("node 1 of 3, listening on {}: ", cluster.node(1).address);
    let others = [2, 3].map(|id| format!("no link to node {id} ({}): ", cluster.node(id).address));
    assert!(text.starts_with(&format!("kvserver waiting: {place}no leader of 8 of 8 shards; ")), "{text}");
    assert!(others.iter().all(|other| text.contains(other)), "{text}");
    cluster.start(2);
    cluster.wait_until_ready(1).await;
    assert!(!cluster.node(2).process().output_lines().iter().any(|line| line.contains("directory is known")));
    cluster.wait_until_ready(2).await;
}

#[tokio::test]
async fn a_new_node_prints_how_many_peers_must_record_its_directory() {
    let mut cluster = Cluster::new(3, &[]);
    cluster.start(1);
    let text = cluster.node(1).process().wait_for_line("kvserver waiting: ").await;
    assert!(text.contains("known to 0 of the 2 other nodes that must record it"), "{text}");
}

/// Each start begins a new segment, and the unused space of the previous one is released. A node in a crash
/// loop therefore does not fill its disk.
#[tokio::test]
async fn repeated_starts_do_not_use_up_disk_space() {
    let mut cluster = Cluster::quick(1).await;
    for start in 0..5 {
        cluster.node(1).kv().put(put("k", start.to_string())).await.expect("the call succeeds");
        cluster.kill(1);
        cluster.start_all().await;
    }
    let lane = cluster.node(1).data_dir.join("lane-0");
    let entries = fs::read_dir(&lane).expect("the node has a lane").flatten();
    let files = entries.filter_map(|entry| entry.metadata().ok().filter(|file| file.len() >= SEGMENT_BYTES));
    let mut taken: Vec<u64> = files.map(|file| file.blocks() * 512).collect();
    taken.sort_unstable();
    assert!(taken.len() >= 5, "{taken:?}");
    // All but the active segment and its spare must have released their unused blocks.
    assert!(taken[..taken.len() - 2].iter().all(|bytes| *bytes < SEGMENT_BYTES / 4), "{taken:?}");
}

/// A socket whose buffer is full and is never read: the reader, and the writer for a child process.
fn full_stream() -> (UnixStream, Stdio) {
    let (reader, mut writer) = UnixStream::pair().expect("a socket pair");
    writer.set_nonblocking(true).expect("the socket is open");
    while writer.write(b"x").is_ok() {}
    writer.set_nonblocking(false).expect("the socket is open");
    (reader, OwnedFd::from(writer).into())
}

#[tokio::test]
async fn a_node_whose_output_is_never_read_serves_and_stops_in_order() {
    let cluster = Cluster::new(1, &["--log-level", "debug"]);
    let ((_out, stdout), (_err, stderr)) = (full_stream(), full_stream());
    let mut node = cluster
        .command(1)
        .stdout(stdout)
        .stderr(stderr)
        .spawn()
        .expect("the program was built with the test");
    wait_until("a put", async || cluster.node(1).kv().put(put("key", "v")).await).await;
    send_signal(node.id(), "TERM");
    let status = async || node.try_wait().expect("it is a child process").ok_or("it runs");
    assert_eq!(wait_until("the node exits", status).await.code(), Some(0));
}

#[tokio::test]
async fn sighup_stops_a_node_in_order_unless_the_signal_is_ignored() {
    let cluster = Cluster::new(1, &[]);
    let node = cluster.command(1);
    let mut obeying = obeying_signals(node.get_program());
    obeying.args(node.get_args());
    let mut process = Process::start(obeying);
    process.wait_for_line("kvserver ready").await;
    process.signal("HUP");
    let exit = process.wait_for_exit().await;
    assert_eq!(exit.code, Some(0), "{}", exit.output);
    assert!(exit.output.contains("stopping signal=1") && exit.output.contains("stopped"), "{}", exit.output);

    let mut ignoring = Command::new("sh");
    ignoring.args(["-c", "trap '' HUP; exec \"$@\"", "sh"]).arg(node.get_program()).args(node.get_args());
    let mut process = Process::start(ignoring);
    process.wait_for_line("kvserver ready").await;
    process.signal("HUP");
    cluster.node(1).kv().put(put("key", "v")).await.expect("the node ignores the signal");
    process.signal("TERM");
    let exit = process.wait_for_exit().await;
    assert!(exit.code == Some(0) && exit.output.contains("stopping signal=15"), "{}", exit.output);
}

#[tokio::test]
async fn a_second_signal_kills_a_draining_node_also_as_process_1() {
    let cluster = Cluster::new(1, &[]);
    let node = cluster.command(1);
    // In the container the parent has another id, so the flag is removed. `unshare` kills the node when it
    // exits.
    let mut free = Command::new(node.get_program());
    free.args(node.get_args().filter(|arg| **arg != *die_with_parent_flag()));
    for (is_contained, command) in [(false, Some(node)), (true, in_container_or_skip(&free))] {
        let Some(command) = command else { continue };
        let mut process = Process::start(command);
        process.wait_for_line("kvserver ready").await;
        let id = process.id();
        let children = fs::read_to_string(format!("/proc/{id}/task/{id}/children")).unwrap_or_default();
        let id = if is_contained { children.trim().parse().expect("unshare has one child") } else { id };
        // A client that completes the HTTP/2 handshake and never closes its connection.
        let mut client = TcpStream::connect(&cluster.node(1).address).expect("the node listens");
        client
            .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")
            .expect("the connection is open");
        assert!(client.read(&mut [0; 100]).expect("the node answers") > 0);
        send_signal(id, "TERM");
        process.wait_for_line("stopping signal=15").await;
        send_signal(id, "TERM");
        let status = process.wait_for_exit().await.status;
        let expected = if is_contained { (Some(128 + 15), None) } else { (None, Some(15)) };
        assert_eq!((status.code(), status.signal()), expected);
    }
}
