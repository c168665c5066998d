//! Temporary files for downloads. They have no name, so every exit removes them.

use std::fs::File;

use distribkv_archive::ArchiveError;
use distribkv_archive::store::Store;

use crate::progress::Progress;

pub fn create() -> Result<File, ArchiveError> {
    distribkv_archive::source::spool::create(None)
}

pub async fn download(store: &Store, path: &str, length: u64) -> Result<File, ArchiveError> {
    let (file, mut progress) = (create()?, Progress::start());
    store.download(path, length, &file, &mut |line| progress.show(line)).await?;
    Ok(file)
}
