//! Temporary files, which only their owner can read.
//!
//! They have no name, so every exit removes them, a `kill -9` and a power failure included. On file systems
//! without `O_TMPFILE`, a file loses its name right after its creation. If the process dies between these two
//! calls, an empty [`SPOOL_FILE`] stays in the data directory, which the next restore ignores and reuses.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use crate::error::ArchiveError;

/// The name that a temporary file in a data directory has for a moment.
pub const SPOOL_FILE: &str = "restore.tmp";

/// Creates a file in a locked data directory, or else in the host's directory for large temporary files.
pub fn create(data_dir: Option<&Path>) -> Result<File, ArchiveError> {
    let create_in = |dir: PathBuf| {
        tempfile::tempfile_in(&dir).map_err(|error| {
            ArchiveError::Settings(format!("cannot create a file in {}: {error}; set TMPDIR", dir.display()))
        })
    };
    match (data_dir, std::env::var_os("TMPDIR").filter(|it| !it.is_empty())) {
        (Some(dir), _) => create_in_locked(dir).map_err(ArchiveError::Spool),
        (None, Some(dir)) => create_in(dir.into()),
        // Many hosts keep /tmp in memory, so an error names the other directory.
        (None, None) => create_in("/var/tmp".into()).or_else(|error| create_in("/tmp".into()).or(Err(error))),
    }
}

fn create_in_locked(dir: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true).mode(0o600);
    if let Ok(file) = options.clone().custom_flags(libc::O_TMPFILE).open(dir) {
        return Ok(file);
    }
    let path = dir.join(SPOOL_FILE);
    let file = options.create(true).truncate(true).open(&path)?;
    fs::remove_file(&path)?;
    Ok(file)
}
