//! The only founder of a cluster loses its disk, and starts with its usual flags.

use crate::processes::{Cluster, FOUNDING_WAIT, KVCTL, Process, QUICK_FLAGS};

/// Node 2 lists node 1, which is stopped and wiped.
async fn grow_and_wipe(cluster: &mut Cluster) {
    cluster.add("").await;
    cluster.members("--wait").await;
    cluster.wipe(1);
}

fn start_waiting(cluster: &mut Cluster) {
    let mut command = cluster.command(1);
    command.env(FOUNDING_WAIT, "600000");
    cluster.launch(1, command);
}

async fn assert_stops(cluster: &mut Cluster) -> String {
    let (exit, way_back) = (cluster.exit_of(1).await, format!("--recover --join {}", cluster.address(2)));
    exit.assert_error(22, &[&way_back, "--serve-alone"]);
    exit.output
}

#[tokio::test]
async fn it_stops_before_it_serves_although_it_knows_no_host_of_a_certificate() {
    let mut cluster = Cluster::elastic_with_tls(1, &QUICK_FLAGS).await;
    grow_and_wipe(&mut cluster).await;
    start_waiting(&mut cluster);
    assert!(!assert_stops(&mut cluster).await.contains("kvserver ready"));
    cluster.kill(2);
    cluster.start(1);
    assert_stops(&mut cluster).await;
}

#[tokio::test]
async fn it_answers_no_stale_read_while_it_waits() {
    let mut cluster = Cluster::new(1, &QUICK_FLAGS);
    start_waiting(&mut cluster);
    cluster.node(1).process().wait_for_line("kvserver waiting").await;
    // The key may exist in the real cluster, so "absent", with code 1, would be wrong.
    let mut command = cluster.tool(KVCTL);
    command.args(["--endpoints", &cluster.node(1).address, "--timeout", "1s", "get", "--stale", "key"]);
    let exit = Process::run(command).await;
    assert_eq!(exit.code, Some(3), "{exit:?}");
}

#[tokio::test]
async fn a_late_member_stops_it_and_a_flag_resumes_it_with_its_data() {
    let mut cluster = Cluster::elastic(1).await;
    grow_and_wipe(&mut cluster).await;
    cluster.kill(2);
    cluster.start_ready(&[1]).await;
    cluster.kvctl_at(1, "put key alone").await.assert_prints(&[]);
    cluster.start(2);
    assert_stops(&mut cluster).await;
    for flags in ["--serve-alone", ""] {
        cluster.start_with(1, flags);
        cluster.wait_until_ready(1).await;
        cluster.node(1).process().wait_for_line("serves a cluster of its own").await;
        cluster.kvctl_at(1, "get key").await.assert_prints(&["alone"]);
        cluster.kill(1);
    }
}

#[tokio::test]
async fn a_forced_cluster_outlasts_its_former_members_but_not_its_later_ones() {
    let mut cluster = Cluster::elastic(1).await;
    cluster.add("").await;
    cluster.members("--wait").await;
    cluster.kill(1);
    cluster.start_with(1, "--force-new-cluster");
    cluster.wait_until_ready(1).await;
    cluster.node(2).process().wait_for_line("refused by node 1").await;
    cluster.kvctl_at(1, "put key value").await.assert_prints(&[]);
    cluster.wipe(2);
    cluster.nodes.pop();
    // The usual flags give another cluster id than the restore did.
    grow_and_wipe(&mut cluster).await;
    cluster.start(1);
    assert_stops(&mut cluster).await;
}

#[tokio::test]
async fn a_mistyped_address_in_another_cluster_does_not_stop_it() {
    let mut cluster = Cluster::elastic(1).await;
    let other = cluster.prepare();
    cluster.set_membership(other, format!("--id 1 --peers {}", cluster.address(other)));
    cluster.start_ready(&[other]).await;
    let add = format!("member add typo --peer-urls {}", cluster.address(other));
    cluster.kvctl_at(1, &add).await.assert_prints(&[]);
    cluster.node(1).process().wait_for_line("refused by node 2").await;
    cluster.kvctl_at(other, "put key value").await.assert_prints(&[]);
}

#[tokio::test]
async fn a_certificate_for_the_host_of_no_member_gets_no_answer() {
    let mut cluster = Cluster::elastic_with_tls(1, &QUICK_FLAGS).await;
    let outsider = cluster.prepare();
    cluster.start(outsider);
    cluster.node(outsider).process().wait_for_line("closed the connection").await;
}
