//! Backs up the native keys daily. While their [logs](super::log) are followed, such a backup is a base, and
//! a further one follows a gap or many entries. Otherwise additional backups follow their changes.
//!
//! Invariants:
//! - Except at a stop and for the first base, any further backup waits until the previous one has used at
//!   most its share of the time and the bandwidth. The listing has the cost of that one, so restarts and
//!   further writers wait too.
//! - The keys are unchanged if the sum of the shards' revisions is that in the seal of the newest backup.
//!   The reads are linearizable and follow those of that seal, so an equal sum means equal revisions.

use std::collections::BTreeMap;
use std::time::Duration;

use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_base::slot::shard_of_key;
use distribkv_client::Clerk;
use distribkv_state::engine::backup::{BackupError, BackupReader, BackupSummary};
use futures_lite::future::or;
use tokio::time::{Instant, timeout};

use super::end::End;
use super::log::keep_following;
use super::log_progress::LogState;
use super::session::{MARK_INTERVAL, Session, Stop};
use super::thinner::keep_thinning;
use crate::cluster_objects::folder_of;
use crate::error::ArchiveError;
use crate::fault::Fault;
use crate::log::objects::StoredLog;
use crate::native_age::Schedule;
use crate::native_backups::{NativeBackup, NativeBackups};
use crate::time::Time;
use crate::upload::{Upload, expected_backup_bytes, shard_sizes};

const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);
/// The longest pause after a failed daily backup.
const DAILY_PAUSE_MAX: Duration = Duration::from_secs(60);
/// A backup that takes longer may not fit into a stop.
const QUICK_MAX: Duration = Duration::from_secs(6);
/// A base is due when the entries since the last one exceed both its size and this.
const ENTRY_BYTES_MIN: u64 = 256 << 20;
/// If the logs are this much older than their interval, changed keys get additional backups again.
const LOG_DELAY_MAX: Duration = Duration::from_secs(60);
/// A gap waits for its base while this period has this many that closed one.
const GAP_BASES_PERIOD: Duration = Duration::from_secs(4 * 3600);
const GAP_BASES_MAX: usize = 4;
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Daily,
    Additional,
}

struct Task<'a> {
    session: &'a Session<'a>,
    /// Whether `--snapshot-now` still asks for a backup.
    is_requested: bool,
    began: Instant,
    listed_at: Option<Instant>,
    daily: Option<Time>,
    /// The starts of this task's last bases that closed a gap.
    gap_bases: [Time; GAP_BASES_MAX],
    /// The end of the pause after this task's last attempt.
    rested_at: Instant,
    /// The last attempt, unless it has succeeded or another writer has stored a backup since.
    unfinished: Option<Kind>,
}

pub async fn keep_backing_up(session: &Session<'_>) -> Result<!, End> {
    let task = Task {
        session,
        is_requested: session.archiver.config.snapshot_now,
        began: Instant::now(),
        listed_at: None,
        daily: None,
        gap_bases: Default::default(),
        rested_at: Instant::now(),
        unfinished: None,
    };
    if is_wanted(session) {
        // An earlier session may have had another timeline.
        session.archiver.log_restorable.set(None);
        session.log.publish(session);
    }
    or(or(Box::pin(keep_thinning(session)), Box::pin(keep_following(session))), task.run()).await
}

/// Asks for a listing if the newest backup is gone. The heartbeat reports a store that fails.
pub async fn find(session: &Session<'_>) {
    let Some(newest) = session.native.newest.borrow().clone() else { return };
    if let Err(ArchiveError::NotFound(_)) = session.archiver.store.stat(&newest.path).await {
        session.native.is_stored.set(false);
        session.notify();
    }
}

/// Whether a restore of the cluster would lack no backup.
pub fn is_stored(session: &Session<'_>) -> bool {
    session.native.is_stored.get() || !is_wanted(session)
}

/// Asks for the last entries, or else for a last backup without a pause, if the keys have changed.
pub fn request_last(session: &Session<'_>) {
    session.native.stop.set(Stop::Requested);
    if is_wanted(session) {
        session.log.wanted.set(session.archiver.now());
        session.log.publish(session);
    }
}

/// Whether the archive has all writes from before [`request_last`].
pub fn has_last(session: &Session<'_>) -> bool {
    let has_entries = || session.log.restorable().is_some_and(|it| it >= session.log.wanted.get());
    let stop = session.native.stop.get();
    stop == Stop::Complete || (stop == Stop::Requested && has_entries()) || !is_wanted(session)
}

