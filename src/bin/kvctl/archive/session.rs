//! The state that the tasks of one keyspace share while its history is unbroken, and the task for its marks.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::time::Duration;

use distribkv_archive::name::{Mark, TimelineId};
use distribkv_archive::time::Time;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::archiver::{Archiver, Retries, Source};
use super::batch::Batch;
use super::end::End;
use crate::failure::Failure;

const MARK_INTERVAL: Duration = Duration::from_secs(1);
pub const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);

pub struct Session<'a> {
    pub archiver: &'a Archiver,
    pub source: &'a Source,
    pub timeline: TimelineId,
    pub batch: RefCell<Batch>,
    /// The archive has the events up to this revision.
    pub stored: Cell<u64>,
    /// It has them up to this time, which can be restored as soon as it has a snapshot.
    stored_until: Cell<Time>,
    /// The events up to this revision are uploaded without waiting for the interval.
    pub awaited: Cell<u64>,
    /// The newest snapshot that the events continue, and its length.
    pub base: Cell<Option<(Mark, u64)>>,
    /// The bytes of the events since then.
    pub event_bytes: Cell<u64>,
    /// The watch has repeated the last known revision without a mismatch.
    pub is_compared: Cell<bool>,
    /// Only the last upload is left.
    pub is_closing: Cell<bool>,
    changed: Notify,
}

impl<'a> Session<'a> {
    pub fn after(end: Mark, timeline: TimelineId, archiver: &'a Archiver, source: &'a Source) -> Self {
        let batch = RefCell::new(Batch::after(end, archiver.buffered.clone()));
        let (stored_until, awaited, base, event_bytes, is_compared, is_closing, changed) = Default::default();
        Self {
            archiver,
            source,
            timeline,
            batch,
            stored: end.revision.into(),
            stored_until,
            awaited,
            base,
            event_bytes,
            is_compared,
            is_closing,
            changed,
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

    pub fn retries(&self, task: &str, delay_max: Duration) -> Retries<'a> {
        self.archiver.retries(format!("keyspace {}: {task}", self.source.name), delay_max)
    }

    /// Notes that the archive has all events up to a time.
    pub fn note_stored(&self, time: Time) {
        self.stored_until.update(|it| it.max(time).min(Time::now()));
        if self.base.get().is_some() {
            self.source.restorable.update(|it| it.max(self.stored_until.get()).min(Time::now()));
        }
    }

    pub fn check_timeline(&self, cluster_id: u64) -> Result<(), End> {
        if cluster_id == self.timeline.0 { Ok(()) } else { Err(End::Restored) }
    }

    pub fn other_history(&self, evidence: String) -> End {
        Failure::OtherHistory(self.source.name.clone(), evidence).into()
    }

    /// The current revision, which must continue the received ones.
    pub async fn current(&self) -> Result<Mark, End> {
        let known = self.batch.borrow().last();
        let (timeline, mark) = self.source.mark().await?;
        self.check_timeline(timeline.0)?;
        if mark.revision < known {
            return Err(self.other_history(format!("its revision {} is below {known}", mark.revision)));
        }
        Ok(mark)
    }

    /// Records the current revision, and returns it. Calls must not overlap.
    pub async fn mark(&self) -> Result<u64, End> {
        let mark = self.current().await?;
        self.batch.borrow_mut().mark(mark);
        Ok(mark.revision)
    }

    pub async fn keep_marking(&self) -> Result<Infallible, End> {
        let mut retries = self.retries("reading the revision", MARK_INTERVAL);
        loop {
            sleep(MARK_INTERVAL.min(self.archiver.args.interval)).await;
            match self.mark().await {
                Ok(_) => retries.succeeded(),
                Err(End::Failed(failure)) => retries.after(failure).await?,
                Err(end) => return Err(end),
            }
        }
    }
}
