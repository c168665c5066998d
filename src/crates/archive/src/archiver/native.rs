//! Takes the periodic backups of the native keys, which have no history to follow.

use std::convert::Infallible;
use std::time::Duration;

use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_client::Clerk;
use distribkv_state::engine::backup::{BackupError, BackupReader};
use tokio::time::{Instant, timeout};

use super::end::End;
use super::session::Session;
use crate::cluster_objects::{ClusterObjects, native_path};
use crate::error::ArchiveError;
use crate::fault::Fault;
use crate::timeline::CLOCK_ERROR_MAX;
use crate::upload::{Upload, expected_backup_bytes};

/// Each attempt makes a node read all tables.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

pub async fn keep_backing_up(session: &Session<'_>) -> Result<Infallible, End> {
    let mut retries = session.retries("the backup of the native keys", RETRY_DELAY_MAX);
    let mut is_requested = session.archiver.config.snapshot_now;
    loop {
        session.wait_until(|| is_wanted(session)).await;
        match take_if_due(session, is_requested).await {
            Ok(remaining) => {
                is_requested = false;
                retries.succeeded();
                session.has_native.set(true);
                session.notify();
                let is_lost = session.wait_until(|| !session.has_native.get());
                let _ = timeout(remaining.min(session.archiver.list_interval()), is_lost).await;
            }
            Err(End::Failed(fault)) => retries.after(fault).await?,
            Err(end) => return Err(end),
        }
    }
}

/// Asks for a listing if the newest backup is gone. The heartbeat reports a store that fails.
pub async fn find(session: &Session<'_>) {
    let Some(path) = session.native_path.borrow().clone() else { return };
    if let Err(ArchiveError::NotFound(_)) = session.archiver.store.stat(&path).await {
        session.has_native.set(false);
        session.notify();
    }
}

/// Whether a restore of the cluster would lack no backup.
pub fn is_stored(session: &Session<'_>) -> bool {
    session.has_native.get() || !is_wanted(session)
}

fn is_wanted(session: &Session<'_>) -> bool {
    session.source.name == DEFAULT_NAME && session.archiver.has_settings.get()
}

/// Returns the time until the next one is due.
async fn take_if_due(session: &Session<'_>, is_requested: bool) -> Result<Duration, End> {
    let (archiver, interval) = (session.archiver, session.archiver.config.snapshot_interval);
    let objects = ClusterObjects::list(&archiver.store, DEFAULT_NAME, session.timeline).await?;
    let now = archiver.now();
    let last = objects.native.values().rfind(|it| it.time.since(now) <= CLOCK_ERROR_MAX);
    session.native_path.replace(last.map(|it| it.path.clone()));
    if let Some(last) = last {
        if !is_requested && now.since(last.time) < interval {
            return Ok(interval - now.since(last.time));
        }
        session.has_native.update(|it| it || !is_requested);
        session.notify();
        // The keys of a cluster with another history must not replace those in the archive.
        session.wait_until(|| session.is_trusted.get() || session.is_compared.get()).await;
    }
    let path = native_path(&objects.folder, archiver.undisputed_time().await);
    let mut upload = Upload::with_length(&archiver.store, &path, expected_bytes(&archiver.for_backups).await);
    let bytes = copy(session, &mut upload).await?;
    // The backup does not name its timeline, and its client may have reached another cluster.
    let sender = archiver.for_backups.keyspaces().export_settings(Default::default()).await?;
    if sender.is_some_and(|it| it.cluster_id != session.timeline.0) {
        return Err(Fault::TwoClusters.into());
    }
    if !session.source.is_paused.get() {
        session.current().await?;
    }
    upload.finish().await?;
    session.native_path.replace(Some(path));
    archiver.counters.uploaded_bytes.update(|it| it + bytes);
    archiver.log(format_args!("stored a backup of the native keys, {bytes} bytes"));
    Ok(interval)
}

async fn expected_bytes(clerk: &Clerk) -> u64 {
    for address in clerk.endpoints() {
        if let Ok(status) = clerk.with_timeout(STATUS_TIMEOUT).status_at(address).await {
            return expected_backup_bytes(status.replicas.iter().map(|it| (it.keys, it.bytes)));
        }
    }
    0
}

async fn copy(session: &Session<'_>, upload: &mut Upload) -> Result<u64, Fault> {
    let damaged = |error: BackupError| Fault::BadAnswer(error.to_string());
    let mut stream =
        session.archiver.for_backups.keyspaces().backup_shards().await.map_err(Fault::BackupCall)?;
    let (mut reader, mut data_at) = (BackupReader::default(), Instant::now());
    while let Some(bytes) = stream.next().await.map_err(Fault::BackupCall)? {
        if !bytes.is_empty() {
            reader.feed(&bytes).map_err(damaged)?;
            upload.write(&bytes).await?;
            data_at = Instant::now();
        } else if data_at.elapsed() >= session.archiver.config.data_timeout {
            return Err(Fault::BadAnswer("it had no data within --timeout".into()));
        }
    }
    Ok(reader.finish().map_err(damaged)?.length)
}
