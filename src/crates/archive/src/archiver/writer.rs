//! Archives one keyspace: starts a session where the archive ends, and another after a gap or a restore.
//!
//! Invariant: a session uploads the events that it has received before it ends.

use std::time::Duration;

use futures_lite::future::{or, try_zip};
use tokio::time::{sleep, timeout};

use super::clock::TOLERANCE;
use super::conflict::{record_conflict, refuse_conflict};
use super::end::End;
use super::follower::follow;
use super::native;
use super::pause::pause;
use super::session::{CATCH_UP_TIMEOUT, Continuity, RETRY_DELAY_MAX, Session};
use super::shared::{Archiver, Followed};
use super::snapshots::{find_base, keep_taking};
use super::uploader::upload_batches;
use crate::fault::Fault;
use crate::follow::received::{Fingerprint, Overlap};
use crate::history::History;
use crate::marker::Markers;
use crate::name::{Mark, TimelineId};
use crate::stage::{FenceMark, Mirrored};
use crate::timeline::{Listing, Timeline};
use crate::{ArchiveError, Damage};

/// Only a few larger objects are read at a time.
const SMALL_OBJECT_BYTES_MAX: u64 = 1 << 20;
const SESSION_DELAY: Duration = Duration::from_millis(200);

/// Returns when the source is stopped, or no retry can help.
pub async fn write(archiver: &Archiver, source: &Followed) -> Result<(), Fault> {
    let mut retries = archiver.retries(format!("keyspace {}: starting", source.name), RETRY_DELAY_MAX);
    let mut gap = None;
    loop {
        let end = match start(archiver, source, gap).await {
            Ok((session, overlap)) => {
                retries.succeeded();
                let end = run(&session, overlap).await?;
                record_conflict(&session, &end).await;
                gap = if let End::Gap(revision) = end { Some((session.timeline, revision)) } else { None };
                end
            }
            Err(end) => end,
        };
        let end = match end {
            End::Mirrored(mirrored) => {
                let paused = async {
                    let is_complete = !mirrored.is_fenced || reach_fence(archiver, source, mirrored).await?;
                    pause(archiver, source, mirrored, is_complete).await
                };
                Box::pin(paused).await.err().unwrap_or(end)
            }
            end => end,
        };
        match end {
            End::Stopped => return Ok(()),
            End::Restored => source.log("it was restored, created again or wiped, so a new timeline begins"),
            End::Gap(_) | End::Removed | End::Mirrored(_) => {}
            End::Failed(Fault::Cluster(_) | Fault::Archive(_)) if source.stop.initialized() => {
                return Ok(());
            }
            End::Failed(failure) => retries.after(failure).await?,
        }
        sleep(SESSION_DELAY).await;
    }
}

/// Where the events of a timeline end in the archive.
struct Tail {
    end: Mark,
    /// `None`: they cannot be continued.
    overlap: Option<Overlap>,
    /// The newest snapshot. Events may be missing after it.
    base: Option<(Mark, u64)>,
}

