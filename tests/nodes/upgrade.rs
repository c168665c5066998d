//! Upgrades from earlier versions. The simulator has further cases.
//!
//! The ignored tests need an earlier `kvserver` in `EARLIER_KVSERVER`, with its `kvctl` next to it. Those
//! with `version_1` in their names need the version without the additional groups, and the others need a
//! later one. `.ci/long upgrade` builds every release and runs the tests that fit it.

use std::path::{Path, PathBuf};
use std::process::Command;

use distribkv::env::executor::{CorePlacement, ExecutorOptions, start_executor};
use distribkv::env::ring::RingEnv;
use distribkv::host::open::stable_hash;
use distribkv::log::mirrored_file::{Copies, MirroredFile, MirroredKind};
use distribkv::wire::health::HealthCheckRequest;
use distribkv::wire::health::health_check_response::ServingStatus;
use distribkv::wire::v1;

use crate::processes::etcd::{self};
use crate::processes::load::Load;
use crate::processes::stored::noise;
use crate::processes::tools::fixture;
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, KVCTL, KVSERVER, put, sample, web};

/// Gives a node a copy of the fixture `directory-1`, whose identity is changed to a recovered directory of
/// that node. Its version stays 1.
fn install_fixture(cluster: &Cluster, id: u32) {
    let dir = cluster.node(id).data_dir.clone();
    let copied = Command::new("cp").arg("-r").arg(fixture("directory-1")).arg(&dir).status();
    assert!(copied.expect("cp is installed").success());
    let origin = stable_hash(&format!("name=default peers={} shards=2", cluster.addresses().join(",")));
    let core = start_executor(ExecutorOptions::new("identity", CorePlacement::Anywhere), async move || {
        let env = RingEnv::new().expect("the kernel has random numbers");
        let opened = MirroredFile::open(env, &dir, MirroredKind::Identity, Copies::Both).await;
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
    cluster.kill(3);
    cluster.verify(3).assert_prints(&["clean: 0 damaged"]);
    cluster.dump_group(3, 2).await.assert_prints(&["format=4", "standing shard=2 standing=whole"]);
}

#[tokio::test]
#[ignore = "needs the programs of an earlier version in EARLIER_KVSERVER"]
async fn a_cluster_of_version_1_is_upgraded_under_load() {
    tokio::task::LocalSet::new().run_until(upgrade_under_load()).await;
}

#[tokio::test]
#[ignore = "needs the programs of an earlier version in EARLIER_KVSERVER"]
async fn a_node_recovers_with_either_version_among_those_of_version_1() {
    let mut cluster = earlier_cluster().await;
    for kvserver in [KVSERVER.into(), earlier_kvserver()] {
        cluster.wipe(1);
        // Until they restart, the peers remember the high start ids of the current version.
        for id in [2, 3].into_iter().filter(|_| kvserver == earlier_kvserver()) {
            cluster.kill(id);
            cluster.start_program(id, &kvserver, &[]);
        }
        cluster.start_program(1, kvserver, &["--recover"]);
        cluster.wait_until_ready(1).await;
        wait_until("node 1 recovers", async || observe(cluster.recovering_replicas(1).await, |it| *it == 0))
            .await;
        wait_until("node 1 serves", async || cluster.node(1).kv().put(put("k", "v")).await).await;
        assert_eq!(cluster.back_up(1).await, 1);
    }
}

#[tokio::test]
#[ignore = "needs the programs of an earlier version in EARLIER_KVSERVER"]
async fn a_cluster_with_a_keyspace_is_upgraded_under_load() {
    let rolling_upgrade = async {
        let mut cluster = earlier_cluster().await;
        sample::write(cluster.node(1)).await;
        let load = Load::start(cluster.addresses(), 2);
        load.wait_for_writes(100).await;
        for id in 1..=3 {
            upgrade(&mut cluster, id, &load).await;
            sample::check(cluster.node(id)).await;
            assert_eq!(cluster.back_up(id).await, 2);
        }
        load.stop_and_check().await;
        cluster.wait_until_converged().await;
    };
    tokio::task::LocalSet::new().run_until(rolling_upgrade).await;
}

#[tokio::test]
#[ignore = "needs the programs of an earlier version in EARLIER_KVSERVER"]
async fn snapshots_pass_between_versions_in_both_directions() {
    let rolling_upgrade = async {
        let (earlier, current) = (&earlier_kvserver(), Path::new(KVSERVER));
        // A setting that is named here gets no default.
        let settings = "snapshot_bytes_max = 262144\n# Earlier versions refuse segment_bytes_min.\n";
        let mut cluster = Cluster::with_small_files(3, settings, &[]);
        (1..=3).for_each(|id| cluster.start_program(id, earlier, &[]));
        for id in 1..=3 {
            cluster.wait_until_ready(id).await;
        }
        let load = Load::start(cluster.addresses(), 2);
        transfer(&mut cluster, &load, (1, current), ([2, 3], earlier)).await;
        upgrade(&mut cluster, 2, &load).await;
        transfer(&mut cluster, &load, (3, earlier), ([1, 2], current)).await;
        let of_earlier = web::wait_for(cluster.node(3), "/metrics", 200, |_| true).await;
        let all_know_value_files = of_earlier.contains("distribkv_table_value_files");
        assert_eq!(metric(&cluster, 1, "distribkv_table_value_files").await > 0, all_know_value_files);
        upgrade(&mut cluster, 3, &load).await;
        transfer(&mut cluster, &load, (2, current), ([1, 3], current)).await;
        assert!(metric(&cluster, 2, "distribkv_table_value_files").await > 0);
        load.stop_and_check().await;
        cluster.wait_until_converged().await;
    };
    tokio::task::LocalSet::new().run_until(rolling_upgrade).await;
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

async fn upgrade_under_load() {
    let earlier = &earlier_kvserver();
    let kvctl = earlier.with_file_name("kvctl");
    let mut cluster = earlier_cluster().await;
    let load = Load::start(cluster.addresses(), 2);
    cluster.wipe(2);
    cluster.start_program(2, earlier, &["--recover"]);
    cluster.wait_until_ready(2).await;
    wait_until("node 2 recovers", async || observe(cluster.recovering_replicas(2).await, |it| *it == 0))
        .await;

    upgrade(&mut cluster, 1, &load).await;
    let refused = sample::put(cluster.node(1), "a", "early", 0).await.expect_err("one node is no majority");
    assert_eq!(refused.message(), "etcdserver: no leader");
    assert_eq!([cluster.back_up(1).await, cluster.back_up(2).await], [1, 1]);
    upgrade(&mut cluster, 2, &load).await;
    cluster.back_up_with(&kvctl, 2).await.assert_prints(&["ok bytes="]);
    sample::write(cluster.node(2)).await;
    assert_eq!(cluster.back_up(1).await, 2);
    let refused = cluster.back_up_with(&kvctl, 1).await;
    assert!(refused.code != Some(0) && refused.output.contains("format 2"), "{refused:?}");
    let current = PathBuf::from(KVCTL);
    let refused = cluster.back_up_with(&current, 3).await;
    assert!(refused.code == Some(3) && refused.output.contains("is not upgraded"), "{refused:?}");
    upgrade(&mut cluster, 3, &load).await;
    sample::check(cluster.node(3)).await;
    load.stop_and_check().await;
    cluster.wait_until_converged().await;

    // There is no way back, with the directory or without it.
    cluster.kill(3);
    // In that version, the report of the second core may overtake the cause from the first one.
    let names_cause = async || {
        cluster.start_program(3, earlier, &[]);
        let exit = cluster.exit_of(3).await;
        let is_named = !exit.output.contains("ended while it started");
        if is_named {
            exit.assert_error(16, &["identity"]);
        }
        is_named
    };
    wait_until("the earlier version names the cause", names_cause).await;
    cluster.wipe(3);
    cluster.start_program(3, earlier, &["--recover"]);
    cluster.exit_of(3).await.assert_error(16, &["link format"]);
}

pub async fn upgrade(cluster: &mut Cluster, id: u32, load: &Load) {
    cluster.terminate(id).await.assert_prints(&[]);
    cluster.start_all().await;
    let is_serving = async || {
        let health = cluster.node(id).health().check(HealthCheckRequest::default()).await;
        health.expect("the node answers").into_inner().status() == ServingStatus::Serving
    };
    wait_until("the upgraded node is healthy", is_serving).await;
    load.wait_for_writes(100).await;
}
