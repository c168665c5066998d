//! Ports, domains and names change their meaning, while connections are open and nodes are away.
//!
//! `ROUTING_SEEDS` is the number of seeds, and `SEED` the first one. A seed repeats the changes and the
//! outages, but not the timing.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use distribkv::wire::{etcdserverpb as pb, v1};
use pb::kv_client::KvClient;
use rustls::{ClientConnection, StreamOwned};
use serde_json::Value;
use v1::change_keyspace_request::{Change, Delete, Plain};
use v1::maintenance_client::MaintenanceClient;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::secure_cluster::{Client, DOMAIN, keyspace_port, with_base64};
use crate::processes::etcd::put;
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, WAIT_MAX, within};

const NAMES: [&str; 2] = ["red", "pink"];
const ROUNDS: u32 = 3;
const STALE_READ: &str = r#"{"key": 'a', "serializable": true}"#;
const WATCH: &str = r#"{"create_request": {"key": 'a'}}"#;

/// A persistent connection to the gateway.
struct Connection(BufReader<StreamOwned<ClientConnection, TcpStream>>);

impl Connection {
    /// Returns when the node has selected a keyspace. `None`: it has refused.
    fn open(client: &Client) -> Option<Self> {
        let mut this = Self(BufReader::new(client.send(b"GET /version HTTP/1.1\r\nHost: a\r\n\r\n").ok()?));
        (this.status()? == 200).then_some(this)
    }

    fn post(&mut self, path: &str, request: &str) -> &mut Self {
        self.post_with("", path, request)
    }

    fn post_with(&mut self, headers: &str, path: &str, request: &str) -> &mut Self {
        let body = with_base64(request);
        let head = format!("POST /v3/{path} HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n", body.len());
        // A closed connection has no status.
        let _ = self.0.get_mut().write_all(format!("{head}{headers}\r\n{body}").as_bytes());
        self
    }

    /// Reads the next response, or only the head of a stream.
    fn status(&mut self) -> Option<u16> {
        let lines = (&mut self.0).lines().map_while(Result::ok);
        let head: Vec<_> = lines.take_while(|line| !line.is_empty()).map(|it| it.to_lowercase()).collect();
        let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        self.0.read_exact(&mut vec![0; length.unwrap_or(0)]).ok()?;
        head.first()?.get(9..12)?.parse().ok()
    }
}

/// Repeats a call during elections.
async fn ask(client: &Client, method: &str, request: &str) -> Value {
    let call = async || observe(client.call(method, request).await.remove(0), |it| it["code"].is_null());
    wait_until(&format!("{method} {request} of {client:?}"), call).await
}

