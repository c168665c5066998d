//! Upgrades from earlier versions. The simulator has further cases.
//!
//! The ignored tests need an earlier `kvserver` in `EARLIER_KVSERVER`, with its `kvctl` next to it. Those
//! with `between_versions` in their names need 0.5.0 or later, and those with `older` one before it.
//! `.ci/long upgrade` builds every release and runs the tests that fit it.

use std::path::{Path, PathBuf};
use std::process::Command;

use distribkv::env::executor::{CorePlacement, ExecutorOptions, start_executor};
use distribkv::env::ring::RingEnv;
use distribkv::host::open::stable_hash;
use distribkv::wire::etcdserverpb::TxnRequest;
use distribkv::wire::health::HealthCheckRequest;
use distribkv::wire::health::health_check_response::ServingStatus;
use distribkv::wire::v1;
use distribkv_base::level::Level;
use distribkv_log::metadata::two_copy_file::{Copies, TwoCopyFile, TwoCopyKind};
use tokio::task::LocalSet;

use crate::access::support::{add_users, as_root};
use crate::finalization::assert_level;
use crate::processes::etcd::{self};
use crate::processes::load::Load;
use crate::processes::stored::noise;
use crate::processes::tools::fixture;
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, KVSERVER, free_port, put, sample, web};

/// Gives a node a copy of the fixture `directory-1`, whose identity is changed to a recovered directory of
/// that node. Its version stays 1.
fn install_fixture(cluster: &Cluster, id: u32) {
    let dir = cluster.node(id).data_dir.clone();
    let copied = Command::new("cp").arg("-r").arg(fixture("directory-1")).arg(&dir).status();
    assert!(copied.expect("cp is installed").success());
    let origin = stable_hash(&format!("name=default peers={} shards=2", cluster.addresses().join(",")));
    let core = start_executor(ExecutorOptions::new("identity", CorePlacement::Anywhere), async move || {
        let env = RingEnv::new().expect("the kernel has random numbers");
        let opened = TwoCopyFile::open(env, &dir, TwoCopyKind::Identity, Copies::Both).await;
        let (mut file, payload, _) = opened.expect("the identity is intact");
        let mut payload = payload.expect("the fixture has an identity");
        payload.truncate(80);
        payload[4..8].copy_from_slice(&id.to_le_bytes());
        // Directory, cluster, time of the recovery, number of peers, origin.
        for (at, value) in [(24, u64::from(id)), (32, origin), (56, 1), (64, 0), (72, origin)] {
            payload[at..at + 8].copy_from_slice(&value.to_le_bytes());
        }
        file.write(&payload, Copies::Both).await.expect("the disk works");
    });
    core.expect("io_uring works here").join().expect("the executor does not panic");
}

/// The hashed shards of the fixture cannot elect leaders, so the nodes do not report that they are ready.
#[tokio::test]
async fn directories_of_version_1_get_the_keyspace() {
    let mut cluster = Cluster::with_small_files(3, "", &["--shards", "2"]);
    (1..=3).for_each(|id| install_fixture(&cluster, id));
    [1, 2].into_iter().for_each(|id| cluster.start(id));
    sample::write(cluster.node(1)).await;
    cluster.start(3);
    sample::check(cluster.node(3)).await;
    let status = cluster.node(3).cluster().status(v1::StatusRequest {}).await.expect("the node answers");
    let keys: Vec<u64> = status.into_inner().replicas.iter().map(|replica| replica.keys).collect();
    assert_eq!(keys, [3, 1], "the keys of the fixture");
    assert_level(&cluster, Level::UNFINALIZED).await;
    cluster.kill(3);
    cluster.verify(3).assert_prints(&["clean: 0 damaged"]);
    cluster.dump_group(3, 2).await.assert_prints(&["format=4", "standing shard=2 standing=whole"]);
}

