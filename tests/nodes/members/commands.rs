//! The procedures of an operator: learners, replacements, moves, mistakes, lost directories and restores.

use std::process::Command;
use std::time::Duration;

use distribkv::client::Clerk;

use super::fleet::{Fleet, QUICK};
use crate::audit::LOADGEN;
use crate::processes::etcd::wait_until;
use crate::processes::{Exit, Process, free_port, web};

#[track_caller]
fn assert_refused(exit: &Exit, reason: &str) {
    assert!(exit.code == Some(2) && exit.output.contains(reason), "expected {reason:?}: {exit:?}");
}

#[tokio::test]
async fn a_dead_node_is_replaced_with_one_command_and_one_start() {
    let mut fleet = Fleet::plain(3).await;
    fleet.kvctl("put key value").await.assert_prints(&[]);
    fleet.cluster.wipe(3);
    let is_down = async || fleet.kvctl("member list").await.output.contains("unreachable");
    wait_until("the link is down", is_down).await;
    // The leaders count a node as active for an election timeout.
    tokio::time::sleep(crate::processes::QUICK_ELECTION * 2).await;
    assert_refused(&fleet.kvctl("member remove node-2").await, "would cost the quorum");
    let new = fleet.prepare();
    fleet.start(new, "");
    fleet.cluster.node(new).process().wait_for_line("run `kvctl member add").await;
    let replace = format!("member replace node-3 n4 --peer-urls {} --wait", fleet.address(new));
    fleet.kvctl(&replace).await.assert_prints(&["--join=", "joined member 4 (n4)"]);
    assert_eq!(fleet.members("").await, ["1 voter", "2 voter", "4 voter"]);

    fleet.cluster.wipe(1);
    let same = fleet.prepare();
    fleet.cluster.nodes[same as usize - 1].address = fleet.address(1).to_owned();
    fleet.kvctl(&format!("member replace 1 n5 --peer-urls {}", fleet.address(1))).await.assert_prints(&[]);
    fleet.start(same, &format!("--initial-advertise-peer-urls {}", fleet.address(1)));
    assert_eq!(fleet.members("--wait").await, ["2 voter", "4 voter", "5 voter"]);
    fleet.cluster.kill(2);
    fleet.kvctl("get key").await.assert_prints(&["value"]);
}

#[tokio::test]
async fn mistakes_cost_a_single_node_no_availability() {
    let mut fleet = Fleet::plain(1).await;
    // The second address leads to the node itself.
    let own_port = fleet.address(1).rsplit(':').next().expect("a port").to_owned();
    for (name, address) in
        [("typo", format!("127.0.0.9:{}", free_port())), ("own", format!("localhost:{own_port}"))]
    {
        fleet.kvctl(&format!("member add {name} --peer-urls {address}")).await.assert_prints(&["added"]);
    }
    fleet.cluster.kill(1);
    fleet.start(1, "");
    fleet.ready(1).await;
    fleet.kvctl("put key value").await.assert_prints(&[]);
    fleet.kvctl("member list").await.assert_prints(&["typo", "unstarted"]);
    let metrics = web::wait_for(fleet.cluster.node(1), "/metrics", 200, |_| true).await;
    assert!(metrics.contains("distribkv_cluster_members{state=\"unstarted\"} 2"), "{metrics}");
    fleet.kvctl("user add root:secret").await.assert_prints(&[]);
    fleet.kvctl("auth enable").await.assert_prints(&[]);
    assert_eq!(fleet.kvctl("member remove typo").await.code, Some(2), "changes need root");
    for (line, reason) in [
        ("add typo --peer-urls 127.0.0.9:1".to_owned(), "member 2 has this name"),
        (format!("add other --peer-urls {}", fleet.address(1)), "is the address of member 1"),
        ("add other --peer-urls nowhere".into(), "is no peer URL"),
        ("promote typo".into(), "not a learner"),
        ("remove node-1".into(), "last voter"),
        ("remove nobody".into(), "has no member"),
    ] {
        assert_refused(&fleet.kvctl(&format!("--user root:secret member {line}")).await, reason);
    }
    fleet.kvctl("--user root:secret member remove typo").await.assert_prints(&["removed member 2 (typo)"]);
}

