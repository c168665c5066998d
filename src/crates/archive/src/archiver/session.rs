//! The state that the tasks of one keyspace share while its history is unbroken, and the task for its marks.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_state::auth::Mode;
use tokio::sync::Notify;

use super::batch::Batch;
use super::end::End;
use super::log_progress::LogProgress;
use super::records::Records;
use super::shared::{Archiver, Followed, Retries};
use crate::cluster_objects::{ClusterObjects, folder_of};
use crate::error::ArchiveError;
use crate::fault::Fault;
use crate::marker::Position;
use crate::name::{Mark, TimelineId};
use crate::native_backups::NativeBackup;
use crate::record::Record;
use crate::time::Time;

pub const MARK_INTERVAL: Duration = Duration::from_secs(1);
/// The longest wait for the last writes at a stop.
pub const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(12);
pub const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);

pub struct Session<'a> {
    pub archiver: &'a Archiver,
    pub source: &'a Followed,
    pub timeline: TimelineId,
    pub batch: RefCell<Batch>,
    pub records: RefCell<Records>,
    /// The archive has the events up to this revision.
    pub stored: Cell<u64>,
    /// It has them up to this time, which can be restored as soon as it has a snapshot.
    stored_until: Cell<Time>,
    /// The events up to this revision are uploaded without waiting for the interval.
    pub awaited: Cell<u64>,
    /// The newest snapshot that the events continue, and its length.
    pub base: Cell<Option<(Mark, u64)>>,
    /// Whether a listing or this session's own snapshot has confirmed `base`.
    pub is_base_checked: Cell<bool>,
    pub native: NativeProgress,
    pub log: LogProgress,
    /// The bytes of the events since the newest snapshot.
    pub event_bytes: Cell<u64>,
    pub continuity: Cell<Continuity>,
    /// The removals of the archive before this session.
    pub removals: u64,
    /// Only the last upload is left.
    pub is_closing: Cell<bool>,
    /// The last settings of the cluster, if access control was off.
    open_settings: Cell<Option<Rc<Record>>>,
    changed: Notify,
}

/// The evidence that the cluster has the history of the archive.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Continuity {
    #[default]
    Unchecked,
    /// The archive has no event to compare, and no conflict.
    NothingToCompare,
    /// The watch has repeated the last known revision without a mismatch.
    Matched,
}

/// The state of the task for the native keys.
#[derive(Default)]
pub struct NativeProgress {
    /// Whether the archive has a daily backup, and the newest one is not known to be lost.
    pub is_stored: Cell<bool>,
    pub newest: RefCell<Option<NativeBackup>>,
    /// The number of successful rounds.
    pub checks: Cell<u64>,
    pub stop: Cell<Stop>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Stop {
    #[default]
    No,
    Requested,
    /// The archive has all writes from before the request.
    Complete,
}

impl<'a> Session<'a> {
    pub fn after(end: Mark, timeline: TimelineId, archiver: &'a Archiver, source: &'a Followed) -> Self {
        let batch = RefCell::new(Batch::after(end, archiver.buffered.clone()));
        Self {
            archiver,
            source,
            timeline,
            batch,
            stored: end.revision.into(),
            stored_until: Cell::default(),
            records: RefCell::default(),
            is_base_checked: Cell::default(),
            native: NativeProgress::default(),
            log: LogProgress::default(),
            continuity: Cell::default(),
            removals: archiver.removals.get(),
            awaited: Cell::default(),
            base: Cell::default(),
            event_bytes: Cell::default(),
            is_closing: Cell::default(),
            open_settings: Cell::default(),
            changed: Notify::default(),
        }
    }

    /// Lets the other tasks check their conditions.
    pub fn notify(&self) {
        self.changed.notify_waiters();
    }

    pub async fn wait_until(&self, condition: impl Fn() -> bool) {
        while !condition() {
            self.changed.notified().await;
        }
    }

    /// Whether the cluster is known to have the history of the archive.
    pub fn continues_archive(&self) -> bool {
        self.continuity.get() != Continuity::Unchecked
    }

    pub fn retries(&self, task: &str, delay_max: Duration) -> Retries<'a> {
        self.archiver.retries(format!("keyspace {}: {task}", self.source.name), delay_max)
    }

    /// Notes that the archive has all events up to a time.
    pub fn note_stored(&self, time: Time) {
        self.stored_until.update(|it| it.max(time).min(self.archiver.now()));
        if self.base.get().is_some() {
            self.source.has_point.set(true);
            self.source.restorable.update(|it| it.max(self.stored_until.get()).min(self.archiver.now()));
        }
    }

    /// Notes that the archive has all events and records up to a mark.
    pub fn note_position(&self, mark: Mark) {
        self.note_stored(mark.time);
        let record = self.records.borrow().stored();
        self.source.position.set(Some(Position { timeline: self.timeline, mark, record }));
    }

    pub fn check_timeline(&self, cluster_id: u64) -> Result<(), End> {
        if cluster_id == self.timeline.0 { Ok(()) } else { Err(End::Restored) }
    }

