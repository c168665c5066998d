//! The state that all tasks of `kvctl archive run` share, and that of one keyspace.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::rc::Rc;
use std::time::{Duration, Instant};

use distribkv_archive::ArchiveError;
use distribkv_archive::name::{Mark, TimelineId};
use distribkv_archive::store::Store;
use distribkv_archive::time::Time;
use distribkv_archive::timeline::Timeline;
use distribkv_client::Error;
use distribkv_client::keyspace::Keyspace;
use distribkv_client::wire::etcdserverpb::RangeRequest;
use tokio::sync::{Semaphore, SetOnce};

use super::args::RunArgs;
use crate::failure::Failure;
use crate::output::note;

/// The time between two listings of a keyspace's objects, unless the retention is short.
const LIST_INTERVAL: Duration = Duration::from_secs(3600);
const LISTINGS_MAX: usize = 4;
const UPLOADS_MAX: usize = 32;
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
/// A task that keeps failing logs that this often.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

pub struct Archiver {
    pub store: Store,
    pub args: RunArgs,
    /// The longest time for which a node may send no data of a snapshot.
    pub data_timeout: Duration,
    pub sources: RefCell<BTreeMap<String, Rc<Source>>>,
    /// Since when the keyspaces cannot be listed, so that a new one may be missing.
    pub unlisted_since: Cell<Option<Time>>,
    /// The bytes of all batches, also of those that are being uploaded.
    pub buffered: Rc<Cell<usize>>,
    /// One snapshot that a keyspace needs runs at a time, beside one that only shortens restores.
    pub urgent_snapshot: Semaphore,
    pub routine_snapshot: Semaphore,
    pub uploads: Semaphore,
    listings: Semaphore,
    /// Whether this run has stored a point. Before that, a refusal shows wrong settings, and ends it.
    pub has_worked: Cell<bool>,
    pub counters: Counters,
}

#[derive(Default)]
pub struct Counters {
    pub gaps: Cell<u64>,
    pub failures: Cell<u64>,
    pub snapshots: Cell<u64>,
    pub uploaded_bytes: Cell<u64>,
}

/// A keyspace that is archived.
pub struct Source {
    pub name: String,
    pub keyspace: Keyspace,
    /// It has connections of its own, so that a snapshot neither delays the watch nor fails with it.
    pub for_snapshots: Keyspace,
    /// The archive can restore all writes up to this time. Without a point, it is when the writer started.
    pub restorable: Cell<Time>,
    pub stop: SetOnce<()>,
    /// Whether the stopped writer has left all acknowledged writes restorable.
    pub is_complete: Cell<bool>,
}

pub fn log(text: impl Display) {
    note(format_args!("{} {text}", Time::now()));
}

impl Archiver {
    pub fn new(store: Store, args: RunArgs, data_timeout: Duration) -> Self {
        Self {
            store,
            args,
            data_timeout,
            sources: RefCell::default(),
            unlisted_since: Cell::default(),
            buffered: Rc::default(),
            urgent_snapshot: Semaphore::new(1),
            routine_snapshot: Semaphore::new(1),
            uploads: Semaphore::new(UPLOADS_MAX),
            listings: Semaphore::new(LISTINGS_MAX),
            has_worked: Cell::default(),
            counters: Counters::default(),
        }
    }

    pub fn list_interval(&self) -> Duration {
        LIST_INTERVAL.min(self.args.retention / 4)
    }

    /// Works with a listing. Only a few are in memory at a time.
    pub async fn with_listing<T>(
        &self,
        keyspace: &str,
        id: TimelineId,
        work: impl AsyncFnOnce(Timeline) -> Result<T, ArchiveError>,
    ) -> Result<T, ArchiveError> {
        let _permit = self.listings.acquire().await;
        work(Timeline::list(&self.store, keyspace, id).await?).await
    }

    /// `task` names the work in the log.
    pub fn retries(&self, task: String, delay_max: Duration) -> Retries<'_> {
        Retries { archiver: self, task, delay: RETRY_DELAY_MIN, delay_max, reported_at: None }
    }
}

impl Source {
    pub fn log(&self, text: impl Display) {
        log(format_args!("keyspace {}: {text}", self.name));
    }

    /// Reads the revision linearizably, and then the clock.
    pub async fn mark(&self) -> Result<(TimelineId, Mark), Error> {
        let request = RangeRequest { key: "\0".into(), count_only: true, ..Default::default() };
        let header = self.keyspace.range(request).await?.header.unwrap_or_default();
        let revision = header.revision.max(1).cast_unsigned();
        Ok((TimelineId(header.cluster_id), Mark { revision, time: Time::now() }))
    }
}

/// The backoff and the log lines of a task that is repeated until it succeeds.
pub struct Retries<'a> {
    archiver: &'a Archiver,
    task: String,
    delay: Duration,
    delay_max: Duration,
    reported_at: Option<Instant>,
}

impl Retries<'_> {
    /// Waits for the next attempt, or returns the failure if none can succeed.
    pub async fn after(&mut self, failure: Failure) -> Result<(), Failure> {
        let is_starting = !self.archiver.has_worked.get();
        let is_final = match &failure {
            Failure::OtherHistory(..) | Failure::NoSnapshotRevision => true,
            Failure::Archive(ArchiveError::Settings(_)) => is_starting,
            // One of many keyspaces may just have been deleted.
            Failure::Cluster(Error::ChangeRequest { .. })
            | Failure::BackupCall(Error::ChangeRequest { .. }) => {
                is_starting && !self.archiver.args.all_keyspaces
            }
            _ => false,
        };
        if is_final {
            return Err(failure);
        }
        self.report(&failure);
        tokio::time::sleep(self.delay).await;
        self.delay = self.delay_max.min(self.delay * 2);
        Ok(())
    }

    pub fn report(&mut self, failure: &Failure) {
        self.archiver.counters.failures.update(|it| it + 1);
        if self.reported_at.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL) {
            self.reported_at = Some(Instant::now());
            log(format_args!("{} failed, and is retried: {failure}", self.task));
        }
    }

    pub fn succeeded(&mut self) {
        self.delay = RETRY_DELAY_MIN;
        if self.reported_at.take().is_some() {
            log(format_args!("{} works again", self.task));
        }
    }
}
