//! The procedures of an operator: learners, replacements, moves, mistakes, lost directories and restores.

use std::time::Duration;

use distribkv::client::Clerk;

use crate::processes::loadgen::AuditedLoad;
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, Exit, KVSERVER, Process, QUICK_FLAGS, free_port, web};

#[track_caller]
fn assert_refused(exit: &Exit, reason: &str) {
    assert!(exit.code == Some(2) && exit.output.contains(reason), "expected {reason:?}: {exit:?}");
}

async fn wait_until_healthy(cluster: &Cluster, nodes: usize) {
    let status =
        async || observe(cluster.kvctl("status").await, |it| it.output.matches(" ok").count() == nodes);
    wait_until(&format!("{nodes} nodes are healthy"), status).await;
}

#[tokio::test]
async fn a_dead_node_is_replaced_with_one_command_and_one_start() {
    let mut cluster = Cluster::elastic(3).await;
    cluster.kvctl("put key value").await.assert_prints(&[]);
    cluster.wipe(3);
    let is_down =
        async || observe(cluster.kvctl("member list").await, |it| it.output.contains("unreachable"));
    wait_until("the link is down", is_down).await;
    // The leaders count a node as active for an election timeout.
    tokio::time::sleep(crate::processes::QUICK_ELECTION * 2).await;
    assert_refused(&cluster.kvctl("member remove node-2").await, "would cost the quorum");
    let new = cluster.prepare();
    cluster.start(new);
    cluster.node(new).process().wait_for_line("run `kvctl member add").await;
    let replace = format!("member replace node-3 n4 --peer-urls {} --wait", cluster.address(new));
    cluster.kvctl(&replace).await.assert_prints(&["--join=", "joined member 4 (n4)"]);
    assert_eq!(cluster.members("").await, ["1 voter", "2 voter", "4 voter"]);

    cluster.wipe(1);
    let same = cluster.prepare();
    cluster.nodes[same as usize - 1].address = cluster.address(1).to_owned();
    cluster
        .kvctl(&format!("member replace 1 n5 --peer-urls {}", cluster.address(1)))
        .await
        .assert_prints(&[]);
    cluster.start_with(same, &format!("--initial-advertise-peer-urls {}", cluster.address(1)));
    assert_eq!(cluster.members("--wait").await, ["2 voter", "4 voter", "5 voter"]);
    cluster.kill(2);
    cluster.kvctl("get key").await.assert_prints(&["value"]);
}

#[tokio::test]
async fn mistakes_cost_a_single_node_no_availability() {
    let mut cluster = Cluster::elastic(1).await;
    // The second address leads to the node itself.
    let own_port = cluster.address(1).rsplit(':').next().expect("a port").to_owned();
    for (name, address) in
        [("typo", format!("127.0.0.9:{}", free_port())), ("own", format!("localhost:{own_port}"))]
    {
        cluster.kvctl(&format!("member add {name} --peer-urls {address}")).await.assert_prints(&["added"]);
    }
    cluster.kill(1);
    cluster.start_ready(&[1]).await;
    cluster.kvctl("put key value").await.assert_prints(&[]);
    cluster.kvctl("member list").await.assert_prints(&["typo", "unstarted"]);
    let metrics = web::wait_for(cluster.node(1), "/metrics", 200, |_| true).await;
    assert!(metrics.contains("distribkv_cluster_members{state=\"unstarted\"} 2"), "{metrics}");
    cluster.kvctl("user add root:secret").await.assert_prints(&[]);
    cluster.kvctl("auth enable").await.assert_prints(&[]);
    assert_eq!(cluster.kvctl("member remove typo").await.code, Some(2), "changes need root");
    for (line, reason) in [
        ("add typo --peer-urls 127.0.0.9:1".to_owned(), "member 2 has this name"),
        (format!("add other --peer-urls {}", cluster.address(1)), "is the address of member 1"),
        ("add other --peer-urls nowhere".into(), "is no peer URL"),
        ("promote typo".into(), "not a learner"),
        ("remove node-1".into(), "last voter"),
        ("remove nobody".into(), "has no member"),
    ] {
        assert_refused(&cluster.kvctl(&format!("--user root:secret member {line}")).await, reason);
    }
    cluster.kvctl("--user root:secret member remove typo").await.assert_prints(&["removed member 2 (typo)"]);
}

