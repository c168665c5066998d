//! Nine nodes in three zones hold more than fits on one of their disks, with TLS and access control. Under an
//! audited load they lose a node, and then a zone. Then they lose all disks, and return from an archive.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use distribkv::client::{Clerk, Credentials};
use distribkv::tls::Authority;
use distribkv::wire::v1;
use xxhash_rust::xxh3::xxh3_128;

use super::healing::{MIB, SEGMENT_BYTES, assert_filled, assert_still, fill, rows_of, view};
use super::zone_of;
use crate::archive::encryption::new_key_file;
use crate::archive::site::printed_flags;
use crate::processes::loadgen::{AuditedLoad, audit_of};
use crate::processes::small_disk::SmallDisk;
use crate::processes::wait::{WAIT, observe};
use crate::processes::{Cluster, Process, WAIT_MAX};

const NODES: u32 = 9;
/// The two survivors of a zone each need room for half of the data, for a further shard, and for a busy log.
const DISK_BYTES: u64 = 192 * MIB;
const DEAD_AFTER: Duration = Duration::from_secs(8);
const KEY_FLAG: &str = "--encryption-key-file archive.key";

/// Node 2 runs throughout.
fn root(cluster: &Cluster) -> Clerk {
    cluster.clerk(2, Some(Credentials::new("root", "secret"))).with_timeout(WAIT_MAX)
}

fn equip(cluster: &mut Cluster, id: u32, disks: &[SmallDisk]) {
    cluster.give_zone(id);
    cluster.node_mut(id).data_dir = disks[id as usize - 1].path().join("data");
}

/// Three founders, and six members that join.
async fn grow(disks: &[SmallDisk]) -> Cluster {
    let mut cluster = Cluster::new_elastic(0, &[]);
    cluster.use_small_reserve();
    cluster.ca = Some(Authority::new("ca").expect("a CA"));
    cluster.kvctl_flags += " --cacert ca.crt --user root:secret";
    cluster.found(3);
    for id in 1..=3 {
        equip(&mut cluster, id, disks);
    }
    cluster.start_all().await;
    for line in
        ["user add root:secret", "auth enable", "--keyspace etcd put k kept", "placement set --replicas 3"]
    {
        cluster.kvctl(line).await.assert_prints(&[]);
    }
    for _ in 3..NODES {
        let id = cluster.prepare();
        equip(&mut cluster, id, disks);
        let line = format!("member add n{id} --peer-urls https://{}", cluster.address(id));
        cluster.kvctl(&line).await.assert_prints(&[]);
        cluster.start_ready(&[id]).await;
        cluster.members("--wait").await;
    }
    cluster.kvctl("placement resume").await.assert_prints(&[]);
    let clerk = root(&cluster);
    let has_no_moves = async || observe(view(&clerk).await, |it| it.moves.is_empty());
    WAIT.within(4 * WAIT_MAX).every_ms(250).until("the moves end", has_no_moves).await;
    cluster.set_dead_after(DEAD_AFTER).await;
    cluster
}

/// Loses node 1 for good, and then zone c.
async fn lose_nodes_under_load(cluster: &mut Cluster, clerk: &Clerk) {
    let ca = cluster.dir().join("ca.crt").display().to_string();
    let flags = "--target clerk --user root:secret --workload mixed:50 --keys 1000 --rate 200 --cacert";
    let load = AuditedLoad::start(&cluster.endpoints(), flags.split(' ').chain([ca.as_str()])).await;
    assert_eq!(view(clerk).await.warnings, Vec::<String>::new());
    cluster.assert_reserves_kept();
    cluster.wipe(1);
    cluster.wait_until_replaced(1).await;
    cluster.kvctl("member remove 1").await.assert_prints(&["removed member 1"]);
    let rows = rows_of(&view(clerk).await);
    for row in &rows {
        let mut zones = Vec::from_iter(row.iter().copied().map(zone_of));
        zones.sort_unstable();
        assert!(zones == ["a", "b", "c"] && !row.contains(&1), "{rows:?}");
    }
    load.wait_for_operations().await;

    cluster.assert_reserves_kept();
    for id in [3, 6, 9] {
        cluster.wipe(id);
    }
    assert_still(clerk, &rows, 2 * DEAD_AFTER).await;
    println!("the audit: {}", audit_of(&load.stop_and_check().await));
}

