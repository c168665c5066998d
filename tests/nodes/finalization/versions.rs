//! Upgrades from 0.5.0 and later releases under audited loads: there, back, and to the finalization.

use std::path::Path;
use std::process::Command;

use distribkv::client::Credentials;
use distribkv::tls::Authority;
use distribkv_base::level::{Level, RELEASES};
use tokio::task::LocalSet;

use super::{FEATURES, REMINDER, assert_level, features, founders, restored};
use crate::clerk_calls::write_and_read;
use crate::expiry::upgrade::{assert_expiry_is_refused, assert_expiry_is_served};
use crate::processes::load::Load;
use crate::processes::loadgen::AuditedLoad;
use crate::processes::tools::backup_format;
use crate::processes::wait::wait_until;
use crate::processes::{Cluster, Exit, KVSERVER, Process};
use crate::upgrade::earlier_kvserver;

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

async fn earlier_kvctl(cluster: &Cluster, line: &str) -> Exit {
    let mut command = cluster.tool(earlier_kvserver().with_file_name("kvctl"));
    command.args(cluster.kvctl_command(line).get_args());
    Process::run(command).await
}

/// The highest level that the earlier version knows.
async fn earlier_level() -> Level {
    let mut command = Command::new(earlier_kvserver());
    command.arg("--version");
    let output = Process::run(command).await.output;
    let numbers = |version: &str| Vec::from_iter(version.split('.').flat_map(str::parse::<u32>));
    let version = numbers(output.split_whitespace().nth(1).expect(&output));
    let known = RELEASES.iter().filter(|release| numbers(release.version) <= version).count();
    Level::new(known as u8).expect("each row is a level")
}

/// Three nodes of the earlier release, with TLS and access control.
async fn earlier_cluster(is_finalized: bool) -> Cluster {
    let mut cluster = Cluster::new_elastic(0, if is_finalized { &[] } else { &["--shards", "1"] });
    cluster.kvserver = earlier_kvserver();
    if is_finalized {
        cluster.found_with_tls(3).await;
        return cluster;
    }
    cluster.ca = Some(Authority::new("ca").expect("a CA"));
    cluster.kvctl_flags += " --cacert ca.crt --user root:secret";
    cluster.found(3);
    let cluster = restored(cluster, "backup-1").await;
    for line in ["user add root:secret", "auth enable"] {
        cluster.kvctl(line).await.assert_prints(&[]);
    }
    cluster
}

async fn upgrade_under_load(was_finalized: bool) {
    let (earlier, current) = (&earlier_kvserver(), Path::new(KVSERVER));
    let has_new_level = earlier_level().await < Level::LATEST;
    let mut cluster = earlier_cluster(was_finalized).await;
    let root = || Some(Credentials::new("root", "secret"));
    let load = Load::with_clerk(cluster.clerk(1, root()), 32);
    load.wait_for_writes(500).await;
    let ca = cluster.dir().join("ca.crt");
    let flags = "--workload mixed:50 --keys 8 --rate 200 --user root:secret --cacert".split(' ');
    let audited = AuditedLoad::start(&cluster.addresses(), flags.chain(ca.to_str())).await;
    let clerk = cluster.clerk(1, root());
    roll(&mut cluster, &[1, 2, 3], current, &load).await;
    // The backup also writes tables, which the earlier version has to read.
    cluster.kvctl("backup before.backup").await.assert_prints(&[]);
    assert_eq!(backup_format(&cluster.dir().join("before.backup")), if was_finalized { 4 } else { 2 });
    roll(&mut cluster, &[3, 2, 1], earlier, &load).await;
    roll(&mut cluster, &[1, 2], current, &load).await;
    if has_new_level {
        for id in [1, 3] {
            let refused = cluster.kvctl_at(id, "cluster finalize").await;
            refused.observe(2, "runs an earlier version").expect("it is refused");
        }
        cluster.kvctl("status").await.assert_prints(&[REMINDER, "member 3 runs an earlier version"]);
    }
    roll(&mut cluster, &[3], current, &load).await;
    if !was_finalized {
        assert_expiry_is_refused(&cluster, &clerk).await;
    }
    cluster.kvctl("cluster finalize").await.assert_prints(&[&FEATURES.join(",")]);
    if !was_finalized {
        assert_expiry_is_served(&cluster, &clerk).await;
    }
    write_and_read(&cluster.clerk(1, root()), "batched", 1000, 20).await;
    roll(&mut cluster, &[1, 2, 3], current, &load).await;
    if has_new_level {
        assert_earlier_version_opens_only_backups(&mut cluster).await;
    } else {
        roll(&mut cluster, &[3, 2, 1], earlier, &load).await;
    }
    load.wait_for_writes(500).await;
    load.stop_and_check().await;
    audited.stop_and_check().await;
}

/// The cluster is finalized, and its program for later starts is the earlier one.
async fn assert_earlier_version_opens_only_backups(cluster: &mut Cluster) {
    earlier_kvctl(cluster, "backup cluster.backup").await.assert_prints(&[]);
    cluster.kill(3);
    cluster.start(3);
    cluster.exit_of(3).await.assert_error(16, &["identity", "a feature of a later version"]);
    let status = cluster.kvctl("status --output json").await.output;
    let id = status.split(r#""cluster_id":""#).nth(1).and_then(|it| it.split('"').next()).expect(&status);
    cluster.wipe(3);
    cluster.start_with(3, &format!("--recover={id}"));
    cluster.exit_of(3).await.assert_error(16, &["link format"]);
    cluster.restore_node(3, &cluster.backup_file(), &[]).await.assert_prints(&[]);
}

#[tokio::test]
#[ignore = "needs the programs of an earlier version in EARLIER_KVSERVER"]
async fn the_loads_of_a_finalized_cluster_pass_between_versions() {
    LocalSet::new().run_until(upgrade_under_load(true)).await;
}

#[tokio::test]
#[ignore = "needs the programs of an earlier version in EARLIER_KVSERVER"]
async fn the_loads_of_an_unfinalized_cluster_pass_between_versions() {
    LocalSet::new().run_until(upgrade_under_load(false)).await;
}

#[tokio::test]
#[ignore = "needs the programs of an earlier version in EARLIER_KVSERVER"]
async fn a_founding_between_versions_grants_only_the_common_features() {
    let level = earlier_level().await;
    let common = &FEATURES[..level.enabled().iter().map(|it| it.features.len()).sum::<usize>()];
    for earlier in [&[1][..], &[2, 3]] {
        let mut cluster = founders(3);
        for id in 1..=3 {
            cluster.start_program(
                id,
                if earlier.contains(&id) { earlier_kvserver() } else { KVSERVER.into() },
                &[],
            );
        }
        for node in &cluster.nodes {
            cluster.wait_until_ready(node.id).await;
            wait_until("the common features", async || features(node).await.enabled == common).await;
        }
        for &id in earlier {
            cluster.kill(id);
            cluster.start_ready(&[id]).await;
        }
        assert_level(&cluster, level).await;
    }
}
