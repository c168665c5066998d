//! Errors of a lane's log and of a node's identity, classified by what the caller must do about them.
//!
//! Invariants:
//! - Every error names the file and, if there is one, the offset.
//! - Sources are kept as errors and never converted to text.
//! - Damage and failures are separate: a failed operation may succeed after a restart, a damaged file may
//!   not. A read that keeps failing for some seconds counts as damage.
//!
//! There is no catch-all variant.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use distribkv_base::ids::{ClusterId, Index, LaneId, NodeId, ShardId};

use crate::format::batch::{BatchSequence, NotABatch};
use crate::format::record::RecordError;
use crate::read::bad_sectors::{BadBlock, BadSectorError};

/// The lane's queue is full, or the lane failed or was closed. The append was not accepted; the caller
/// keeps it and retries when the lane reports progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the lane accepts no appends now: its queue is full, or it is closed")]
pub struct Full;

/// The operation that failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogOperation {
    /// Writing a batch.
    WriteBatch,
    /// Creating, preallocating, renaming or syncing a segment.
    PrepareSegment,
    /// Removing a segment's file.
    RemoveSegment,
    /// Writing a copy of a manifest or an identity.
    WriteCopy,
    /// Reading.
    Read,
    /// Making data durable that was read.
    Sync,
    /// Creating or listing a directory.
    Directory,
}

/// A disk failure. After a failed write or sync the process ends; only a lack of disk space or of file
/// descriptors is retried.
#[derive(Clone, Debug)]
pub struct LogFailure {
    /// The operation that failed.
    pub doing: LogOperation,
    /// The file or directory.
    pub file: PathBuf,
    /// Offset in the file.
    pub offset: u64,
    /// The error of the operating system.
    pub source: Rc<io::Error>,
}

impl LogFailure {
    /// A failure of a whole file or directory.
    #[must_use]
    pub fn new(operation: LogOperation, file: &Path, source: io::Error) -> Self {
        Self::at(operation, file, 0, source)
    }

    /// A failure at an offset of a file.
    #[must_use]
    pub fn at(operation: LogOperation, file: &Path, offset: u64, source: io::Error) -> Self {
        Self { doing: operation, file: file.to_path_buf(), offset, source: Rc::new(source) }
    }

    /// Whether the cause is a lack of space: a full disk, a quota, or the process's file size limit. A
    /// short write while a file is created is one too. A short write of a batch is not, because its blocks
    /// are already allocated.
    #[must_use]
    pub fn is_full(&self) -> bool {
        use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull, WriteZero};
        let kind = self.source.kind();
        let is_short = kind == WriteZero && self.doing != LogOperation::WriteBatch;
        is_short || matches!(kind, StorageFull | QuotaExceeded | FileTooLarge)
    }

    /// Whether the process or the machine has too many open files, which may pass.
    #[must_use]
    pub fn is_out_of_file_handles(&self) -> bool {
        distribkv_env::os::disk::is_out_of_file_handles(&self.source)
    }

    /// Whether segment maintenance retries after this failure.
    #[must_use]
    pub fn is_retried(&self) -> bool {
        self.is_full() || self.is_out_of_file_handles()
    }

    /// Whether other processes may free the missing space. The process's own file size limit does not
    /// change.
    #[must_use]
    pub fn may_pass(&self) -> bool {
        matches!(self.source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
    }
}

impl fmt::Display for LogFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let operation = match self.doing {
            LogOperation::WriteBatch => "writing a batch to",
            LogOperation::PrepareSegment => "preparing",
            LogOperation::RemoveSegment => "removing",
            LogOperation::WriteCopy => "writing",
            LogOperation::Read => "reading",
            LogOperation::Sync => "syncing",
            LogOperation::Directory => "accessing the directory",
        };
        write!(f, "{operation} {} failed at byte {}: {}", self.file.display(), self.offset, self.source)
    }
}

impl std::error::Error for LogFailure {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&*self.source)
    }
}

/// Data on disk that differs from what was acknowledged. Reporting it changes no file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{file} is damaged at byte {offset}: {kind}")]
pub struct Damage {
    /// The damaged file.
    pub file: PathBuf,
    /// Offset of the damage.
    pub offset: u64,
    /// What is wrong there.
    pub kind: DamageKind,
}

impl Damage {
    /// A block that the disk cannot read.
    #[must_use]
    pub fn of_block(file: PathBuf, block: BadBlock) -> Self {
        Self { file, offset: block.offset, kind: DamageKind::BadBlock(block.error) }
    }
}

