//! Which clusters are finalized, and how an operator finalizes the others.

mod archivers;
mod silence;
mod single_calls;
mod versions;

use distribkv::wire::v1;
use distribkv_base::level::Level;
use futures_lite::future::zip;
use tonic::Code;

use crate::access::support::code_of;
use crate::clerk_calls::{connect, write_and_read};
use crate::expiry::upgrade::{assert_expiry_is_refused, assert_expiry_is_served};
use crate::long_calls::in_time;
use crate::processes::tools::fixture;
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, Node, QUICK_FLAGS, sample, web};
use crate::shard_batch::SHARD_BATCH;

const REMINDER: &str = "the upgrade is not finalized";
const FEATURES: [&str; 6] =
    ["shard-batches", "ordered-session-ends", "placement", "replica-verdicts", "key-waits", "log-archive"];

async fn features(node: &Node) -> v1::FeaturesResponse {
    node.cluster().features(v1::FeaturesRequest {}).await.expect("the node answers").into_inner()
}

/// Asserts for each node that it reports and serves the features of this level.
pub async fn assert_level(cluster: &Cluster, level: Level) {
    for node in cluster.nodes.iter().filter(|node| node.process.is_some()) {
        let v1::FeaturesResponse { enabled, pending, .. } = features(node).await;
        let (expected, others) = FEATURES.split_at(level.enabled().iter().map(|it| it.features.len()).sum());
        assert!(enabled == expected && pending == others, "node {}: {enabled:?}, {pending:?}", node.id);
        let code = if expected.is_empty() { Code::Unimplemented } else { Code::Ok };
        // A probe gets UNKNOWN while its node cannot reach the leader of the system group.
        let probe = async || observe(code_of(node, "", SHARD_BATCH, &()).await, |it| *it != Code::Unknown);
        assert_eq!(wait_until("the node knows its level", probe).await, code, "node {}", node.id);
    }
}

/// Stopped founders with one shard, like the backups among the fixtures.
fn founders(nodes: u32) -> Cluster {
    Cluster::new_elastic(nodes, &[&QUICK_FLAGS[..], &["--shards", "1"]].concat())
}

async fn restored_from_fixture(nodes: u32, name: &str) -> Cluster {
    restored(founders(nodes), name).await
}

/// Restores stopped founders from a fixture, and starts them.
async fn restored(mut cluster: Cluster, name: &str) -> Cluster {
    // A restore is recorded next to its source.
    let file = cluster.dir().join(name);
    std::fs::copy(fixture(name), &file).expect("the fixture exists");
    for id in 1..=cluster.nodes.len() as u32 {
        cluster.restore_node(id, &file, &[]).await.assert_prints(&[]);
    }
    cluster.start_all().await;
    cluster
}

/// Takes a cluster of three nodes through a recovery, a join, and both kinds of restores.
async fn assert_features_are_kept(mut cluster: Cluster, recover_flag: &str, level: Level) {
    assert_level(&cluster, level).await;
    write_and_read(&connect(&cluster, None), "key", 100, 20).await;
    cluster.wipe(3);
    cluster.start_with(3, recover_flag);
    cluster.wait_until_ready(3).await;
    cluster.wait_until_recovered(3).await;
    cluster.add("").await;
    cluster.members("--wait").await;
    assert_level(&cluster, level).await;
    let is_finalized = level == Level::LATEST;
    let status = cluster.kvctl("status").await.output;
    assert_eq!(status.contains(REMINDER), !is_finalized, "{status}");
    assert_eq!(cluster.back_up(3).await, if is_finalized { 4 } else { 2 });
    for id in 1..=4 {
        cluster.kill(id);
        let dump = cluster.dump_group(id, 0).await.output;
        let identity = dump.lines().find(|line| line.starts_with("identity")).expect(&dump);
        assert_eq!(["format=16", &FEATURES.join(",")].map(|it| identity.contains(it)), [is_finalized; 2]);
    }
    for source in [&cluster.backup_file(), &cluster.node(3).data_dir] {
        let mut restored = founders(1);
        restored.restore_node(1, source, &[]).await.assert_prints(&[]);
        restored.start_all().await;
        restored.kvctl("get key/99").await.assert_prints(&[]);
        assert_level(&restored, level).await;
    }
}