#[tokio::test]
async fn a_learner_serves_is_promoted_and_moves() {
    let mut cluster = Cluster::elastic(1).await;
    cluster.kvctl("put key value").await.assert_prints(&[]);
    // The learner then needs tables.
    cluster.kvctl("snapshot").await.assert_prints(&[]);
    let id = cluster.add("--learner").await;
    assert_eq!(cluster.members("--wait").await, ["1 voter", "2 learner"]);
    cluster.kvctl_at(id, "get --stale key").await.assert_prints(&["value"]);
    wait_until_healthy(&cluster, 2).await;
    let page = web::wait_for(cluster.node(1), "/status.json", 200, |_| true).await;
    assert!(page.contains(r#""name":"n2","problems":[],"state":"learner""#), "{page}");
    cluster.kvctl("member promote n2").await.assert_prints(&["two voters", "promoted member 2"]);

    // With two voters, a mistyped address must not cut the link.
    let moved = format!("127.0.0.7:{}", free_port());
    cluster.kvctl("member update n2 --peer-urls 127.0.0.9:1").await.assert_prints(&["updated"]);
    cluster.kill(1);
    cluster.start_ready(&[1]).await;
    cluster.kvctl_at(1, "member list").await.assert_prints(&[&format!("still at {}", cluster.address(id))]);
    cluster.kvctl(&format!("member update n2 --peer-urls {moved}")).await.assert_prints(&["updated"]);
    cluster.terminate(id).await.assert_prints(&[]);
    cluster.start_with(id, &format!("--initial-advertise-peer-urls {moved}"));
    cluster.nodes[1].address = moved;
    cluster.wait_until_ready(id).await;
    cluster.kvctl_at(id, "put key moved").await.assert_prints(&[]);
}

#[tokio::test]
async fn a_keyspace_client_survives_the_move_of_its_only_endpoint() {
    let mut cluster = Cluster::elastic(3).await;
    let clerk = Clerk::connect([cluster.address(1)]).expect("a valid address");
    // The calls list the members in the background.
    for _ in 0..3 {
        clerk.keyspace().put("key", "value").await.expect("the cluster serves");
        tokio::time::sleep(Duration::from_millis(600)).await;
    }
    cluster.kvctl("member update 1 --peer-urls 127.0.0.9:1").await.assert_prints(&["updated"]);
    cluster.terminate(1).await.assert_prints(&[]);
    assert_eq!(clerk.keyspace().get("key").await.expect("the others serve").count, 1);
}

#[tokio::test]
async fn the_directory_decides_the_id_whatever_the_flags_list() {
    let mut cluster = Cluster::elastic(3).await;
    cluster.kvctl("member remove 1").await.assert_prints(&["removed"]);
    cluster.exit_of(1).await.assert_prints(&[]);
    cluster.kill(2);
    let peers = format!("--peers {},{}", cluster.address(2), cluster.address(3));
    cluster.set_membership(2, format!("--id 2 {peers} --listen 127.0.0.2:{}", free_port()));
    cluster.start(2);
    cluster.exit_of(2).await.assert_error(15, &["those of node 3", "belongs to node 2"]);
    cluster.set_membership(2, format!("--id 1 {peers}"));
    cluster.start_ready(&[2]).await;
    assert_eq!(cluster.members("").await, ["2 voter", "3 voter"]);
}

#[tokio::test]
async fn a_node_that_was_moved_while_it_was_stopped_finds_its_cluster() {
    let mut cluster = Cluster::elastic(3).await;
    cluster.kill(3);
    let (old, moved) = (cluster.address(3).to_owned(), format!("127.0.0.7:{}", free_port()));
    cluster.kvctl(&format!("member update 3 --peer-urls {moved}")).await.assert_prints(&["updated"]);
    cluster
        .set_membership(3, format!("--id 3 --peers {}", cluster.addresses().join(",").replace(&old, &moved)));
    cluster.nodes[2].address = moved;
    cluster.start(3);
    cluster.exit_of(3).await.assert_error(15, &["--join"]);
    cluster.start_with(3, &format!("--join {}", cluster.address(1)));
    cluster.wait_until_ready(3).await;
    cluster.kill(1);
    cluster.kvctl_at(3, "put key moved").await.assert_prints(&[]);
}

#[tokio::test]
async fn lost_directories_are_recovered_after_a_change() {
    let mut cluster = Cluster::elastic(1).await;
    cluster.kvctl("put key value").await.assert_prints(&[]);
    for _ in 0..2 {
        cluster.add("").await;
    }
    cluster.members("--wait").await;
    for id in [3, 1] {
        cluster.wipe(id);
        cluster.start(id);
        if id == 1 {
            cluster.exit_of(id).await.assert_error(22, &["--recover --join"]);
            cluster.wipe(id);
        } else {
            cluster.exit_of(id).await.assert_error(20, &["--recover"]);
        }
        cluster.start_with(id, &format!("--recover --join {}", cluster.address(2)));
        cluster.wait_until_ready(id).await;
        wait_until_healthy(&cluster, 3).await;
    }
    cluster.kill(2);
    cluster.kvctl("get key").await.assert_prints(&["value"]);
}

#[tokio::test]
async fn a_founder_that_recovers_with_join_continues_after_a_failure() {
    let mut cluster = Cluster::elastic(3).await;
    cluster.kvctl("put key value").await.assert_prints(&[]);
    cluster.wipe(3);
    let flags = format!(
        "--name n3 --join {} --initial-advertise-peer-urls {}",
        cluster.address(1),
        cluster.address(3)
    );
    cluster.set_membership(3, flags);
    // The start fails between the two copies of the identity.
    let obstacle = cluster.node(3).data_dir.join("identity-b.new");
    std::fs::create_dir_all(&obstacle).expect("writable");
    cluster.start_with(3, "--recover");
    assert_ne!(cluster.exit_of(3).await.code, Some(0));
    assert!(obstacle.with_file_name("identity-a").exists());
    std::fs::remove_dir(obstacle).expect("it is empty");
    cluster.start_with(3, "--recover");
    cluster.wait_until_ready(3).await;
    cluster.kvctl_at(3, "get key").await.assert_prints(&["value"]);
}

#[tokio::test]
async fn a_node_that_missed_its_removal_exits_and_a_restore_forgets_the_members() {
    let mut cluster = Cluster::elastic(3).await;
    cluster.kvctl("put key value").await.assert_prints(&[]);
    cluster.kill(1);
    cluster.kvctl("member remove 1").await.assert_prints(&["removed"]);
    for _ in 0..2 {
        cluster.start(1);
        cluster.exit_of(1).await.assert_prints(&["was removed from its cluster"]);
    }
    cluster.back_up(2).await;
    let mut joining = cluster.tool(KVSERVER);
    joining.args(["restore", "--name", "n", "--listen", cluster.address(1), "--join", cluster.address(2)]);
    joining.arg("--from").arg(cluster.backup_file());
    assert_refused(&Process::run(joining).await, "leave out --join");
    [2, 3].into_iter().for_each(|id| cluster.kill(id));
    for (id, from) in [(1, "--from cluster.backup"), (3, "--from-data-dir node-2")] {
        cluster.node_mut(id).data_dir.as_mut_os_string().push("-restored");
        cluster.set_membership(id, format!("--id 1 --peers {}", cluster.address(id)));
        Process::run(cluster.restore_command(id, from)).await.assert_prints(&["restored"]);
        cluster.start_ready(&[id]).await;
        assert_eq!(cluster.members("").await, ["1 voter"]);
        cluster.kvctl("get key").await.assert_prints(&["value"]);
        cluster.kill(id);
    }
}

#[tokio::test]
async fn loadgen_follows_a_replacement_of_its_only_endpoint() {
    let mut cluster = Cluster::elastic(1).await;
    let arguments = "--workload mixed:50 --keys 8 --rate 200".split(' ');
    let load = AuditedLoad::start(&cluster.addresses(), arguments).await;
    let new = cluster.prepare();
    cluster.start(new);
    cluster
        .kvctl(&format!("member replace 1 n2 --peer-urls {} --wait", cluster.address(new)))
        .await
        .assert_prints(&[]);
    cluster.exit_of(1).await.assert_prints(&[]);
    let revision = async || {
        let status = cluster.node(new).cluster().status(distribkv::wire::v1::StatusRequest {}).await;
        status.expect("it runs").get_ref().replicas.iter().map(|replica| replica.revision).sum::<u64>()
    };
    let before = revision().await;
    wait_until("loadgen writes to the new node", async || observe(revision().await, |it| *it > before + 20))
        .await;
    load.stop_and_check().await;
}

#[tokio::test]
#[ignore = "needs the previous release in EARLIER_KVSERVER"]
async fn members_change_between_versions() {
    let mut cluster = Cluster::new_elastic(3, &QUICK_FLAGS);
    let (current, earlier) = (cluster.kvserver.clone(), crate::upgrade::earlier_kvserver());
    cluster.kvserver = earlier.clone();
    cluster.start_ready(&[1, 2, 3]).await;
    cluster.kvctl("put key value").await.assert_prints(&[]);
    // Node 3 misses the first change, and returns with the other version.
    cluster.kill(3);
    cluster.kvserver = current.clone();
    cluster.add("").await;
    cluster.start_ready(&[3]).await;
    cluster.kvserver = earlier;
    cluster.add("").await;
    assert_eq!(cluster.members("--wait").await.len(), 5);
    cluster.kvserver = current;
    for id in [1, 2, 5] {
        wait_until_healthy(&cluster, 5).await;
        cluster.terminate(id).await.assert_prints(&[]);
        cluster.start_ready(&[id]).await;
        cluster.kvctl_at(id, "get key").await.assert_prints(&["value"]);
    }
}

#[tokio::test]
async fn a_removal_waits_for_slow_elections() {
    let mut cluster = Cluster::new_elastic(3, &["--election-timeout-ms", "1200"]);
    cluster.start_ready(&[1, 2, 3]).await;
    cluster.kvctl("member add other --peer-urls 127.0.0.9:1").await.assert_prints(&[]);
    // Closed connections would start the elections early.
    cluster.node(3).process().signal("STOP");
    cluster.kvctl_at(1, "member remove 3").await.assert_prints(&[]);
}
