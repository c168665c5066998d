//! Links whose packets are dropped while they are idle, as after a firewall has forgotten them.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;

use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use socket2::{SockFilter, Socket};

use crate::processes::skip::works_or_skip;
use crate::processes::wait::{OFTEN, wait_until};
use crate::processes::{Cluster, sample};

/// The instruction of a socket filter that returns a constant: the number of bytes to keep.
const BPF_RET: u16 = 6;

/// A copy of a connected socket of a node.
struct Connection {
    socket: Socket,
    local: SocketAddr,
    peer: SocketAddr,
}

fn connections(cluster: &Cluster) -> Vec<Connection> {
    let mut found = Vec::new();
    for node in &cluster.nodes {
        let id = node.process().id();
        let process = Pid::from_raw(id.cast_signed()).expect("it is not 0");
        let process = pidfd_open(process, PidfdFlags::empty()).expect("the node runs");
        let connection = |entry: fs::DirEntry| {
            let descriptor = entry.file_name().to_str()?.parse().ok()?;
            let socket = Socket::from(pidfd_getfd(&process, descriptor, PidfdGetfdFlags::empty()).ok()?);
            let local = socket.local_addr().ok()?.as_socket()?;
            let peer = socket.peer_addr().ok()?.as_socket()?;
            Some(Connection { socket, local, peer })
        };
        let entries = fs::read_dir(format!("/proc/{id}/fd")).expect("the node runs");
        found.extend(entries.flatten().filter_map(connection));
    }
    found
}

/// The sending ends of the links.
fn links(cluster: &Cluster) -> Vec<Connection> {
    let is_node = |port| cluster.addresses().iter().any(|address| address.ends_with(&format!(":{port}")));
    connections(cluster).into_iter().filter(|it| is_node(it.peer.port())).collect()
}

#[tokio::test]
async fn idle_links_that_drop_their_packets_are_replaced() {
    // Copying a socket needs the right to trace its process.
    if !works_or_skip("unshare --mount true") {
        return;
    }
    let cluster = Cluster::quick(3).await;
    wait_until("each node has links to both others", async || links(&cluster).len() >= 6).await;
    let mut silenced = BTreeSet::new();
    for link in links(&cluster) {
        assert!(link.socket.keepalive().expect("it is a socket"), "nothing probes the link to {}", link.peer);
        silenced.insert(link.local.port());
    }
    for receiver in connections(&cluster).iter().filter(|it| silenced.contains(&it.peer.port())) {
        receiver.socket.attach_filter(&[SockFilter::new(BPF_RET, 0, 0, 0)]).expect("the filter is valid");
    }
    let are_replaced = async || links(&cluster).iter().all(|link| !silenced.contains(&link.local.port()));
    wait_until("the silent links are closed", are_replaced).await;
    for node in &cluster.nodes {
        OFTEN.until("the node writes", async || sample::put(node, "key", "value", 0).await).await;
    }
}