#[tokio::test]
async fn a_learner_serves_is_promoted_and_moves() {
    let mut fleet = Fleet::plain(1).await;
    fleet.kvctl("put key value").await.assert_prints(&[]);
    // The learner then needs tables.
    fleet.kvctl("snapshot").await.assert_prints(&[]);
    let id = fleet.add("--learner").await;
    assert_eq!(fleet.members("--wait").await, ["1 voter", "2 learner"]);
    fleet.kvctl_at(id, "get --stale key").await.assert_prints(&["value"]);
    wait_until("both are healthy", async || fleet.kvctl("status").await.output.matches(" ok").count() == 2)
        .await;
    let page = web::wait_for(fleet.cluster.node(1), "/status.json", 200, |_| true).await;
    assert!(page.contains(r#""name":"n2","problems":[],"state":"learner""#), "{page}");
    fleet.kvctl("member promote n2").await.assert_prints(&["two voters", "promoted member 2"]);

    // With two voters, a mistyped address must not cut the link.
    let moved = format!("127.0.0.7:{}", free_port());
    fleet.kvctl("member update n2 --peer-urls 127.0.0.9:1").await.assert_prints(&["updated"]);
    fleet.cluster.kill(1);
    fleet.start(1, "");
    fleet.ready(1).await;
    fleet.kvctl_at(1, "member list").await.assert_prints(&[&format!("still at {}", fleet.address(id))]);
    fleet.kvctl(&format!("member update n2 --peer-urls {moved}")).await.assert_prints(&["updated"]);
    fleet.cluster.terminate(id).await.assert_prints(&[]);
    fleet.start(id, &format!("--initial-advertise-peer-urls {moved}"));
    fleet.cluster.nodes[1].address = moved;
    fleet.ready(id).await;
    fleet.kvctl_at(id, "put key moved").await.assert_prints(&[]);
}

#[tokio::test]
async fn a_keyspace_client_survives_the_move_of_its_only_endpoint() {
    let mut fleet = Fleet::plain(3).await;
    let clerk = Clerk::connect([fleet.address(1)]).expect("a valid address");
    // The calls list the members in the background.
    for _ in 0..3 {
        clerk.keyspace().put("key", "value").await.expect("the cluster serves");
        tokio::time::sleep(Duration::from_millis(600)).await;
    }
    fleet.kvctl("member update 1 --peer-urls 127.0.0.9:1").await.assert_prints(&["updated"]);
    fleet.cluster.terminate(1).await.assert_prints(&[]);
    assert_eq!(clerk.keyspace().get("key").await.expect("the others serve").count, 1);
}

#[tokio::test]
async fn the_directory_decides_the_id_whatever_the_flags_list() {
    let mut fleet = Fleet::plain(3).await;
    fleet.kvctl("member remove 1").await.assert_prints(&["removed"]);
    fleet.exit(1).await.assert_prints(&[]);
    fleet.cluster.kill(2);
    let peers = format!("--peers {},{}", fleet.address(2), fleet.address(3));
    fleet.flags.insert(2, format!("--id 2 {peers} --listen 127.0.0.2:{}", free_port()));
    fleet.start(2, "");
    fleet.exit(2).await.assert_error(15, &["those of node 3", "belongs to node 2"]);
    fleet.flags.insert(2, format!("--id 1 {peers}"));
    fleet.start(2, "");
    fleet.ready(2).await;
    assert_eq!(fleet.members("").await, ["2 voter", "3 voter"]);
}

#[tokio::test]
async fn a_node_that_was_moved_while_it_was_stopped_finds_its_cluster() {
    let mut fleet = Fleet::plain(3).await;
    fleet.cluster.kill(3);
    let (old, moved) = (fleet.address(3).to_owned(), format!("127.0.0.7:{}", free_port()));
    fleet.kvctl(&format!("member update 3 --peer-urls {moved}")).await.assert_prints(&["updated"]);
    fleet.flags.insert(3, fleet.flags[&3].replace(&old, &moved));
    fleet.cluster.nodes[2].address = moved;
    fleet.start(3, "");
    fleet.exit(3).await.assert_error(15, &["--join"]);
    fleet.start(3, &format!("--join {}", fleet.address(1)));
    fleet.ready(3).await;
    fleet.cluster.kill(1);
    fleet.kvctl_at(3, "put key moved").await.assert_prints(&[]);
}

#[tokio::test]
async fn lost_directories_are_recovered_after_a_change() {
    let mut fleet = Fleet::plain(1).await;
    fleet.kvctl("put key value").await.assert_prints(&[]);
    for _ in 0..2 {
        fleet.add("").await;
    }
    fleet.members("--wait").await;
    for id in [3, 1] {
        fleet.cluster.wipe(id);
        fleet.start(id, "");
        if id == 1 {
            // The only founder creates a cluster of its own, and takes no list of members from a link.
            fleet.cluster.node(id).process().wait_for_line("serves a cluster of its own").await;
            assert_eq!(fleet.kvctl_at(id, "get key").await.code, Some(1));
            fleet.cluster.wipe(id);
        } else {
            fleet.exit(id).await.assert_error(20, &["--recover"]);
        }
        fleet.start(id, &format!("--recover --join {}", fleet.address(2)));
        fleet.ready(id).await;
        let votes_again = async || fleet.kvctl("status").await.output.matches(" ok").count() == 3;
        wait_until("all replicas vote", votes_again).await;
    }
    fleet.cluster.kill(2);
    fleet.kvctl("get key").await.assert_prints(&["value"]);
}

#[tokio::test]
async fn a_founder_that_recovers_with_join_continues_after_a_failure() {
    let mut fleet = Fleet::plain(3).await;
    fleet.kvctl("put key value").await.assert_prints(&[]);
    fleet.cluster.wipe(3);
    let flags =
        format!("--name n3 --join {} --initial-advertise-peer-urls {}", fleet.address(1), fleet.address(3));
    fleet.flags.insert(3, flags);
    // The start fails between the two copies of the identity.
    let obstacle = fleet.cluster.node(3).data_dir.join("identity-b.new");
    std::fs::create_dir_all(&obstacle).expect("writable");
    fleet.start(3, "--recover");
    assert_ne!(fleet.exit(3).await.code, Some(0));
    assert!(obstacle.with_file_name("identity-a").exists());
    std::fs::remove_dir(obstacle).expect("it is empty");
    fleet.start(3, "--recover");
    fleet.ready(3).await;
    fleet.kvctl_at(3, "get key").await.assert_prints(&["value"]);
}

#[tokio::test]
async fn a_node_that_missed_its_removal_exits_and_a_restore_forgets_the_members() {
    let mut fleet = Fleet::plain(3).await;
    fleet.kvctl("put key value").await.assert_prints(&[]);
    fleet.cluster.kill(1);
    fleet.kvctl("member remove 1").await.assert_prints(&["removed"]);
    for _ in 0..2 {
        fleet.start(1, "");
        fleet.exit(1).await.assert_prints(&["was removed from its cluster"]);
    }
    fleet.cluster.back_up(2).await;
    let mut joining = Command::new(env!("CARGO_BIN_EXE_kvserver"));
    joining.args([
        "restore",
        "--name",
        "n",
        "--listen",
        fleet.address(1),
        "--join",
        fleet.address(2),
        "--from",
    ]);
    joining.arg(fleet.cluster.backup_file()).current_dir(fleet.cluster.dir());
    assert_refused(&Process::start(joining).wait_for_exit().await, "leave out --join");
    [2, 3].into_iter().for_each(|id| fleet.cluster.kill(id));
    for (id, from) in [
        (1, format!("--from {}", fleet.cluster.backup_file().display())),
        (3, "--from-data-dir node-2".into()),
    ] {
        fleet.cluster.nodes[id as usize - 1].data_dir.as_mut_os_string().push("-restored");
        fleet.flags.insert(id, format!("--id 1 --peers {}", fleet.address(id)));
        let mut restore = Command::new(env!("CARGO_BIN_EXE_kvserver"));
        restore.args(format!("restore {from} {} {}", fleet.common, fleet.flags[&id]).split_whitespace());
        restore.arg("--data-dir").arg(&fleet.cluster.node(id).data_dir).current_dir(fleet.cluster.dir());
        Process::start(restore).wait_for_exit().await.assert_prints(&["restored"]);
        fleet.start(id, "");
        fleet.ready(id).await;
        assert_eq!(fleet.members("").await, ["1 voter"]);
        fleet.kvctl("get key").await.assert_prints(&["value"]);
        fleet.cluster.kill(id);
    }
}

#[tokio::test]
async fn loadgen_follows_a_replacement_of_its_only_endpoint() {
    let mut command = Command::new(&*LOADGEN);
    let mut fleet = Fleet::plain(1).await;
    command.args(["--endpoints", fleet.address(1)]);
    command.args("--audit --workload mixed:50 --keys 8 --rate 200 --warmup 0s --duration 10m".split(' '));
    command.args(["--errors-max-percent", "100"]);
    let mut load = Process::start(command);
    load.wait_for_line("op/s").await;
    let new = fleet.prepare();
    fleet.start(new, "");
    fleet
        .kvctl(&format!("member replace 1 n2 --peer-urls {} --wait", fleet.address(new)))
        .await
        .assert_prints(&[]);
    fleet.exit(1).await.assert_prints(&[]);
    let revision = async || {
        let status = fleet.cluster.node(new).cluster().status(distribkv::wire::v1::StatusRequest {}).await;
        status.expect("it runs").get_ref().replicas.iter().map(|replica| replica.revision).sum::<u64>()
    };
    let before = revision().await;
    wait_until("loadgen writes to the new node", async || revision().await > before + 20).await;
    load.signal("INT");
    let exit = load.wait_for_exit().await;
    assert!(exit.output.contains("passed") && !exit.output.contains("could not be read"), "{}", exit.output);
}

#[tokio::test]
#[ignore = "needs a kvserver that changes members in EARLIER_KVSERVER"]
async fn members_change_between_versions() {
    let mut fleet = Fleet::unstarted(3);
    let (current, earlier) = (fleet.kvserver.clone(), crate::upgrade::earlier_kvserver());
    fleet.kvserver = earlier.clone();
    fleet.start_ready(&[1, 2, 3]).await;
    fleet.kvctl("put key value").await.assert_prints(&[]);
    // Node 3 misses the first change, and returns with the other version.
    fleet.cluster.kill(3);
    fleet.kvserver = current.clone();
    fleet.add("").await;
    fleet.start_ready(&[3]).await;
    fleet.kvserver = earlier;
    fleet.add("").await;
    assert_eq!(fleet.members("--wait").await.len(), 5);
    fleet.kvserver = current;
    for id in [1, 2, 5] {
        wait_until("all are healthy", async || {
            fleet.kvctl("status").await.output.matches(" ok").count() == 5
        })
        .await;
        fleet.cluster.terminate(id).await.assert_prints(&[]);
        fleet.start_ready(&[id]).await;
        fleet.kvctl_at(id, "get key").await.assert_prints(&["value"]);
    }
}

#[tokio::test]
async fn a_removal_waits_for_slow_elections() {
    let mut fleet = Fleet::unstarted(3);
    fleet.common = fleet.common.replace(QUICK, "--election-timeout-ms 1200");
    fleet.start_ready(&[1, 2, 3]).await;
    fleet.kvctl("member add other --peer-urls 127.0.0.9:1").await.assert_prints(&[]);
    // Closed connections would start the elections early.
    fleet.cluster.node(3).process().signal("STOP");
    fleet.kvctl_at(1, "member remove 3").await.assert_prints(&[]);
}
