//! Which clusters are finalized, and how an operator finalizes the others.

use std::path::Path;

use distribkv::client::Credentials;
use distribkv::wire::v1;
use tokio::task::LocalSet;
use tonic::Code;

use crate::access::support::code_of;
use crate::clerk_calls::{connect, write_and_read};
use crate::expiry::upgrade::{assert_expiry_is_refused, assert_expiry_is_served};
use crate::processes::load::Load;
use crate::processes::tools::{backup_format, fixture};
use crate::processes::wait::wait_until;
use crate::processes::{Cluster, KVSERVER, Node, Process, QUICK_FLAGS};
use crate::shard_batch::SHARD_BATCH;
use crate::upgrade::earlier_kvserver;

const REMINDER: &str = "the upgrade is not finalized";

async fn features(node: &Node) -> v1::FeaturesResponse {
    node.cluster().features(v1::FeaturesRequest {}).await.expect("the node answers").into_inner()
}

/// Asserts for each node that it reports and serves the new features, or neither.
pub async fn assert_finalized(cluster: &Cluster, is_finalized: bool) {
    for node in cluster.nodes.iter().filter(|node| node.process.is_some()) {
        let v1::FeaturesResponse { enabled, pending, .. } = features(node).await;
        let (listed, code) = if is_finalized { (enabled, Code::Ok) } else { (pending, Code::Unimplemented) };
        assert_eq!(listed, ["shard-batches"], "node {}, finalized: {is_finalized}", node.id);
        assert_eq!(code_of(node, "", SHARD_BATCH, &()).await, code, "node {}", node.id);
    }
}

/// Stopped founders with one shard, like the backups among the fixtures.
fn founders(nodes: u32) -> Cluster {
    Cluster::new_elastic(nodes, &[&QUICK_FLAGS[..], &["--shards", "1"]].concat())
}

async fn restored_from_fixture(nodes: u32, name: &str) -> Cluster {
    let mut cluster = founders(nodes);
    // A restore is recorded next to its source.
    let file = cluster.dir().join(name);
    std::fs::copy(fixture(name), &file).expect("the fixture exists");
    for id in 1..=nodes {
        cluster.restore_node(id, &file, &[]).await.assert_prints(&[]);
    }
    cluster.start_all().await;
    cluster
}

/// Takes a cluster of three nodes through a recovery, a join, and both kinds of restores.
async fn assert_features_are_kept(mut cluster: Cluster, recover_flag: &str, is_finalized: bool) {
    assert_finalized(&cluster, is_finalized).await;
    write_and_read(&connect(&cluster, None), "key", 100, 20).await;
    cluster.wipe(3);
    cluster.start_with(3, recover_flag);
    cluster.wait_until_ready(3).await;
    cluster.wait_until_recovered(3).await;
    cluster.add("").await;
    cluster.members("--wait").await;
    assert_finalized(&cluster, is_finalized).await;
    let status = cluster.kvctl("status").await.output;
    assert_eq!(status.contains(REMINDER), !is_finalized, "{status}");
    assert_eq!(cluster.back_up(3).await, if is_finalized { 4 } else { 2 });
    for id in 1..=4 {
        cluster.kill(id);
        let dump = cluster.dump_group(id, 0).await.output;
        let identity = dump.lines().find(|line| line.starts_with("identity")).expect(&dump);
        assert_eq!(["format=16", "shard-batches"].map(|it| identity.contains(it)), [is_finalized; 2]);
    }
    for source in [&cluster.backup_file(), &cluster.node(3).data_dir] {
        let mut restored = founders(1);
        restored.restore_node(1, source, &[]).await.assert_prints(&[]);
        restored.start_all().await;
        restored.kvctl("get key/99").await.assert_prints(&[]);
        assert_finalized(&restored, is_finalized).await;
    }
}

#[tokio::test]
async fn a_new_cluster_is_finalized_when_it_is_ready_and_stays_so() {
    let mut cluster = founders(3);
    cluster.start_all().await;
    assert_features_are_kept(cluster, "--recover", true).await;
}

#[tokio::test]
async fn no_new_directory_finalizes_an_old_cluster() {
    let cluster = restored_from_fixture(3, "backup-2").await;
    let ids = cluster.node(1).cluster().identify(v1::IdentifyRequest {}).await.expect("the node answers");
    assert_features_are_kept(cluster, &format!("--recover={:016x}", ids.get_ref().cluster_id), false).await;
}

#[tokio::test]
async fn a_backup_of_format_4_restores_a_finalized_cluster() {
    let cluster = restored_from_fixture(1, "backup-4").await;
    assert_finalized(&cluster, true).await;
    cluster.kvctl("get log").await.assert_prints(&["appended"]);
}

#[tokio::test]
async fn a_new_cluster_is_finalized_when_its_last_founder_starts() {
    let mut cluster = founders(5);
    cluster.start_ready(&[1, 2, 3, 4]).await;
    let clerk = connect(&cluster, None);
    write_and_read(&clerk, "before", 100, 20).await;
    assert_finalized(&cluster, false).await;
    cluster.start_all().await;
    for node in &cluster.nodes {
        wait_until("the node is finalized", async || features(node).await.pending.is_empty()).await;
    }
    write_and_read(&clerk, "after", 100, 20).await;
}

