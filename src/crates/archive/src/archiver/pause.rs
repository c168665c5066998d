//! The time in which a keyspace is a mirror or a fenced source. Its keys are not archived then.

use distribkv_base::keyspace::DEFAULT_NAME;
use futures_lite::future::{or, try_zip};
use tokio::time::timeout;

use super::end::End;
use super::native;
use super::session::{CATCH_UP_TIMEOUT, Continuity, MARK_INTERVAL, Session};
use super::shared::{Archiver, Followed};
use super::uploader::upload_batches;
use crate::name::Mark;
use crate::stage::{FenceMark, Mirrored};
use crate::timeline::timelines_in;

/// Returns when the keyspace may serve clients. `is_complete`: the archive has all writes of its clients.
pub async fn pause(
    archiver: &Archiver,
    source: &Followed,
    mirrored: Mirrored,
    is_complete: bool,
) -> Result<(), End> {
    let is_archived = timelines_in(&archiver.store, &source.name).await?.contains(&mirrored.timeline);
    if is_archived {
        FenceMark::of(&archiver.store, &source.name, mirrored.timeline).set(true).await?;
    }
    // The archive has none of the keys that a mirror loads.
    source.has_point.update(|it| it && mirrored.is_fenced);
    if !source.is_paused.replace(true) {
        let role = if mirrored.is_fenced { "fenced" } else { "a mirror" };
        source.warn(format_args!("it is {role}, so its keys are not archived until it serves clients"));
        if !is_complete {
            source.warn("warning: the archive lacks writes from before the fence; `kvctl backup` has them");
        }
    }
    // The records of `etcd` list the other keyspaces, and the newest point of the cluster must not miss one.
    if source.name != DEFAULT_NAME || !is_archived {
        return wait(archiver, source, None, is_complete).await;
    }
    let now = Mark { revision: mirrored.revision, time: archiver.now() };
    let session = Session::after(now, mirrored.timeline, archiver, source);
    session.continuity.set(Continuity::NothingToCompare);
    let work = async {
        let backups = async { Box::pin(native::keep_backing_up(&session)).await.map(drop) };
        let ended = or(wait(archiver, source, Some(&session), is_complete), backups).await;
        session.is_closing.set(true);
        session.notify();
        Ok(ended)
    };
    try_zip(Box::pin(work), upload_batches(&session)).await?.0
}

/// Records the settings meanwhile, if there is a session.
async fn wait(
    archiver: &Archiver,
    source: &Followed,
    session: Option<&Session<'_>>,
    is_complete: bool,
) -> Result<(), End> {
    loop {
        let is_last = source.stop.initialized();
        if let Some(session) = session {
            session.record_settings().await?;
        }
        if is_complete {
            source.restorable.set(archiver.now());
        }
        if is_last {
            let mut is_complete = is_complete;
            if let Some(session) = session {
                native::request_last(session);
                let _ = timeout(CATCH_UP_TIMEOUT, session.wait_until(|| native::has_last(session))).await;
                native::warn_unless_last(session);
                is_complete &= native::allows_stop(session);
            }
            source.completed_after.set(is_complete.then(|| archiver.removals.get()));
            return Err(End::Stopped);
        }
        archiver.tick(MARK_INTERVAL.min(archiver.config.interval)).await;
        if Mirrored::read(&source.mirror_calls).await.is_none() {
            return Ok(());
        }
    }
}
