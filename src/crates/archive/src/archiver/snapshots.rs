//! Takes the snapshots of a session when they are due. The watch continues meanwhile.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::conflict::refuse_conflict;
use super::end::End;
use super::native;
use super::session::{Continuity, Session};
use crate::error::ArchiveError;
use crate::fault::Fault;
use crate::name::{Mark, Name};
use crate::snapshot_upload::SnapshotUpload;
use crate::timeline::{CLOCK_ERROR_MAX, Listing};

/// A snapshot is due when the events since the last one exceed both its size and this.
const EVENT_BYTES_MIN: u64 = 256 << 20;
/// A routine snapshot takes this part of the time since the last one, so that clients hardly notice it.
const PACE_DIVISOR: u32 = 2;
const BYTES_PER_S_MIN: f64 = (16 << 20) as f64;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Each attempt makes a node read all keys.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);
/// The longest wait for the events before a snapshot. Until they are stored, a listing would show a gap.
const EVENTS_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest wait for the first backup of the native keys, with which the whole cluster can be restored.
const NATIVE_TIMEOUT: Duration = Duration::from_secs(10);

pub async fn keep_taking(session: &Session<'_>, mut is_requested: bool) -> Result<!, End> {
    let mut retries = session.retries("the snapshot", RETRY_DELAY_MAX);
    let (mut listed_at, mut found_at) = (Instant::now(), Instant::now());
    while !session.is_closing.get() {
        // The keyspaces take turns, so that the requests of an interval do not grow with their number.
        let keyspaces = session.archiver.sources.borrow().len() as u32;
        if found_at.elapsed() >= session.archiver.config.interval.saturating_mul(keyspaces) {
            found_at = Instant::now();
            find_base(session).await;
            session.find_record().await;
            native::find(session).await;
        }
        if !session.is_base_checked.get() || listed_at.elapsed() >= session.archiver.list_interval() {
            listed_at = Instant::now();
            if let Err(error) = check_base(session).await {
                retries.after(error.into()).await?;
            }
        }
        if !is_requested && !is_due(session) {
            sleep(CHECK_INTERVAL).await;
            continue;
        }
        match take(session).await {
            Ok(()) => {
                is_requested = false;
                retries.succeeded();
            }
            Err(End::Failed(failure)) => retries.after(failure).await?,
            Err(end) => return Err(end),
        }
    }
    Err(End::Stopped)
}

/// Asks for a listing if the snapshot is gone. The heartbeat reports a store that fails.
pub async fn find_base(session: &Session<'_>) {
    let Some((mark, _)) = session.base.get() else { return };
    let path = Name::Snapshot(mark).path(&session.source.name, session.timeline);
    if let Err(ArchiveError::NotFound(_)) = session.archiver.store.stat(&path).await {
        session.is_base_checked.set(false);
    }
}

/// Checks that the events since the newest snapshot are complete. A person or a lifecycle rule may have
/// removed objects, or an earlier run may have ended between a gap and its snapshot.
async fn check_base(session: &Session<'_>) -> Result<(), ArchiveError> {
    let Some((base, _)) = session.base.get() else { return Ok(()) };
    let (archiver, stored) = (session.archiver, session.stored.get());
    let _permit = archiver.listings.acquire().await;
    let listing =
        Listing::tail(&archiver.store, &session.source.name, session.timeline, base.revision).await?;
    let timeline = listing.timeline;
    let is_complete = timeline.spans().last().is_some_and(|span| span.end.revision >= stored);
    match timeline.snapshots.last_key_value() {
        Some((newest, bytes)) if is_complete => {
            if !timeline.snapshots.contains_key(&base) {
                session.base.set(Some((*newest, *bytes)));
            }
            let later = timeline.events.iter().filter(|(name, _)| name.last > newest.revision);
            session.event_bytes.update(|it| it.max(later.map(|(_, bytes)| bytes).sum()));
            session.is_base_checked.set(true);
            session.notify();
        }
        _ => {
            session.base.set(None);
            session.records.borrow_mut().renew();
            archiver.counters.gaps.update(|it| it + 1);
            session
                .source
                .warn("gap: objects were removed from the archive, or never stored; taking a snapshot");
        }
    }
    Ok(())
}

fn is_due(session: &Session<'_>) -> bool {
    let now = session.batch.borrow().time_at(session.archiver.now());
    session.base.get().is_none_or(|(mark, bytes)| {
        session.event_bytes.get() > bytes.max(EVENT_BYTES_MIN)
            || now.since(mark.time) >= session.archiver.config.snapshot_interval
            // A snapshot from the future has an unknown age.
            || mark.time.since(now) > CLOCK_ERROR_MAX
    })
}

async fn take(session: &Session<'_>) -> Result<(), End> {
    let (archiver, source, base) = (session.archiver, session.source, session.base.get());
    let turn = if base.is_some() { &archiver.routine_snapshot } else { &archiver.urgent_snapshot };
    let permit = turn.acquire().await;
    let before = session.current().await?;
    let covered_bytes = session.event_bytes.get();
    // A linearizable read finds a node that has every acknowledged write.
    source.for_snapshots.get("\0").await?;
    let snapshot = SnapshotUpload::start(&source.for_snapshots, archiver.config.data_timeout).await?;
    session.check_timeline(snapshot.cluster_id)?;
    if base.is_some() {
        session.records.borrow_mut().renew();
    }
    // A snapshot is also a mark.
    session.record_settings().await?;
    let time = archiver.undisputed_time().await;
    let mark = Mark { revision: snapshot.revision, time: session.batch.borrow().time_at(time) };
    let bytes = snapshot.bytes;
    if mark.revision < before.revision {
        return Err(Fault::BadSnapshot("lacks recent writes, because its node has no leader").into());
    }
    let spread = base.map_or(Duration::ZERO, |(base, _)| mark.time.since(base.time) / PACE_DIVISOR);
    let spread = spread.min(Duration::from_secs_f64(bytes as f64 / BYTES_PER_S_MIN));
    let path = Name::Snapshot(mark).path(&source.name, session.timeline);
    let upload = snapshot.copy_to(&archiver.store, &path, spread, |line| source.log(line)).await?;
    session.awaited.set(mark.revision);
    session.notify();
    let is_reached = || {
        (session.stored.get() >= mark.revision && session.records.borrow().next().is_none())
            || session.is_closing.get()
    };
    let _ = timeout(EVENTS_TIMEOUT, session.wait_until(is_reached)).await;
    let _ = timeout(NATIVE_TIMEOUT, session.wait_until(|| native::is_stored(session))).await;
    let is_compared = || session.continuity.get() == Continuity::Matched;
    if !is_compared()
        && let Err(refusal) = refuse_conflict(session).await
    {
        timeout(EVENTS_TIMEOUT, session.wait_until(is_compared)).await.map_err(|_| refusal)?;
    }
    upload.finish().await?;
    drop(permit);
    session.base.set(Some((mark, bytes)));
    session.is_base_checked.set(true);
    session.event_bytes.update(|it| it - covered_bytes);
    session.note_stored(before.time);
    session.notify();
    archiver.has_worked.set(true);
    archiver.counters.snapshots.update(|it| it + 1);
    archiver.counters.uploaded_bytes.update(|it| it + bytes);
    source.log(format_args!("stored a snapshot of revision {}, {bytes} bytes", mark.revision));
    Ok(())
}