#[tokio::test]
async fn an_operator_finalizes_an_old_cluster_when_all_members_are_up() {
    let mut cluster = restored_from_fixture(3, "backup-1").await;
    let clerk = connect(&cluster, None);
    write_and_read(&clerk, "before", 100, 20).await;
    cluster.kvctl("status").await.assert_prints(&[REMINDER, "run `kvctl cluster finalize`"]);
    cluster.kill(3);
    // The kernel may close the sockets of an io_uring some time after the end of its process.
    for id in [1, 2] {
        let has_obstacle = async || !features(cluster.node(id)).await.obstacles.is_empty();
        wait_until("the links of node 3 are closed", has_obstacle).await;
    }
    let refused = cluster.kvctl("cluster finalize").await;
    refused.observe(2, "member 3 is not reachable").expect("it is refused");
    let dump = cluster.dump_group(3, 0).await.output;
    assert!(dump.contains("before/") && !dump.contains("command=batch"), "{dump}");
    cluster.start_all().await;
    assert_eq!(cluster.back_up(1).await, 1);
    assert_finalized(&cluster, false).await;
    assert_expiry_is_refused(&cluster, &clerk).await;

    for _ in 0..2 {
        cluster.kvctl("cluster finalize").await.assert_prints(&["ok finalized features=shard-batches"]);
        assert_finalized(&cluster, true).await;
    }
    assert_expiry_is_served(&cluster, &clerk).await;
    cluster.kvctl("status --output json").await.assert_prints(&[r#""finalized":true"#]);
    write_and_read(&clerk, "after", 100, 20).await;
    assert_eq!(cluster.back_up(1).await, 4);
}

/// Kills one node after the other, and starts it with this program.
async fn roll(cluster: &mut Cluster, ids: &[u32], kvserver: &Path, load: &Load) {
    for &id in ids {
        cluster.kill(id);
        load.wait_for_writes(100).await;
        cluster.start_program(id, kvserver, &[]);
        cluster.wait_until_ready(id).await;
        load.wait_for_writes(500).await;
    }
}

#[tokio::test]
#[ignore = "needs the programs of an earlier version in EARLIER_KVSERVER"]
async fn a_load_passes_between_versions_until_the_upgrade_is_finalized() {
    let journey = async {
        let (earlier, current) = (&earlier_kvserver(), Path::new(KVSERVER));
        let mut cluster = Cluster::new_elastic(0, &[]);
        cluster.kvserver = earlier.clone();
        cluster.found_with_tls(3).await;
        let root = || Some(Credentials::new("root", "secret"));
        let load = Load::with_clerk(cluster.clerk(1, root()), 32);
        load.wait_for_writes(500).await;
        let clerk = cluster.clerk(1, root());
        assert_expiry_is_refused(&cluster, &clerk).await;
        roll(&mut cluster, &[1, 2, 3], current, &load).await;
        // The backup also writes tables, which the earlier version has to read.
        cluster.kvctl("backup before.backup").await.assert_prints(&[]);
        assert_eq!(backup_format(&cluster.dir().join("before.backup")), 2);
        roll(&mut cluster, &[3, 2, 1], earlier, &load).await;
        roll(&mut cluster, &[1, 2], current, &load).await;
        assert_expiry_is_refused(&cluster, &clerk).await;
        for id in [1, 3] {
            let refused = cluster.kvctl_at(id, "cluster finalize").await;
            refused.observe(2, "runs an earlier version").expect("it is refused");
        }
        roll(&mut cluster, &[3], current, &load).await;
        cluster.kvctl("status").await.assert_prints(&[REMINDER]);
        cluster.kvctl("cluster finalize").await.assert_prints(&["ok finalized"]);
        assert_expiry_is_served(&cluster, &clerk).await;
        write_and_read(&cluster.clerk(1, root()), "batched", 1000, 20).await;
        roll(&mut cluster, &[1, 2, 3], current, &load).await;
        assert_earlier_version_is_refused(&mut cluster).await;
        load.wait_for_writes(500).await;
        load.stop_and_check().await;
    };
    LocalSet::new().run_until(journey).await;
}

/// The cluster is finalized, and its program for later starts is the earlier one.
async fn assert_earlier_version_is_refused(cluster: &mut Cluster) {
    cluster.kvctl("export timed --prefix {t}").await.assert_prints(&["ok keys=1 "]);
    let mut import = cluster.tool(cluster.kvserver.with_file_name("kvctl"));
    import.args(cluster.kvctl_command("import timed").get_args());
    let refused = Process::run(import).await;
    // Before 0.4.0, kvctl has no such command.
    let causes = ["unknown field `ttl_ms`", "unrecognized subcommand"];
    assert!(refused.code == Some(2) && causes.iter().any(|it| refused.output.contains(it)), "{refused:?}");
    cluster.kvctl("backup cluster.backup").await.assert_prints(&[]);
    cluster.kill(3);
    cluster.start(3);
    cluster.exit_of(3).await.assert_error(16, &["identity", "format 16"]);
    cluster.wipe(3);
    cluster.start_with(3, "--recover");
    cluster.exit_of(3).await.assert_error(16, &["link format"]);
    let refused = cluster.restore_node(3, &cluster.backup_file(), &[]).await;
    assert!(refused.code != Some(0) && refused.output.contains("backup format 4"), "{refused:?}");
    cluster.restore_node(3, &cluster.dir().join("before.backup"), &[]).await.assert_prints(&[]);
}
