//! A group with more value files than a process may open.

use std::process::Command;

use distribkv::wire::v1;

use crate::processes::stored::{lane_files, noise};
use crate::processes::{Cluster, Exit, Process, sample};

const OPEN_FILES_MAX: usize = 100;

/// Runs `kvserver` with a limit on open files, as `prlimit` takes it, until it exits.
async fn run_limited(limit: &str, subcommand: &[&str], node: &Command) -> Exit {
    let mut command = Command::new("prlimit");
    command.arg(format!("--nofile={limit}")).arg(node.get_program()).args(subcommand).args(node.get_args());
    Process::start(command).wait_for_exit().await
}

#[tokio::test]
async fn a_start_names_the_limit_and_a_restore_raises_it() {
    let mut cluster = Cluster::with_small_files(3, "snapshot_bytes_max = 65536\n", &[]);
    cluster.start_all().await;
    let node = cluster.node(1);
    sample::read(node, 0).await.expect("the keyspace has a leader");
    for number in 0.. {
        if lane_files(&node.data_dir, "table-00008").len() > OPEN_FILES_MAX + 20 {
            break;
        }
        assert!(number < 2000, "the values get no files");
        // A write is refused while a flush is late.
        drop(sample::put(node, &format!("large/{number}"), &noise(number, 70_000), 0).await);
    }
    node.maintenance().snapshot(v1::SnapshotRequest::default()).await.expect("tables are written");
    (1..=3).for_each(|id| cluster.kill(id));

    let started = run_limited(&OPEN_FILES_MAX.to_string(), &[], &cluster.command(1)).await;
    assert!(started.code == Some(1) && started.output.contains("Too many open files"), "{started:?}");
    assert!(!started.output.contains("state is damaged"), "{started:?}");

    let survivor = cluster.node(1).data_dir.to_string_lossy().into_owned();
    cluster.nodes[0].data_dir.as_mut_os_string().push("-restored");
    let restore = ["restore", "--from-data-dir", &survivor];
    let restored = run_limited(&format!("{OPEN_FILES_MAX}:"), &restore, &cluster.command(1)).await;
    restored.assert_prints(&["etcd group"]);
}
