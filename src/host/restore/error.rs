//! The errors of a restore, with their messages and exit codes.

use std::fmt;
use std::io;
use std::path::PathBuf;

use distribkv_base::codec::DecodeError;
use distribkv_base::ids::{Index, ShardId};
use distribkv_log::{LogFailure, OpenError};
use distribkv_shard::tables::TableReadError;
use distribkv_state::engine::MergeError;
use distribkv_state::engine::backup::{BackupError, BackupErrorKind};
use distribkv_state::engine::table::TableError;

/// Why a restore failed.
#[derive(Debug)]
pub enum RestoreError {
    /// The backup cannot be read.
    Read(io::Error),
    /// The file is damaged or not a backup.
    Backup(BackupError),
    /// A table in the backup is damaged.
    Table {
        /// The shard.
        shard: ShardId,
        /// The damage.
        source: TableError,
    },
    /// A table in the backup is intact, but does not match the header of its part.
    WrongTable {
        /// The shard.
        shard: ShardId,
    },
    /// The keys of a table do not match its footer.
    Merge {
        /// The shard.
        shard: ShardId,
        /// The difference.
        source: MergeError,
    },
    /// The settings have another number of shards than the backup.
    Shards {
        /// In the backup.
        backup: u32,
        /// In the settings.
        settings: u32,
    },
    /// An index, term or revision in the backup exceeds its limit.
    NumbersTooHigh {
        /// The shard.
        shard: ShardId,
    },
    /// The source directory has no identity.
    NoIdentity,
    /// The source directory cannot be read.
    Source(Box<OpenError>),
    /// A table or a manifest of the source directory is damaged, and the operator did not allow to skip it.
    Damaged(String),
    /// A table that was verified or just written cannot be read.
    TableFile(Box<TableReadError>),
    /// An entry of the source directory has a command that this version does not know.
    Command {
        /// The shard.
        shard: ShardId,
        /// The entry.
        index: Index,
        /// Why it cannot be decoded.
        source: DecodeError,
    },
    /// A file could not be written.
    Write {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// A lane or the identity could not be created, or a verified batch could not be read again.
    Open(OpenError),
    /// The log could not be written.
    Log(LogFailure),
}

impl RestoreError {
    /// The exit code of the process: 1 (a file could not be used), 2 (the settings do not match), 16 (unknown
    /// format), 17 (damaged).
    #[must_use]
    pub fn code(&self) -> i32 {
        match self {
            Self::Read(_) | Self::Write { .. } | Self::Log(_) => 1,
            Self::Shards { .. } | Self::NoIdentity => 2,
            Self::Source(source) => match **source {
                OpenError::Format { .. } => 16,
                OpenError::Damaged(_) | OpenError::Disagrees { .. } => 17,
                OpenError::Failed(_) | OpenError::DiskFull(_) | OpenError::Settings(_) => 1,
            },
            Self::Command { .. } => 16,
            Self::Damaged(_) => 17,
            Self::Backup(BackupError { kind: BackupErrorKind::Format { .. }, .. }) => 16,
            Self::Backup(_) | Self::Table { .. } | Self::WrongTable { .. } | Self::Merge { .. } => 17,
            Self::NumbersTooHigh { .. } => 17,
            Self::Open(_) | Self::TableFile(_) => 1,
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
            Self::Merge { .. }
            | Self::Write { .. }
            | Self::Open(_)
            | Self::Log(_)
            | Self::TableFile(_)
            | Self::Command { .. } => false,
        }
    }
}

impl fmt::Display for RestoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Read(source) => source.fmt(f),
            Self::Backup(source) => source.fmt(f),
            Self::Table { shard, source } => write!(f, "the table of shard {shard}: {source}"),
            Self::WrongTable { shard } => {
                write!(f, "the table of shard {shard} does not match the header of its part")
            }
            Self::Merge { shard, source } => write!(f, "the table of shard {shard}: {source}"),
            Self::Shards { backup, settings } => write!(
                f,
                "it has {backup} shards, but the settings have {settings}: use --shards {backup}, here and \
                 for every start of the nodes"
            ),
            Self::NumbersTooHigh { shard } => {
                write!(f, "an index, term or revision of shard {shard} is too high to restore it")
            }
            Self::Write { path, source } => write!(f, "{}: {source}", path.display()),
            Self::NoIdentity => f.write_str("it has no identity file, so it is not the directory of a node"),
            Self::Damaged(damage) => write!(
                f,
                "{damage}. Use another survivor or a backup, or pass --skip-damaged to restore without the \
                 affected keys"
            ),
            Self::TableFile(source) => source.fmt(f),
            Self::Command { shard, index, source } => {
                write!(f, "entry {index} of shard {shard}: {source}: use the version that wrote it")
            }
            Self::Source(source) => source.fmt(f),
            Self::Open(source) => source.fmt(f),
            Self::Log(source) => source.fmt(f),
        }
    }
}

impl std::error::Error for RestoreError {}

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
