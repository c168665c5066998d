//! Finalizations beside archivers that may not read the new backups.

use std::time::Duration;

use distribkv::wire::v1;
use distribkv_base::level::Level;

use super::{assert_level, restored_from_fixture};
use crate::processes::wait::{WAIT, wait_until};
use crate::processes::{Cluster, Process, WAIT_MAX};
use crate::upgrade::earlier_kvserver;

const RUN: &str = "archive run archive --interval 100ms --native-interval 100ms";
const UNCONFIRMED: &str = "has not confirmed that it reads backups of format 4";

/// Sends the report of an archiver before 0.6.0.
async fn report(cluster: &Cluster, stopped: bool) {
    let points = vec![v1::RestorablePoint { keyspace: "native".into(), age_ms: Some(0) }];
    let request = v1::ReportArchiverRequest { url: "/old".into(), run: 1, stopped, points };
    wait_until("a report", async || cluster.node(1).maintenance().report_archiver(request.clone()).await)
        .await;
}

async fn wait_for(cluster: &Cluster, line: &str, code: i32, text: &str) {
    wait_until(line, async || cluster.kvctl(line).await.observe(code, text)).await;
}

#[tokio::test]
async fn a_new_format_of_backups_needs_each_running_archiver() {
    let cluster = restored_from_fixture(1, "backup-1").await;
    let _archiver = Process::start(cluster.kvctl_command(RUN));
    wait_for(&cluster, "status --max-age 1h", 0, "running").await;
    report(&cluster, false).await;
    let refused = cluster.kvctl("cluster finalize").await.observe(2, UNCONFIRMED).expect("it is refused");
    assert!(refused.output.contains("/old") && !refused.output.contains("/archive"), "{refused:?}");
    assert_level(&cluster, Level::UNFINALIZED).await;
    report(&cluster, true).await;
    cluster.kvctl("cluster finalize").await.assert_prints(&["ok finalized", UNCONFIRMED]);
}

#[tokio::test]
async fn an_earlier_archiver_is_no_obstacle_with_force_or_if_the_format_stays() {
    for (fixture, line) in [("backup-1", "cluster finalize --force"), ("backup-4", "cluster finalize")] {
        let cluster = restored_from_fixture(1, fixture).await;
        report(&cluster, false).await;
        cluster.kvctl(line).await.assert_prints(&["ok finalized"]);
        assert_level(&cluster, Level::LATEST).await;
    }
}

#[tokio::test]
#[ignore = "a long form"]
async fn an_archiver_that_has_ended_long_ago_is_no_obstacle_after_a_start() {
    let mut cluster = restored_from_fixture(1, "backup-1").await;
    report(&cluster, true).await;
    cluster.kill(1);
    tokio::time::sleep(Duration::from_secs(31)).await;
    cluster.start_ready(&[1]).await;
    let mut finalize = cluster.start_kvctl("cluster finalize");
    finalize.wait_for_line("so the silent archiver to /old may still report").await;
    WAIT.within(2 * WAIT_MAX).until("the wait ends", async || finalize.has_exited()).await;
    finalize.wait_for_exit().await.assert_prints(&["ok finalized", UNCONFIRMED]);
}

#[tokio::test]
#[ignore = "needs the programs of 0.4.0 in EARLIER_KVSERVER"]
async fn the_backups_of_an_archiver_without_the_new_format_become_overdue() {
    let cluster = restored_from_fixture(1, "backup-1").await;
    let mut command = cluster.tool(earlier_kvserver().with_file_name("kvctl"));
    command.args(cluster.kvctl_command(RUN).get_args()).env("KVCTL_ENDPOINTS", cluster.address(1));
    let _archiver = Process::start(command);
    wait_for(&cluster, "status --max-age 1h", 0, "running").await;
    cluster.kvctl("cluster finalize").await.observe(2, UNCONFIRMED).expect("it is refused");
    cluster.kvctl("cluster finalize --force").await.assert_prints(&["ok finalized"]);
    cluster.kvctl("put key value").await.assert_prints(&[]);
    // The limit exceeds the time between two reports.
    wait_for(&cluster, "status --max-age 12s", 1, "overdue").await;
    wait_for(&cluster, "archive verify archive --max-age 12s", 1, "overdue").await;
}
