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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Full;

impl fmt::Display for Full {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the lane accepts no appends now: its queue is full, or it is closed")
    }
}

impl std::error::Error for Full {}

/// The operation that failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Doing {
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
    pub doing: Doing,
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
    pub fn new(doing: Doing, file: &Path, source: io::Error) -> Self {
        Self::at(doing, file, 0, source)
    }

    /// A failure at an offset of a file.
    #[must_use]
    pub fn at(doing: Doing, file: &Path, offset: u64, source: io::Error) -> Self {
        Self { doing, file: file.to_path_buf(), offset, source: Rc::new(source) }
    }

    /// Whether the cause is a lack of space: a full disk, a quota, or the process's file size limit. A
    /// short write while a file is created is one too. A short write of a batch is not, because its blocks
    /// are already allocated.
    #[must_use]
    pub fn is_full(&self) -> bool {
        use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull, WriteZero};
        let kind = self.source.kind();
        let is_short = kind == WriteZero && self.doing != Doing::WriteBatch;
        is_short || matches!(kind, StorageFull | QuotaExceeded | FileTooLarge)
    }

    /// Whether the process or the machine has too many open files, which may pass.
    #[must_use]
    pub fn is_out_of_file_handles(&self) -> bool {
        matches!(self.source.raw_os_error(), Some(libc::EMFILE | libc::ENFILE))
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
        let doing = match self.doing {
            Doing::WriteBatch => "writing a batch to",
            Doing::PrepareSegment => "preparing",
            Doing::RemoveSegment => "removing",
            Doing::WriteCopy => "writing",
            Doing::Read => "reading",
            Doing::Sync => "syncing",
            Doing::Directory => "accessing the directory",
        };
        write!(f, "{doing} {} failed at byte {}: {}", self.file.display(), self.offset, self.source)
    }
}

impl std::error::Error for LogFailure {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&*self.source)
    }
}

/// Data on disk that differs from what was acknowledged. Reporting it changes no file.
#[derive(Clone, Debug, PartialEq, Eq)]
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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DamageKind {
    /// Neither copy of a manifest or identity is readable.
    Copies,
    /// Both copies of a manifest or identity are missing, but files that they named exist.
    CopiesMissing,
    /// The two copies have the same generation and different contents.
    CopiesDisagree,
    /// A manifest or identity has a valid checksum but invalid contents.
    Content,
    /// A file that the manifest names is missing.
    SegmentMissing,
    /// A segment is shorter than it was created.
    SegmentLength {
        /// Size in the manifest.
        expected: u64,
        /// Size of the file.
        found: u64,
    },
    /// The header of a segment does not match the manifest.
    SegmentHeader,
    /// The disk cannot read the file.
    BadFile(BadSectorError),
    /// The disk cannot read a block of the file, or a batch.
    BadBlock(BadSectorError),
    /// A durable batch is invalid when it is read again.
    Unreadable {
        /// Why it is not a batch.
        found: NotABatch,
    },
    /// No valid batch at a position that a later batch knew to be durable.
    Batch {
        /// The expected batch.
        sequence: BatchSequence,
        /// The later batch.
        covered_by: BatchSequence,
        /// Why there is no batch.
        found: NotABatch,
    },
    /// No valid batch at a position before the recorded end of its segment.
    BeforeEnd {
        /// The expected batch.
        sequence: BatchSequence,
        /// The last batch of the segment.
        end: BatchSequence,
        /// Why there is no batch.
        found: NotABatch,
    },
    /// The log ends before the batch that its reach mark names.
    BeforeReach {
        /// The first missing batch.
        sequence: BatchSequence,
        /// The marked batch.
        reach: BatchSequence,
    },
    /// A valid batch in a wrong position.
    OutOfOrder {
        /// The expected batch.
        expected: BatchSequence,
        /// The batch that was found.
        found: BatchSequence,
    },
    /// A batch whose `before` is not the checksum of the previous batch.
    Chain {
        /// Its sequence.
        sequence: BatchSequence,
    },
    /// A valid batch with an invalid record.
    Record(RecordError),
    /// Entries of a shard are missing between two others, or at the start.
    Gap {
        /// The shard.
        shard: ShardId,
        /// The last index before the gap.
        after: Index,
        /// The first index after the gap.
        found: Index,
    },
}

