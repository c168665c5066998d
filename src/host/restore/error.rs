//! The errors of a restore, with their messages and exit codes.

use std::io;
use std::path::PathBuf;

use distribkv_archive::source::{BackupFault, SourceError};
use distribkv_archive::{ArchiveError, Damage};
use distribkv_base::codec::DecodeError;
use distribkv_base::ids::{Index, ShardId};
use distribkv_cluster::members::Keyspaces;
use distribkv_log::{LogFailure, OpenError};
use distribkv_shard::tables::TableReadError;
use distribkv_state::engine::MergeError;
use distribkv_state::engine::backup::{BackupError, BackupErrorKind};
use distribkv_state::engine::table::TableError;
use distribkv_state::etcd_snapshot::SnapshotError;

use crate::host::exit::{Exit, code};

/// Why a restore failed.
// `r#source` is no `Error::source`: the message already contains the cause.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The source cannot be read, or is a directory that lacks a shard, or needs another flag.
    #[error("{0}")]
    Read(io::Error),
    /// The file is damaged or not a backup.
    #[error("{0}")]
    Backup(BackupError),
    /// A snapshot of etcd cannot be read again, after it was verified.
    #[error("{0}")]
    EtcdSnapshot(String),
    /// A table in the backup is damaged.
    #[error("the table of shard {shard}: {source}")]
    Table { shard: ShardId, r#source: TableError },
    #[error("the table of shard {shard} does not match the header of its part")]
    WrongTable { shard: ShardId },
    /// The keys of a table do not match its footer.
    #[error("the table of shard {shard}: {source}")]
    Merge { shard: ShardId, r#source: MergeError },
    #[error(
        "it has {backup} shards, but the settings have {settings}: use --shards {backup}, here and \
         for every start of the nodes. To change the number, restore a backup or an archive with \
         --redistribute"
    )]
    Shards { backup: u32, settings: u32 },
    #[error("an index, term or revision of shard {shard} is too high to restore it")]
    NumbersTooHigh { shard: ShardId },
    #[error("it has no identity file, so it is not the directory of a node")]
    NoIdentity,
    /// The source directory cannot be read.
    #[error("{0}")]
    Source(Box<OpenError>),
    /// A table or a manifest of the source directory is damaged, and the operator did not allow to skip it.
    #[error(
        "{0}. Use another survivor or a backup, or pass --skip-damaged to restore without the \
         affected keys"
    )]
    Damaged(String),
    /// A table that was verified or just written cannot be read.
    #[error("{0}")]
    TableFile(Box<TableReadError>),
    /// An entry of the source directory has a command that this version does not know.
    #[error("entry {index} of shard {shard}: {source}: use the version that wrote it")]
    Command { shard: ShardId, index: Index, r#source: DecodeError },
    /// A file could not be written.
    #[error("{path}: {source}")]
    Write { path: PathBuf, r#source: io::Error },
    /// A lane or the identity could not be created, or a verified batch could not be read again.
    #[error("{0}")]
    Open(OpenError),
    /// The log could not be written.
    #[error("{0}")]
    Log(LogFailure),
    /// An error in the group of a created keyspace.
    #[error("keyspace {name}: {error}")]
    InKeyspace { name: String, error: Box<RestoreError> },
}

/// The cause of [`RestoreError::refused`].
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Refusal(String);

impl RestoreError {
    /// The restore would do harm, and needs another flag.
    #[doc(hidden)]
    #[must_use]
    pub fn refused(text: impl Into<String>) -> Self {
        Self::Read(io::Error::other(Refusal(text.into())))
    }

    /// Adds the name of the keyspace, if the error is about the group of a created one.
    pub(super) fn named(self, group: ShardId, keyspaces: &Keyspaces) -> Self {
        match keyspaces.restored_groups().get(&group) {
            Some(keyspace) => Self::InKeyspace { name: keyspace.name.clone(), error: Box::new(self) },
            None => self,
        }
    }

    /// The exit code of the process: 1 (a file could not be used), 2 (the settings do not match), 16 (unknown
    /// format), 17 (damaged).
    #[must_use]
    pub fn code(&self) -> i32 {
        match self {
            Self::Read(error) if error.get_ref().is_some_and(|cause| cause.is::<Refusal>()) => code::USAGE,
            Self::Read(_) | Self::EtcdSnapshot(_) | Self::Write { .. } | Self::Log(_) => code::FAILURE,
            Self::Shards { .. } | Self::NoIdentity => code::USAGE,
            Self::Source(source) => match **source {
                OpenError::Format { .. } => code::UNKNOWN_FORMAT,
                OpenError::Damaged(_) | OpenError::Disagrees { .. } => code::DAMAGED,
                OpenError::Failed(_) | OpenError::DiskFull(_) | OpenError::Settings(_) => code::FAILURE,
            },
            Self::InKeyspace { error, .. } => error.code(),
            Self::Command { .. } => code::UNKNOWN_FORMAT,
            Self::Damaged(_) => code::DAMAGED,
            Self::Backup(BackupError { kind: BackupErrorKind::Format { .. }, .. }) => code::UNKNOWN_FORMAT,
            Self::Backup(_) | Self::Table { .. } | Self::WrongTable { .. } | Self::Merge { .. } => {
                code::DAMAGED
            }
            Self::NumbersTooHigh { .. } => code::DAMAGED,
            Self::Open(_) | Self::TableFile(_) => code::FAILURE,
        }
    }

    /// Whether the source or the settings caused the error. Then nothing was written.
    #[must_use]
    pub fn is_source_error(&self) -> bool {
        match self {
            Self::Read(_)
            | Self::Backup(_)
            | Self::Table { .. }
            | Self::WrongTable { .. }
            | Self::Shards { .. }
            | Self::NoIdentity
            | Self::Source(_)
            | Self::Damaged(_)
            | Self::NumbersTooHigh { .. } => true,
            Self::InKeyspace { error, .. } => error.is_source_error(),
            Self::Merge { .. }
            | Self::EtcdSnapshot(_)
            | Self::Write { .. }
            | Self::Open(_)
            | Self::Log(_)
            | Self::TableFile(_)
            | Self::Command { .. } => false,
        }
    }
}

#[doc(hidden)]
impl From<SourceError> for Exit {
    fn from(error: SourceError) -> Self {
        let text = format!("{}. Nothing was restored", error.to_string().trim_end_matches('.'));
        let code = match error {
            SourceError::Read(..) | SourceError::Snapshot(_, SnapshotError::Read(_)) => code::FAILURE,
            SourceError::Snapshot(..) => code::DAMAGED,
            SourceError::Backup(_, fault) => RestoreError::from(fault).code(),
            SourceError::Archive(error) => match error {
                ArchiveError::Store(_) | ArchiveError::NotFound(_) | ArchiveError::Spool(_) => code::FAILURE,
                ArchiveError::Settings(_) | ArchiveError::MissingKey(_) => code::USAGE,
                ArchiveError::NoPoint(_) => code::USAGE,
                ArchiveError::Object { damage: Damage::Format(_), .. } => code::UNKNOWN_FORMAT,
                ArchiveError::Object { .. } => code::DAMAGED,
            },
        };
        Self::Message { code, text }
    }
}

impl From<BackupFault> for RestoreError {
    fn from(fault: BackupFault) -> Self {
        match fault {
            BackupFault::Read(error) => Self::Read(error),
            BackupFault::Format(error) => Self::Backup(error),
            BackupFault::Table(shard, source) => Self::Table { shard, source },
            BackupFault::WrongTable(shard) => Self::WrongTable { shard },
            BackupFault::Policy => Self::Read(io::Error::other(fault.to_string())),
            BackupFault::InKeyspace(name, fault) => {
                Self::InKeyspace { name, error: Box::new((*fault).into()) }
            }
        }
    }
}

impl From<TableReadError> for RestoreError {
    fn from(error: TableReadError) -> Self {
        Self::TableFile(Box::new(error))
    }
}

impl From<OpenError> for RestoreError {
    fn from(error: OpenError) -> Self {
        Self::Open(error)
    }
}
