//! A new, empty cluster of etcd or of distribKV.

use std::process::Command;

use distribkv::client::Security;
use serde_json::{Value, json};
use tonic::transport::Channel;

use super::call::ask;
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, Process, WAIT_MAX, free_port};

/// A running server.
pub struct Member {
    pub channel: Channel,
    /// Its member id.
    pub id: Value,
    pub process: Process,
}

/// The members of a cluster. The first one was the leader at the start.
pub struct Servers {
    pub members: Vec<Member>,
    cluster: Cluster,
}

impl Servers {
    /// Starts the program in `ETCD_BIN`.
    pub async fn etcd(size: u32) -> Self {
        let program = std::env::var_os("ETCD_BIN").expect("set ETCD_BIN to the path of an etcd server");
        let version = Command::new(&program).arg("--version").output();
        version.unwrap_or_else(|error| panic!("cannot run ETCD_BIN {program:?}: {error}"));
        let mut cluster = Cluster::new(size, &[]);
        let new_url = || format!("http://127.0.0.1:{}", free_port());
        let peers: Vec<_> = (1..=size).map(|number| (format!("n{number}"), new_url())).collect();
        let initial: Vec<_> = peers.iter().map(|(name, url)| format!("{name}={url}")).collect();
        for (id, (name, peer_url)) in (1..).zip(&peers) {
            let url = format!("http://{}", cluster.address(id));
            let mut command = Command::new(&program);
            command.env_remove("ETCD_BIN").arg("--data-dir").arg(&cluster.node(id).data_dir);
            command.args(["--name", name, "--initial-cluster", &initial.join(",")]);
            command.args(["--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url]);
            command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
            command.args(["--unsafe-no-fsync", "--log-level", "error"]);
            cluster.launch(id, command);
        }
        Self::of(cluster).await
    }

    /// Starts `kvserver` with these profile lines, and with etcd's election timeout, on which the minimum TTL
    /// of a lease depends.
    pub async fn distribkv(size: u32, settings: &str) -> Self {
        let flags = ["--profile", "profile.toml", "--shards", "1", "--election-timeout-ms", "1000"];
        let mut cluster = Cluster::new(size, &flags);
        let text = format!("{}spin_us = 0\n{settings}", crate::processes::SMALL_FILES);
        std::fs::write(cluster.dir().join("profile.toml"), text).expect("the test directory is writable");
        cluster.start_all().await;
        // Any other leader would hand over to the preferred node in the middle of a transcript.
        let preferred = size.min(2);
        wait_until("the preferred node leads", async || {
            let mut is_settled = true;
            for node in &cluster.nodes {
                ask(&node.channel(), "MoveLeader", json!({"targetID": preferred})).await;
                is_settled &= crate::processes::etcd::status(node).await.leader == u64::from(preferred);
            }
            is_settled
        })
        .await;
        Self::of(cluster).await
    }

    async fn of(mut cluster: Cluster) -> Self {
        let members = cluster.nodes.iter_mut().map(|node| Member {
            channel: node.channel(),
            id: Value::Null,
            process: node.process.take().expect("the node runs"),
        });
        Self { members: members.collect(), cluster }.wait_for_leader().await
    }

    /// Creates a keyspace of distribKV, and connects the members to it.
    pub async fn in_new_keyspace(mut self, name: &str) -> Self {
        self.cluster.kvctl(&format!("keyspace create {name}")).await.assert_prints(&[]);
        let security = Security::default().with_keyspace(name);
        for member in &mut self.members {
            let node = self.cluster.node(member.id.as_u64().expect("a node id") as u32);
            member.channel = security.channel(&node.address, WAIT_MAX).expect("an address");
        }
        self.wait_for_leader().await
    }

    async fn wait_for_leader(mut self) -> Self {
        let mut leader = Value::Null;
        for member in &mut self.members {
            wait_until("the member serves", async || {
                let answer = ask(&member.channel, "Range", json!({"key": "a"})).await;
                observe((answer, member.process.output()), |(answer, _)| answer.get("text").is_none())
            })
            .await;
            let status = ask(&member.channel, "Status", json!({})).await;
            member.id = status["header"]["member_id"].clone();
            leader = status["leader"].clone();
        }
        self.members.sort_by_key(|member| member.id != leader);
        self
    }
}