/// Kinds of damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DamageKind {
    /// Neither copy of a manifest or identity is readable.
    #[error("neither copy can be read")]
    Copies,
    /// Both copies of a manifest or identity are missing, but files that they named exist.
    #[error("both copies are gone, but not the files that they knew")]
    CopiesMissing,
    #[error("the two copies have the same generation but different contents")]
    CopiesDisagree,
    /// A manifest or identity has a valid checksum but invalid contents.
    #[error("the checksum is valid, but the content is not")]
    Content,
    /// A file that the manifest names is missing.
    #[error("the file is gone")]
    SegmentMissing,
    /// A segment is shorter than it was created.
    #[error("the file has {found} bytes instead of {expected}")]
    SegmentLength { expected: u64, found: u64 },
    #[error("the header is not what the manifest says")]
    SegmentHeader,
    #[error("the disk does not give the file: {0}")]
    BadFile(BadSectorError),
    /// The disk cannot read a block of the file, or a batch.
    #[error("the disk does not give it back: {0}")]
    BadBlock(BadSectorError),
    #[error("a durable batch cannot be read again: {found}")]
    Unreadable { found: NotABatch },
    /// No valid batch at a position that a later batch knew to be durable.
    #[error("batch {sequence} is damaged ({found}): batch {covered_by} knew it durable")]
    Batch { sequence: BatchSequence, covered_by: BatchSequence, found: NotABatch },
    /// No valid batch at a position before the recorded end of its segment.
    #[error("batch {sequence} is damaged ({found}): the segment was whole up to batch {end}")]
    BeforeEnd { sequence: BatchSequence, end: BatchSequence, found: NotABatch },
    /// The log ends before the batch that its reach mark names.
    #[error("batch {sequence} is damaged: the log was durable up to batch {reach}")]
    BeforeReach { sequence: BatchSequence, reach: BatchSequence },
    #[error("found batch {found} instead of batch {expected}")]
    OutOfOrder { expected: BatchSequence, found: BatchSequence },
    #[error("batch {sequence} does not match the checksum of the previous batch")]
    Chain { sequence: BatchSequence },
    /// A valid batch with an invalid record.
    #[error("{0}")]
    Record(RecordError),
    #[error("shard {shard}: the entries between {after} and {found} are missing")]
    Gap { shard: ShardId, after: Index, found: Index },
    #[doc(hidden)]
    #[error("shard {shard} has moved, but the file members is older than that")]
    OlderCatalog { shard: ShardId },
}

impl DamageKind {
    /// Whether the disk reported an error, instead of returning wrong data. A later read may succeed.
    #[must_use]
    pub fn is_read_error(&self) -> bool {
        matches!(self, Self::BadFile(_) | Self::BadBlock(_))
    }
}

/// A difference between the settings stored on disk (`kept`) and those of this start (`asked`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Disagreement {
    #[error("it belongs to node {kept}, not to node {asked}")]
    Node { kept: NodeId, asked: NodeId },
    #[error("it belongs to cluster {kept}, not to cluster {asked}")]
    Cluster { kept: ClusterId, asked: ClusterId },
    #[error("its cluster was made with {kept} nodes, not {asked}")]
    Nodes { kept: u32, asked: u32 },
    #[error("its cluster was made with {kept} shards, not {asked}")]
    Shards { kept: u32, asked: u32 },
    #[error("it holds lane {kept}, not lane {asked}")]
    Lane { kept: LaneId, asked: LaneId },
    #[error(
        "--recover is for a node whose directory is lost, and this one is not: it knows what it has \
         voted and acknowledged, and nothing was changed. Start without --recover; where the other \
         nodes refuse this directory, move it away first"
    )]
    NotLost,
}

/// Why a log or an identity was not opened. Each variant ends the start with one line and its own exit
/// code.
#[derive(Clone, Debug, thiserror::Error)]
pub enum OpenError {
    /// A setting is out of range: correct it.
    #[error("{0}")]
    Settings(#[source] SettingsError),
    /// Damage: repair from the peers, or restore a backup. No file was changed.
    #[error("{0}; nothing was changed")]
    Damaged(#[from] Damage),
    /// The file was written by a newer version: use that one.
    #[error("{file} has format {found}{}", format_advice(*.found, *.known))]
    Format { file: PathBuf, found: u16, known: u16 },
    /// The directory does not match the settings: correct the settings or the path.
    #[error("{dir} is not the directory that was meant: {what}")]
    Disagrees { dir: PathBuf, what: Disagreement },
    /// The disk is full: free space and start again.
    #[error("{0}")]
    DiskFull(#[source] LogFailure),
    /// The disk failed: check it before the next start.
    #[error("{0}")]
    Failed(#[source] LogFailure),
}

impl From<LogFailure> for OpenError {
    fn from(failure: LogFailure) -> Self {
        if failure.is_full() { Self::DiskFull(failure) } else { Self::Failed(failure) }
    }
}

/// A lane setting that is out of range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    #[error("{setting} is {value}, not a multiple of 4096")]
    NotWholeBlocks { setting: &'static str, value: u64 },
    #[error("{setting} is {value}, below {least}")]
    TooSmall { setting: &'static str, value: u64, least: u64 },
    #[error("{setting} is {value}, above {most}")]
    TooLarge { setting: &'static str, value: u64, most: u64 },
}

/// Why durable entries were not read.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ReadError {
    /// The entries were released: a snapshot holds them.
    #[error("the log begins with entry {first}")]
    Released { first: Index },
    /// The entries are not durable yet, or do not exist.
    #[error("the log ends with entry {last}")]
    Beyond { last: Index },
    /// The entries are damaged. The log continues to work, but they must come from a peer.
    #[error("{0}")]
    Damaged(Damage),
    /// The read failed for a reason that does not concern the stored data.
    #[error("{0}")]
    Failed(LogFailure),
}

/// A known format is refused only for a feature that it lists.
fn format_advice(found: u16, known: u16) -> String {
    if found == known {
        " with a feature of a later version".to_owned()
    } else {
        format!(", this build reads up to {known}")
    }
}
