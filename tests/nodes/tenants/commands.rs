//! `kvctl keyspace`, and the selection by name in kvctl, the Clerk and loadgen.

mod clients;
mod life_cycle;
mod maintenance;
mod snapshots;

use distribkv::client::keyspace::Keyspace;
use serde_json::Value;

use crate::processes::kvctl::Kvctl;
use crate::processes::{Cluster, etcd};

/// Starts all nodes, with the port offsets 0, 1 and so on. The only endpoint of the result is node 1.
async fn start(cluster: &mut Cluster) -> Kvctl {
    cluster.start_all_with(|id, command| _ = command.arg(format!("--keyspace-port-offset={}", id - 1))).await;
    Kvctl(cluster.node(1).address.clone())
}

fn by_name(kvctl: &Kvctl, name: &str) -> Keyspace {
    etcd::keyspace([&kvctl.0], name)
}

/// The line of a keyspace in the list, or null.
fn listed(kvctl: &Kvctl, name: &str) -> Value {
    let text = kvctl.text("--output json keyspace list");
    let mut rows = text.lines().map(|line| serde_json::from_str::<Value>(line).expect("an object"));
    rows.find(|row| row["name"] == name).unwrap_or_default()
}
