//! The etcd keyspace in everything that stores or moves a shard: log, tables, repair, backup and restore.

use distribkv::wire::v1;
use tonic::Code;

use crate::processes::small_disk::SmallDisk;
use crate::processes::stored::{Stored, noise};
use crate::processes::tools::{backup_format, fixture};
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, SHARDS, get, sample};

/// The prefix of the keyspace's table files.
const TABLE: &str = "table-00008";

async fn with_sample(nodes: u32) -> Cluster {
    let mut cluster = Cluster::with_small_files(nodes, "", &[]);
    cluster.start_all().await;
    sample::write(cluster.node(1)).await;
    cluster
}

/// Makes a node write tables with every acknowledged change of the keyspace.
async fn snapshot(cluster: &Cluster, id: u32) {
    sample::read(cluster.node(id), 0).await.expect("the replica catches up");
    cluster
        .node(id)
        .maintenance()
        .snapshot(v1::SnapshotRequest::default())
        .await
        .expect("tables are written");
}

#[tokio::test]
async fn history_and_leases_are_kept_in_the_log_and_in_tables() {
    let mut cluster = with_sample(1).await;
    cluster.kill(1);
    cluster.dump_group(1, SHARDS).await.assert_prints(&[
        "command=put key=\"a\" value_bytes=5 value=\"first\"",
        "command=delete-range key=\"gone\"",
        "command=compact revision=3",
        "command=grant lease=0000000000000077 ttl_s=3600",
    ]);
    cluster.start_all().await;
    sample::check(cluster.node(1)).await;
    snapshot(&cluster, 1).await;
    cluster.kill(1);
    // Four keys are the instance and the records of the finalization.
    cluster.verify(1).assert_prints(&["clean: 0 damaged", " tables, 6 keys"]);
    let kinds = ["kind=current key=\"a\"", "kind=history key=\"gone\"", "kind=attachment key=\"leased\""];
    cluster.dump_group(1, SHARDS).await.assert_prints(&kinds);
    cluster.start_all().await;
    sample::check(cluster.node(1)).await;
}

#[tokio::test]
async fn lagging_damaged_and_wiped_replicas_get_history_and_leases() {
    let mut cluster = Cluster::with_small_files(3, "", &[]);
    cluster.start_all().await;
    cluster.kill(3);
    sample::write(cluster.node(1)).await;
    for id in [1, 2] {
        snapshot(&cluster, id).await;
    }
    // After a restart the entries are not in memory either.
    [1, 2].into_iter().for_each(|id| cluster.kill(id));
    cluster.start_all().await;
    sample::check(cluster.node(3)).await;

    cluster.kill(2);
    Stored::find(&cluster.node(2).data_dir, TABLE, "third").flip_bit();
    let verified = cluster.verify(2);
    assert!(verified.code == Some(3) && verified.output.contains(TABLE), "{verified:?}");
    cluster.start_all().await;
    sample::check(cluster.node(2)).await;
    cluster.wait_until_recovered(2).await;

    cluster.wipe(1);
    cluster.start_with(1, "--recover");
    cluster.wait_until_ready(1).await;
    cluster.wait_until_recovered(1).await;
    cluster.wait_until_converged().await;
    assert!(cluster.groups(1).await[0].snapshot_index > 0, "node 1 has fetched a table");
    // Every quorum now needs both repaired replicas.
    cluster.kill(3);
    sample::check(cluster.node(1)).await;
    sample::revoke(cluster.node(2), sample::LEASE).await;
    assert_eq!(sample::read(cluster.node(1), 0).await.as_deref(), Ok("a=third@4"));
}

#[tokio::test]
async fn a_backup_includes_the_keyspace_and_its_leases() {
    let mut cluster = Cluster::with_small_files(3, "", &[]);
    cluster.start_all().await;
    sample::grant(cluster.node(1), 1).await;
    sample::write(cluster.node(1)).await;
    snapshot(&cluster, 2).await;
    // This lease is newer than the table, although the revision is the same.
    sample::grant(cluster.node(1), 2).await;
    assert!(cluster.backup_has_groups(2).await);
    for id in 1..=3 {
        cluster.kill(id);
        cluster.restore_node(id, &cluster.backup_file(), &[]).await.assert_prints(&["etcd group: 2 keys"]);
        cluster.verify(id).assert_prints(&["clean: 0 damaged"]);
    }
    cluster.start_all().await;
    sample::check_restored(cluster.node(3)).await;
    sample::revoke(cluster.node(3), 2).await;
    cluster.wait_until_converged().await;
}