impl DamageKind {
    /// Whether the disk reported an error, instead of returning wrong data. A later read may succeed.
    #[must_use]
    pub fn is_read_error(&self) -> bool {
        matches!(self, Self::BadFile(_) | Self::BadBlock(_))
    }
}

impl fmt::Display for DamageKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Copies => f.write_str("neither copy can be read"),
            Self::CopiesMissing => f.write_str("both copies are gone, but not the files that they knew"),
            Self::CopiesDisagree => {
                f.write_str("the two copies have the same generation but different contents")
            }
            Self::Content => f.write_str("the checksum is valid, but the content is not"),
            Self::SegmentMissing => f.write_str("the file is gone"),
            Self::SegmentLength { expected, found } => {
                write!(f, "the file has {found} bytes instead of {expected}")
            }
            Self::SegmentHeader => f.write_str("the header is not what the manifest says"),
            Self::BadFile(error) => write!(f, "the disk does not give the file: {error}"),
            Self::BadBlock(error) => write!(f, "the disk does not give it back: {error}"),
            Self::Unreadable { found } => write!(f, "a durable batch cannot be read again: {found}"),
            Self::Batch { sequence, covered_by, found } => {
                write!(f, "batch {sequence} is damaged ({found}): batch {covered_by} knew it durable")
            }
            Self::BeforeEnd { sequence, end, found } => {
                write!(f, "batch {sequence} is damaged ({found}): the segment was whole up to batch {end}")
            }
            Self::BeforeReach { sequence, reach } => {
                write!(f, "batch {sequence} is damaged: the log was durable up to batch {reach}")
            }
            Self::OutOfOrder { expected, found } => {
                write!(f, "found batch {found} instead of batch {expected}")
            }
            Self::Chain { sequence } => {
                write!(f, "batch {sequence} does not match the checksum of the previous batch")
            }
            Self::Record(error) => error.fmt(f),
            Self::Gap { shard, after, found } => {
                write!(f, "shard {shard}: the entries between {after} and {found} are missing")
            }
        }
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is damaged at byte {}: {}", self.file.display(), self.offset, self.kind)
    }
}

impl std::error::Error for Damage {}

/// A difference between the settings stored on disk and those of this start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disagreement {
    /// The directory belongs to another node.
    Node {
        /// Stored value.
        kept: NodeId,
        /// Requested value.
        asked: NodeId,
    },
    /// The directory belongs to another cluster.
    Cluster {
        /// Stored value.
        kept: ClusterId,
        /// Requested value.
        asked: ClusterId,
    },
    /// The cluster was created with another number of nodes.
    Nodes {
        /// Stored value.
        kept: u32,
        /// Requested value.
        asked: u32,
    },
    /// The cluster was created with another number of shards.
    Shards {
        /// Stored value.
        kept: u32,
        /// Requested value.
        asked: u32,
    },
    /// The files belong to another lane.
    Lane {
        /// Stored value.
        kept: LaneId,
        /// Requested value.
        asked: LaneId,
    },
    /// Recovery of a lost directory was requested, but this directory may vote and has lost nothing.
    NotLost,
}

impl fmt::Display for Disagreement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node { kept, asked } => write!(f, "it belongs to node {kept}, not to node {asked}"),
            Self::Cluster { kept, asked } => {
                write!(f, "it belongs to cluster {kept}, not to cluster {asked}")
            }
            Self::Nodes { kept, asked } => write!(f, "its cluster was made with {kept} nodes, not {asked}"),
            Self::Shards { kept, asked } => write!(f, "its cluster was made with {kept} shards, not {asked}"),
            Self::Lane { kept, asked } => write!(f, "it holds lane {kept}, not lane {asked}"),
            Self::NotLost => f.write_str(
                "--recover is for a node whose directory is lost, and this one is not: it knows what it has \
                 voted and acknowledged, and nothing was changed. Start without --recover; where the other \
                 nodes refuse this directory, move it away first",
            ),
        }
    }
}

