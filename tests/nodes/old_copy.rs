//! A node is started from an old copy of its data directory, with the one peer that lacks the last write.

use std::fs;
use std::process::Command;

use crate::processes::wait::wait_until;
use crate::processes::{Cluster, Process, get, put};

/// Writes `k` through a node, with retries while a new leader is elected.
async fn write(cluster: &Cluster, id: u32, value: &str) {
    wait_until(&format!("node {id} writes"), async || cluster.node(id).kv().put(put("k", value)).await).await;
}

#[tokio::test]
async fn an_old_copy_is_refused_and_the_newest_directory_is_accepted_again() {
    let mut cluster = Cluster::quick(3).await;
    write(&cluster, 1, "old").await;
    assert_eq!(cluster.terminate(2).await.code, Some(0));
    let dir = cluster.node(2).data_dir.clone();
    let [copy, newest] = ["copy", "newest"].map(|name| cluster.dir().join(name));
    assert!(Command::new("cp").arg("-a").args([&dir, &copy]).status().expect("cp runs").success());
    // A write without node 1 proves that node 3 has met the new start.
    cluster.kill(1);
    cluster.start(2);
    write(&cluster, 3, "old").await;
    cluster.start_all().await;
    cluster.kill(3);
    write(&cluster, 1, "new").await;
    // Node 3 misses this start, so the newest directory needs a second hello below.
    cluster.kill(2);
    cluster.start_ready(&[2]).await;
    cluster.kill(1);
    cluster.kill(2);
    fs::rename(&dir, &newest).and_then(|()| fs::rename(&copy, &dir)).expect("the node is stopped");

    let words = ["refused by node 3", "an older copy", "--recover"];
    cluster.start(3);
    Process::run(cluster.command(2)).await.assert_error(20, &words);
    cluster.kill(3);
    Process::run(cluster.command(2)).await.assert_error(20, &words);
    let verified = cluster.verify(2);
    assert!(verified.code == Some(4) && verified.output.contains("an older copy"), "{verified:?}");

    fs::remove_dir_all(&dir).and_then(|()| fs::rename(&newest, &dir)).expect("the node is stopped");
    cluster.start(2);
    cluster.start_ready(&[3]).await;
    let read = cluster.node(3).kv().get(get("k")).await.expect("two nodes are a quorum").into_inner();
    assert_eq!(read.kv.expect("the key exists").value, &b"new"[..]);
}
