//! Mapped pages of tables that disappear under a running node, because the files are truncated.

use std::fs::{self, File};

use distribkv::wire::v1::{self, Consistency};

use crate::processes::wait::{OFTEN, observe};
use crate::processes::{Cluster, SHARDS, get, key_of, put};

/// The damages that a node has counted, and the repaired ones among them.
async fn damage_counters(cluster: &Cluster, id: u32) -> (u64, u64) {
    let status = cluster.node(id).cluster().status(v1::StatusRequest {}).await.expect("the node answers");
    let lanes = status.into_inner().lanes;
    lanes.iter().fold((0, 0), |sum, lane| (sum.0 + lane.damaged_total, sum.1 + lane.repaired_total))
}

#[tokio::test]
async fn truncated_tables_are_repaired_without_a_restart() {
    let mut cluster = Cluster::quick(3).await;
    for shard in 0..SHARDS {
        cluster.node(1).kv().put(put(&key_of(shard, "k"), "v")).await.expect("the call succeeds");
    }
    // After this, node 1 has applied every write and its tables contain them.
    cluster.wait_until_converged().await;
    cluster
        .node(1)
        .maintenance()
        .snapshot(v1::SnapshotRequest::default())
        .await
        .expect("the snapshots are written");
    let lanes = fs::read_dir(&cluster.node(1).data_dir).expect("the node has a data directory").flatten();
    let files = lanes.filter(|entry| entry.path().is_dir()).flat_map(|lane| fs::read_dir(lane.path()));
    let mut cut = 0;
    for file in files.flatten().flatten().map(|file| file.path()) {
        // The reads below do not reach the additional groups, so their damage would be found at any time.
        let is_hashed =
            (0..SHARDS).any(|shard| file.to_string_lossy().contains(&format!("table-{shard:05}")));
        if is_hashed && file.extension().is_some_and(|extension| extension == "tab") {
            File::options()
                .write(true)
                .open(file)
                .and_then(|file| file.set_len(4096))
                .expect("the table is truncated");
            cut += 1;
        }
    }
    assert!(cut >= SHARDS, "{cut} tables of {SHARDS} shards");

    let counters = async || {
        for shard in 0..SHARDS {
            let mut stale = get(&key_of(shard, "k"));
            stale.consistency = Consistency::Stale as i32;
            // Reads are refused until the replica is repaired, and never return missing data.
            if let Ok(answer) = cluster.node(1).kv().get(stale).await {
                assert_eq!(answer.into_inner().kv.expect("the key was written").value, b"v"[..]);
            }
        }
        observe(damage_counters(&cluster, 1).await, |it| *it == (SHARDS.into(), SHARDS.into()))
    };
    OFTEN.until("each shard is damaged and repaired", counters).await;
    cluster.wait_until_recovered(1).await;
    assert!(!cluster.nodes[0].process.as_mut().expect("the node was started").has_exited());
    // Without node 3, every quorum needs the repaired replicas.
    cluster.kill(3);
    for shard in 0..SHARDS {
        let answer = cluster
            .node(1)
            .kv()
            .get(get(&key_of(shard, "k")))
            .await
            .expect("two of three nodes are a quorum");
        assert_eq!(answer.into_inner().kv.expect("the key was written").value, b"v"[..]);
    }
}