/// Why a log or an identity was not opened. Each variant ends the start with one line and its own exit
/// code.
#[derive(Clone, Debug)]
pub enum OpenError {
    /// A setting is out of range: correct it.
    Settings(SettingsError),
    /// Damage: repair from the peers, or restore a backup. No file was changed.
    Damaged(Damage),
    /// The file was written by a newer version: use that one.
    Format {
        /// The file.
        file: PathBuf,
        /// Format version of the file.
        found: u16,
        /// The newest format version that this build reads.
        known: u16,
    },
    /// The directory does not match the settings: correct the settings or the path.
    Disagrees {
        /// The directory.
        dir: PathBuf,
        /// The difference.
        what: Disagreement,
    },
    /// The disk is full: free space and start again.
    DiskFull(LogFailure),
    /// The disk failed: check it before the next start.
    Failed(LogFailure),
}

impl From<LogFailure> for OpenError {
    fn from(failure: LogFailure) -> Self {
        if failure.is_full() { Self::DiskFull(failure) } else { Self::Failed(failure) }
    }
}

impl From<Damage> for OpenError {
    fn from(damage: Damage) -> Self {
        Self::Damaged(damage)
    }
}

impl fmt::Display for OpenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Settings(error) => error.fmt(f),
            Self::Damaged(damage) => write!(f, "{damage}; nothing was changed"),
            Self::Format { file, found, known } => {
                write!(f, "{} has format {found}, this build reads up to {known}", file.display())
            }
            Self::Disagrees { dir, what } => {
                write!(f, "{} is not the directory that was meant: {what}", dir.display())
            }
            Self::DiskFull(failure) | Self::Failed(failure) => failure.fmt(f),
        }
    }
}

impl std::error::Error for OpenError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::DiskFull(failure) | Self::Failed(failure) => Some(failure),
            Self::Damaged(damage) => Some(damage),
            Self::Settings(error) => Some(error),
            Self::Format { .. } | Self::Disagrees { .. } => None,
        }
    }
}

/// A lane setting that is out of range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettingsError {
    /// Not a multiple of the block size.
    NotWholeBlocks {
        /// Name of the setting.
        setting: &'static str,
        /// Its value.
        value: u64,
    },
    /// Below the minimum.
    TooSmall {
        /// Name of the setting.
        setting: &'static str,
        /// Its value.
        value: u64,
        /// The minimum.
        least: u64,
    },
    /// Above the maximum of the format.
    TooLarge {
        /// Name of the setting.
        setting: &'static str,
        /// Its value.
        value: u64,
        /// The maximum.
        most: u64,
    },
}

impl fmt::Display for SettingsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotWholeBlocks { setting, value } => {
                write!(f, "{setting} is {value}, not a multiple of 4096")
            }
            Self::TooSmall { setting, value, least } => write!(f, "{setting} is {value}, below {least}"),
            Self::TooLarge { setting, value, most } => write!(f, "{setting} is {value}, above {most}"),
        }
    }
}

impl std::error::Error for SettingsError {}

/// Why durable entries were not read.
#[derive(Clone, Debug)]
pub enum ReadError {
    /// The entries were released: a snapshot holds them.
    Released {
        /// The first index in the log.
        first: Index,
    },
    /// The entries are not durable yet, or do not exist.
    Beyond {
        /// The last durable index.
        last: Index,
    },
    /// The entries are damaged. The log continues to work, but they must come from a peer.
    Damaged(Damage),
    /// The read failed for a reason that does not concern the stored data.
    Failed(LogFailure),
}

impl fmt::Display for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Released { first } => write!(f, "the log begins with entry {first}"),
            Self::Beyond { last } => write!(f, "the log ends with entry {last}"),
            Self::Damaged(damage) => damage.fmt(f),
            Self::Failed(failure) => failure.fmt(f),
        }
    }
}

impl std::error::Error for ReadError {}