#[tokio::test]
async fn a_new_cluster_is_finalized_when_it_is_ready_and_stays_so() {
    let mut cluster = founders(3);
    cluster.start_all().await;
    assert_features_are_kept(cluster, "--recover", Level::LATEST).await;
}

#[tokio::test]
async fn no_new_directory_finalizes_an_old_cluster() {
    let cluster = restored_from_fixture(3, "backup-2").await;
    let ids = cluster.node(1).cluster().identify(v1::IdentifyRequest {}).await.expect("the node answers");
    assert_features_are_kept(
        cluster,
        &format!("--recover={:016x}", ids.get_ref().cluster_id),
        Level::UNFINALIZED,
    )
    .await;
}

#[tokio::test]
async fn a_backup_of_level_1_restores_only_its_features() {
    let cluster = restored_from_fixture(1, "backup-4").await;
    assert_level(&cluster, Level::SHARD_BATCHES).await;
    cluster.kvctl("get log").await.assert_prints(&["appended"]);
    assert!(!cluster.backup_has_groups(1).await, "the instance alone is no data");
    sample::grant(cluster.node(1), 1).await;
    assert!(cluster.backup_has_groups(1).await, "a lease alone is data");
    cluster.kvctl("status").await.assert_prints(&[
        "so ordered-session-ends, placement, replica-verdicts, key-waits, log-archive are off",
    ]);
    cluster.kvctl("cluster finalize").await.assert_prints(&[&FEATURES.join(",")]);
    assert_level(&cluster, Level::LATEST).await;
}

/// The programs of 0.6.0 have made this backup. Its shard has entered an epoch of sessions.
#[tokio::test]
async fn a_backup_of_level_2_restores_its_keys_and_features() {
    let cluster = restored_from_fixture(1, "backup-4-level-2").await;
    wait_until("level 2 follows", async || features(cluster.node(1)).await.enabled.len() > 1).await;
    assert_level(&cluster, Level::PLACEMENT).await;
    cluster.kvctl("get log").await.assert_prints(&["appended"]);
    cluster.kvctl("--keyspace etcd get shared").await.assert_prints(&["kept"]);

    // A Clerk polls until the finalization.
    let clerk = connect(&cluster, None);
    let change = async {
        let is_refused = |line: &str| line.contains(r#""Wait""#) && line.contains("Unimplemented");
        web::wait_for(cluster.node(1), "/metrics", 200, |scrape| scrape.lines().any(is_refused)).await;
        clerk.put("awaited", "v").await.expect("a put");
    };
    let (read, ()) = in_time("the wait", zip(clerk.wait_for_change("awaited", None), change)).await;
    assert!(read.expect("it has an answer").kv.is_some());
}

#[tokio::test]
async fn a_new_cluster_is_finalized_when_its_last_founder_starts() {
    let mut cluster = founders(5);
    cluster.start_ready(&[1, 2, 3, 4]).await;
    let clerk = connect(&cluster, None);
    write_and_read(&clerk, "before", 100, 20).await;
    assert_level(&cluster, Level::UNFINALIZED).await;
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
    let refused = cluster.kvctl("cluster finalize").await;
    refused.observe(2, "member 3 is not reachable").expect("it is refused");
    let dump = cluster.dump_group(3, 0).await.output;
    assert!(dump.contains("before/") && !dump.contains("command=batch"), "{dump}");
    cluster.start_all().await;
    assert_eq!(cluster.back_up(1).await, 1);
    assert_level(&cluster, Level::UNFINALIZED).await;
    assert_expiry_is_refused(&cluster, &clerk).await;

    for _ in 0..2 {
        cluster.kvctl("cluster finalize").await.assert_prints(&["ok finalized features=shard-batches"]);
        assert_level(&cluster, Level::LATEST).await;
    }
    assert_expiry_is_served(&cluster, &clerk).await;
    cluster.kvctl("status --output json").await.assert_prints(&[r#""finalized":true"#]);
    write_and_read(&clerk, "after", 100, 20).await;
    assert_eq!(cluster.back_up(1).await, 4);
}