async fn keys_of(client: &Client) -> Vec<String> {
    let answer = ask(client, "Range", r#"{"key": '!', "range_end": '~'}"#).await;
    let found = answer["kvs"].as_array().into_iter().flatten();
    found.map(|kv| kv["key"].as_str().expect("a text").to_owned()).collect()
}

/// A connection that has had a successful call.
async fn used(client: &Client, path: &str, request: &str) -> Connection {
    wait_until(&format!("{path} of {client:?}"), async || {
        let Some(mut connection) = Connection::open(client) else { return Err(None) };
        observe(connection.post(path, request).status(), |it| *it == Some(200)).map(|_| connection)
    })
    .await
}

/// Changes the catalog through one node. Unlike kvctl, it does not wait for the others.
struct Operator(Client);

impl Operator {
    /// Returns the id of the keyspace that has the name afterwards.
    async fn change(&self, name: &str, port: Option<u16>, change: Change) -> Option<u64> {
        let settings = Some(v1::KeyspaceSettings { port: port.map(u32::from), ..Default::default() });
        let request =
            v1::ChangeKeyspaceRequest { name: name.into(), settings, request_id: 1, change: Some(change) };
        let call = async || MaintenanceClient::new(self.0.channel()).change_keyspace(request.clone()).await;
        Some(wait_until(&format!("{request:?}"), call).await.into_inner().keyspace?.id)
    }

    async fn create(&self, name: &str, port: u16) -> u64 {
        self.change(name, Some(port), Change::Create(Plain {})).await.expect("it exists")
    }

    async fn delete(&self, name: &str, delete: Delete) {
        wait_until("the deletion", async || self.change(name, None, Change::Delete(delete)).await.is_none())
            .await;
    }

    async fn set_port(&self, name: &str, port: u16) {
        self.change(name, Some(port), Change::Update(Plain {})).await;
    }

    async fn set_domain(&self, is_set: bool) {
        self.change(if is_set { DOMAIN } else { "" }, None, Change::SetDomain(Plain {})).await;
        self.change("", None, Change::ForgetDomains(Plain {})).await;
    }
}

fn signal_peers(cluster: &Cluster, of: u32, signal: &str) {
    for id in (1..=3).filter(|id| *id != of) {
        cluster.node(id).process().signal(signal);
    }
}

#[tokio::test]
async fn open_connections_and_streams_end_when_their_port_or_name_moves() {
    let cluster = Cluster::secure(1).await;
    let (main, operator) = (cluster.root(1), Operator(cluster.root(1)));
    operator.set_domain(false).await;
    let (moved, _) = (cluster.create("red").await, cluster.create("pink").await);
    let mut kv = KvClient::new(moved.channel());
    kv.put(put("before", "")).await.expect("red serves");
    let mut gateway = used(&moved, "kv/range", STALE_READ).await;
    let mut bystander = used(&main.with_server_name("otherkeyspaces.test"), "kv/range", STALE_READ).await;
    let mut watch = moved.open("Watch", WATCH).await.expect("red serves");
    watch.next::<()>().await.expect("the watcher is created");
    let gateway_watches =
        [used(&moved, "watch", WATCH).await, used(&main.naming("red"), "watch", WATCH).await];

    operator.set_port("red", keyspace_port()).await;
    operator.set_port("pink", moved.port).await;
    assert_ne!(gateway.post("kv/put", r#"{"key": 'refused'}"#).status(), Some(200));
    wait_until("the channel connects again", async || kv.put(put("after", "")).await).await;
    assert_eq!(keys_of(&main.naming("red")).await, ["before"]);
    assert_eq!(keys_of(&main.naming("pink")).await, ["after"]);
    watch.next::<()>().await.expect_err("the stream has ended");

    operator.set_domain(true).await;
    for mut watch in gateway_watches {
        let end = watch.0.read_to_end(&mut Vec::new());
        assert!(!end.is_err_and(|it| it.kind() == std::io::ErrorKind::WouldBlock), "the watch is still open");
    }
    assert_eq!(bystander.post("kv/range", STALE_READ).status(), Some(200));
}

#[tokio::test]
async fn a_node_that_has_missed_a_change_serves_only_certain_selections() {
    let mut cluster = Cluster::secure(3).await;
    let (main, operator) = (cluster.root(1), Operator(cluster.root(2)));
    operator.set_domain(false).await;
    let (moved, _) = (cluster.create("red").await, cluster.create("pink").await);
    for name in ["etcd", "red"] {
        ask(&main.naming(name), "Put", r#"{"key": 'a'}"#).await;
    }
    cluster.kill(1);
    operator.set_domain(true).await;
    operator.set_port("red", keyspace_port()).await;
    operator.set_port("pink", moved.port).await;
    signal_peers(&cluster, 1, "STOP");
    cluster.start(1);
    moved.wait_for("/version", 200, "").await;

    for certain in [main.clone(), main.naming("red")] {
        ask(&certain, "Range", STALE_READ).await;
        ask(&certain, "Snapshot", "{}").await;
    }
    ask(&moved, "Status", "{}").await;
    let doubtful = [moved.clone(), main.naming("pink")];
    let open = |client| Connection::open(client).expect("the node has its old catalog");
    let mut deletes = doubtful.each_ref().map(open);
    for delete in &mut deletes {
        delete.post("kv/deleterange", r#"{"key": '!', "range_end": '~'}"#);
    }
    for client in &doubtful {
        for (path, request) in [("kv/range", STALE_READ), ("watch", WATCH)] {
            let status = open(client).post_with("Grpc-Timeout: 100m\r\n", path, request).status();
            assert!(matches!(status, Some(503 | 504)), "{path} of {client:?}: {status:?}");
        }
    }
    signal_peers(&cluster, 1, "CONT");
    for delete in &mut deletes {
        assert_ne!(delete.status(), Some(200));
    }
    for name in ["etcd", "red"] {
        assert_eq!(keys_of(&main.naming(name)).await, ["a"], "{name}");
    }

    // A connection that a quorum has confirmed keeps its serializable reads.
    let mut confirmed = used(&moved, "kv/range", STALE_READ).await;
    signal_peers(&cluster, 1, "STOP");
    assert_eq!(confirmed.post("kv/range", STALE_READ).status(), Some(200));
}

#[derive(Clone, Copy, Debug)]
enum Route {
    Port(u16),
    ServerName(&'static str),
    Preamble(&'static str),
}

/// A cluster, and a model of its catalog.
struct World {
    cluster: Cluster,
    random: u64,
    /// The port of each name, and a spare one.
    ports: [u16; 3],
    ids: [u64; 2],
    has_domain: bool,
}

impl World {
    async fn new(seed: u64) -> Self {
        let cluster = Cluster::secure(3).await;
        let (ports, operator) = ([(); 3].map(|()| keyspace_port()), Operator(cluster.root(1)));
        let ids = [operator.create(NAMES[0], ports[0]).await, operator.create(NAMES[1], ports[1]).await];
        // Seeds differ in whether the catalog is read alone, or together with the policy.
        if seed % 2 == 1 {
            wait_until("root exists", async || {
                operator.0.call("UserAdd", r#"{"name": "root", "password": "secret"}"#).await;
                operator.0.call("UserGet", r#"{"name": "root"}"#).await[0]["code"].is_null()
            })
            .await;
            ask(&operator.0, "UserGrantRole", r#"{"user": "root", "role": "root"}"#).await;
            ask(&operator.0, "AuthEnable", "{}").await;
        }
        Self { cluster, random: seed, ports, ids, has_domain: true }
    }

    fn below(&mut self, bound: u64) -> usize {
        self.random = xxh3_64_with_seed(b"next", self.random);
        (self.random % bound) as usize
    }

    fn meaning(&self, route: Route) -> Option<&'static str> {
        match route {
            Route::Port(port) => NAMES.get(self.ports.iter().position(|it| *it == port)?).copied(),
            Route::ServerName(_) if !self.has_domain => Some("etcd"),
            Route::ServerName(name) | Route::Preamble(name) => Some(name),
        }
    }

    fn clients(&self, node: u32) -> Vec<(Route, Client)> {
        let main = self.cluster.root(node);
        let by_port = self.ports.map(|port| (Route::Port(port), main.on_port(port + node as u16 - 1)));
        let by_host = NAMES.map(|name| (Route::ServerName(name), main.naming(name)));
        let by_preamble = NAMES.map(|name| (Route::Preamble(name), main.naming(name)));
        by_port.into_iter().chain(by_host).chain(by_preamble).collect()
    }

    async fn change(&mut self, operator: &Operator) {
        let at = self.below(2);
        match self.below(3) {
            0 => {
                self.has_domain = !self.has_domain;
                println!("domain: {}", self.has_domain);
                operator.set_domain(self.has_domain).await;
            }
            1 => {
                println!("{} takes the port of {}", NAMES[1 - at], NAMES[at]);
                for at in [at, 1 - at] {
                    self.ports.swap(at, 2);
                    operator.set_port(NAMES[at], self.ports[at]).await;
                }
            }
            _ => {
                println!("{} is deleted and created again", NAMES[at]);
                operator.delete(NAMES[at], Delete { id: self.ids[at], force: self.below(2) == 0 }).await;
                self.ids[at] = operator.create(NAMES[at], self.ports[at]).await;
            }
        }
    }

    /// Connects by every route that has a meaning, and writes a key through each connection.
    async fn connect(&self, node: u32, round: u32) -> Vec<(Route, Writer)> {
        let (mut writers, mut writes) = (Vec::new(), Vec::new());
        for (route, client) in self.clients(node).into_iter().filter(|it| self.meaning(it.0).is_some()) {
            if !matches!(route, Route::Preamble(_)) {
                let key = format!("{round}-gateway-{}", writes.len());
                let connection = used(&client, "kv/put", &format!(r#"{{"key": '{key}'}}"#)).await;
                writers.push((route, Writer::Gateway(connection.into())));
                writes.push(Write { route, key, is_acknowledged: true });
            }
            if !matches!(route, Route::ServerName(_)) {
                let (key, mut kv) =
                    (format!("{round}-grpc-{}", writes.len()), KvClient::new(client.channel()));
                wait_until(&key, async || kv.put(put(&key, "")).await).await;
                writers.push((route, Writer::Grpc(kv.into())));
                writes.push(Write { route, key, is_acknowledged: true });
            }
        }
        self.check(node, &writes).await;
        writers
    }

    /// A node misses some changes, and gets writes before it hears from a peer.
    async fn round(&mut self, round: u32) -> u32 {
        let (node, is_killed) = (1 + self.below(3) as u32, self.below(2) == 0);
        println!("round {round}: node {node} is {}", if is_killed { "killed" } else { "paused" });
        // The others need a quorum also in the groups that were created during the last outage.
        for id in (1..=3).filter(|id| *id != node) {
            for port in &self.ports[..NAMES.len()] {
                self.cluster.root(id).on_port(port + id as u16 - 1).wait_for("/readyz", 200, "ok").await;
            }
        }
        let mut writers = self.connect(node, round).await;
        if is_killed {
            self.cluster.kill(node);
        } else {
            self.cluster.node(node).process().signal("STOP");
        }
        let operator = Operator(self.cluster.root(node % 3 + 1));
        for _ in 0..=self.below(3) {
            self.change(&operator).await;
        }
        signal_peers(&self.cluster, node, "STOP");
        if is_killed {
            self.cluster.start(node);
            self.cluster.root(node).wait_for("/version", 200, "").await;
            let by_gateway = self.clients(node).into_iter().filter(|it| !matches!(it.0, Route::Preamble(_)));
            for (route, client) in by_gateway {
                writers.extend(Connection::open(&client).map(|it| (route, Writer::Gateway(it.into()))));
            }
        }
        let mut pending = Vec::new();
        for (route, writer) in writers {
            let key = format!("{round}-late-{}", pending.len());
            pending.push((route, writer.start(&key), key));
        }
        // The gRPC clients send meanwhile. The checks hold for any order.
        tokio::time::sleep(Duration::from_millis(50)).await;
        self.cluster.node(node).process().signal("CONT");
        signal_peers(&self.cluster, node, "CONT");
        let mut writes = Vec::new();
        for (route, answer, key) in pending {
            writes.push(Write { route, key, is_acknowledged: answer.await.expect("no writer panics") });
        }
        self.check(node, &writes).await;
        node
    }

    /// An acknowledged key is in the keyspace that was meant, and no key is in another one.
    async fn check(&self, node: u32, writes: &[Write]) {
        let mut stored = BTreeMap::new();
        for name in NAMES.into_iter().chain(["etcd"]) {
            stored.insert(name, keys_of(&self.cluster.root(node).naming(name)).await);
        }
        for Write { route, key, is_acknowledged } in writes {
            let found: Vec<_> = stored.iter().filter(|it| it.1.contains(key)).map(|it| Some(*it.0)).collect();
            if *is_acknowledged || !found.is_empty() {
                assert_eq!(found, [self.meaning(*route)], "{key} by {route:?}");
            }
        }
    }
}

struct Write {
    route: Route,
    key: String,
    is_acknowledged: bool,
}

enum Writer {
    Gateway(Box<Connection>),
    Grpc(Box<KvClient<tonic::transport::Channel>>),
}

impl Writer {
    /// Sends a write. The task returns whether it was acknowledged.
    fn start(self, key: &str) -> tokio::task::JoinHandle<bool> {
        match self {
            Self::Gateway(mut connection) => {
                connection.post("kv/put", &format!(r#"{{"key": '{key}'}}"#));
                tokio::task::spawn_blocking(move || connection.status() == Some(200))
            }
            Self::Grpc(mut kv) => {
                let request = within(WAIT_MAX, put(key, ""));
                tokio::spawn(async move { kv.put(request).await.is_ok() })
            }
        }
    }
}

#[tokio::test]
async fn random_changes_leave_every_write_in_the_keyspace_that_was_meant() {
    let number = |name, default: u64| std::env::var(name).map_or(default, |it| it.parse().expect("a number"));
    let first = number("SEED", 0);
    for seed in first..first + number("ROUTING_SEEDS", 1) {
        println!("SEED={seed}");
        let (mut world, mut node) = (World::new(seed).await, 1);
        for round in 0..ROUNDS {
            node = world.round(round).await;
        }
        world.connect(node, ROUNDS).await;
    }
}