/// `gap`: the cluster no longer has the events after this revision. Another writer may have stored them.
async fn start<'a>(
    archiver: &'a Archiver,
    source: &'a Followed,
    gap: Option<(TimelineId, u64)>,
) -> Result<(Session<'a>, Overlap), End> {
    let (timeline, revision) = source.revision().await?;
    FenceMark::of(&archiver.store, &source.name, timeline).set(false).await?;
    if source.is_paused.take() {
        source.log("it serves clients now");
    }
    let now = Mark { revision, time: archiver.now() };
    let Some(tail) = tail_of(archiver, source, timeline, revision).await? else {
        source
            .log(format_args!("timeline {timeline} begins at revision {}; taking a snapshot", now.revision));
        let session = Session::after(now, timeline, archiver, source);
        return Ok((session, Overlap::Wanted));
    };
    let last = tail.end.revision;
    let session = Session::after(tail.end, timeline, archiver, source);
    let now = match session.current().await {
        Ok(now) => now,
        Err(end) => {
            record_conflict(&session, &end).await;
            return Err(end);
        }
    };
    let is_compacted = gap.is_some_and(|(id, revision)| id == timeline && last <= revision);
    let (session, overlap) = if !is_compacted && let Some(overlap) = tail.overlap {
        if tail.base.is_none() || overlap == Overlap::Wanted {
            refuse_conflict(&session).await?;
        }
        let remedy = if tail.base.is_some() { "" } else { "; taking a snapshot, because none leads there" };
        source.log(format_args!("timeline {timeline} continues after revision {last}{remedy}"));
        session.base.set(tail.base);
        (session, overlap)
    } else {
        refuse_conflict(&session).await?;
        let cause = if is_compacted {
            "the cluster has compacted them, as an import also does"
        } else {
            "an object is damaged"
        };
        source.warn(format_args!(
            "gap: cannot continue the events after revision {last}, because {cause}; taking a snapshot"
        ));
        archiver.counters.gaps.update(|it| it + 1);
        let overlap = if now.revision == last + 1 { Overlap::Skipped } else { Overlap::Wanted };
        (Session::after(now, timeline, archiver, source), overlap)
    };
    Ok((session, overlap))
}

async fn tail_of(
    archiver: &Archiver,
    source: &Followed,
    timeline: TimelineId,
    revision: u64,
) -> Result<Option<Tail>, ArchiveError> {
    let _permit = archiver.tails.acquire().await;
    let listing = Listing::tail(&archiver.store, &source.name, timeline, revision).await?;
    let now = archiver.now();
    let History { stored, dated, .. } = History::new(listing, &Markers::default(), now);
    let end = dated.events.keys().map(|it| Mark { revision: it.last, time: it.time }).max();
    let base = stored.snapshots.last_key_value().map(|(mark, bytes)| (*mark, *bytes));
    source.has_point.set(base.is_some());
    let Some(end) = end.or(dated.snapshots.keys().next_back().copied()) else { return Ok(None) };
    source.restorable.update(|it| it.min(if base.is_some() { end.time } else { dated.started() }));
    if end.time.since(now) > TOLERANCE {
        source.warn(format_args!(
            "warning: the archive ends in the future, at {}, so a clock is or was wrong. Until then, select \
             new writes with --to-revision",
            end.time
        ));
    }
    Ok(Some(Tail { end, overlap: overlap_of(archiver, source, &stored, end).await?, base }))
}

async fn overlap_of(
    archiver: &Archiver,
    source: &Followed,
    listing: &Timeline,
    end: Mark,
) -> Result<Option<Overlap>, ArchiveError> {
    let Some((name, bytes)) =
        listing.events.iter().rfind(|(it, _)| it.last == end.revision && !it.is_empty())
    else {
        return Ok(Some(Overlap::Wanted));
    };
    let _permit = if *bytes > SMALL_OBJECT_BYTES_MAX { archiver.listings.acquire().await.ok() } else { None };
    Ok(match listing.read(&archiver.store, *name).await {
        Ok(events) => {
            let mut fingerprint = Fingerprint::default();
            let visited = events.visit(|change| {
                if change.revision() == end.revision {
                    fingerprint = fingerprint.with(&change.kv);
                }
                Ok(())
            });
            visited.ok().map(|()| Overlap::Known(fingerprint))
        }
        Err(error @ ArchiveError::Object { damage: Damage::Invalid(_) | Damage::Field(_), .. }) => {
            source.warn(error);
            None
        }
        // The last events of an idle keyspace never expire, so they may have a key that was replaced.
        Err(ArchiveError::MissingKey(text)) => {
            source.warn(format_args!("warning: {text}"));
            Some(Overlap::Wanted)
        }
        Err(error) => return Err(error),
    })
}