/// Both fixtures are of a cluster with one shard and the key `native`. The second also has the sample.
#[tokio::test]
async fn backups_of_both_formats_are_restored() {
    for (format, summary) in [(1, "1 shards, 1 keys"), (2, "1 shards, 3 keys")] {
        let mut cluster = Cluster::with_small_files(1, "", &["--shards", "1"]);
        // A restore is recorded next to its source.
        let file = cluster.backup_file();
        std::fs::copy(fixture(&format!("backup-{format}")), &file).expect("the fixture exists");
        assert_eq!(backup_format(&file), format);
        cluster.restore_node(1, &file, &[]).await.assert_prints(&[summary]);
        cluster.start_all().await;
        let node = cluster.node(1);
        let found = node.kv().get(get("native")).await.expect("the node serves").into_inner().kv;
        assert_eq!(found.map(|kv| kv.value), Some("kept".into()));
        if format == 1 { sample::write(node).await } else { sample::check_restored(node).await }
    }
}

#[tokio::test]
async fn the_keyspace_is_restored_from_the_table_and_the_log_of_a_survivor() {
    let mut cluster = with_sample(1).await;
    // Large values keep the value of `p2` in a block of its own.
    for (number, key) in ["old", "p1", "p2", "p3"].into_iter().enumerate() {
        sample::put(cluster.node(1), key, &noise(number, 40_000), 0).await.expect("the key is put");
    }
    snapshot(&cluster, 1).await;
    sample::delete(cluster.node(1), "o", "p").await;
    cluster.kill(1);
    let survivor = cluster.node(1).data_dir.clone();
    cluster.restore_node(1, &survivor, &[]).await.assert_prints(&["etcd group", "revision 12: 5 keys"]);
    cluster.start_all().await;
    sample::check_restored(cluster.node(1)).await;
    cluster.kill(1);

    Stored::find(&survivor, TABLE, &noise(2, 30)).flip_bit();
    cluster.restore_node(1, &survivor, &[]).await.assert_error(17, &[TABLE, "--skip-damaged"]);
    let restored = cluster.restore_node(1, &survivor, &["--skip-damaged"]).await;
    restored.assert_prints(&["between \"p1\" and \"p3\"", "revision 12: 4 keys"]);
    cluster.verify(1).assert_prints(&["clean: 0 damaged"]);
    cluster.start_all().await;
    sample::check_restored(cluster.node(1)).await;
}

/// Puts a key until it is refused for lack of space, or until it is accepted.
async fn wait_for_space(cluster: &Cluster, is_full: bool) {
    wait_until("the node notices the change", async || {
        let refusal = sample::put(cluster.node(1), "probe", "", 0).await.err();
        if let Some(status) = &refusal {
            let expected = (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded");
            assert_eq!((status.code(), status.message()), expected);
        }
        observe(refusal, |refusal| refusal.is_some() == is_full)
    })
    .await;
}

#[tokio::test]
async fn a_full_disk_refuses_only_changes_that_grow_the_keyspace() {
    let Some(disk) = SmallDisk::or_skip(160 << 20) else { return };
    let settings = "snapshot_bytes_max = 1048576\nsnapshot_bytes_min = 131072\n";
    let mut cluster = Cluster::with_small_files(1, settings, &[]);
    cluster.nodes[0].data_dir = disk.path().join("data");
    cluster.start_all().await;
    let node = cluster.node(1);
    sample::write(node).await;
    disk.fill();
    wait_for_space(&cluster, true).await;
    sample::check(node).await;
    sample::delete(node, "a", "").await;
    sample::revoke(node, sample::LEASE).await;
    sample::compact(node, 7).await;
    disk.free();
    wait_for_space(&cluster, false).await;
    assert_eq!(sample::read(node, 0).await.as_deref(), Ok(""));
}