#[tokio::test]
#[ignore = "needs the programs of an earlier version in EARLIER_KVSERVER"]
async fn a_node_recovers_between_versions() {
    let mut cluster = earlier_cluster().await;
    for kvserver in [KVSERVER.into(), earlier_kvserver()] {
        cluster.wipe(1);
        cluster.start_program(1, kvserver, &["--recover"]);
        cluster.wait_until_ready(1).await;
        wait_until("node 1 recovers", async || observe(cluster.recovering_replicas(1).await, |it| *it == 0))
            .await;
        wait_until("node 1 serves", async || cluster.node(1).kv().put(put("k", "v")).await).await;
        assert_eq!(cluster.back_up(1).await, 4);
    }
}

#[tokio::test]
#[ignore = "needs the programs of an earlier version in EARLIER_KVSERVER"]
async fn nodes_change_between_versions_under_load() {
    let rolling_upgrade = async {
        let mut cluster = earlier_cluster().await;
        sample::write(cluster.node(1)).await;
        let load = Load::start(cluster.addresses(), 2);
        load.wait_for_writes(100).await;
        for id in 1..=3 {
            upgrade(&mut cluster, id, &load).await;
            sample::check(cluster.node(id)).await;
            assert_eq!(cluster.back_up(id).await, 4);
            write_large_txn(&cluster, id).await;
        }
        // A node can go back, and replays the entries of the current version.
        restart(&mut cluster, 1, &earlier_kvserver(), &load).await;
        sample::check(cluster.node(1)).await;
        load.stop_and_check().await;
        cluster.wait_until_converged().await;
    };
    LocalSet::new().run_until(rolling_upgrade).await;
}

/// Writes a Txn through one node, and reads its key from every replica.
async fn write_large_txn(cluster: &Cluster, id: u32) {
    let (key, value) = (format!("txn/{id}"), noise(id as usize, 1 << 20));
    let txn = TxnRequest { success: vec![etcd::put_op(etcd::put(&key, &value))], ..TxnRequest::default() };
    wait_until("the Txn is applied", async || etcd::kv(cluster.node(id)).txn(txn.clone()).await).await;
    for node in &cluster.nodes {
        let found = wait_until("the key is read", async || etcd::kv(node).range(etcd::get(&key)).await).await;
        assert!(found.into_inner().kvs[0].value == value, "node {}", node.id);
    }
}

#[tokio::test]
#[ignore = "needs the programs of an earlier version in EARLIER_KVSERVER"]
async fn an_older_cluster_is_upgraded_after_a_stop_and_its_backup_restores() {
    let journey = async {
        let mut cluster = earlier_cluster().await;
        // The first release has no etcd API.
        let has_keyspace = sample::read(cluster.node(1), 0).await.is_ok();
        if has_keyspace {
            sample::write(cluster.node(1)).await;
        }
        cluster.node(1).kv().put(put("native", "early")).await.expect("the key is put");
        assert_eq!(cluster.back_up(1).await, 1 + u8::from(has_keyspace));
        let load = Load::start(cluster.addresses(), 2);
        cluster.wipe(2);
        cluster.start_program(2, earlier_kvserver(), &["--recover"]);
        cluster.wait_until_ready(2).await;
        wait_until("node 2 recovers", async || observe(cluster.recovering_replicas(2).await, |it| *it == 0))
            .await;

        // The late node has missed writes of both versions.
        cluster.kill(3);
        load.wait_for_writes(100).await;
        [1, 2].into_iter().for_each(|id| cluster.kill(id));
        cluster.start_ready(&[1, 2]).await;
        if !has_keyspace {
            sample::write(cluster.node(1)).await;
        }
        load.wait_for_writes(100).await;
        cluster.start_ready(&[3]).await;
        write_large_txn(&cluster, 3).await;
        for node in &cluster.nodes {
            sample::check(node).await;
        }
        load.stop_and_check().await;
        cluster.wait_until_converged().await;

        (1..=3).for_each(|id| cluster.kill(id));
        for id in 1..=3 {
            cluster.verify(id).assert_prints(&["clean: 0 damaged"]);
            cluster.restore_node(id, &cluster.backup_file(), &[]).await.assert_prints(&[]);
        }
        cluster.start_all().await;
        cluster.kvctl("get native").await.assert_prints(&["early"]);
        if has_keyspace {
            sample::check_restored(cluster.node(1)).await;
        }
    };
    LocalSet::new().run_until(journey).await;
}