/// The hash of the value, the revision and the version of each key.
async fn all_keys(clerk: &Clerk) -> BTreeMap<Vec<u8>, (u128, u64, u64)> {
    let (mut scan, mut keys) = (clerk.scan(v1::ScanRequest::default()), BTreeMap::new());
    while let Some(page) = scan.next().await.expect("the cluster serves") {
        keys.extend(
            page.iter().map(|kv| (kv.key.to_vec(), (xxh3_128(&kv.value), kv.mod_revision, kv.version))),
        );
    }
    keys
}

/// Replaces all nodes. Each restore has its temporary files on the disk of its node.
async fn restore(cluster: &mut Cluster, disks: &[SmallDisk]) {
    cluster.found(NODES);
    let mut flags = format!("--replicas 3 --zones {}", Vec::from_iter((1..=NODES).map(zone_of)).join(","));
    for (id, disk) in (1..).zip(disks) {
        equip(cluster, id, disks);
        let mut command = cluster.restore_command(id, &format!("--from archive {KEY_FLAG} {flags}"));
        command.env("TMPDIR", disk.path());
        let exit = Process::run(command).await;
        exit.assert_prints(&[&format!("node {id} of {NODES} restored")]);
        if id == 1 {
            flags = printed_flags(&exit.output).into();
        }
    }
    cluster.start_all().await;
}

#[tokio::test]
#[ignore = "takes minutes; `.ci/long drill` runs it"]
async fn more_data_than_one_disk_holds_outlasts_a_node_a_zone_and_all_disks() {
    let disks: Option<Vec<_>> = (0..NODES).map(|_| SmallDisk::or_skip(DISK_BYTES)).collect();
    let Some(disks) = disks else { return };
    // An upper bound: the log and the reserve each take at least two segments.
    let room = disks[0].free_bytes() - 4 * SEGMENT_BYTES;
    let bytes = room * 6 / 5;
    let mut cluster = grow(&disks).await;
    fs::write(cluster.dir().join("archive.key"), new_key_file().0).expect("the test directory is writable");
    let line = format!("archive run archive --interval 1s --require-last-backup {KEY_FLAG}");
    let mut archiver = cluster.start_kvctl(&line);
    let clerk = root(&cluster);
    fill(&clerk, bytes).await;
    cluster.kvctl("snapshot").await.assert_prints(&[]);
    let stored = Vec::from_iter((1..=NODES).map(|id| cluster.stored_bytes(id)));
    println!("a disk has room for {room} bytes; the data has {bytes}; the nodes store {stored:?}");
    assert!(stored.iter().sum::<u64>() >= 3 * bytes);

    lose_nodes_under_load(&mut cluster, &clerk).await;
    assert_filled(&clerk, bytes).await;
    // Each shard still accepts writes.
    fill(&clerk, MIB).await;
    let keys = all_keys(&clerk).await;
    archiver.signal("TERM");
    archiver.wait_for_exit().await.assert_prints(&["stopped"]);
    cluster.assert_reserves_kept();
    for id in cluster.running() {
        cluster.wipe(id);
    }

    restore(&mut cluster, &disks).await;
    let clerk = root(&cluster);
    let restored = all_keys(&clerk).await;
    for (key, state) in &keys {
        assert_eq!(restored.get(key), Some(state), "{}", key.escape_ascii());
    }
    assert_eq!(restored.len(), keys.len());
    cluster.kvctl("--keyspace etcd get k").await.assert_prints(&["kept"]);
    cluster.kvctl("placement").await.assert_prints(&["replicas=3 moves=0", "or of a zone"]);
    cluster.clerk(2, None).get("k").await.expect_err("access control is restored");
    fill(&clerk, MIB).await;
    cluster.assert_reserves_kept();
}
