//! The start of a run, and the objects that describe the archive as a whole.
//!
//! ```text
//! _archive/header       text. A running writer that misses it knows that the archive was removed
//! _archive/encrypted    an encrypted text, if the archive has a key. Every writer must be able to read it
//! ```

use std::time::Duration;

use super::shared::Archiver;
use crate::ambiguity::{HEADER, object_at_url};
use crate::error::ArchiveError;
use crate::fault::Fault;
use crate::marker;
use crate::retention::Retentions;
use crate::timeline::keyspaces_in;

const KEY_CHECK: &str = "_archive/encrypted";
const KEY_CHECK_BYTES_MAX: u64 = 1 << 20;
const TEXT: &str = "This is an archive of distribKV. `kvctl archive list` shows its content.\n";
const RETENTION_DEFAULT: Duration = Duration::from_secs(7 * 86_400);

/// Checks the key, the URL, the login and the store, and sets the clock. A bucket with an archive is not
/// listed.
pub async fn open(archiver: &Archiver) -> Result<(), Fault> {
    let store = &archiver.store;
    if store.key().is_some_and(|key| !key.can_decrypt()) {
        let text = "the archiver reads its archive, so --encryption-key-file needs the secret key";
        return Err(ArchiveError::Settings(text.into()).into());
    }
    let is_encrypted = exists(store.get(KEY_CHECK, KEY_CHECK_BYTES_MAX).await)?;
    if store.length_as_object().await?.is_some() {
        return Err(object_at_url(store).into());
    }
    archiver.read_settings().await?;
    store.probe(&format!("_archive/probe-{:016x}", archiver.id)).await?;
    if !create_if_missing(archiver).await? && store.key().is_some() {
        let stored = store.put(KEY_CHECK, TEXT.into()).await;
        // Writing it again adds a new key of the file. A locked bucket may refuse that.
        if !is_encrypted {
            stored?;
        }
    }
    let path = format!("_archive/clock-{:016x}", archiver.id);
    archiver.put_and_observe(&path, TEXT.into()).await?;
    // The expiry reports a missing permission.
    let _ = store.delete(&[path]).await;
    let markers = if store.is_directory() { marker::list(store).await? } else { Vec::new() };
    archiver.start_clock(markers.first().map(|(time, _)| *time));
    Ok(())
}

/// Returns whether the header was missing.
pub async fn create_if_missing(archiver: &Archiver) -> Result<bool, ArchiveError> {
    let store = &archiver.store;
    if exists(store.stat(HEADER).await)? {
        return Ok(false);
    }
    if store.key().is_some() {
        store.put(KEY_CHECK, TEXT.into()).await?;
    }
    // The retention of an existing archive is unknown.
    if keyspaces_in(store).await?.is_empty() {
        let retention = archiver.config.retention.or(archiver.retention.get()).unwrap_or(RETENTION_DEFAULT);
        // The flag may concern one keyspace, so a shorter time is stored later, for its scope.
        Retentions::default().set(store, None, retention.max(RETENTION_DEFAULT)).await?;
    }
    store.with_key(None).put(HEADER, TEXT.into()).await?;
    Ok(true)
}

/// # Errors
/// A later run has given the archive a key, and this one has none.
pub async fn check_key(archiver: &Archiver) -> Result<(), Fault> {
    if archiver.store.key().is_none() && exists(archiver.store.stat(KEY_CHECK).await)? {
        return Err(Fault::KeyAdded);
    }
    Ok(())
}

fn exists<T>(read: Result<T, ArchiveError>) -> Result<bool, ArchiveError> {
    match read {
        Err(ArchiveError::NotFound(_)) => Ok(false),
        read => read.map(|_| true),
    }
}