/// The node that starts last was stopped first, and has the newest changes only in its log.
#[tokio::test]
#[ignore = "needs an older release in EARLIER_KVSERVER, and its features in EARLIER_FEATURES"]
async fn users_members_and_keyspaces_outlast_an_upgrade_after_a_stop() {
    let features = std::env::var("EARLIER_FEATURES").expect("it is set");
    let add_member = format!("member add absent --peer-urls http://127.0.0.1:{}", free_port());
    // For each feature: the commands for the old nodes, and a command with its output for the new ones.
    let steps = [
        ("members", vec![&*add_member], "member list", "absent"),
        (
            "keyspaces",
            vec!["keyspace create red", "--keyspace red put k rose"],
            "--keyspace red get k",
            "rose",
        ),
        ("users", vec!["put app/k secret", "auth enable"], "get app/k", "secret"),
    ];
    let steps = Vec::from_iter(steps.iter().filter(|(feature, ..)| features.contains(feature)));
    let mut cluster = earlier_cluster().await;
    add_users(&cluster).await;
    cluster.back_up(1).await;
    for (_, commands, ..) in &steps {
        as_root(&cluster, commands).await;
    }
    [3, 2, 1].into_iter().for_each(|id| cluster.kill(id));
    for ids in [&[1, 2][..], &[3]] {
        for id in ids {
            cluster.start(*id);
        }
        // The harness does not know the added member, which this line counts.
        for id in ids {
            cluster.node(*id).process().wait_for_line("kvserver ready:").await;
        }
    }
    // Each call now needs the late node.
    cluster.kill(1);
    for (.., command, output) in steps {
        cluster.kvctl_at(3, &format!("--user root:root-secret {command}")).await.assert_prints(&[output]);
    }
    cluster.kvctl_at(3, "--user app:app-secret get app/k").await.assert_prints(&["secret"]);
    for refused in ["get app/k", "--user app:app-secret put other v"] {
        assert_ne!(cluster.kvctl_at(3, refused).await.code, Some(0), "{refused}");
    }
}

#[tokio::test]
#[ignore = "needs an older release in EARLIER_KVSERVER, and the path from it to this one in BRIDGE_KVSERVERS"]
async fn older_nodes_are_refused_and_the_upgrade_passes_through_the_previous_release() {
    let journey = async {
        let bridges = std::env::var_os("BRIDGE_KVSERVERS").expect("it is set");
        let mut cluster = earlier_cluster().await;
        let load = Load::start(cluster.addresses(), 2);
        load.wait_for_writes(100).await;
        cluster.terminate(1).await.assert_prints(&[]);
        cluster.start(1);
        println!("{}", cluster.node(1).process().wait_for_line("Upgrade all nodes to 0.5.0 first").await);
        // No node ends, and the older ones keep their quorum.
        load.wait_for_writes(100).await;
        for program in std::env::split_paths(&bridges).chain([KVSERVER.into()]) {
            for id in 1..=3 {
                restart(&mut cluster, id, &program, &load).await;
            }
        }
        load.stop_and_check().await;
        cluster.wait_until_converged().await;
    };
    LocalSet::new().run_until(journey).await;
}