    pub fn other_history(&self, evidence: String) -> End {
        Fault::OtherHistory(self.source.name.clone(), evidence).into()
    }

    /// The current revision, which must continue the received ones.
    pub async fn current(&self) -> Result<Mark, End> {
        let known = self.batch.borrow().last();
        let (timeline, revision) = self.source.revision().await?;
        let mark = Mark { revision, time: self.archiver.now() };
        self.check_timeline(timeline.0)?;
        if mark.revision < known {
            return Err(self.other_history(format!("its revision {} is below {known}", mark.revision)));
        }
        Ok(mark)
    }

    /// Queues a record if the settings have changed. Returns the time after their read, if it is certain.
    pub async fn record_settings(&self) -> Result<Option<Time>, End> {
        let settings = self.archiver.read_settings().await?;
        let is_of_login = self.source.name == self.archiver.config.keyspace();
        if is_of_login && settings.as_ref().is_some_and(|it| it.timeline != self.timeline) {
            // After a restore, this ends the session.
            self.current().await?;
            return Err(Fault::TwoClusters.into());
        }
        if self.source.name == DEFAULT_NAME {
            self.open_settings.set(settings.clone().filter(|it| !it.policy.is_enabled()));
        }
        let certain = self.archiver.certain_time();
        if let Some(settings) = settings.filter(|it| !self.records.borrow().knows(it.version))
            && let Some(record) = settings.part_for(&self.source.name, self.timeline)
        {
            self.queue(record, certain.unwrap_or_else(|| self.archiver.now()))?;
        }
        Ok(certain)
    }

    /// Lets the next mark store the settings again if their record is gone. The heartbeat reports a store
    /// that fails.
    pub async fn find_record(&self) {
        let Some(name) = self.records.borrow().current() else { return };
        let (store, keyspace) = (&self.archiver.store, &self.source.name);
        let found = store.stat(&format!("{}/{name}", folder_of(keyspace, self.timeline))).await;
        if !matches!(found, Err(ArchiveError::NotFound(_))) {
            return;
        }
        // It may have expired after a later record of another writer.
        let listed = ClusterObjects::list(store, keyspace, self.timeline).await;
        let is_replaced = listed.is_ok_and(|it| it.records.last().is_some_and(|last| last.time >= name.time));
        if self.records.borrow_mut().note_missing(name) && !is_replaced {
            self.archiver.counters.gaps.update(|it| it + 1);
            self.source.log("gap: the users and settings were removed from the archive; storing them again");
        }
    }

    /// Records the current revision, and returns it. Calls must not overlap.
    ///
    /// The settings are read after the revision, so no point has keys that are newer than its users.
    pub async fn mark(&self) -> Result<u64, End> {
        let marked = self.try_mark().await;
        if let Err(End::Failed(fault)) = &marked
            && fault.is_denial()
        {
            self.record_denial()?;
        }
        marked
    }

    /// A denied call proves that access control is on, even though the new policy cannot be read.
    fn record_denial(&self) -> Result<(), Fault> {
        let Some(open) = self.open_settings.take() else { return Ok(()) };
        let mut record = Record { version: open.version + 1, ..Record::clone(&open) };
        record.policy.mode = Mode::On;
        self.source.warn("access control is on now: restart the archiver as a user with the role root");
        self.queue(record, self.archiver.now())
    }

    fn queue(&self, record: Record, now: Time) -> Result<(), Fault> {
        let time = self.batch.borrow().time_at(now);
        self.records.borrow_mut().offer(record, time, self.archiver.config.all_keyspaces)?;
        self.notify();
        Ok(())
    }

    async fn try_mark(&self) -> Result<u64, End> {
        self.mark_at(self.current().await?.revision).await
    }

    /// Records a revision that the caller has just read, and returns it.
    pub async fn mark_at(&self, revision: u64) -> Result<u64, End> {
        self.batch.borrow_mut().expect(revision);
        let Some(time) = self.record_settings().await? else { return Ok(revision) };
        let mark = Mark { revision, time };
        self.batch.borrow_mut().mark(mark);
        let is_idle = self.source.position.get().is_some_and(|it| {
            (it.timeline, it.mark.revision) == (self.timeline, revision) && it.mark.time <= time
        });
        if is_idle && self.records.borrow().next().is_none() {
            self.note_position(mark);
        }
        Ok(revision)
    }

    pub async fn keep_marking(&self) -> Result<!, End> {
        let mut retries = self.retries("reading the revision", MARK_INTERVAL);
        loop {
            self.archiver.tick(MARK_INTERVAL.min(self.archiver.config.interval)).await;
            if self.removals != self.archiver.removals.get() {
                return Err(End::Removed);
            }
            match self.mark().await {
                Ok(_) => retries.succeeded(),
                Err(End::Failed(failure)) => retries.after(failure).await?,
                Err(end) => return Err(end),
            }
        }
    }
}
