//! The operations of a disk and their results, as plain data.

use std::path::{Path, PathBuf};
use std::rc::Rc;

use distribkv_env::OpenMode;

use super::settings::Kind;
use super::tree::InodeId;
use crate::trace::hash_bytes;

/// An operation with its arguments.
#[derive(Clone)]
pub(super) enum Action {
    Open { path: PathBuf, mode: OpenMode },
    Read { inode: InodeId, pos: u64, len: usize },
    Length { inode: InodeId },
    Write { inode: InodeId, pos: u64, data: Rc<[u8]>, through: Through },
    Sync { inode: InodeId, through: u64 },
    Allocate { inode: InodeId, len: u64 },
    List { path: PathBuf },
    CreateDir { path: PathBuf },
    Rename { from: PathBuf, to: PathBuf },
    Remove { path: PathBuf },
    SyncDir { path: PathBuf, through: u64 },
    Close,
}

/// Where the data of a write is when the write completes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Through {
    Cache,
    Disk,
}

/// The result of an operation.
pub(super) enum Answer {
    Done,
    Opened(InodeId),
    Bytes(Vec<u8>),
    Length(u64),
    Names(Vec<String>),
}

impl Action {
    /// The kind that faults, stalls and latencies refer to.
    pub(super) fn kind(&self) -> Kind {
        match self {
            Self::Open { .. } => Kind::Open,
            Self::Read { .. } | Self::Length { .. } => Kind::Read,
            Self::Write { .. } => Kind::Write,
            Self::Sync { .. } => Kind::Sync,
            Self::Allocate { .. } => Kind::Allocate,
            Self::List { .. } => Kind::List,
            Self::CreateDir { .. } | Self::Rename { .. } | Self::Remove { .. } => Kind::Names,
            Self::SyncDir { .. } => Kind::SyncDir,
            Self::Close => Kind::Close,
        }
    }

    /// Whether the operation can take effect even if its result is never delivered.
    pub(super) fn is_change(&self) -> bool {
        match self {
            Self::Open { mode, .. } => matches!(mode, OpenMode::Create | OpenMode::CreateDurable),
            Self::Write { .. } | Self::Allocate { .. } | Self::CreateDir { .. } => true,
            Self::Rename { .. } | Self::Remove { .. } => true,
            Self::Read { .. } | Self::Length { .. } | Self::List { .. } | Self::Close => false,
            // A sync whose result was not delivered guarantees nothing: a crash still decides for the data
            // that it covers.
            Self::Sync { .. } | Self::SyncDir { .. } => false,
        }
    }

    /// The numbers that identify the operation in the trace.
    pub(super) fn numbers(&self) -> [u64; 3] {
        let path_hash = |path: &Path| hash_bytes(path.to_string_lossy().as_bytes());
        match self {
            Self::Open { path, mode } => [path_hash(path), u64::from(mode.is_durable()), 0],
            Self::Read { inode, pos, len } => [inode.0, *pos, *len as u64],
            Self::Length { inode } => [inode.0, 0, 0],
            Self::Write { inode, pos, data, .. } => [inode.0, *pos, hash_bytes(data)],
            Self::Sync { inode, through } => [inode.0, *through, 0],
            Self::Allocate { inode, len } => [inode.0, *len, 0],
            Self::List { path } | Self::CreateDir { path } | Self::Remove { path } => [path_hash(path), 0, 0],
            Self::Rename { from, to } => [path_hash(from), path_hash(to), 0],
            Self::SyncDir { path, through } => [path_hash(path), *through, 0],
            Self::Close => [0; 3],
        }
    }

    /// The file that must not be freed while the operation is in flight.
    pub(super) fn inode(&self) -> Option<InodeId> {
        match self {
            Self::Read { inode, .. } | Self::Length { inode } | Self::Write { inode, .. } => Some(*inode),
            Self::Sync { inode, .. } | Self::Allocate { inode, .. } => Some(*inode),
            Self::Open { .. } | Self::List { .. } | Self::CreateDir { .. } | Self::Rename { .. } => None,
            Self::Remove { .. } | Self::SyncDir { .. } | Self::Close => None,
        }
    }
}
