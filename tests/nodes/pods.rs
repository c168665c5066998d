//! kvctl as it runs in and beside pods: through a forwarded port, and before its cluster serves.

use distribkv::tls::Subject;

use crate::processes::wait::wait_until;
use crate::processes::web::request;
use crate::processes::{Cluster, Exit, Process, free_port};

#[track_caller]
fn assert_exit(exit: Exit, code: i32, text: &str) {
    exit.observe(code, text).expect(text);
}

/// A cluster whose certificate is valid only for the host that it advertises, on which no node listens.
async fn hidden_cluster(nodes: u32) -> Cluster {
    let mut cluster = Cluster::new_quick(nodes);
    cluster.issue("node", Subject { name: "node", hosts: &["127.0.0.9"], days: 1 });
    cluster.kvctl_flags += " --cacert ca.crt";
    let peers = Vec::from_iter((0..nodes).map(|_| format!("http://127.0.0.1:{}", free_port())));
    let founders = Vec::from_iter(peers.iter().zip(1..).map(|(url, id)| format!("n{id}={url}"))).join(",");
    for (node, peer) in cluster.nodes.iter_mut().zip(&peers) {
        node.membership = Some(format!(
            "--name n{} --initial-cluster {founders} --listen-peer-urls {peer} \
             --initial-advertise-peer-urls {peer} --listen-client-urls https://{} \
             --advertise-client-urls https://{} --cert-file node.crt --key-file node.key",
            node.id,
            node.address,
            advertised(&node.address)
        ));
    }
    cluster.start_all().await;
    cluster
}

fn advertised(address: &str) -> String {
    address.replace("127.0.0.1", "127.0.0.9")
}

#[tokio::test]
async fn commands_work_with_tls_through_one_forwarded_port() {
    let cluster = hidden_cluster(3).await;
    let node = advertised(cluster.address(1));
    let forward = format!("{node}={}", cluster.address(1));
    let kvctl = |line: &str| {
        let mut command = cluster.kvctl_command_at(&node, line);
        command.env("KVCTL_CONNECT_TO", &forward);
        Process::start(command)
    };
    let lines = "put a 1|export keys|import keys|status|backup all|--keyspace etcd put b 2|transfer 0 2|\
        transfer etcd 2|transfer etcd 3|transfer etcd 3|transfer etcd 1|keyspace create blue|\
        keyspace backup etcd etcd.db|keyspace restore green etcd.db|--keyspace green get b";
    for line in lines.split('|') {
        kvctl(line).wait_for_exit().await.observe(0, "").expect(line);
    }
    kvctl("archive run ./archive").wait_for_line("stored a snapshot").await;
    let source = format!("{node} --source-cacert ca.crt --source-connect-to {forward}");
    let mirror = |line: String| kvctl(&format!("--keyspace blue mirror {line}"));
    let run = mirror(format!("run {source}"));
    run.wait_for_line("following the source").await;
    let fence = async || mirror(format!("fence --yes {source}")).wait_for_exit().await.code == Some(0);
    wait_until("the mirror is sealed", fence).await;
    // The source's own address is closed, but the forward of `run` is open.
    let exit = mirror(format!("promote --clients-moved {node}")).wait_for_exit().await;
    assert_exit(exit, 2, "reports no status");
    assert_exit(mirror(format!("promote {source}")).wait_for_exit().await, 0, "promoted");
}

#[tokio::test]
async fn a_wrong_host_is_refused_behind_a_forward_and_ends_a_wait() {
    let cluster = hidden_cluster(1).await;
    let line = format!("--connect-to other.invalid:1={} get a", cluster.address(1));
    let exit = Process::run(cluster.kvctl_command_at("other.invalid:1", &line)).await;
    assert_exit(exit, 3, "not valid for the host other.invalid");
    assert_exit(cluster.kvctl("--connect-to localhost:1 get a").await, 2, "expected NODE=TARGET");
    for line in ["archive run ./archive --wait", &format!("mirror run {} --wait", cluster.address(1))] {
        assert_exit(cluster.kvctl(line).await, 3, "--connect-to");
        let plain = cluster.kvctl_command_at(&format!("http://{}", cluster.address(1)), line);
        assert_exit(Process::run(plain).await, 3, "requires TLS");
    }
}

#[tokio::test]
async fn the_archiver_and_the_mirror_wait_for_their_clusters() {
    let mut target = Cluster::new_quick(1);
    let mut source = Cluster::new_quick(1);
    target.kvctl_flags = "--timeout 500ms".into();
    source.kvctl_flags = "--timeout 500ms".into();
    let metrics = format!("127.0.0.1:{}", free_port());
    let archive = format!("archive run ./archive --all-keyspaces --listen-metrics {metrics}");
    let mirror = format!("mirror run {}", source.address(1));
    let mut services = Vec::new();
    for (cluster, line, code) in [(&source, &archive, 3), (&target, &mirror, 0)] {
        assert_exit(cluster.kvctl(line).await, 3, "could not be reached");
        let mut stopped = cluster.start_kvctl(&format!("{line} --wait"));
        stopped.wait_for_line("waiting to start").await;
        stopped.signal("TERM");
        assert_exit(stopped.wait_for_exit().await, code, "stopped");
        let mut command = cluster.kvctl_command(line);
        command.env("KVCTL_WAIT", "true");
        let service = Process::start(command);
        service.wait_for_line("waiting to start").await;
        services.push(service);
    }
    assert_exit(target.kvctl(&format!("{mirror} --wait --source-cacert none.crt")).await, 2, "none.crt");
    let scrape = async || request(&metrics, "GET /metrics HTTP/1.0\r\n\r\n").await.0;
    assert_eq!(scrape().await, 503);
    target.start_all().await;
    services[1].wait_for_line(source.address(1)).await;
    source.start_all().await;
    services[0].wait_for_line("stored a snapshot").await;
    assert_eq!(scrape().await, 200);
    services[1].wait_for_line("following the source").await;
}
