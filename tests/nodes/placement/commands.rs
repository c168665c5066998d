//! `kvctl placement`, the dry runs, and the other commands on a cluster with placement.

use distribkv::wire::v1;
use distribkv::wire::v1::change_placement_request::Change;
use serde_json::{Value, json};
use tonic::Code;

use crate::processes::stored::noise;
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, Process, QUICK_FLAGS, SHARDS, key_of, put};

/// Repeats a command until it succeeds, and returns the first object that it prints.
async fn json_of(cluster: &Cluster, line: &str) -> Value {
    let line = format!("--output json {line}");
    let exit = wait_until(&line, async || cluster.kvctl(&line).await.observe(0, "")).await;
    exit.output.lines().find_map(|line| serde_json::from_str(line).ok()).expect("an object")
}

/// One field of each object in a list.
fn column(list: &Value, field: &str) -> Vec<Value> {
    list.as_array().expect("a list").iter().map(|it| it[field].clone()).collect()
}

/// Repeats a command until it has this exit status, and prints this text.
async fn wait_for(cluster: &Cluster, line: &str, code: i32, text: &str) {
    wait_until(line, async || cluster.kvctl(line).await.observe(code, text)).await;
}

async fn assert_refused(cluster: &Cluster, line: &str, text: &str) {
    cluster.kvctl(line).await.observe(2, text).expect(line);
}

#[tokio::test]
async fn a_dry_run_names_what_is_lost_and_the_commands_work_afterwards() {
    let mut cluster = Cluster::new_zoned(5, &QUICK_FLAGS);
    cluster.start_all().await;
    wait_for(&cluster, "placement", 0, "The cluster survives the loss of 2 members, or of a zone.").await;
    assert_refused(&cluster, "placement pause", "run `kvctl placement set --replicas 3` first").await;
    assert_refused(&cluster, "placement set --replicas 4", "3, 5, all").await;
    for (replicas, dead_after_ms) in [(None, None), (Some(4), None), (Some(3), Some(1999))] {
        let change = Some(Change::Set(v1::PlacementSettings { replicas, dead_after_ms }));
        let request = v1::ChangePlacementRequest { change, dry_run: false };
        let answer = cluster.node(1).maintenance().change_placement(request).await;
        assert_eq!(answer.expect_err("the number is invalid").code(), Code::InvalidArgument);
    }
    let lost = "no longer certain to survive the loss of 2 members";
    wait_for(&cluster, "member remove 5 --dry-run", 0, lost).await;
    let dry_run = cluster.kvctl("placement set --replicas 3 --dry-run").await;
    dry_run.assert_prints(&["resize", "survives the loss of 1 member, or of a zone.", lost]);
    assert_eq!(json_of(&cluster, "placement").await["revision"], 0);

    cluster.kvctl("placement set --replicas 3").await.assert_prints(&["ok replicas=3", lost]);
    let placed = json_of(&cluster, "placement --wait").await;
    assert_eq!(column(&placed["members"], "zone"), ["a", "b", "c", "a", "b"]);
    assert_eq!(column(&placed["members"], "replicas"), [4, 4, 8, 4, 4]);
    assert!(column(&placed["members"], "leads").iter().all(|it| it == 1 || it == 2), "{placed}");
    cluster.settle().await;
    assert_refused(&cluster, "member remove 3 --dry-run", "first add a member in zone c").await;
    let added = json_of(&cluster, "member add n6 --peer-urls 127.0.0.6:1 --zone c --dry-run").await;
    assert_eq!(column(&added["members"], "planned_replicas"), [4; 6]);
    let replaced = json_of(&cluster, "member replace 3 n6 --peer-urls 127.0.0.6:1 --dry-run").await;
    assert_eq!(column(&replaced["members"], "planned_replicas"), [4, 4, 0, 4, 4, 8]);
    assert_eq!(replaced["members"][5]["zone"], "c");
    assert_refused(&cluster, "member replace 3 n6 --peer-urls 127.0.0.6:1 --zone a", "share a zone").await;
    assert_eq!(cluster.members("--wait").await, ["1 voter", "2 voter", "3 voter", "4 voter", "5 voter"]);

    let local = cluster.local_shards(1).await;
    let remote = (0..SHARDS).find(|shard| !local.contains(shard)).expect("node 1 has half of them");
    let key = key_of(remote, "key");
    cluster.kvctl(&format!("put {key} value")).await.assert_prints(&[]);
    cluster.kvctl("status").await.assert_prints(&["placement: replicas=3 moves=0, 1 native keys"]);
    let line = format!("--keyspace etcd get {key}");
    wait_until("a hint", async || cluster.kvctl_at(1, &line).await.observe(1, "only the native keyspace"))
        .await;
    cluster.kvctl("snapshot").await.assert_prints(&[]);
    cluster.kvctl(&format!("snapshot {remote}")).await.assert_prints(&[]);
    assert_refused(&cluster, &format!("transfer {remote} 1"), &format!("can lead shard {remote}")).await;
    wait_for(&cluster, &format!("transfer {remote} 4"), 0, "leader=4").await;

    cluster.kvctl("placement set --dead-after 72h").await.assert_prints(&["after 259200 s without progress"]);
    cluster.kill(3);
    wait_for(&cluster, "placement", 0, "count as such losses: 3.").await;
    for id in [4, 5, 2] {
        cluster.kill(id);
    }
    cluster.kvctl_flags = "--timeout 2s".into();
    wait_for(&cluster, "status", 1, "warning: no leader in shards 0,1,2,3,4,5,6,7").await;
    wait_for(&cluster, "placement", 0, "this is the view of node 1").await;
    wait_for(&cluster, "placement", 0, "no leader, and these members are down: 2,3,4,5.").await;
}