/// Archives the last writes of a fenced keyspace, which still serves watches. Returns whether it has all.
async fn reach_fence(archiver: &Archiver, source: &Followed, fenced: Mirrored) -> Result<bool, End> {
    let Mirrored { timeline, revision, .. } = fenced;
    let tail = tail_of(archiver, source, timeline, revision).await?;
    let Some(Tail { end, overlap: Some(overlap), base: Some(base) }) = tail else { return Ok(false) };
    if end.revision >= revision {
        return Ok(end.revision == revision);
    }
    let session = Session::after(end, timeline, archiver, source);
    if overlap == Overlap::Wanted {
        refuse_conflict(&session).await?;
        session.continuity.set(Continuity::NothingToCompare);
    }
    session.base.set(Some(base));
    session.mark_at(revision).await?;
    let receiving = async {
        let has_all = async {
            session.wait_until(|| session.batch.borrow().last() >= revision).await;
            None
        };
        let ended =
            async { or(stopped_for(source, CATCH_UP_TIMEOUT), follow(&session, overlap)).await.err() };
        let end = or(has_all, ended).await;
        session.is_closing.set(true);
        session.notify();
        Ok(end)
    };
    match try_zip(Box::pin(receiving), upload_batches(&session)).await?.0 {
        None => Ok(true),
        Some(End::Gap(_)) => Ok(false),
        Some(end) => Err(end),
    }
}

async fn stopped_for<T>(source: &Followed, time: Duration) -> Result<T, End> {
    source.stop.wait().await;
    sleep(time).await;
    Err(End::Stopped)
}

async fn stopped<T>(source: &Followed) -> Result<T, End> {
    source.stop.wait().await;
    Err(End::Stopped)
}

async fn run(session: &Session<'_>, overlap: Overlap) -> Result<End, Fault> {
    if !matches!(overlap, Overlap::Known(_)) {
        session.continuity.set(Continuity::NothingToCompare);
    }
    // The task for the marks reports a failure.
    let _ = timeout(RETRY_DELAY_MAX, session.mark()).await;
    let receiving = async {
        let mut snapshots = Box::pin(keep_taking(session, session.archiver.config.snapshot_now));
        let marks = async {
            let Err(end) = or(stopped(session.source), session.keep_marking()).await;
            if matches!(end, End::Stopped) {
                let _ = timeout(CATCH_UP_TIMEOUT, catch_up(session)).await;
                native::warn_unless_last(session);
            }
            Err(end)
        };
        let Err(end) = or(
            marks,
            or(&mut snapshots, or(follow(session, overlap), Box::pin(native::keep_backing_up(session)))),
        )
        .await;
        session.is_closing.set(true);
        session.notify();
        // If the store is too slow for the events, each gap would otherwise cancel the only snapshot.
        if matches!(end, End::Gap(_)) && session.base.get().is_none() {
            let _ = or(stopped(session.source), snapshots).await;
        }
        Ok(end)
    };
    Ok(try_zip(Box::pin(receiving), upload_batches(session)).await?.0)
}

/// Waits for a snapshot, and for the events and the native keys with all acknowledged writes.
async fn catch_up(session: &Session<'_>) {
    // The received events do not wait for a cluster that is down.
    session.awaited.update(|it| it.max(session.batch.borrow().last()));
    session.notify();
    session.find_record().await;
    if let Ok(revision) = session.mark().await {
        find_base(session).await;
        native::find(session).await;
        native::request_last(session);
        let native_before = session.archiver.counters.native_backups.get();
        let has_base = || session.base.get().is_some() && session.is_base_checked.get();
        session
            .wait_until(|| {
                session.batch.borrow().last() >= revision && has_base() && native::allows_stop(session)
            })
            .await;
        session.source.completed_after.set(Some(session.removals));
        session.wait_until(|| native::has_last(session)).await;
        // The span must reach the last backup or mark, so that a time can select it.
        if session.archiver.counters.native_backups.get() > native_before || session.log.has_base() {
            let _ = session.mark().await;
        }
    }
}
