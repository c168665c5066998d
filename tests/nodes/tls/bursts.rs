//! Handshakes at the limits of a node: many at once, and without a further thread.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use distribkv::edge::EdgeLimits;
use distribkv::env::os::process::raise_open_files;
use distribkv::http2::frame::PREFACE;

use super::{FOR_CLIENTS, FOR_PEERS, Pki, begin_handshake, exchange, raw_config};
use crate::processes::Cluster;
use crate::processes::cgroup::{Cgroup, Limit};
use crate::processes::skip::skip;

/// The type of an HTTP/2 frame, which is the fourth byte of its head.
const SETTINGS: u8 = 4;

#[tokio::test]
async fn more_slow_handshakes_than_the_limit_of_silent_connections_all_succeed() {
    let clients = EdgeLimits::DEFAULT.handshakes_max + 100;
    if raise_open_files().expect("a limit") < 4 * clients as u64 {
        return skip("the limit on open files is too low");
    }
    let pki = Pki::new();
    let cluster = pki.cluster(1, "--cores 1 --cert-file node.crt --key-file node.key").await;
    let config = raw_config(&pki, "client", &["h2"]).expect("valid files");
    let begin = |_| begin_handshake(config.clone(), &cluster.node(1).address).expect("the node listens");
    let mut streams: Vec<_> = (0..clients).map(begin).collect();
    // Longer than a silent connection is protected from eviction.
    tokio::time::sleep(Duration::from_millis(1300)).await;
    streams.retain_mut(|stream| stream.write_all(PREFACE).is_ok());
    let mut head = [0; 4];
    streams.retain_mut(|stream| stream.read_exact(&mut head).is_ok() && head[3] == SETTINGS);
    assert_eq!(streams.len(), clients, "{:?}", cluster.node(1).process().output_lines());
}

#[tokio::test]
async fn clients_that_are_late_with_their_hello_use_the_free_room() {
    let clients = EdgeLimits::DEFAULT.handshakes_max + 100;
    if raise_open_files().expect("a limit") < 4 * clients as u64 {
        return skip("the limit on open files is too low");
    }
    let pki = Pki::new();
    let cluster = pki.cluster(1, "--cores 1 --cert-file node.crt --key-file node.key").await;
    let address = &cluster.node(1).address;
    let silent = Vec::from_iter((0..clients).map(|_| TcpStream::connect(address).expect("the node listens")));
    // This client is accepted after the silent ones, so the node has made room for all of them.
    let page = b"GET /version HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
    exchange(&pki, "client", address, &[], page).expect("a handshake");
    let is_open = |stream: &&TcpStream| {
        let read = stream.set_nonblocking(true).and_then(|()| stream.peek(&mut [0]));
        read.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    };
    assert_eq!(silent.iter().filter(is_open).count(), clients);
}

#[tokio::test]
async fn a_node_that_may_start_no_thread_accepts_clients_and_peers() {
    let Some(cgroup) = Cgroup::or_skip(Limit::Threads, 1000) else { return };
    let (pki, mut cluster) = (Pki::new(), Cluster::new(1, &["--shards", "1"]));
    cluster.launch(1, pki.command(cgroup.enclose(&cluster.command(1)), &[FOR_CLIENTS, FOR_PEERS].concat()));
    cluster.wait_until_ready(1).await;
    cgroup.set(1);
    let node = cluster.node(1);
    let page = b"GET /version HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
    let answer = exchange(&pki, "client", &node.address, &[], page).expect("a handshake");
    assert!(answer.starts_with(b"HTTP/1.1 200"), "{:?}", node.process().output_lines());
    assert!(super::peers::opens_link(&pki, "node", &node.address), "{:?}", node.process().output_lines());
}
