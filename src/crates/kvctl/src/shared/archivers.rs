//! The reports of archivers, and the times in their flags.

use std::time::Duration;

use distribkv_base::input::duration::parse_with_unit;
use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_client::keyspace::Keyspaces;
use distribkv_client::wire::v1::{ArchiverDetail, ArchiverDetailsResponse, ArchiverStatus, RestorablePoint};
use distribkv_client::{Error, NodeStatus};

use super::context::Context;
use super::escape::escape;

/// The newest reports in the cluster of the first node with a status. `None`: no node has answered.
pub async fn newest_reports(context: &Context, nodes: &[NodeStatus]) -> Option<ArchiverDetailsResponse> {
    let client = context.clerk.with_timeout(context.timeout / 5).keyspaces();
    let (mut cluster_id, mut answers) = (None, Vec::new());
    for node in nodes {
        let Ok(status) = &node.status else { continue };
        // A leftover of an earlier cluster may answer at the address of a member.
        if *cluster_id.get_or_insert(status.cluster_id) == status.cluster_id {
            answers.extend(reports_at(&client, &node.address).await);
        }
    }
    answers.into_iter().max_by_key(|it| (it.revision, it.archivers.iter().any(|it| it.backup_format > 0)))
}

/// Nodes before 0.6.0 have no details, and those before 0.4.0 no reports.
async fn reports_at(client: &Keyspaces, address: &str) -> Result<ArchiverDetailsResponse, Error> {
    if let Ok(answer) = client.archiver_details_at(address).await {
        return Ok(answer);
    }
    let answer = client.archivers_at(address).await?;
    let archivers =
        answer.archivers.into_iter().map(|it| ArchiverDetail { status: Some(it), ..Default::default() });
    Ok(ArchiverDetailsResponse {
        revision: answer.revision,
        archivers: archivers.collect(),
        pending_backup_format: 0,
    })
}

/// `None`: the archiver saves only a created keyspace.
pub fn native_point(archiver: &ArchiverStatus) -> Option<&RestorablePoint> {
    archiver.points.iter().find(|it| it.keyspace == "native")
}

/// A name such as `archiver to s3://backups/production`.
pub fn name_of(archiver: &ArchiverStatus) -> String {
    let mut name = String::from("archiver");
    if archiver.keyspace != DEFAULT_NAME {
        name = format!("{name} of keyspace {}", escape(archiver.keyspace.as_bytes()));
    }
    if !archiver.url.is_empty() {
        name = format!("{name} to {}", escape(archiver.url.as_bytes()));
    }
    name
}

/// A bare 7 would mean seconds. As a retention, it would delete the archive.
pub fn period(text: &str) -> Result<Duration, &'static str> {
    let period = parse_with_unit(text).ok().filter(|it| *it >= Duration::from_secs(1));
    period.ok_or("expected a time of at least 1s with its unit, such as 12h or 30d")
}
