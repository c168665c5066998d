//! A cluster whose nodes come and go. Each node has a loopback address of its own, and with TLS a certificate
//! for that address only.

use distribkv::client::{Clerk, Credentials, Options, Security};
use distribkv::tls::{Authority, ClientTls, Files, Subject};
use serde_json::Value;

use crate::processes::{Cluster, QUICK_FLAGS};

impl Cluster {
    /// Stopped founders with these flags.
    pub fn new_elastic(founders: u32, flags: &[&str]) -> Self {
        let mut cluster = Self::new(0, &[&["--cores", "1"], flags].concat());
        cluster.kvctl_flags = "--timeout 20s".into();
        cluster.found(founders);
        cluster
    }

    /// Running founders with a short election timeout.
    pub async fn elastic(founders: u32) -> Self {
        let mut cluster = Self::new_elastic(founders, &QUICK_FLAGS);
        cluster.start_all().await;
        cluster
    }

    /// Running founders with TLS, access control and these flags.
    pub async fn elastic_with_tls(founders: u32, flags: &[&str]) -> Self {
        let mut cluster = Self::new_elastic(0, flags);
        cluster.found_with_tls(founders).await;
        cluster
    }

    /// Gives a cluster without nodes running founders with TLS and access control.
    pub async fn found_with_tls(&mut self, founders: u32) {
        self.ca = Some(Authority::new("ca").expect("a CA"));
        self.kvctl_flags += " --cacert ca.crt --user root:secret";
        self.found(founders);
        self.start_all().await;
        self.kvctl("user add root:secret").await.assert_prints(&[]);
        self.kvctl("auth enable").await.assert_prints(&[]);
    }

    /// Replaces all nodes by stopped founders.
    pub fn found(&mut self, founders: u32) {
        self.nodes.clear();
        let ids: Vec<u32> = (0..founders).map(|_| self.prepare()).collect();
        for id in ids {
            self.set_membership(id, format!("--id {id} --peers {}", self.addresses().join(",")));
        }
    }

    /// Sets the flags that say which cluster a node belongs to.
    pub fn set_membership(&mut self, id: u32, flags: String) {
        self.node_mut(id).membership = Some(flags);
    }

    /// Prepares the next node, to join through the running ones. Returns its id.
    pub fn prepare(&mut self) -> u32 {
        let (id, contacts) = (self.nodes.len() as u32 + 1, self.endpoints().join(","));
        let host = format!("127.0.0.{id}");
        self.push_node(&host);
        let url = format!("--initial-advertise-peer-urls {}", self.address(id));
        self.set_membership(id, format!("--name n{id} --join {contacts} {url}"));
        if self.ca.is_some() {
            self.issue(&format!("n{id}"), Subject { name: "node", hosts: &[&host], days: 1 });
            let tls = ["--", "--peer-"].map(|it| format!("{it}cert-file n{id}.crt {it}key-file n{id}.key"));
            self.node_mut(id).flags = format!("{} --peer-trusted-ca-file ca.crt", tls.join(" "));
        }
        id
    }

    /// Adds and starts the next node, and returns its id when it is ready.
    pub async fn add(&mut self, more: &str) -> u32 {
        let id = self.prepare();
        let added = self.kvctl(&format!("member add n{id} --peer-urls {} {more}", self.address(id))).await;
        added.assert_prints(&[&format!("added member {id} (n{id})")]);
        self.start_ready(&[id]).await;
        id
    }

    /// The id and the state of each member, such as `1 voter`.
    pub async fn members(&self, flags: &str) -> Vec<String> {
        let listed = self.kvctl(&format!("member list --output json {flags}")).await;
        listed.assert_prints(&[]);
        let objects = listed.output.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        objects.map(|it| format!("{} {}", it["node"], it["state"].as_str().expect("a text"))).collect()
    }

    /// A client of a cluster with TLS that knows only one node.
    pub fn clerk(&self, id: u32, user: Option<Credentials>) -> Clerk {
        let files = Files { ca: Some(self.dir().join("ca.crt")), ..Files::default() };
        let security = Security::default().with_tls(ClientTls::load(files).expect("a valid CA"));
        let endpoints = vec![self.address(id).to_owned()];
        Clerk::connect_secure(endpoints, Options::default(), security.with_credentials(user)).expect("valid")
    }
}