/// Whether a stop may succeed now. It does so without the last backup if that needs more time than it has.
pub fn allows_stop(session: &Session<'_>) -> bool {
    let is_slow = session.native.newest.borrow().as_ref().is_some_and(|it| it.end.since(it.time) > QUICK_MAX);
    let is_optional = is_slow && !session.log.has_base() && !session.archiver.config.requires_last_backup;
    is_stored(session) && (has_last(session) || is_optional)
}

pub fn warn_unless_last(session: &Session<'_>) {
    if let Some(time) = session.archiver.native_point()
        && !has_last(session)
    {
        session.archiver.warn(format_args!("warning: the archive may lack the native writes after {time}"));
    }
}

pub fn is_wanted(session: &Session<'_>) -> bool {
    session.source.name == DEFAULT_NAME && session.archiver.has_settings.get()
}

impl Task<'_> {
    async fn run(mut self) -> Result<!, End> {
        let (session, progress) = (self.session, &self.session.native);
        let mut retries = session.retries("the backup of the native keys", RETRY_DELAY_MAX);
        loop {
            session.wait_until(|| is_wanted(session)).await;
            let is_last = self.needs_last();
            match self.round(is_last).await {
                Ok(()) => {
                    if self.unfinished.is_none() {
                        retries.succeeded();
                    }
                    progress.is_stored.set(true);
                    if is_last {
                        progress.stop.set(Stop::Complete);
                    }
                    session.notify();
                    let is_urgent = || !progress.is_stored.get() || self.needs_last();
                    let _ = timeout(self.next_check(), session.wait_until(is_urgent)).await;
                }
                Err(End::Failed(fault)) => {
                    retries.after(fault).await?;
                    // `due_in` delays only the additional backups.
                    if self.unfinished == Some(Kind::Daily) {
                        let pause = self.rested_at.duration_since(Instant::now()).min(DAILY_PAUSE_MAX);
                        let _ = timeout(pause, session.wait_until(|| progress.stop.get() != Stop::No)).await;
                    }
                }
                Err(end) => return Err(end),
            }
        }
    }

    /// Whether the archiver stops, and the logs do not provide the last writes.
    fn needs_last(&self) -> bool {
        self.session.native.stop.get() == Stop::Requested && !self.are_logs_current()
    }

    fn are_logs_current(&self) -> bool {
        let Session { archiver, log, .. } = self.session;
        let delay_max = archiver.config.interval.saturating_add(LOG_DELAY_MAX);
        let is_recent = |time| archiver.now().since(time).min(self.began.elapsed()) <= delay_max;
        log.restorable().is_some_and(is_recent)
    }

    /// Checks the keys for changes, and takes a backup if one is due.
    async fn round(&mut self, is_last: bool) -> Result<(), End> {
        let (archiver, progress) = (self.session.archiver, &self.session.native);
        let is_fresh = self.listed_at.is_some_and(|at| at.elapsed() < archiver.list_interval());
        if is_fresh && progress.is_stored.get() && self.check(is_last).await?.is_none() {
            return Ok(());
        }
        // Another writer may have taken it.
        self.list().await?;
        let Some((mut kind, mut revisions)) = self.check(is_last).await? else { return Ok(()) };
        if self.session.log.state.get() == LogState::Unknown {
            // The backup can be a base only if the logs begin before it. They may also make it needless.
            let is_known = || self.session.log.state.get() != LogState::Unknown;
            let _ = timeout(RETRY_DELAY_MAX, self.session.wait_until(is_known)).await;
            let Some(due) = self.check(self.needs_last()).await? else { return Ok(()) };
            (kind, revisions) = due;
        }
        if progress.newest.borrow().is_some() {
            // The keys of a cluster with another history must not replace those in the archive.
            self.session.wait_until(|| self.session.continues_archive()).await;
        }
        self.take(kind, revisions).await
    }

    async fn list(&mut self) -> Result<(), End> {
        let (archiver, progress) = (self.session.archiver, &self.session.native);
        let backups = NativeBackups::list(&archiver.store, DEFAULT_NAME, self.session.timeline).await?;
        let now = archiver.now();
        self.listed_at = Some(Instant::now());
        self.daily = backups.plausible(now).rfind(|it| !it.is_additional()).map(|it| it.time);
        let newest = backups.plausible(now).next_back();
        let known = progress.newest.replace(newest.cloned());
        if known.is_none_or(|known| newest.is_none_or(|it| it.path != known.path)) {
            archiver.native_restorable.set(newest.map(|it| it.time.min(now)));
            self.unfinished = None;
        }
        self.publish_schedule();
        let bases = StoredLog { store: &archiver.store, timeline: self.session.timeline }.bases().await?;
        self.note_base(backups.newest_base(&bases, None, now).map(|(_, indexes)| indexes));
        progress.is_stored.set(self.daily.is_some() && !self.is_requested);
        self.session.notify();
        Ok(())
    }

    fn note_base(&self, indexes: Option<Vec<u64>>) {
        let log = &self.session.log;
        if log.base.replace(indexes.clone()).is_some_and(|before| Some(before) != indexes) {
            log.entry_bytes.set(0);
        }
        log.publish(self.session);
    }

    /// The backup that is due, with the sum of the revisions.
    async fn check(&self, is_last: bool) -> Result<Option<(Kind, u64)>, End> {
        let archiver = self.session.archiver;
        let time = archiver.now();
        let revisions = sum_of_revisions(&archiver.for_backups).await?;
        // The thinner runs even if the upload fails, because it may free the space for that.
        self.session.native.checks.update(|it| it + 1);
        self.session.notify();
        let saved = self.session.native.newest.borrow().as_ref().and_then(|it| it.revisions);
        let is_changed = saved != Some(revisions);
        if !is_changed {
            archiver.native_restorable.set(Some(time));
        }
        if self.due_in(Kind::Daily).is_zero() {
            return Ok(Some((Kind::Daily, revisions)));
        }
        let log = &self.session.log;
        let bytes = self.session.native.newest.borrow().as_ref().map_or(0, |it| it.bytes);
        let needs_base = log.state.get() == LogState::On
            && if log.has_base() {
                log.entry_bytes.get() > bytes.max(ENTRY_BYTES_MIN)
            } else {
                self.may_close_gap(time)
            };
        let is_unsaved = is_changed && !self.are_logs_current();
        // Until the first base, all entries would be useless.
        let is_first = needs_base && log.base.borrow().is_none() && self.unfinished.is_none();
        let is_due = (is_last && is_unsaved)
            || is_first
            || (self.due_in(Kind::Additional).is_zero() && (needs_base || is_unsaved));
        Ok(is_due.then_some((if needs_base { Kind::Daily } else { Kind::Additional }, revisions)))
    }

    /// Bases are not thinned, so gaps that recur get additional backups in between.
    fn may_close_gap(&self, now: Time) -> bool {
        self.gap_bases.iter().any(|it| now.since(*it) >= GAP_BASES_PERIOD)
    }

    fn due_in(&self, kind: Kind) -> Duration {
        let archiver = self.session.archiver;
        let (config, now) = (&archiver.config, archiver.now());
        if kind == Kind::Daily {
            let last = if self.is_requested { None } else { self.daily };
            return last.map_or(Duration::ZERO, |it| config.snapshot_interval.saturating_sub(now.since(it)));
        }
        let by_listing = self.session.native.newest.borrow().as_ref().map(|it| {
            let period = self.period_after(it);
            // Each writer adds up to an eighth, so that the later one finds the backup of the other.
            let period = period.saturating_add(period / 128 * (archiver.id % 16) as u32);
            period.saturating_sub(now.since(it.time))
        });
        by_listing.unwrap_or_default().max(self.rested_at.duration_since(Instant::now()))
    }

    fn period_after(&self, backup: &NativeBackup) -> Duration {
        // Without a seal, the duration is unknown.
        let duration = backup.revisions.map(|_| backup.end.since(backup.time)).unwrap_or_default();
        let config = &self.session.archiver.config;
        config.native_pace.period_for(duration, backup.bytes).max(config.native_interval)
    }

    fn publish_schedule(&self) {
        let archiver = self.session.archiver;
        let schedule = self.session.native.newest.borrow().as_ref().map(|it| Schedule {
            timeline: self.session.timeline,
            newest: it.time,
            // A marker is only as current as the last upload.
            interval: self.period_after(it).max(archiver.config.interval),
        });
        archiver.native_schedule.set(schedule);
    }

    fn next_check(&self) -> Duration {
        let archiver = self.session.archiver;
        let poll = archiver.config.interval.max(MARK_INTERVAL).min(archiver.config.native_interval);
        let additional = Some(self.due_in(Kind::Additional)).filter(|it| !it.is_zero()).unwrap_or(poll);
        poll.min(additional).min(self.due_in(Kind::Daily)).min(archiver.list_interval())
    }

    async fn take(&mut self, kind: Kind, revisions: u64) -> Result<(), End> {
        let (session, archiver) = (self.session, self.session.archiver);
        // It must follow the backup of a writer whose clock is a little ahead.
        let after = session.native.newest.borrow().as_ref().map(|it| Time(it.time.0 + 1));
        let began = archiver.undisputed_time().await;
        let (time, started) = (began.max(after.unwrap_or_default()), Instant::now());
        let mut backup = match kind {
            Kind::Daily => NativeBackup::daily(&folder_of(DEFAULT_NAME, session.timeline), time),
            Kind::Additional => NativeBackup::additional(session.timeline, time, archiver.id),
        };
        self.unfinished = Some(kind);
        let is_base = kind == Kind::Daily && session.log.state.get() == LogState::On;
        let expected = expected_bytes(&archiver.for_backups).await;
        let mut upload = Upload::with_length(&archiver.store, &backup.path, expected);
        let summary = self.copy(&mut upload).await?;
        backup.bytes = summary.length;
        backup.end = Time(time.0 + started.elapsed().as_millis() as u64 + 1);
        backup.revisions = Some(revisions);
        // The backup does not name its timeline, and its client may have reached another cluster.
        let sender = archiver.for_backups.keyspaces().export_settings(Default::default()).await?;
        if sender.is_some_and(|it| it.cluster_id != session.timeline.0) {
            return Err(Fault::TwoClusters.into());
        }
        if !session.source.is_paused.get() {
            session.current().await?;
        }
        if let Some(path) = backup.seal_path(session.timeline) {
            archiver.store.put(&path, format!("{}\n", backup.path).into()).await?;
        }
        let indexes = Vec::from_iter(summary.shards().map(|part| part.index.0));
        if is_base {
            StoredLog { store: &archiver.store, timeline: session.timeline }
                .record_base(time, &indexes)
                .await?;
        }
        upload.finish().await?;
        if is_base && !session.log.has_base() {
            self.gap_bases.rotate_left(1);
            self.gap_bases[GAP_BASES_MAX - 1] = time;
        }
        if is_base {
            session.log.entry_bytes.set(0);
            self.note_base(Some(indexes));
        }
        self.unfinished = None;
        self.rested_at = started + archiver.config.native_pace.period_for(started.elapsed(), backup.bytes);
        if kind == Kind::Daily {
            self.daily = Some(time);
            self.is_requested = false;
        }
        archiver.native_restorable.set(Some(began));
        archiver.counters.uploaded_bytes.update(|it| it + backup.bytes);
        archiver.counters.native_backups.update(|it| it + 1);
        let which = if kind == Kind::Daily { "a" } else { "an additional" };
        archiver.log(format_args!("stored {which} backup of the native keys, {} bytes", backup.bytes));
        session.native.newest.replace(Some(backup));
        self.publish_schedule();
        Ok(())
    }

    /// A failed attempt counts against the shares too, up to its last data.
    async fn copy(&mut self, upload: &mut Upload) -> Result<BackupSummary, Fault> {
        let archiver = self.session.archiver;
        let damaged = |error: BackupError| Fault::BadAnswer(error.to_string());
        let mut stream = archiver.for_backups.keyspaces().backup_shards().await.map_err(Fault::BackupCall)?;
        let started = Instant::now();
        let (mut reader, mut data_at, mut length) = (BackupReader::default(), started, 0);
        while let Some(bytes) = stream.next().await.map_err(Fault::BackupCall)? {
            if !bytes.is_empty() {
                reader.feed(&bytes).map_err(damaged)?;
                upload.write(&bytes).await?;
                data_at = Instant::now();
                length += bytes.len() as u64;
                self.rested_at = started + archiver.config.native_pace.period_for(data_at - started, length);
            } else if data_at.elapsed() >= archiver.config.data_timeout {
                return Err(Fault::BadAnswer("it had no data within --timeout".into()));
            }
        }
        reader.finish().map_err(damaged)
    }
}

/// Reads one absent key in each shard. Sessions change no revision.
async fn sum_of_revisions(clerk: &Clerk) -> Result<u64, Fault> {
    let shards = clerk.shards().await?.shards.len() as u32;
    let (mut keys, mut number) = (BTreeMap::new(), 0_u64);
    while keys.len() < shards as usize {
        let key = format!("\0archiver/{number}");
        keys.insert(shard_of_key(key.as_bytes(), shards), key);
        number += 1;
    }
    let mut sum = 0_u64;
    for (shard, key) in keys {
        let header = clerk.get(key).await?.header.filter(|it| it.shard == shard.0);
        sum = sum.wrapping_add(header.ok_or(Fault::TwoClusters)?.revision);
    }
    Ok(sum)
}

async fn expected_bytes(clerk: &Clerk) -> u64 {
    let clerk = clerk.with_timeout(STATUS_TIMEOUT);
    for address in clerk.endpoints() {
        if let Ok(status) = clerk.status_at(address).await {
            return expected_backup_bytes(shard_sizes(&clerk, &status).await.into_iter());
        }
    }
    0
}
