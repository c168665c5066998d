//! A bucket can hold an object and an archive under one URL: `prod`, and the keys below `prod/`.
//!
//! Invariant: no reader takes the object in place of an archive that its credentials can see.

use crate::error::ArchiveError;
use crate::store::Store;
use crate::timeline::keyspaces_in;

/// Every archive of version 0.3 or later has this object.
pub(crate) const HEADER: &str = "_archive/header";

/// The length of the single object that a URL selects. `None`: it selects an archive or a folder.
///
/// # Errors
/// `Settings` if the URL names both, and has no final slash to select the archive.
pub async fn selected_object(store: &Store) -> Result<Option<u64>, ArchiveError> {
    let Some(length) = store.length_as_object().await? else { return Ok(None) };
    if !has_archive(store).await? {
        return Ok(Some(length));
    }
    if store.has_final_slash() {
        return Ok(None);
    }
    let url = store.url_of("");
    Err(ArchiveError::Settings(format!(
        "{url} is both an object and an archive. To use the archive, write {url}/ with the slash. To use the \
         object, move it to another key, and name that key"
    )))
}

async fn has_archive(store: &Store) -> Result<bool, ArchiveError> {
    // MinIO lists nothing below an object, so the header comes first.
    let found = match store.stat(HEADER).await {
        Err(ArchiveError::NotFound(_) | ArchiveError::Settings(_)) => {
            keyspaces_in(store).await.map(|names| !names.is_empty())
        }
        header => header.map(|_| true),
    };
    match found {
        // The credentials may only apply to the object.
        Err(ArchiveError::Settings(_)) => Ok(false),
        found => found,
    }
}

/// The archiver's error for a URL that names an object.
pub(crate) fn object_at_url(store: &Store) -> ArchiveError {
    ArchiveError::Settings(format!(
        "{} is an object, which a restore could mistake for the archive: move it to another key, or archive \
         to another URL. A backup goes below the archive if its URL ends with a slash",
        store.url_of("")
    ))
}
