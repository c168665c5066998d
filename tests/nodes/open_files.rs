//! A low limit on open files, with many value files or many clients.

use std::io::Write as _;
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use distribkv::env::os::process::raise_open_files;
use distribkv::wire::v1;

use crate::processes::skip::skip;
use crate::processes::stored::{lane_files, noise};
use crate::processes::{Cluster, Exit, Process, WAIT_MAX, put, sample};

const OPEN_FILES_MAX: usize = 100;

/// Starts `kvserver` with a limit on open files, as `prlimit` takes it.
fn limited(limit: &str, subcommand: &[&str], node: &Command) -> Command {
    let mut command = Command::new("prlimit");
    command.arg(format!("--nofile={limit}")).arg(node.get_program()).args(subcommand).args(node.get_args());
    command
}

async fn run_limited(limit: &str, subcommand: &[&str], node: &Command) -> Exit {
    Process::run(limited(limit, subcommand, node)).await
}

/// The first bytes of an idle gRPC client.
const GRPC: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Opens more connections than a limit of 1,024 files allows, which send only these bytes. `None`: skipped.
fn idle_clients(address: &str, bytes: &[&[u8]]) -> Option<Vec<TcpStream>> {
    const CLIENTS: usize = 1200;
    if raise_open_files().expect("a limit") < 2 * CLIENTS as u64 {
        skip("the limit on open files is too low");
        return None;
    }
    let connect = |bytes: &&[u8]| {
        let mut client = TcpStream::connect(address).expect("the backlog has room");
        // The node may have refused it already.
        let _ = client.write_all(bytes);
        client
    };
    Some(bytes.iter().cycle().take(CLIENTS).map(connect).collect())
}

#[tokio::test]
async fn idle_clients_leave_the_files_for_a_flush() {
    let of_each_kind: &[&[u8]] = &[GRPC, b"", b"GET / HTTP/1.1\r\n", b"DKVLINK1"];
    let cases = [("64", "epoll", &[GRPC][..]), ("4", "auto", of_each_kind), ("1", "auto", &[b""])];
    for (cores, io, bytes) in cases {
        let mut cluster = Cluster::new(1, &["--cores", cores, "--io", io]);
        cluster.launch(1, limited("1024", &[], &cluster.command(1)));
        cluster.wait_until_ready(1).await;
        let (node, channel) = (cluster.node(1), cluster.node(1).channel());
        let mut kv = v1::kv_client::KvClient::new(channel.clone());
        for number in 0..40 {
            kv.put(put(&format!("key{number}"), "value")).await.expect("the node is ready");
        }
        let Some(_clients) = idle_clients(&node.address, bytes) else { return };
        // The node accepts what it will.
        tokio::time::sleep(Duration::from_millis(300)).await;
        let mut maintenance = v1::maintenance_client::MaintenanceClient::new(channel);
        let flushed =
            tokio::time::timeout(WAIT_MAX, maintenance.snapshot(v1::SnapshotRequest::default())).await;
        let log = node.process().output();
        assert!(matches!(flushed, Ok(Ok(_))), "{cores} cores: {flushed:?}\n{log}");
        assert!(!log.contains("Too many open files"), "{cores} cores: {log}");
    }
}

#[tokio::test]
async fn a_peer_links_to_a_node_whose_clients_have_all_connections() {
    let mut cluster = Cluster::new(2, &["--cores", "8"]);
    cluster.launch(1, limited("400", &[], &cluster.command(1)));
    cluster.start_all().await;
    cluster.kill(2);
    let Some(_clients) = idle_clients(&cluster.node(1).address, &[GRPC]) else { return };
    cluster.node(1).process().wait_for_line("no more are accepted").await;
    cluster.start_all().await;
    let log = cluster.node(1).process().output();
    assert!(!log.contains("Too many open files"), "{log}");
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
