//! Mistyped and hasty changes, and the texts that help an operator on.

use crate::processes::network::PrivateNetwork;
use crate::processes::{Cluster, QUICK_FLAGS, free_port};

#[tokio::test]
async fn a_corrected_replacement_still_replaces_the_old_member() {
    let mut cluster = Cluster::elastic(3).await;
    cluster.wipe(3);
    cluster.kvctl("member replace node-3 n4 --peer-urls 127.0.0.9:1").await.assert_prints(&[]);
    let new = cluster.prepare();
    cluster.start(new);
    cluster
        .kvctl(&format!("member replace n4 n4 --peer-urls {} --wait", cluster.address(new)))
        .await
        .assert_prints(&[]);
    assert_eq!(cluster.members("").await, ["1 voter", "2 voter", "5 voter"]);
}

#[tokio::test]
async fn replacements_may_follow_each_other_quickly() {
    let cluster = Cluster::elastic(1).await;
    cluster.kvctl("member add new --peer-urls 127.0.0.9:1").await.assert_prints(&[]);
    for _ in 0..34 {
        cluster.kvctl("member replace new new --peer-urls 127.0.0.9:1").await.assert_prints(&[]);
    }
    assert_eq!(cluster.members("").await, ["1 voter", "36 unstarted"]);
}

#[tokio::test]
async fn an_unreachable_joiner_is_listed_with_its_link_error() {
    let cluster = Cluster::elastic(1).await;
    cluster.kvctl("member add new --peer-urls 127.0.0.9:1").await.assert_prints(&[]);
    cluster.kvctl("member list").await.assert_prints(&["no link: "]);
}

#[tokio::test]
async fn a_silent_voter_is_listed_as_unreachable_while_its_link_lasts() {
    let mut cluster = Cluster::new_elastic(3, &["--election-timeout-ms", "2000"]);
    cluster.start_all().await;
    cluster.node(3).process().signal("STOP");
    cluster.kvctl_at(1, "member list").await.assert_prints(&["unreachable: "]);
}

#[tokio::test]
async fn the_address_of_a_member_stays_in_use_after_a_mistyped_update() {
    let cluster = Cluster::elastic(1).await;
    cluster.kvctl("member update 1 --peer-urls 127.0.0.9:1").await.assert_prints(&[]);
    let added = cluster.kvctl(&format!("member add new --peer-urls {}", cluster.address(1))).await;
    assert!(added.code == Some(2) && added.output.contains("is the address of member 1"), "{added:?}");
}

#[tokio::test]
async fn the_printed_command_starts_a_node_with_the_ports_of_the_others() {
    let mut cluster = Cluster::new_elastic(1, &QUICK_FLAGS);
    let (clients, port) = (cluster.address(1).to_owned(), free_port());
    let peers = format!(
        "--listen-peer-urls http://127.0.0.1:{port} --initial-advertise-peer-urls http://127.0.0.1:{port}"
    );
    cluster.set_membership(1, format!("--listen-client-urls http://{clients} {peers}"));
    cluster.start_ready(&[1]).await;
    let new = cluster.prepare();
    let added = cluster.kvctl(&format!("member add n2 --peer-urls http://127.0.0.2:{port}")).await;
    let flags = added.output.lines().find_map(|line| line.strip_prefix("  kvserver ")).expect("a command");
    cluster.set_membership(new, flags.into());
    cluster.nodes[1].address = clients.replace("127.0.0.1", "127.0.0.2");
    cluster.start_ready(&[new]).await;
    cluster.kvctl_at(new, "put key value").await.assert_prints(&[]);
}

#[tokio::test]
async fn a_deleted_directory_is_not_reported_as_a_fault_of_the_disk() {
    let mut cluster = Cluster::elastic(3).await;
    let delete = |cluster: &Cluster, id: u32| {
        let dir = &cluster.node(id).data_dir;
        std::fs::rename(dir, dir.with_extension("gone")).expect("it exists");
    };
    cluster.kvctl("member remove 3").await.assert_prints(&[]);
    cluster.node(3).process().wait_for_line("was removed").await;
    (2..=3).for_each(|id| delete(&cluster, id));
    // Each node writes the next change of members to its directory.
    let _change = cluster.start_kvctl("member add new --peer-urls 127.0.0.9:1");
    cluster.exit_of(3).await.assert_prints(&[]);
    cluster.exit_of(2).await.assert_error(18, &["was deleted or moved"]);
}

#[tokio::test]
async fn adding_to_a_protected_cluster_with_open_links_gives_a_warning() {
    let Some(network) = PrivateNetwork::enter().await else { return };
    let mut cluster = network.cluster(1);
    cluster.start_all_with(|_, command| _ = command.arg("--insecure")).await;
    assert!(!cluster.kvctl("member add a --peer-urls 127.0.0.9:1").await.output.contains("no TLS for peers"));
    cluster.kvctl("user add root:secret").await.assert_prints(&[]);
    cluster.kvctl("auth enable").await.assert_prints(&[]);
    let added = cluster.kvctl("--user root:secret member add b --peer-urls 127.0.0.8:1").await;
    added.assert_prints(&["no TLS for peers"]);
}

#[tokio::test]
async fn access_control_stays_off_while_a_removed_node_may_forward_calls() {
    let mut cluster = Cluster::elastic(1).await;
    cluster.kvctl("user add root:secret").await.assert_prints(&[]);
    let new = cluster.prepare();
    let add = format!("member add n2 --learner --peer-urls {}", cluster.address(new));
    cluster.kvctl(&add).await.assert_prints(&[]);
    cluster.start_ready(&[new]).await;
    cluster.kill(new);
    cluster.kvctl_at(1, "member remove n2").await.assert_prints(&[]);
    let output = cluster.kvctl_at(1, "auth enable").await.output;
    assert!(output.contains("stays off: no confirmation from node 2"), "{output}");
}
