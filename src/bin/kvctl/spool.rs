//! Temporary files for downloads. They have no name, so every exit removes them.

use std::fs::File;
use std::path::PathBuf;

use distribkv_archive::ArchiveError;
use distribkv_archive::store::Store;

use crate::progress::Progress;

pub fn create() -> Result<File, ArchiveError> {
    let create_in = |dir: PathBuf| {
        tempfile::tempfile_in(&dir).map_err(|error| {
            ArchiveError::Settings(format!("cannot create a file in {}: {error}; set TMPDIR", dir.display()))
        })
    };
    match std::env::var_os("TMPDIR").filter(|it| !it.is_empty()) {
        Some(dir) => create_in(dir.into()),
        // Many hosts keep /tmp in memory.
        None => create_in("/var/tmp".into()).or_else(|_| create_in("/tmp".into())),
    }
}

pub async fn download(store: &Store, path: &str, length: u64) -> Result<File, ArchiveError> {
    let (file, mut progress) = (create()?, Progress::start());
    store.download(path, length, &file, &mut |line| progress.show(line)).await?;
    Ok(file)
}
