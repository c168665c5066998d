//! A node that closes thousands of connections at once, while it writes its log.
//!
//! `CLOSE_ROUNDS=500` gives the long form. In each round the node is stopped for a second.

use std::cell::Cell;
use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;
use std::rc::Rc;
use std::time::Duration;

use distribkv::edge::EdgeLimits;
use distribkv::env::os::process::raise_open_files;
use tokio::task::{LocalSet, spawn_local};

use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, Node, WAIT_MAX, put};

const CONNECTIONS: usize = 3500;
const WRITERS: usize = 4;

/// The preface of HTTP/2, and an empty SETTINGS frame.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// A PING of one byte instead of eight.
const SHORT_PING: &[u8] = b"\0\0\x01\x06\0\0\0\0\0x";

/// Opens connections, and returns when the node has ended each with GOAWAY and waits for its close.
fn refused_connections(node: &Node) -> io::Result<Vec<TcpStream>> {
    let mut connections = Vec::new();
    for _ in 0..CONNECTIONS {
        let mut connection = TcpStream::connect(&node.address)?;
        connection.set_read_timeout(Some(WAIT_MAX))?;
        // Without TIME_WAIT, many rounds do not run out of ports.
        rustix::net::sockopt::set_socket_linger(&connection, Some(Duration::ZERO))?;
        connection.write_all(PREFACE)?;
        connections.push(connection);
    }
    connections.iter_mut().try_for_each(|connection| connection.read_exact(&mut [0]))?;
    connections.iter_mut().try_for_each(|connection| connection.write_all(SHORT_PING))?;
    connections.iter_mut().try_for_each(|connection| connection.read_to_end(&mut Vec::new()).map(drop))?;
    Ok(connections)
}

fn descriptors(node: &Node) -> usize {
    fs::read_dir(format!("/proc/{}/fd", node.process().id())).map_or(0, Iterator::count)
}

/// Gives the kernel's workers for the node's disk writes the lowest priority. A write can be cancelled only
/// while it waits for one, so this makes a stray cancellation much more likely to hit.
fn slow_down_workers(node: &Node) {
    let threads = fs::read_dir(format!("/proc/{}/task", node.process().id())).expect("the node runs");
    for thread in threads.flatten() {
        if fs::read_to_string(thread.path().join("comm")).is_ok_and(|name| name.starts_with("iou-wrk")) {
            // The worker may have ended, and the test is valid without chrt.
            let _ = Command::new("chrt").args(["--idle", "--pid", "0"]).arg(thread.file_name()).output();
        }
    }
}

/// Stops the node until all refused connections are overdue, and lets it close them between writes.
async fn round(node: &Node) -> Result<(), Box<dyn std::error::Error>> {
    let connections = refused_connections(node)?;
    node.process().signal("STOP");
    slow_down_workers(node);
    let is_closed = Rc::new(Cell::new(false));
    let writers = [(); WRITERS].map(|()| {
        let (mut client, is_closed) = (node.kv(), Rc::clone(&is_closed));
        spawn_local(async move {
            loop {
                let written = client.put(put("key", "value")).await;
                if written.is_err() || is_closed.get() {
                    return written;
                }
            }
        })
    });
    tokio::time::sleep(EdgeLimits::DEFAULT.close_timeout).await;
    node.process().signal("CONT");
    wait_until("the descriptors are closed", async || observe(descriptors(node), |it| *it <= 100)).await;
    is_closed.set(true);
    for writer in writers {
        writer.await??;
    }
    drop(connections);
    Ok(())
}

#[tokio::test]
async fn closing_many_connections_fails_no_write() {
    let rounds = std::env::var("CLOSE_ROUNDS").map_or(4, |text| text.parse().expect("a number of rounds"));
    raise_open_files().expect("the limit can be read");
    let mut cluster = Cluster::new_quick(1);
    // A table is due whenever the node continues. Its file operations are the likeliest to be hit.
    let config = cluster.dir().join("tables.toml");
    fs::write(&config, "[node]\nsnapshot_interval_s = 1\n").expect("the test directory is writable");
    cluster.start_with(1, "--config tables.toml");
    cluster.wait_until_ready(1).await;
    let node = cluster.node(1);
    for number in 1..=rounds {
        if let Err(error) = LocalSet::new().run_until(round(node)).await {
            let last_words = node.process().wait_for_line("kvserver: ").await;
            panic!("round {number}: {error}\n{last_words}");
        }
    }
}
