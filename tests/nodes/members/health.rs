//! kvctl, the probes, the status page and the `ready` line agree on the health of a node.

use distribkv::wire::etcdserverpb as pb;

use crate::processes::etcd::{self};
use crate::processes::stored::noise;
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, web};

/// Stores 16 MiB in tables, and stops the nodes. After a restart they have no entries to send in their place.
async fn fill_and_stop(cluster: &mut Cluster) {
    for number in 0..16 {
        let put = etcd::put(&format!("k{number}"), noise(number, 1 << 20));
        wait_until("a put", async || etcd::kv(cluster.node(1)).put(put.clone()).await).await;
    }
    cluster.kvctl("snapshot").await.assert_prints(&[]);
    (1..=cluster.endpoints().len() as u32).for_each(|id| cluster.kill(id));
}

async fn wait_for_status(cluster: &Cluster, text: &str) {
    wait_until(text, async || observe(cluster.kvctl_at(1, "status").await, |it| it.output.contains(text)))
        .await;
}

/// Three voters after a change of members, of which the last one has no vote in the etcd keyspace.
async fn with_recovering_node() -> Cluster {
    let mut cluster = Cluster::elastic(3).await;
    cluster.kvctl("member add other --peer-urls 127.0.0.9:1").await.assert_prints(&[]);
    cluster.kvctl("member remove other").await.assert_prints(&[]);
    fill_and_stop(&mut cluster).await;
    std::fs::remove_dir_all(&cluster.node(3).data_dir).expect("the node is stopped");
    cluster.start_with(3, "--recover");
    cluster.node(3).process().wait_for_line("known to 0 of").await;
    // Directories in the place of the incomplete files make each fetch of that group fail.
    let lane = |id| cluster.node(id).data_dir.join("lane-0");
    for file in (1..=2).flat_map(|id| std::fs::read_dir(lane(id)).expect("it exists")).flatten() {
        if let Some(name) = file.file_name().to_str().filter(|name| name.starts_with("table-00008")) {
            std::fs::create_dir_all(lane(3).join(format!("{name}.part"))).expect("writable");
        }
    }
    cluster.start_ready(&[1, 2]).await;
    // The number of learners also passes 1 while it rises.
    let is_last = |page: &str| {
        ["recovering", "learning", "learning ordered"]
            .map(|series| web::sum(page, &format!("distribkv_replicas_{series}")))
            == [0.0, 1.0, 1.0]
    };
    web::wait_for(cluster.node(3), "/metrics", 200, is_last).await;
    cluster
}

#[tokio::test]
async fn a_node_is_not_healthy_before_it_votes_in_every_group() {
    let cluster = with_recovering_node().await;
    wait_for_status(&cluster, "etcd group without a vote").await;
    wait_until("no voter", async || {
        observe(cluster.members("").await, |it| *it == ["1 voter", "2 voter", "3 promoting"])
    })
    .await;
    let node = cluster.node(3);
    web::wait_for(node, "/readyz/non_learner", 503, |body| body.contains("without a vote")).await;
    web::wait_for(cluster.node(1), "/status.json", 200, |body| body.contains(r#""name":"no_vote""#)).await;
    node.process().wait_for_line("etcd group without a vote").await;
    assert!(!node.process().output_lines().concat().contains("kvserver ready"));
}

#[tokio::test]
async fn an_alarm_and_a_refused_link_are_problems_of_a_ready_node() {
    let mut cluster = Cluster::elastic(3).await;
    let alarm = pb::AlarmRequest { action: 1, member_id: 1, alarm: 1 };
    etcd::maintenance(cluster.node(1)).alarm(alarm).await.expect("it is raised");
    cluster.wipe(3);
    cluster.set_membership(3, format!("--id 1 --peers {}", cluster.address(3)));
    cluster.start_ready(&[3]).await;
    wait_for_status(&cluster, "etcd group with a NOSPACE alarm, 1 links refused").await;
    web::wait_for(cluster.node(1), "/readyz", 200, |_| true).await;
}

#[tokio::test]
async fn a_group_that_has_lost_its_majority_says_so() {
    let mut cluster = with_recovering_node().await;
    cluster.wipe(2);
    // A leader that has not stepped down yet would repair the node.
    web::wait_for(cluster.node(1), "/metrics", 200, |page| page.contains("\netcd_server_has_leader 0")).await;
    cluster.start_with(2, &format!("--recover --join {}", cluster.address(1)));
    let line = cluster.node(1).process().wait_for_line("no leader can be elected").await;
    assert!(line.contains("group=etcd") && line.contains("restore"), "{line}");
}

#[tokio::test]
async fn a_joining_node_is_not_offered_to_clients_and_turns_reads_away() {
    let mut cluster = Cluster::elastic(1).await;
    fill_and_stop(&mut cluster).await;
    cluster.start_ready(&[1]).await;
    std::fs::write(cluster.dir().join("slow.toml"), "[node]\njoin_bytes_per_s = 1048576").expect("writable");
    let new = cluster.prepare();
    cluster.kvctl(&format!("member add n2 --peer-urls {}", cluster.address(new))).await.assert_prints(&[]);
    cluster.start_with(new, "--config slow.toml");
    wait_until("the start", async || observe(cluster.members("").await, |it| it[1] == "2 joining")).await;
    let mut client = pb::cluster_client::ClusterClient::new(cluster.node(1).channel());
    let mut urls = async || {
        let listed = client.member_list(pb::MemberListRequest { linearizable: true }).await;
        listed.expect("it is served").into_inner().members.remove(1).client_ur_ls
    };
    assert_eq!(urls().await, [""; 0]);
    wait_for_status(&cluster, "etcd group fetching data").await;
    for serializable in [false, true] {
        let read =
            etcd::kv(cluster.node(new)).range(pb::RangeRequest { serializable, ..etcd::get("k") }).await;
        let status = read.expect_err("the node lacks the data");
        assert!(
            status.code() == tonic::Code::Unavailable && status.message().contains("getting its data"),
            "{status}"
        );
    }
    cluster.kill(new);
    cluster.start_ready(&[new]).await;
    assert_eq!(urls().await, [format!("http://{}", cluster.address(new))]);
}
