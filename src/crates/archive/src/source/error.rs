//! Why a source cannot be restored.

use std::io;

use distribkv_base::ids::ShardId;
use distribkv_state::engine::backup::BackupError;
use distribkv_state::engine::table::TableError;
use distribkv_state::etcd_snapshot::SnapshotError;

use crate::error::ArchiveError;

/// The strings name the source.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error("{0}: {1}")]
    Read(String, io::Error),
    #[error("backup {0}: {1}")]
    Backup(String, BackupFault),
    #[error("etcd snapshot {0}: {1}")]
    Snapshot(String, SnapshotError),
}

#[derive(Debug, thiserror::Error)]
pub enum BackupFault {
    #[error("{0}")]
    Read(io::Error),
    #[error("{0}")]
    Format(BackupError),
    #[error("the table of shard {0}: {1}")]
    Table(ShardId, TableError),
    #[error("the table of shard {0} does not match the header of its part")]
    WrongTable(ShardId),
    #[error("its users and roles cannot be decoded: use the version that wrote it")]
    Policy,
    #[error("keyspace {0}: {1}")]
    InKeyspace(String, Box<BackupFault>),
}

impl BackupFault {
    /// Adds the name of the backup.
    #[must_use]
    pub fn of(self, source: &str) -> SourceError {
        SourceError::Backup(source.into(), self)
    }
}
