//! Archives one keyspace: starts a session where the archive ends, and another after a gap or a restore.
//!
//! Invariant: a session uploads the events that it has received before it ends.

use std::time::Duration;

use distribkv_archive::name::{Mark, TimelineId};
use distribkv_archive::time::Time;
use distribkv_archive::timeline::Timeline;
use distribkv_archive::{ArchiveError, Damage};
use futures_lite::future::{or, try_zip};
use tokio::time::{sleep, timeout};

use super::archiver::{Archiver, Source};
use super::conflict::{record_conflict, refuse_conflict};
use super::end::End;
use super::follower::follow;
use super::received::{Fingerprint, Overlap};
use super::session::{RETRY_DELAY_MAX, Session};
use super::snapshots::{base_in, keep_taking};
use super::uploader::upload_batches;
use crate::failure::Failure;

/// The longest wait for the last events at a stop.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(12);
const CLOCK_ERROR_MAX: Duration = Duration::from_secs(5);
const SESSION_DELAY: Duration = Duration::from_millis(200);

/// Returns when the source is stopped, or no retry can help.
pub async fn write(archiver: &Archiver, source: &Source) -> Result<(), Failure> {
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
        match end {
            End::Stopped => return Ok(()),
            End::Restored => source.log("it was restored or created again, so a new timeline begins"),
            End::Gap(_) => {}
            End::Failed(Failure::Cluster(_) | Failure::Archive(_)) if source.stop.initialized() => {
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
    base: Option<(Mark, u64)>,
    event_bytes: u64,
}

/// `gap`: the cluster no longer has the events after this revision. Another writer may have stored them.
async fn start<'a>(
    archiver: &'a Archiver,
    source: &'a Source,
    gap: Option<(TimelineId, u64)>,
) -> Result<(Session<'a>, Overlap), End> {
    let (timeline, now) = source.mark().await?;
    let find = async |listing: Timeline| tail_of(archiver, source, &listing).await;
    let Some(tail) = archiver.with_listing(&source.name, timeline, find).await? else {
        source
            .log(format_args!("timeline {timeline} begins at revision {}; taking a snapshot", now.revision));
        let session = Session::after(now, timeline, archiver, source);
        session.batch.borrow_mut().mark(now);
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
    let (session, overlap) = if let Some(overlap) = tail.overlap.filter(|_| !is_compacted) {
        if tail.base.is_none() || overlap == Overlap::Wanted {
            refuse_conflict(&session).await?;
        }
        let remedy = if tail.base.is_some() { "" } else { "; taking a snapshot, because none leads there" };
        source.log(format_args!("timeline {timeline} continues after revision {last}{remedy}"));
        session.base.set(tail.base);
        session.event_bytes.set(tail.event_bytes);
        (session, overlap)
    } else {
        refuse_conflict(&session).await?;
        let cause = if is_compacted {
            "the cluster has compacted them, as an import also does"
        } else {
            "an object is damaged"
        };
        source.log(format_args!(
            "gap: cannot continue the events after revision {last}, because {cause}; taking a snapshot"
        ));
        archiver.counters.gaps.update(|it| it + 1);
        let overlap = if now.revision == last + 1 { Overlap::Skipped } else { Overlap::Wanted };
        (Session::after(now, timeline, archiver, source), overlap)
    };
    session.batch.borrow_mut().mark(now);
    Ok((session, overlap))
}

async fn tail_of(
    archiver: &Archiver,
    source: &Source,
    listing: &Timeline,
) -> Result<Option<Tail>, ArchiveError> {
    let names = listing.events.keys().copied();
    let end = names.clone().map(|it| Mark { revision: it.last, time: it.time }).max();
    let Some(end) = end.or(listing.snapshots.keys().next_back().copied()) else { return Ok(None) };
    let restorable = listing.spans().last().map_or_else(|| listing.started(), |span| span.end.time);
    source.restorable.set(restorable.min(Time::now()));
    if end.time.since(Time::now()) > CLOCK_ERROR_MAX {
        source.log(format_args!(
            "warning: the archive ends in the future, so a clock is or was wrong. Until \
             {}, only --to-revision can select new writes",
            end.time
        ));
    }
    let base = base_in(listing, end.revision);
    let later = listing.events.iter().filter(|(name, _)| base.is_some_and(|(it, _)| name.last > it.revision));
    let mut tail =
        Tail { end, overlap: Some(Overlap::Wanted), base, event_bytes: later.map(|(_, bytes)| bytes).sum() };
    let Some(name) = names.rev().find(|it| it.last == end.revision && !it.is_empty()) else {
        return Ok(Some(tail));
    };
    tail.overlap = match listing.read(&archiver.store, name).await {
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
            source.log(error);
            None
        }
        Err(error) => return Err(error),
    };
    Ok(Some(tail))
}

async fn stopped<T>(source: &Source) -> Result<T, End> {
    source.stop.wait().await;
    Err(End::Stopped)
}

async fn run(session: &Session<'_>, overlap: Overlap) -> Result<End, Failure> {
    let receiving = async {
        let mut snapshots = Box::pin(keep_taking(session, session.archiver.args.snapshot_now));
        let marks = async {
            let Err(end) = or(stopped(session.source), session.keep_marking()).await;
            if matches!(end, End::Stopped) {
                let _ = timeout(CATCH_UP_TIMEOUT, catch_up(session)).await;
            }
            Err(end)
        };
        let Err(end) = or(marks, or(&mut snapshots, follow(session, overlap))).await;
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

/// Waits for a snapshot and the events of all acknowledged writes.
async fn catch_up(session: &Session<'_>) {
    // The received events do not wait for a cluster that is down.
    session.awaited.update(|it| it.max(session.batch.borrow().last()));
    session.notify();
    if let Ok(revision) = session.mark().await {
        session
            .wait_until(|| session.batch.borrow().last() >= revision && session.base.get().is_some())
            .await;
        session.source.is_complete.set(true);
    }
}
