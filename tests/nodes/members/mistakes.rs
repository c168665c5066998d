//! Mistyped and hasty changes, and the texts that help an operator on.

use super::fleet::Fleet;
use crate::processes::free_port;

#[tokio::test]
async fn a_corrected_replacement_still_replaces_the_old_member() {
    let mut fleet = Fleet::plain(3).await;
    fleet.cluster.wipe(3);
    fleet.kvctl("member replace node-3 n4 --peer-urls 127.0.0.9:1").await.assert_prints(&[]);
    let new = fleet.prepare();
    fleet.start(new, "");
    fleet
        .kvctl(&format!("member replace n4 n4 --peer-urls {} --wait", fleet.address(new)))
        .await
        .assert_prints(&[]);
    assert_eq!(fleet.members("").await, ["1 voter", "2 voter", "5 voter"]);
}

#[tokio::test]
async fn replacements_may_follow_each_other_quickly() {
    let fleet = Fleet::plain(1).await;
    fleet.kvctl("member add new --peer-urls 127.0.0.9:1").await.assert_prints(&[]);
    for _ in 0..34 {
        fleet.kvctl("member replace new new --peer-urls 127.0.0.9:1").await.assert_prints(&[]);
    }
    assert_eq!(fleet.members("").await, ["1 voter", "36 unstarted"]);
}

#[tokio::test]
async fn an_unreachable_joiner_is_listed_with_its_link_error() {
    let fleet = Fleet::plain(1).await;
    fleet.kvctl("member add new --peer-urls 127.0.0.9:1").await.assert_prints(&[]);
    fleet.kvctl("member list").await.assert_prints(&["no link: "]);
}

#[tokio::test]
async fn the_address_of_a_member_stays_in_use_after_a_mistyped_update() {
    let fleet = Fleet::plain(1).await;
    fleet.kvctl("member update 1 --peer-urls 127.0.0.9:1").await.assert_prints(&[]);
    let added = fleet.kvctl(&format!("member add new --peer-urls {}", fleet.address(1))).await;
    assert!(added.code == Some(2) && added.output.contains("is the address of member 1"), "{added:?}");
}

#[tokio::test]
async fn the_printed_command_starts_a_node_with_the_ports_of_the_others() {
    let mut fleet = Fleet::unstarted(1);
    let (clients, port) = (fleet.address(1).to_owned(), free_port());
    let peers = format!(
        "--listen-peer-urls http://127.0.0.1:{port} --initial-advertise-peer-urls http://127.0.0.1:{port}"
    );
    fleet.flags.insert(1, format!("--listen-client-urls http://{clients} {peers}"));
    fleet.start_ready(&[1]).await;
    let new = fleet.prepare();
    let added = fleet.kvctl(&format!("member add n2 --peer-urls http://127.0.0.2:{port}")).await;
    let flags = added.output.lines().find_map(|line| line.strip_prefix("  kvserver ")).expect("a command");
    fleet.flags.insert(new, flags.into());
    fleet.cluster.nodes[1].address = clients.replace("127.0.0.1", "127.0.0.2");
    fleet.start_ready(&[new]).await;
    fleet.kvctl_at(new, "put key value").await.assert_prints(&[]);
}

#[tokio::test]
async fn a_deleted_directory_is_not_reported_as_a_fault_of_the_disk() {
    let mut fleet = Fleet::plain(3).await;
    let delete = |fleet: &Fleet, id: u32| {
        let dir = &fleet.cluster.node(id).data_dir;
        std::fs::rename(dir, dir.with_extension("gone")).expect("it exists");
    };
    fleet.kvctl("member remove 3").await.assert_prints(&[]);
    fleet.cluster.node(3).process().wait_for_line("was removed").await;
    (2..=3).for_each(|id| delete(&fleet, id));
    // Each node writes the next change of members to its directory.
    let _change = fleet.start_kvctl("member add new --peer-urls 127.0.0.9:1");
    fleet.exit(3).await.assert_prints(&[]);
    fleet.exit(2).await.assert_error(18, &["was deleted or moved"]);
}

#[tokio::test]
async fn adding_to_a_protected_cluster_without_tls_for_peers_gives_a_warning() {
    let fleet = Fleet::plain(1).await;
    assert!(!fleet.kvctl("member add a --peer-urls 127.0.0.9:1").await.output.contains("no TLS for peers"));
    fleet.kvctl("user add root:secret").await.assert_prints(&[]);
    fleet.kvctl("auth enable").await.assert_prints(&[]);
    let added = fleet.kvctl("--user root:secret member add b --peer-urls 127.0.0.8:1").await;
    added.assert_prints(&["no TLS for peers"]);
}

#[tokio::test]
async fn access_control_stays_off_while_a_removed_node_may_forward_calls() {
    let mut fleet = Fleet::plain(1).await;
    fleet.kvctl("user add root:secret").await.assert_prints(&[]);
    let new = fleet.prepare();
    let add = format!("member add n2 --learner --peer-urls {}", fleet.address(new));
    fleet.kvctl(&add).await.assert_prints(&[]);
    fleet.start_ready(&[new]).await;
    fleet.cluster.kill(new);
    fleet.kvctl_at(1, "member remove n2").await.assert_prints(&[]);
    let output = fleet.kvctl_at(1, "auth enable").await.output;
    assert!(output.contains("stays off: no confirmation from node 2"), "{output}");
}