#[tokio::test]
#[ignore = "needs the programs of an earlier version in EARLIER_KVSERVER"]
async fn snapshots_pass_between_versions_in_both_directions() {
    let rolling_upgrade = async {
        let (earlier, current) = (&earlier_kvserver(), Path::new(KVSERVER));
        let mut cluster = Cluster::with_small_files(3, "snapshot_bytes_max = 262144\n", &[]);
        (1..=3).for_each(|id| cluster.start_program(id, earlier, &[]));
        for id in 1..=3 {
            cluster.wait_until_ready(id).await;
        }
        let load = Load::start(cluster.addresses(), 2);
        transfer(&mut cluster, &load, (1, current), ([2, 3], earlier)).await;
        upgrade(&mut cluster, 2, &load).await;
        transfer(&mut cluster, &load, (3, earlier), ([1, 2], current)).await;
        assert!(metric(&cluster, 3, "distribkv_table_value_files").await > 0);
        upgrade(&mut cluster, 3, &load).await;
        transfer(&mut cluster, &load, (2, current), ([1, 3], current)).await;
        assert!(metric(&cluster, 2, "distribkv_table_value_files").await > 0);
        load.stop_and_check().await;
        cluster.wait_until_converged().await;
    };
    LocalSet::new().run_until(rolling_upgrade).await;
}

/// Makes a node miss so many writes that it needs the snapshots of the others.
/// Each id comes with its program.
async fn transfer(cluster: &mut Cluster, load: &Load, receiver: (u32, &Path), senders: ([u32; 2], &Path)) {
    let ((receiver, receiving), (senders, sending)) = (receiver, senders);
    cluster.kill(receiver);
    let values: Vec<String> = (0..500).map(|key| noise(1000 * receiver as usize + key, 4096)).collect();
    for (key, value) in values.iter().enumerate() {
        let key = format!("large/{key:03}");
        let write = async || sample::put(cluster.node(senders[0]), &key, value, 0).await;
        wait_until("the key is put", write).await;
    }
    load.wait_for_writes(100).await;
    for id in senders {
        // The backup flushes every group, and the restart drops the entries in memory.
        cluster.back_up(id).await;
        cluster.kill(id);
        cluster.start_program(id, sending, &[]);
        cluster.wait_until_ready(id).await;
    }
    cluster.start_program(receiver, receiving, &[]);
    cluster.wait_until_ready(receiver).await;
    sample::read(cluster.node(receiver), 0).await.expect("the replica catches up");
    let found =
        etcd::kv(cluster.node(receiver)).range(etcd::prefix("large/")).await.expect("the node serves");
    assert!(found.into_inner().kvs.iter().map(|kv| &kv.value).eq(&values), "node {receiver}");
    let has_fetched = async || metric(cluster, receiver, "distribkv_table_fetches_total").await > 1;
    wait_until("the keyspace and a shard are fetched", has_fetched).await;
}

async fn metric(cluster: &Cluster, id: u32, name: &str) -> u64 {
    web::sum(&web::wait_for(cluster.node(id), "/metrics", 200, |_| true).await, name) as u64
}

pub fn earlier_kvserver() -> PathBuf {
    std::env::var_os("EARLIER_KVSERVER").expect("EARLIER_KVSERVER is set").into()
}

pub async fn earlier_cluster() -> Cluster {
    let mut cluster = Cluster::new(3, &["--cores", "2", "--no-pin"]);
    (1..=3).for_each(|id| cluster.start_program(id, earlier_kvserver(), &[]));
    for id in 1..=3 {
        cluster.wait_until_ready(id).await;
    }
    cluster
}

pub async fn upgrade(cluster: &mut Cluster, id: u32, load: &Load) {
    restart(cluster, id, Path::new(KVSERVER), load).await;
}

/// Restarts a node with a program, and waits until it is healthy.
pub async fn restart(cluster: &mut Cluster, id: u32, kvserver: &Path, load: &Load) {
    cluster.terminate(id).await.assert_prints(&[]);
    cluster.start_program(id, kvserver, &[]);
    cluster.wait_until_ready(id).await;
    let is_serving = async || {
        let health = cluster.node(id).health().check(HealthCheckRequest::default()).await;
        health.expect("the node answers").into_inner().status() == ServingStatus::Serving
    };
    wait_until("the node is healthy", is_serving).await;
    load.wait_for_writes(100).await;
}