#[tokio::test]
#[ignore = "a long form"]
async fn a_removal_names_what_blocks_it_and_outlasts_its_timeout_during_a_copy() {
    let mut cluster = Cluster::new_zoned(4, &[&QUICK_FLAGS[..], &["--config", "slow.toml"]].concat());
    let settings = "[node]\njoin_bytes_per_s = 1048576\nsnapshot_keep_entries = 0";
    std::fs::write(cluster.dir().join("slow.toml"), settings).expect("writable");
    cluster.start_all().await;
    cluster.place("3").await;
    let shard = cluster.local_shards(1).await.pop_first().expect("it has half of them");
    for number in 0..8 {
        let request = put(&key_of(shard, &format!("{number}/")), noise(number, 512 << 10));
        wait_until("a put", async || cluster.node(1).kv().put(request.clone()).await).await;
    }
    cluster.kvctl("snapshot").await.assert_prints(&[]);
    cluster.kvctl_at(2, "placement pause").await.assert_prints(&["ok replicas=3 moves=0 paused"]);
    cluster.node(2).process().wait_for_line("ChangePlacement").await;
    let plan = json_of(&cluster, "member remove 1 --dry-run").await;
    assert!(column(&plan["moves"], "to").iter().all(|to| *to == json!([4])), "{plan}");

    let patient = std::mem::replace(&mut cluster.kvctl_flags, "--timeout 2s".into());
    wait_for(&cluster, "member remove 1", 4, "blocked: placement is paused").await;
    wait_for(&cluster, "status", 0, "moves blocked: placement is paused").await;
    wait_for(&cluster, "placement resume", 0, "ok").await;
    let mut removal = cluster.start_kvctl("member remove 1");
    cluster.kvctl_flags = patient;
    // Its only endpoint leaves.
    let waited = cluster.kvctl_at(1, "placement --wait").await;
    waited.assert_prints(&[&format!("shard {shard} to member 4: "), "MiB of", "replicas=3 moves=0"]);
    let removal = removal.wait_for_exit().await;
    // On a loaded host, one request may exceed the short timeout.
    if !removal.output.contains("no answer") {
        removal.assert_prints(&["MiB of", "removed member 1"]);
    }
    cluster.exit_of(1).await.assert_prints(&[]);
    assert_refused(&cluster, "member remove 2", "3 replicas need 3 members").await;
    let replaced = cluster.kvctl("member replace 2 n5 --peer-urls 127.0.0.5:1").await;
    replaced.assert_prints(&["kvserver --name=n5 --zone=b "]);
    assert_eq!(json_of(&cluster, "placement --wait").await["members"][3]["state"], "unstarted");
}

#[tokio::test]
#[ignore = "needs the programs of 0.5.0 in EARLIER_KVSERVER"]
async fn the_commands_name_nodes_that_lack_placement() {
    let mut cluster = Cluster::new_elastic(3, &QUICK_FLAGS);
    let current = std::mem::replace(&mut cluster.kvserver, crate::upgrade::earlier_kvserver());
    cluster.start_all().await;
    for line in ["placement", "placement --wait", "placement set --replicas 3", "member remove 3 --dry-run"] {
        assert_refused(&cluster, line, "runs a version before 0.6.0").await;
    }
    cluster.kvctl("member remove 3").await.assert_prints(&["removed member 3"]);
    cluster.kvserver = current;
    for id in [1, 2] {
        cluster.kill(id);
    }
    cluster.start_ready(&[1, 2]).await;
    cluster.kvctl("placement --wait").await.assert_prints(&["replicas=all moves=0"]);
    for line in ["placement set --replicas 3", "placement set --replicas 3 --dry-run"] {
        assert_refused(&cluster, line, "needs a cluster that is finalized").await;
    }
}

#[tokio::test]
#[ignore = "needs the programs of 0.5.0 or later in EARLIER_KVSERVER"]
async fn the_released_kvctl_finds_a_placed_cluster_healthy() {
    let cluster = Cluster::placed(6).await;
    let run = async |line: &str| {
        let mut command = cluster.tool(crate::upgrade::earlier_kvserver().with_file_name("kvctl"));
        command.args(["--endpoints", &cluster.endpoints().join(",")]).args(line.split(' '));
        let exit = Process::run(command).await;
        exit.assert_prints(&[]);
        exit.output
    };
    wait_until("all are ok", async || observe(run("status").await, |it| it.matches("  ok").count() == 6))
        .await;
    assert_eq!(run("member list --wait").await.matches(" voter ").count(), 6);
    for line in ["health", "shards", "put key value", "scan", "snapshot", "transfer 0", "transfer etcd"] {
        run(line).await;
    }
}
