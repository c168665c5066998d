//! kvctl, the probes, the status page and the `ready` line agree on the health of a node.

use distribkv::wire::etcdserverpb as pb;

use super::fleet::Fleet;
use crate::processes::etcd::{self, wait_until};
use crate::processes::stored::noise;
use crate::processes::web;

/// Stores 16 MiB in tables, and stops the nodes. After a restart they have no entries to send in their place.
async fn fill_and_stop(fleet: &mut Fleet) {
    for number in 0..16 {
        let put = etcd::put(&format!("k{number}"), noise(number, 1 << 20));
        wait_until("a put", async || etcd::kv(fleet.cluster.node(1)).put(put.clone()).await.is_ok()).await;
    }
    fleet.kvctl("snapshot").await.assert_prints(&[]);
    (1..=fleet.endpoints().len() as u32).for_each(|id| fleet.cluster.kill(id));
}

async fn wait_for_status(fleet: &Fleet, text: &str) {
    wait_until(text, async || fleet.kvctl_at(1, "status").await.output.contains(text)).await;
}

/// Three voters after a change of members, of which the last one has no vote in the etcd keyspace.
async fn with_recovering_node() -> Fleet {
    let mut fleet = Fleet::plain(3).await;
    fleet.kvctl("member add other --peer-urls 127.0.0.9:1").await.assert_prints(&[]);
    fleet.kvctl("member remove other").await.assert_prints(&[]);
    fill_and_stop(&mut fleet).await;
    std::fs::remove_dir_all(&fleet.cluster.node(3).data_dir).expect("the node is stopped");
    fleet.start(3, "--recover");
    fleet.cluster.node(3).process().wait_for_line("known to 0 of").await;
    // Directories in the place of the incomplete files make each fetch of that group fail.
    let lane = |id| fleet.cluster.node(id).data_dir.join("lane-0");
    for file in (1..=2).flat_map(|id| std::fs::read_dir(lane(id)).expect("it exists")).flatten() {
        if let Some(name) = file.file_name().to_str().filter(|name| name.starts_with("table-00008")) {
            std::fs::create_dir_all(lane(3).join(format!("{name}.part"))).expect("writable");
        }
    }
    fleet.start_ready(&[1, 2]).await;
    // The number of learners also passes 1 while it rises.
    let is_last = |page: &str| {
        ["recovering", "learning", "learning ordered"]
            .map(|series| web::sum(page, &format!("distribkv_replicas_{series}")))
            == [0.0, 1.0, 1.0]
    };
    web::wait_for(fleet.cluster.node(3), "/metrics", 200, is_last).await;
    fleet
}

#[tokio::test]
async fn a_node_is_not_healthy_before_it_votes_in_every_group() {
    let fleet = with_recovering_node().await;
    wait_for_status(&fleet, "etcd group without a vote").await;
    wait_until("no voter", async || fleet.members("").await == ["1 voter", "2 voter", "3 promoting"]).await;
    let node = fleet.cluster.node(3);
    web::wait_for(node, "/readyz/non_learner", 503, |body| body.contains("without a vote")).await;
    web::wait_for(fleet.cluster.node(1), "/status.json", 200, |body| body.contains(r#""name":"no_vote""#))
        .await;
    node.process().wait_for_line("etcd group without a vote").await;
    assert!(!node.process().output_lines().concat().contains("kvserver ready"));
}

#[tokio::test]
async fn an_alarm_and_a_refused_link_are_problems_of_a_ready_node() {
    let mut fleet = Fleet::plain(3).await;
    let alarm = pb::AlarmRequest { action: 1, member_id: 1, alarm: 1 };
    etcd::maintenance(fleet.cluster.node(1)).alarm(alarm).await.expect("it is raised");
    fleet.cluster.wipe(3);
    fleet.flags.insert(3, format!("--id 1 --peers {}", fleet.address(3)));
    fleet.start_ready(&[3]).await;
    wait_for_status(&fleet, "etcd group with a NOSPACE alarm, 1 links refused").await;
    web::wait_for(fleet.cluster.node(1), "/readyz", 200, |_| true).await;
}

#[tokio::test]
async fn a_group_that_has_lost_its_majority_says_so() {
    let mut fleet = with_recovering_node().await;
    fleet.cluster.wipe(2);
    // A leader that has not stepped down yet would repair the node.
    web::wait_for(fleet.cluster.node(1), "/metrics", 200, |page| page.contains("\netcd_server_has_leader 0"))
        .await;
    fleet.start(2, &format!("--recover --join {}", fleet.address(1)));
    let line = fleet.cluster.node(1).process().wait_for_line("no leader can be elected").await;
    assert!(line.contains("group=etcd") && line.contains("restore"), "{line}");
}

#[tokio::test]
async fn a_joining_node_is_not_offered_to_clients_and_turns_reads_away() {
    let mut fleet = Fleet::plain(1).await;
    fill_and_stop(&mut fleet).await;
    fleet.start_ready(&[1]).await;
    std::fs::write(fleet.cluster.dir().join("slow.toml"), "[node]\njoin_bytes_per_s = 1048576")
        .expect("writable");
    let new = fleet.prepare();
    fleet.kvctl(&format!("member add n2 --peer-urls {}", fleet.address(new))).await.assert_prints(&[]);
    fleet.start(new, "--config slow.toml");
    wait_until("the start", async || fleet.members("").await[1] == "2 joining").await;
    let mut client = pb::cluster_client::ClusterClient::new(fleet.cluster.node(1).channel());
    let mut urls = async || {
        let listed = client.member_list(pb::MemberListRequest { linearizable: true }).await;
        listed.expect("it is served").into_inner().members.remove(1).client_ur_ls
    };
    assert_eq!(urls().await, [""; 0]);
    wait_for_status(&fleet, "etcd group fetching data").await;
    for serializable in [false, true] {
        let read = etcd::kv(fleet.cluster.node(new))
            .range(pb::RangeRequest { serializable, ..etcd::get("k") })
            .await;
        let status = read.expect_err("the node lacks the data");
        assert!(
            status.code() == tonic::Code::Unavailable && status.message().contains("getting its data"),
            "{status}"
        );
    }
    fleet.cluster.kill(new);
    fleet.start_ready(&[new]).await;
    assert_eq!(urls().await, [format!("http://{}", fleet.address(new))]);
}
