//! Takes the snapshots of a session when they are due. The watch continues meanwhile.

use std::convert::Infallible;
use std::time::Duration;

use distribkv_archive::name::{Mark, Name};
use distribkv_archive::time::Time;
use distribkv_archive::timeline::Timeline;
use tokio::time::{Instant, sleep, timeout};

use super::conflict::refuse_conflict;
use super::end::End;
use super::session::Session;
use crate::failure::Failure;
use crate::snapshot_upload::SnapshotUpload;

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

pub async fn keep_taking(session: &Session<'_>, mut is_requested: bool) -> Result<Infallible, End> {
    let mut retries = session.retries("the snapshot", RETRY_DELAY_MAX);
    let mut listed_at = Instant::now();
    while !session.is_closing.get() {
        if listed_at.elapsed() >= session.archiver.list_interval() {
            listed_at = Instant::now();
            check_base(session).await;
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

/// The newest snapshot and its length, unless events are missing between it and `revision`.
pub fn base_in(listing: &Timeline, revision: u64) -> Option<(Mark, u64)> {
    let (mark, bytes) = listing.snapshots.last_key_value()?;
    (listing.spans().last()?.end.revision >= revision).then_some((*mark, *bytes))
}

/// Notices objects that a person or a lifecycle rule has removed. Retention reports a failed listing.
async fn check_base(session: &Session<'_>) {
    let stored = session.stored.get();
    let find = async |listing: Timeline| Ok(base_in(&listing, stored));
    let base = session.archiver.with_listing(&session.source.name, session.timeline, find).await;
    if matches!(base, Ok(None)) && session.base.take().is_some() {
        session.archiver.counters.gaps.update(|it| it + 1);
        session.source.log("gap: objects were removed from the archive; taking a snapshot");
    }
}

fn is_due(session: &Session<'_>) -> bool {
    session.base.get().is_none_or(|(mark, bytes)| {
        session.event_bytes.get() > bytes.max(EVENT_BYTES_MIN)
            || Time::now().since(mark.time) >= session.archiver.args.snapshot_interval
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
    let snapshot = SnapshotUpload::start(&source.for_snapshots, archiver.data_timeout).await?;
    session.check_timeline(snapshot.cluster_id)?;
    let (mark, bytes) = (Mark { revision: snapshot.revision, time: Time::now() }, snapshot.bytes);
    if mark.revision < before.revision {
        return Err(Failure::BadSnapshot("lacks recent writes, because its node has no leader").into());
    }
    let spread = base.map_or(Duration::ZERO, |(base, _)| mark.time.since(base.time) / PACE_DIVISOR);
    let spread = spread.min(Duration::from_secs_f64(bytes as f64 / BYTES_PER_S_MIN));
    let path = Name::Snapshot(mark).path(&source.name, session.timeline);
    let upload = snapshot.copy_to(&archiver.store, &path, spread, |line| source.log(line)).await?;
    session.awaited.set(mark.revision);
    session.notify();
    let is_reached = || session.stored.get() >= mark.revision || session.is_closing.get();
    let _ = timeout(EVENTS_TIMEOUT, session.wait_until(is_reached)).await;
    let is_compared = || session.is_compared.get();
    if !is_compared()
        && let Err(refusal) = refuse_conflict(session).await
    {
        timeout(EVENTS_TIMEOUT, session.wait_until(is_compared)).await.map_err(|_| refusal)?;
    }
    upload.finish().await?;
    drop(permit);
    session.base.set(Some((mark, bytes)));
    session.event_bytes.update(|it| it - covered_bytes);
    session.note_stored(before.time);
    session.notify();
    archiver.has_worked.set(true);
    archiver.counters.snapshots.update(|it| it + 1);
    archiver.counters.uploaded_bytes.update(|it| it + bytes);
    source.log(format_args!("stored a snapshot of revision {}, {bytes} bytes", mark.revision));
    Ok(())
}
