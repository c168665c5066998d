//! A member returns with a new IP address, and its name does not lead there yet.
//!
//! Each node has its own `/etc/hosts`. All connections on the loopback interface come from [`SOURCE`].

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use distribkv::tls::Subject;

use crate::processes::skip::works_or_skip;
use crate::processes::wait::{OFTEN, WAIT};
use crate::processes::{Cluster, KVSERVER, Process, QUICK_FLAGS, die_with_parent_flag, sample};

const FORMER: &str = "127.0.0.13";
const SOURCE: &str = "127.0.0.1";

/// Three nodes with TLS for peers. Their certificates have only their names.
struct Named {
    cluster: Cluster,
    ports: Vec<String>,
}

impl Named {
    async fn start() -> Option<Self> {
        if !works_or_skip("unshare --mount mount --bind /etc/hosts /etc/hosts") {
            return None;
        }
        let cluster = Cluster::new(3, &[]);
        let port = |address: String| address.rsplit_once(':').expect("it has a port").1.to_owned();
        let mut named = Self { ports: cluster.addresses().into_iter().map(port).collect(), cluster };
        fs::write(named.cluster.dir().join("nsswitch.conf"), "hosts: files\n").expect("writable");
        for id in 1..=3 {
            let host = format!("kv{id}.test");
            named.cluster.issue(&format!("n{id}"), Subject { name: "node", hosts: &[&host], days: 1 });
            named.resolve(id, Some(FORMER));
            named.launch(id);
        }
        for id in 1..=3 {
            named.write_at(id).await;
        }
        Some(named)
    }

    /// Sets the IP address that node 3 has for one node. That of node 3 itself is where it listens.
    fn resolve(&mut self, id: u32, ip: Option<&str>) {
        let third = ip.map(|ip| format!("{ip} kv3.test\n")).unwrap_or_default();
        let hosts = format!("127.0.0.1 kv1.test kv2.test\n{third}");
        fs::write(self.cluster.dir().join(format!("hosts-{id}")), hosts).expect("writable");
        if let (3, Some(ip)) = (id, ip) {
            self.cluster.nodes[2].address = self.third_at(ip);
        }
    }

    fn third_at(&self, ip: &str) -> String {
        format!("{ip}:{}", self.ports[2])
    }

    fn command(&self, hosts: u32, flags: &str) -> Command {
        let script = format!(
            "mount --bind hosts-{hosts} /etc/hosts && mount --bind nsswitch.conf /etc/nsswitch.conf && \
             exec \"$0\" {} --profile dev --cores 2 --shards 2 {} {flags}",
            die_with_parent_flag(),
            QUICK_FLAGS.join(" "),
        );
        let mut command = self.cluster.tool("unshare");
        command.args(["--mount", "sh", "-c", &script, KVSERVER]);
        command
    }

    fn launch(&mut self, id: u32) {
        let peers: Vec<_> = (1..).zip(&self.ports).map(|(id, port)| format!("kv{id}.test:{port}")).collect();
        let tls =
            format!("--peer-cert-file n{id}.crt --peer-key-file n{id}.key --peer-trusted-ca-file ca.crt");
        let flags = format!("--id {id} --data-dir node-{id} --peers {} {tls}", peers.join(","));
        self.cluster.launch(id, self.command(id, &flags));
    }

    /// Starts a node of another cluster, with the port of node 3.
    async fn stranger_at(&self, ip: &str) -> Process {
        let flags = format!("--id 1 --data-dir stranger --peers {}", self.third_at(ip));
        let stranger = Process::start(self.command(1, &flags));
        stranger.wait_for_line("kvserver ready:").await;
        stranger
    }

    /// Waits until a node is ready and executes a write.
    async fn write_at(&self, id: u32) {
        let node = self.cluster.node(id);
        node.process().wait_for_line("kvserver ready:").await;
        OFTEN.until(&format!("node {id} writes"), async || sample::put(node, "key", "value", 0).await).await;
    }

    /// Starts node 3 at [`SOURCE`]. The quorum then needs it, while node 2 restarts.
    async fn check_move(&mut self) {
        self.resolve(3, Some(SOURCE));
        self.launch(3);
        self.write_at(3).await;
        self.cluster.kill(2);
        self.write_at(1).await;
        self.cluster.node(1).process().wait_for_line("is slow peer=3 source=127.0.0.1").await;
        self.launch(2);
        self.write_at(2).await;
    }
}

/// A listener whose backlog is full. The kernel drops further attempts to connect.
fn black_hole(address: &str) -> (TcpListener, Vec<TcpStream>) {
    let address = address.parse().expect("an IP address");
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    socket.set_reuseaddr(true).expect("a TCP socket");
    // The listener of a killed process outlives it by some milliseconds.
    WAIT.block_until(&format!("{address} is free"), || socket.bind(address));
    let listener = socket.listen(1).and_then(|it| it.into_std()).expect("it is bound");
    let connect = |_| TcpStream::connect_timeout(&address, Duration::from_millis(200)).ok();
    (listener, (0..10).map_while(connect).collect())
}

#[tokio::test]
async fn one_stale_peer_does_not_stop_the_writes() {
    let Some(mut named) = Named::start().await else { return };
    named.cluster.kill(3);
    named.resolve(2, Some(SOURCE));
    named.check_move().await;
}

#[tokio::test]
async fn a_member_serves_whatever_has_become_of_its_former_address() {
    let Some(mut named) = Named::start().await else { return };
    named.cluster.kill(3);
    let stranger = named.stranger_at(FORMER).await;
    named.check_move().await;

    named.cluster.kill(3);
    drop(stranger);
    let _silent = black_hole(&named.third_at(FORMER));
    named.check_move().await;

    named.cluster.kill(3);
    (1..=2).for_each(|id| named.resolve(id, None));
    named.check_move().await;
}

#[tokio::test]
async fn a_stranger_at_the_source_is_neither_linked_nor_reported() {
    const NEW: &str = "127.0.0.14";
    let Some(mut named) = Named::start().await else { return };
    named.cluster.kill(3);
    let stranger = named.stranger_at(SOURCE).await;
    named.resolve(3, Some(NEW));
    named.launch(3);
    stranger.wait_for_line("a peer uses TLS").await;

    (1..=2).for_each(|id| named.resolve(id, Some(NEW)));
    named.write_at(3).await;
    for id in 1..=2 {
        let log = named.cluster.node(id).process().output();
        assert!(!log.contains("ERROR") && !log.contains("is slow peer=3"), "{log}");
    }
}
