//! Backup, restore and inspection of an etcd keyspace with a second run over its full one.

use std::fs;

use distribkv::wire::{etcdserverpb, v1};

use crate::processes::stored::Stored;
use crate::processes::{Cluster, SHARDS, etcd, sample, web};

const TABLE: &str = "table-00008";

/// A stopped node. Its full table has `a`, `b` and `c`; its recent one replaces `b` and deletes `c`; its log
/// has `d`. Revision 5 makes the full run too large to be rewritten by a flush, which revision 8 causes.
async fn with_two_runs() -> Cluster {
    let mut cluster = Cluster::with_small_files(1, "snapshot_bytes_max = 65536\n", &[]);
    cluster.start_all().await;
    let node = cluster.node(1);
    for (key, value) in [("a", "in-full"), ("b", "old"), ("c", "doomed"), (&"x".repeat(20_000), "")] {
        sample::put(node, key, value, 0).await.expect("the key is put");
    }
    node.maintenance().snapshot(v1::SnapshotRequest::default()).await.expect("tables are written");
    sample::put(node, "b", "in-recent", 0).await.expect("the key is put");
    sample::delete(node, "c", "").await;
    sample::put(node, "y", &"y".repeat(70_000), 0).await.expect("the key is put");
    node.process().wait_for_line("table written shard=8 group=etcd index=8").await;
    sample::put(node, "d", "in-log", 0).await.expect("the key is put");
    cluster.kill(1);
    cluster
}

/// Starts the node, and returns its keys and values.
async fn contents(cluster: &mut Cluster) -> String {
    cluster.verify(1).assert_prints(&["clean: 0 damaged"]);
    cluster.start_all().await;
    let read = sample::read(cluster.node(1), 0).await.expect("the node serves");
    read.split(['@', ' ']).step_by(2).collect::<Vec<_>>().join(" ")
}

const ALL: &str = "a=in-full b=in-recent d=in-log";

#[tokio::test]
async fn both_runs_are_inspected_opened_and_backed_up() {
    let mut cluster = with_two_runs().await;
    // Four keys are the instance and the records of the finalization.
    cluster.verify(1).assert_prints(&[" tables, 8 keys"]);
    cluster.dump_group(1, SHARDS).await.assert_prints(&["kind=current key=\"c\"", "kind=removed key=\"c\""]);
    assert_eq!(contents(&mut cluster).await, ALL);
    assert_eq!(sample::read(cluster.node(1), 4).await.as_deref(), Ok("a=in-full@2 b=old@3 c=doomed@4"));
    cluster.back_up(1).await;
    cluster.kill(1);
    cluster.restore_node(1, &cluster.backup_file(), &[]).await.assert_prints(&["etcd group: 5 keys"]);
    assert_eq!(contents(&mut cluster).await, ALL);
}

#[tokio::test]
async fn a_defragmentation_merges_all_runs_and_drops_the_compacted_history() {
    let mut cluster = with_two_runs().await;
    assert_eq!(contents(&mut cluster).await, ALL);
    let node = cluster.node(1);
    sample::compact(node, 9).await;
    etcd::maintenance(node)
        .defragment(etcdserverpb::DefragmentRequest {})
        .await
        .expect("the runs are merged");
    let scrape = web::wait_for(node, "/metrics", 200, |_| true).await;
    assert_eq!(web::sum(&scrape, "distribkv_table_runs ordered") as u64, 1);
    cluster.kill(1);
    let dump = cluster.dump_group(1, SHARDS).await;
    dump.assert_prints(&["kind=current key=\"b\""]);
    assert!(!dump.output.contains("kind=history key=\"c\""), "{}", dump.output);
}

#[tokio::test]
async fn a_survivor_is_restored_from_the_readable_parts_of_both_runs() {
    let mut cluster = with_two_runs().await;
    let survivor = cluster.node(1).data_dir.clone();
    cluster.restore_node(1, &survivor, &[]).await.assert_prints(&["revision 9: 5 keys"]);
    assert_eq!(contents(&mut cluster).await, ALL);
    let (without_full, without_recent) = ("b=in-recent d=in-log", "a=in-full b=old c=doomed d=in-log");
    for (text, is_removed, loss, left) in [
        ("in-full", false, "between its start and \"x", without_full),
        ("in-full", true, "all writes up to entry", without_full),
        ("in-recent", false, "have older values", without_recent),
        ("in-recent", true, "have older values", without_recent),
    ] {
        cluster.kill(1);
        let stored = Stored::find(&survivor, TABLE, text);
        let intact = fs::read(&stored.file).expect("the table exists");
        if is_removed {
            fs::remove_file(&stored.file).expect("the table exists")
        } else {
            stored.flip_bit()
        }
        cluster.restore_node(1, &survivor, &[]).await.assert_error(17, &[TABLE, "--skip-damaged"]);
        cluster.restore_node(1, &survivor, &["--skip-damaged"]).await.assert_prints(&[loss]);
        assert_eq!(contents(&mut cluster).await, left, "{text}, removed: {is_removed}");
        fs::write(&stored.file, intact).expect("the directory is writable");
    }
}

#[tokio::test]
async fn a_restore_reports_a_transaction_that_reads_lost_history() {
    let mut cluster = with_two_runs().await;
    assert_eq!(contents(&mut cluster).await, ALL);
    let old = etcdserverpb::RangeRequest { revision: 4, ..etcd::get("b") };
    let read =
        etcdserverpb::RequestOp { request: Some(etcdserverpb::request_op::Request::RequestRange(old)) };
    let success = vec![read, etcd::put_op(etcd::put("e", "after-the-read"))];
    let txn = etcdserverpb::TxnRequest { success, ..Default::default() };
    etcd::kv(cluster.node(1)).txn(txn).await.expect("the history exists");
    cluster.kill(1);
    let survivor = cluster.node(1).data_dir.clone();
    Stored::find(&survivor, TABLE, "in-full").flip_bit();
    cluster.restore_node(1, &survivor, &["--skip-damaged"]).await.assert_prints(&["reads lost history"]);
}
