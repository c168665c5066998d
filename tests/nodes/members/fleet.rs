//! A cluster whose nodes come and go. Each node has a loopback address of its own, and with TLS a certificate
//! for that address only.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;

use distribkv::client::{Clerk, Credentials, Options, Security};
use distribkv::tls::{Authority, ClientTls, Files, Subject};
use serde_json::Value;

use crate::processes::{Cluster, Exit, Node, Process, die_with_parent_flag, free_port};

pub const QUICK: &str = "--election-timeout-ms 300 --heartbeat-ms 30";

pub struct Fleet {
    /// Has every node that was ever prepared, in the order of the ids.
    pub cluster: Cluster,
    /// The flags of each node that say which cluster it belongs to.
    pub flags: BTreeMap<u32, String>,
    /// The flags of all nodes.
    pub common: String,
    /// The program for the next starts.
    pub kvserver: PathBuf,
    /// With TLS, which also turns access control on.
    ca: Option<Authority>,
}

impl Fleet {
    /// Running founders with a short election timeout.
    pub async fn plain(founders: u32) -> Self {
        Self::found(founders, QUICK, None).await
    }

    /// The same founders before their first start.
    pub fn unstarted(founders: u32) -> Self {
        Self::new(founders, QUICK, None)
    }

    /// A running founder with TLS, access control and the default election timeout.
    pub async fn secure() -> Self {
        Self::secure_with(1, "").await
    }

    /// Running founders with TLS, access control and these flags.
    pub async fn secure_with(founders: u32, common: &str) -> Self {
        let fleet = Self::found(founders, common, Some(Authority::new("ca").expect("a CA"))).await;
        fleet.kvctl("user add root:secret").await.assert_prints(&[]);
        fleet.kvctl("auth enable").await.assert_prints(&[]);
        fleet
    }

    async fn found(founders: u32, common: &str, ca: Option<Authority>) -> Self {
        let mut fleet = Self::new(founders, common, ca);
        fleet.start_ready(&Vec::from_iter(1..=founders)).await;
        fleet
    }

    fn new(founders: u32, common: &str, ca: Option<Authority>) -> Self {
        let common = format!("--profile dev --cores 1 {common}");
        let kvserver = env!("CARGO_BIN_EXE_kvserver").into();
        let mut fleet = Self { cluster: Cluster::new(0, &[]), flags: BTreeMap::new(), common, kvserver, ca };
        let ids: Vec<u32> = (0..founders).map(|_| fleet.prepare()).collect();
        for id in &ids {
            fleet.flags.insert(*id, format!("--id {id} --peers {}", fleet.cluster.addresses().join(",")));
        }
        fleet
    }

    /// Prepares the next node, to join through the running ones. Returns its id.
    pub fn prepare(&mut self) -> u32 {
        let id = self.cluster.nodes.len() as u32 + 1;
        let (host, dir) = (format!("127.0.0.{id}"), self.cluster.dir().to_owned());
        if let Some(ca) = &self.ca {
            std::fs::write(dir.join("ca.crt"), ca.pem()).expect("writable");
            let issued = ca.issue(Subject { name: "node", hosts: &[&host], days: 1 });
            issued.and_then(|issued| issued.write(&dir, &format!("n{id}"))).expect("writable");
        }
        let (address, contacts) = (format!("{host}:{}", free_port()), self.endpoints().join(","));
        self.flags
            .insert(id, format!("--name n{id} --join {contacts} --initial-advertise-peer-urls {address}"));
        self.cluster.nodes.push(Node {
            id,
            address,
            data_dir: dir.join(format!("node-{id}")),
            process: None,
        });
        id
    }

    pub fn address(&self, id: u32) -> &str {
        &self.cluster.node(id).address
    }

    /// The addresses of the running nodes.
    pub fn endpoints(&self) -> Vec<String> {
        self.cluster.nodes.iter().filter(|node| node.process.is_some()).map(|it| it.address.clone()).collect()
    }

    pub fn start(&mut self, id: u32, more: &str) {
        let tls = ["--", "--peer-"].map(|it| format!("{it}cert-file n{id}.crt {it}key-file n{id}.key"));
        let tls = self.ca.as_ref().map(|_| format!("{} --peer-trusted-ca-file ca.crt", tls.join(" ")));
        let line = format!("{} {} {} {more}", self.common, self.flags[&id], tls.unwrap_or_default());
        let mut command = Command::new(&self.kvserver);
        command.arg(die_with_parent_flag()).arg("--data-dir").arg(&self.cluster.node(id).data_dir);
        command.args(line.split_whitespace()).current_dir(self.cluster.dir());
        self.cluster.nodes[id as usize - 1].process = Some(Process::start(command));
    }

    pub async fn ready(&self, id: u32) {
        self.cluster.node(id).process().wait_for_line("kvserver ready:").await;
    }

    /// Starts some nodes, and waits until all of them are ready.
    pub async fn start_ready(&mut self, ids: &[u32]) {
        ids.iter().for_each(|id| self.start(*id, ""));
        for id in ids {
            self.ready(*id).await;
        }
    }

    /// Waits until a node exits by itself.
    pub async fn exit(&mut self, id: u32) -> Exit {
        self.cluster.nodes[id as usize - 1].process.take().expect("the node runs").wait_for_exit().await
    }

    /// Adds and starts the next node, and returns its id when it is ready.
    pub async fn add(&mut self, more: &str) -> u32 {
        let id = self.prepare();
        let added = self.kvctl(&format!("member add n{id} --peer-urls {} {more}", self.address(id))).await;
        added.assert_prints(&[&format!("added member {id} (n{id})")]);
        self.start(id, "");
        self.ready(id).await;
        id
    }

    /// Starts kvctl on the running nodes, as root.
    pub fn start_kvctl(&self, line: &str) -> Process {
        self.start_kvctl_at(&self.endpoints().join(","), line)
    }

    pub async fn kvctl_at(&self, id: u32, line: &str) -> Exit {
        self.start_kvctl_at(self.address(id), line).wait_for_exit().await
    }

    fn start_kvctl_at(&self, endpoints: &str, line: &str) -> Process {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kvctl"));
        command.args(["--endpoints", endpoints, "--timeout", "20s"]);
        command.args(self.ca.iter().flat_map(|_| ["--cacert", "ca.crt", "--user", "root:secret"]));
        command.args(line.split_whitespace()).current_dir(self.cluster.dir());
        Process::start(command)
    }

    pub async fn kvctl(&self, line: &str) -> Exit {
        self.start_kvctl(line).wait_for_exit().await
    }

    /// The id and the state of each member, such as `1 voter`.
    pub async fn members(&self, flags: &str) -> Vec<String> {
        let listed = self.kvctl(&format!("member list --output json {flags}")).await;
        listed.assert_prints(&[]);
        let objects = listed.output.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        objects.map(|it| format!("{} {}", it["node"], it["state"].as_str().expect("a text"))).collect()
    }

    /// A client of a secure fleet that knows only one node.
    pub fn clerk(&self, id: u32, user: Option<Credentials>) -> Clerk {
        let files = Files { ca: Some(self.cluster.dir().join("ca.crt")), ..Files::default() };
        let security = Security::default().with_tls(ClientTls::load(files).expect("a valid CA"));
        let endpoints = vec![self.address(id).to_owned()];
        Clerk::connect_secure(endpoints, Options::default(), security.with_credentials(user)).expect("valid")
    }
}
