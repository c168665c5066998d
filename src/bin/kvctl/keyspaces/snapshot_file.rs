//! Opens and verifies a snapshot of etcd.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use distribkv::host::restore::BackupFile as _;
use distribkv_edge::etcd_snapshot::{Contents, HashCheck, MAGIC_END, SnapshotError, is_snapshot};

use super::fault::KeyspaceFault;
use crate::progress::Progress;

pub struct SnapshotFile {
    path: PathBuf,
    file: File,
    pub length: u64,
}

impl SnapshotFile {
    /// Checks only the kind of the file.
    pub fn open(path: &Path) -> Result<Self, KeyspaceFault> {
        let unread = |error| KeyspaceFault::File(path.into(), SnapshotError::Read(error));
        if path == Path::new("-") || !fs::metadata(path).map_err(unread)?.is_file() {
            return Err(KeyspaceFault::NoSnapshot(
                path.into(),
                "it must be a regular file, because it is read twice",
            ));
        }
        Self::of(path, File::open(path).map_err(unread)?)
    }

    /// The same for an open file, which `path` names in messages.
    pub fn of(path: &Path, file: File) -> Result<Self, KeyspaceFault> {
        let unread = |error| KeyspaceFault::File(path.into(), SnapshotError::Read(error));
        let refused = |reason| Err(KeyspaceFault::NoSnapshot(path.into(), reason));
        let start = file.read_at(0, MAGIC_END).map_err(unread)?;
        if start.get(8..16) == Some(b"kvbackup") {
            return refused(
                "it is a backup of a whole cluster. Restore it into a new cluster with `kvserver restore`, \
                 and save one keyspace from there with `kvctl keyspace backup`",
            );
        }
        if !is_snapshot(&start) {
            return refused("it is no file of `kvctl keyspace backup` or `etcdctl snapshot save`");
        }
        Ok(Self { path: path.into(), length: file.metadata().map_err(unread)?.len(), file })
    }

    pub fn reader(&self) -> impl Fn(u64, usize) -> std::io::Result<Vec<u8>> {
        |offset, length| self.file.read_at(offset, length)
    }

    /// Reads the whole file, and shows the progress.
    pub fn verify(&self, check: HashCheck) -> Result<Contents, SnapshotError> {
        let mut progress = Progress::start();
        Contents::read(&self.reader(), self.length, check, |step| {
            progress.show(|| step.describe(self.length));
        })
    }

    pub fn fault(&self, error: SnapshotError) -> KeyspaceFault {
        KeyspaceFault::File(self.path.clone(), error)
    }
}
