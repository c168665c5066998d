//! Reports the ages of the restorable points to the cluster, for `kvctl status` and the status page.
//!
//! Invariant: no other task waits for a report. A failure is not logged, because the other tasks log the
//! failures of the cluster.

use std::rc::Rc;
use std::time::Duration;

use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_client::keyspace::Keyspaces;
use distribkv_client::wire::v1::{ReportArchiverDetailsRequest, ReportArchiverRequest, RestorablePoint};
use distribkv_state::engine::backup::BACKUP_FORMAT;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{sleep, timeout};

use super::shared::{Archiver, Followed};
use crate::error::ArchiveError;
use crate::time::Time;

/// The pause doubles from the first value to the second, so that the first points show soon.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(4);
/// The last report delays the exit. Without it, the cluster notices the stop after 30 s.
const LAST_TIMEOUT: Duration = Duration::from_secs(1);
/// The limit of the nodes.
const NAME_BYTES_MAX: usize = 256;
const ELLIPSIS: &str = "...";

pub struct Reporter {
    archiver: Rc<Archiver>,
    client: Keyspaces,
    task: JoinHandle<()>,
}

impl Reporter {
    /// It has its own connections, so that a report neither waits for a backup nor changes its node.
    pub fn start(archiver: Rc<Archiver>) -> Result<Self, ArchiveError> {
        let client = archiver.config.connect(archiver.config.keyspace())?.with_timeout(TIMEOUT).keyspaces();
        let task = spawn_local(keep_reporting(Rc::clone(&archiver), client.clone()));
        Ok(Self { archiver, client, task })
    }

    pub async fn stop(&self) {
        self.task.abort();
        let last = ReportArchiverRequest { stopped: true, ..report_of(&self.archiver) };
        let _ =
            timeout(LAST_TIMEOUT, self.client.report_archiver_details(with_details(&self.archiver, last)))
                .await;
    }
}

async fn keep_reporting(archiver: Rc<Archiver>, client: Keyspaces) {
    let mut pause = PAUSE_MIN;
    loop {
        sleep(pause).await;
        pause = PAUSE_MAX.min(pause * 2);
        let _ = client.report_archiver_details(with_details(&archiver, report_of(&archiver))).await;
    }
}

fn with_details(archiver: &Archiver, report: ReportArchiverRequest) -> ReportArchiverDetailsRequest {
    let of_backups = archiver.native_schedule.get().map(|it| it.interval).unwrap_or_default();
    let interval = if archiver.follows_logs() { archiver.config.interval } else { of_backups };
    ReportArchiverDetailsRequest {
        report: Some(report),
        backup_format: BACKUP_FORMAT,
        native_interval_ms: interval.as_millis() as u64,
    }
}

fn report_of(archiver: &Archiver) -> ReportArchiverRequest {
    let (now, confirmed) = (archiver.now(), archiver.confirmed.get());
    // Unchanged keys need no upload, so only an overdue marker shows that the store fails.
    let is_overdue = now.since(confirmed) > archiver.config.interval.saturating_mul(2);
    let newest = if is_overdue { confirmed } else { now };
    let point = |keyspace: &str, time: Option<Time>| RestorablePoint {
        keyspace: keyspace.into(),
        age_ms: time.map(|it| now.since(it.min(newest)).as_millis() as u64),
    };
    let sources = archiver.sources.borrow();
    let time_of = |source: &Followed| source.has_point.get().then_some(source.restorable.get());
    let mut points: Vec<_> = sources.values().map(|it| point(&it.name, time_of(it))).collect();
    if sources.contains_key(DEFAULT_NAME) {
        points.push(point("native", archiver.native_point()));
    }
    let url = reported_url(&archiver.store.url_of(""));
    ReportArchiverRequest { url, run: archiver.id, stopped: false, points }
}

/// The name of an archive in the status of the cluster. A store refuses every URL with credentials.
#[must_use]
pub fn reported_url(url: &str) -> String {
    let absolute = if url.starts_with("s3://") { None } else { std::path::absolute(url).ok() };
    let whole = absolute.as_deref().map_or(url.into(), |path| path.to_string_lossy());
    let name = whole.trim_end_matches('/').replace(char::is_control, "?");
    if name.len() <= NAME_BYTES_MAX {
        return name;
    }
    // Archives usually differ in the last parts of their paths.
    let start = name.len() - NAME_BYTES_MAX + ELLIPSIS.len();
    let end = (start..).find_map(|start| name.get(start..)).expect("the end is a boundary");
    format!("{ELLIPSIS}{end}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reported_url_is_absolute_short_and_printable() {
        assert_eq!(reported_url("s3://bucket/prefix/"), "s3://bucket/prefix");
        assert_eq!(reported_url("/a\n\x1bb"), "/a??b");
        let here = std::env::current_dir().expect("a directory");
        assert_eq!(reported_url("./a"), format!("{}/a", here.display()));
        assert_eq!(reported_url(&format!("/{}", "é".repeat(200))), format!("...{}", "é".repeat(126)));
    }
}
