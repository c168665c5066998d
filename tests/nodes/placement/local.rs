//! `kvserver local --replicas`.

use std::collections::BTreeSet;
use std::process::Command;

use distribkv::client::{Clerk, Options, Security};
use distribkv::tls::{ClientTls, Files};
use distribkv::wire::v1;

use super::zone_of;
use crate::processes::permit::ClusterPermit;
use crate::processes::wait::{WAIT, observe};
use crate::processes::{KVSERVER, Process, SHARDS, WAIT_MAX, free_port, key_of, new_dir};

/// The first of some consecutive free ports.
fn base_port(count: u16) -> u16 {
    let is_run = |first: &u16| (1..count).all(|offset| free_port() == first + offset);
    std::iter::repeat_with(free_port).take(100).find(is_run).expect("consecutive ports are free")
}

/// Starts a cluster twice, and appends to a key of each shard.
async fn start_twice(nodes: u16, has_tls: bool) {
    let _permit = ClusterPermit::wait(u32::from(nodes));
    let (dir, port) = (new_dir(), base_port(nodes));
    for expected in ["x", "xx"] {
        let mut command = Command::new(KVSERVER);
        command.args(format!("local --nodes {nodes} --replicas 3 --base-port {port} --data-dir").split(' '));
        command.arg(dir.path()).args(has_tls.then_some("--tls"));
        let mut local = Process::start(command);
        let serves = async || observe(local.output(), |text| text.contains("nodes serve on"));
        let output = WAIT.within(6 * WAIT_MAX).until("the cluster serves", serves).await;
        assert!(output.contains("placement: 3 replicas of each shard"), "{output}");

        let file = |name| Some(dir.path().join("tls").join(name));
        let files = Files { ca: file("ca.crt"), cert: file("client.crt"), key: file("client.key") };
        let security = Security::default().with_tls(has_tls.then(|| ClientTls::load(files).expect("valid")));
        let last = format!("localhost:{}", port + nodes - 1);
        let clerk = Clerk::connect_secure([last], Options::default(), security).expect("a valid endpoint");
        let clerk = clerk.with_timeout(WAIT_MAX);
        let request = v1::PlacementRequest { linearizable: true, progress: false };
        let rows = clerk.members().placement(request).await.expect("it answers").shards;
        for row in &rows {
            let zones = BTreeSet::from_iter(row.holders.iter().copied().map(zone_of));
            assert_eq!((zones.len(), row.holders.len(), row.leaving.len()), (3, 3, 0), "{row:?}");
        }
        assert_eq!(BTreeSet::from_iter(rows.iter().flat_map(|row| &row.holders)).len(), usize::from(nodes));
        for key in (0..SHARDS).map(|shard| key_of(shard, "k")) {
            clerk.append(key.clone(), "x").await.expect("an append");
            assert_eq!(clerk.get(key).await.expect("a get").kv.expect("a key").value, expected.as_bytes());
        }
        clerk.close().await;
        local.signal("INT");
        local.wait_for_exit().await.assert_prints(&[]);
    }
}

#[tokio::test]
async fn one_command_starts_and_restarts_six_nodes_with_three_replicas() {
    start_twice(6, false).await;
}

#[tokio::test]
#[ignore = "16 nodes load the host"]
async fn sixteen_nodes_start_and_restart_with_tls() {
    start_twice(16, true).await;
}

#[tokio::test]
async fn impossible_numbers_are_refused_before_a_node_starts() {
    for (flags, advice) in [
        ("--nodes 8", "add --replicas 3"),
        ("--replicas 5", "needs --nodes 5"),
        ("--replicas 2", "use 3 or 5"),
    ] {
        let (dir, mut command) = (new_dir(), Command::new(KVSERVER));
        command.args(format!("local {flags} --base-port {} --data-dir", base_port(8)).split(' '));
        command.arg(dir.path());
        let exit = Process::run(command).await;
        assert!(exit.code == Some(2) && exit.output.contains(advice), "{}", exit.output);
        assert!(!dir.path().join("node-1").exists());
    }
}
