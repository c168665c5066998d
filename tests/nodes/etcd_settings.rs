//! Nodes that are started as etcd is, with separate listeners, and watched as etcd is.

use std::io::{Read as _, Write as _};
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::process::Command;

use distribkv::wire::{etcdserverpb as pb, v1};

use crate::processes::etcd::{kv, put};
use crate::processes::web::{samples, sum, wait_for};
use crate::processes::{Cluster, KVSERVER, Node, Process, WAIT_MAX, die_with_parent_flag, free_port};

/// The order of the ids is that of the names.
const NAMES: [&str; 3] = ["c", "a", "b"];

fn new_address() -> String {
    format!("127.0.0.1:{}", free_port())
}

/// Another port of a node.
fn port(address: &str) -> Node {
    Node { address: address.to_owned(), ..Node::default() }
}

#[tokio::test]
async fn members_start_with_the_settings_of_etcd_and_have_its_metrics() {
    let mut cluster = Cluster::new(3, &[]);
    let (peers, metrics) = (NAMES.map(|_| new_address()), NAMES.map(|_| new_address()));
    let initial: Vec<_> = NAMES.iter().zip(&peers).map(|(name, at)| format!("{name}=http://{at}")).collect();
    let sockets = tempfile::tempdir().expect("a directory with a short path");
    let [program, unix, notify] = ["etcd", "clients", "notify"].map(|name| sockets.path().join(name));
    std::os::unix::fs::symlink(KVSERVER, &program).expect("it is writable");
    let systemd = UnixDatagram::bind(&notify).expect("it is writable");
    for (index, node) in cluster.nodes.iter_mut().enumerate() {
        let (mut command, url) = (Command::new(&program), format!("http://{}", node.address));
        command.args([&die_with_parent_flag(), "--profile", "dev", "--snapshot-count=10000"]);
        command.env("ETCD_NAME", NAMES[index]).env("ETCD_DATA_DIR", &node.data_dir);
        command.args(["--initial-cluster", &initial.join(","), "--advertise-client-urls", &url]);
        command.arg(format!("--listen-peer-urls=http://{}", peers[index]));
        command.arg(format!("--listen-metrics-urls=http://{}", metrics[index]));
        if index == 0 {
            command.env("NOTIFY_SOCKET", &notify);
            command.arg(format!("--listen-client-urls={url},unix://{}", unix.display()));
        } else {
            command.arg(format!("--listen-client-urls={url}"));
        }
        node.process = Some(Process::start(command));
    }
    for node in &cluster.nodes {
        node.process().wait_for_line("kvserver ready:").await;
    }
    cluster.node(1).process().wait_for_line("snapshot-count").await;
    let mut message = [0; 100];
    systemd.set_read_timeout(Some(WAIT_MAX)).expect("it is open");
    while !message.split(|byte| *byte == b'\n').any(|line| line == b"READY=1") {
        systemd.recv(&mut message).expect("the node notifies systemd");
    }

    let (mut socket, mut answer) = (UnixStream::connect(&unix).expect("the node listens"), String::new());
    socket.write_all(b"POST /v3/maintenance/status HTTP/1.0\r\n\r\n").expect("it is open");
    socket.read_to_string(&mut answer).expect("the node answers");
    assert!(answer.contains(r#""member_id":"3""#), "{answer}");
    check_members(&cluster, &peers).await;
    for address in [&peers[0], &metrics[0]] {
        kv(&port(address)).put(put("k", "v")).await.expect_err("this port serves no clients");
    }
    check_metrics(&mut cluster, &port(&metrics[0])).await;
}

#[tokio::test]
async fn a_founder_is_reachable_as_soon_as_it_is_ready() {
    let mut cluster = Cluster::new_quick(3);
    let peers = [(); 3].map(|()| format!("http://{}", new_address()));
    let initial = format!("n1={},n2={},n3={}", peers[0], peers[1], peers[2]);
    for (node, peer) in cluster.nodes.iter_mut().zip(&peers) {
        let (id, url) = (node.id, format!("http://{}", node.address));
        node.membership = Some(format!("--name n{id} --initial-cluster {initial} --listen-peer-urls {peer}"));
        node.flags = format!("--listen-client-urls {url} --advertise-client-urls {url}");
    }
    cluster.start_all().await;
    let check = async |id| {
        let table = async { cluster.node(id).cluster().shards(v1::ShardsRequest {}).await };
        let (status, table) = tokio::join!(cluster.kvctl_at(id, "status"), table);
        status.assert_prints(&[]);
        assert!(!status.output.contains("unreachable"), "{}", status.output);
        let nodes = table.expect("it is served").into_inner().nodes;
        assert_eq!(Vec::from_iter(nodes.into_iter().map(|node| node.address)), cluster.addresses());
    };
    tokio::join!(check(1), check(2), check(3));
}

async fn check_members(cluster: &Cluster, peers: &[String; 3]) {
    let mut client = pb::cluster_client::ClusterClient::new(cluster.node(2).channel());
    let list = client.member_list(pb::MemberListRequest { linearizable: true }).await;
    let members = list.expect("it is served").into_inner().members;
    let found = members.into_iter().map(|member| (member.name, member.peer_ur_ls, member.client_ur_ls));
    let urls = |address: &str| vec![format!("http://{address}")];
    let expected = [1, 2, 0].map(|at| (NAMES[at].into(), urls(&peers[at]), urls(&cluster.nodes[at].address)));
    assert_eq!(found.collect::<Vec<_>>(), expected);
}

async fn check_metrics(cluster: &mut Cluster, metrics: &Node) {
    let before = wait_for(metrics, "/metrics", 200, |page| page.contains("etcd_server_has_leader 1")).await;
    assert!(samples(&before).contains_key("etcd_server_proposals_failed_total"));
    kv(cluster.node(1)).put(put("k", vec![1; 100_000])).await.expect("it is served");
    let growth = [
        ("etcd_server_proposals_applied_total", 1.0),
        ("etcd_disk_wal_fsync_duration_seconds_count", 1.0),
        ("etcd_mvcc_db_total_size_in_use_in_bytes", 100_000.0),
        ("etcd_network_client_grpc_received_bytes_total", 100_000.0),
        ("etcd_network_peer_sent_bytes_total", 100_000.0),
        ("etcd_network_peer_round_trip_time_seconds_count", 1.0),
    ];
    wait_for(metrics, "/metrics", 200, |page| {
        growth.iter().all(|(name, least)| sum(page, name) >= sum(&before, name) + least)
    })
    .await;
    (2..=3).for_each(|id| cluster.kill(id));
    wait_for(metrics, "/metrics", 200, |page| sum(page, "etcd_server_has_leader") == 0.0).await;
}

#[tokio::test]
async fn a_node_with_an_ignored_setting_drains_on_a_signal() {
    let mut cluster = Cluster::new(1, &["--snapshot-count=10000"]);
    cluster.start_all().await;
    // The kernel may give a signal to any thread that does not block it. `sigwait` unblocks it while it
    // waits.
    let threads = std::fs::read_dir(format!("/proc/{}/task", cluster.node(1).process().id()));
    for thread in threads.expect("the node runs").flatten() {
        let Ok(status) = std::fs::read_to_string(thread.path().join("status")) else { continue };
        let is_exiting = status.contains("Threads:\t0");
        let blocks = !status.contains("SigBlk:\t0000000000000000");
        assert!(blocks || is_exiting || status.starts_with("Name:\tsignals"), "{status}");
    }
    cluster.terminate(1).await.assert_prints(&["snapshot-count", "stopped"]);
}

/// Asserts that a node refuses a YAML file together with a flag. `URL` stands for a free address.
async fn assert_file_is_refused(cluster: &Cluster, text: &str, flag: &str, cause: &str) {
    let text = format!("listen-peer-urls: http://{}\n{}", new_address(), text.replace("URL", &new_address()));
    std::fs::write(cluster.dir().join("etcd.yml"), text).expect("it is writable");
    let mut command = Command::new(KVSERVER);
    command.args([&die_with_parent_flag(), "--profile=dev", "--config-file=etcd.yml"]);
    command.args(flag.replace("URL", &new_address()).split_whitespace()).current_dir(cluster.dir());
    Process::run(command).await.assert_error(2, &[cause]);
}

#[tokio::test]
async fn a_file_with_discovery_is_refused() {
    let cluster = Cluster::new(0, &[]);
    for (section, cause) in
        [("{token: t}", "config.token"), ("{client: {endpoints: [h]}}", "client.endpoints")]
    {
        let text = format!("listen-client-urls: http://URL\ndiscovery-config: {section}");
        assert_file_is_refused(&cluster, &text, "", cause).await;
    }
}

#[tokio::test]
async fn a_leftover_flag_does_not_hide_the_data_of_a_file() {
    let mut cluster = Cluster::quick(1).await;
    cluster.kill(1);
    for (line, flag, cause) in [
        ("data-dir: node-1", "--data-dir=old", "the data of --config-file is in node-1"),
        ("initial-cluster-state: existing", "--initial-cluster-state=new", "overrides initial-cluster-state"),
        ("---\ndata-dir: old", "", "several documents"),
    ] {
        assert_file_is_refused(&cluster, &format!("listen-client-urls: http://URL\n{line}"), flag, cause)
            .await;
    }
    assert!(!cluster.dir().join("old").exists());
}

#[tokio::test]
async fn a_leftover_flag_does_not_remove_a_protection_of_a_file() {
    let cluster = Cluster::new(0, &[]);
    let text = "listen-client-urls: https://URL\n\
                client-transport-security: {cert-file: c, key-file: k, trusted-CA-file: ca, \
                client-cert-auth: true}";
    for (flag, cause) in [
        ("--listen-client-urls=http://URL", "without the TLS of --config-file"),
        ("--listen-client-http-urls=http://URL", "without the TLS of --config-file"),
        ("--trusted-ca-file=old", "overrides client-transport-security.trusted-CA-file"),
        ("--client-cert-auth=false", "overrides client-transport-security.client-cert-auth"),
    ] {
        assert_file_is_refused(&cluster, text, flag, cause).await;
    }
}

#[tokio::test]
async fn no_more_proposals_are_applied_than_committed_after_a_restart() {
    let mut cluster = Cluster::quick(1).await;
    for _ in 0..10 {
        kv(cluster.node(1)).put(put("k", "v")).await.expect("it is served");
    }
    cluster.kill(1);
    cluster.start_all().await;
    let page = wait_for(cluster.node(1), "/metrics", 200, |_| true).await;
    let [applied, committed] =
        ["applied", "committed"].map(|it| sum(&page, &format!("etcd_server_proposals_{it}_total")));
    assert!(0.0 < applied && applied <= committed, "{applied} of {committed}");
}
