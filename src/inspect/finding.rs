//! The findings about a data directory: damage, and other noteworthy facts.

use std::fmt;
use std::io;
use std::rc::Rc;

use distribkv_base::ids::{Index, LaneId, NodeId, ShardId, Term};
use distribkv_log::format::batch::{BatchSequence, NotABatch};
use distribkv_log::format::record::RecordError;
use distribkv_state::engine::table::TableError;

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The result of a crash, which the next start handles, or a difference in unused bytes.
    Note,
    /// Damage to one of two copies. The other one is intact.
    Copy,
    /// Damage to data that the other nodes of the cluster have as well.
    Peers,
    /// Damage that cannot be repaired automatically, or a format that this build does not support.
    Fatal,
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Note => "note",
            Self::Copy | Self::Peers => "damage",
            Self::Fatal => "fatal",
        })
    }
}

#[derive(Debug)]
pub struct Finding {
    pub severity: Severity,
    /// The file or directory, relative to the data directory. An empty name is the data directory itself.
    pub file: String,
    /// The offset in the file.
    pub offset: u64,
    /// The affected shards. Empty if the finding is not limited to some shards.
    pub shards: Vec<ShardId>,
    pub what: Problem,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let file = if self.file.is_empty() { "." } else { &self.file };
        write!(f, "{}: {file}: byte {}: {}", self.severity, self.offset, self.what)?;
        match &self.shards[..] {
            [] => Ok(()),
            [shard] => write!(f, "; shard {shard}"),
            shards => {
                f.write_str("; shards")?;
                for shard in shards {
                    write!(f, " {shard}")?;
                }
                Ok(())
            }
        }
    }
}

/// The proof that a lost batch was durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Proof {
    /// A later batch, whose header says that it was durable.
    Batch(BatchSequence),
    /// The end of its segment, which the manifest records.
    End(BatchSequence),
    /// The reach mark of its lane.
    Reach(BatchSequence),
}

/// A problem with batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchFault {
    /// Durable batches are missing.
    Lost {
        /// The first missing batch.
        first: BatchSequence,
        /// The last missing batch.
        last: BatchSequence,
        /// The reason why no batch could be decoded at the position of the first one.
        found: NotABatch,
        /// The proof that they were durable.
        proof: Proof,
    },
    /// An intact batch at the position of another one.
    Other { expected: BatchSequence, found: BatchSequence },
    /// A batch whose checksum of the previous batch does not match.
    Chain {
        /// Its sequence number.
        sequence: BatchSequence,
    },
    /// An intact batch with an invalid record.
    Record {
        /// Its sequence number.
        sequence: BatchSequence,
        /// The problem.
        error: RecordError,
    },
    /// An intact batch whose padding is not zero.
    Padding {
        /// Its sequence number.
        sequence: BatchSequence,
    },
    /// An incomplete batch that was never acknowledged.
    Torn {
        /// The sequence number that it would have.
        sequence: BatchSequence,
        /// The reason why it could not be decoded.
        found: NotABatch,
    },
}

/// The problem of a finding.
#[derive(Debug, thiserror::Error)]
pub enum Problem {
    #[error("it cannot be read: {0}")]
    Unreadable(Rc<io::Error>),
    #[error("no identity: this is not a data directory")]
    IdentityMissing,
    #[error("node {0} has refused this directory as an older copy")]
    OldCopy(NodeId),
    #[error("the directory of the lane is missing")]
    LaneMissing,
    #[error("the lane is not initialized yet")]
    LaneEmpty,
    #[error("this copy is missing")]
    CopyMissing,
    /// This copy was not written yet, because of a crash after the first one.
    #[error("this copy is not written yet")]
    CopyNotYet,
    #[error("this copy is damaged")]
    CopyDamaged,
    #[error("this copy has generation {generation}, the other one {newest}")]
    CopyOlder { generation: u64, newest: u64 },
    #[error("neither copy can be read")]
    CopiesLost,
    #[error("both copies are missing, but not the files that they list")]
    CopiesMissing,
    #[error("the copies have the same generation but different contents")]
    CopiesDisagree,
    #[error("valid checksum, but invalid contents")]
    Content,
    #[error(
        "a later version has written it, in format {found}{}",
        if found == known { " with a new feature" } else { "" }
    )]
    Format { found: u16, known: u16 },
    #[error("no value file has the value with id {id}")]
    ValueMissing { id: u64 },
    #[error("the files belong to lane {0}")]
    LaneOther(LaneId),
    #[error("the file is gone")]
    Missing,
    #[error("{found} bytes long instead of {expected}")]
    Length { expected: u64, found: u64 },
    #[error("the header differs from the manifest")]
    SegmentHeader,
    #[error("{0}")]
    Batch(BatchFault),
    #[error("entries {first} to {last} are missing in the log")]
    Hole { first: Index, last: Index },
    #[error("entries {first} to {last} are neither in a table nor in the log")]
    EntriesLost { first: Index, last: Index },
    #[error(
        "the log does not match the end of the table, entry {} of term {}: the next \
         start restarts the log there",
        .table.0, .table.1
    )]
    LogApart { table: (Index, Term) },
    #[error("the table is intact, but its state differs from that of the majority")]
    Doubted,
    #[error("the table differs from the manifest: another {what}")]
    TableOther { what: &'static str },
    #[error("{}: {}", .0.part, .0.kind)]
    Table(TableError),
    /// A key of a table contradicts the table, its block or the state.
    #[error("entry {number} of the table: {what}")]
    Key { number: u64, what: &'static str },
    #[error("{count} more keys of the table are wrong")]
    MoreKeys { count: u64 },
    #[error("{what} {wanted} in the footer, but {found} according to the keys")]
    Sums { what: &'static str, wanted: u64, found: u64 },
    /// A file that the manifest does not contain, left by a crash.
    #[error("not in the manifest: the next start removes it")]
    Unnamed,
    /// An incomplete table that was being fetched from another node.
    #[error("an incomplete table from another node")]
    Part,
    /// A file that does not belong to a node.
    #[error("unknown file")]
    Strange,
    #[doc(hidden)]
    #[error("shard {0} has moved, but the file members is older than that")]
    OlderCatalog(ShardId),
}

#[doc(hidden)]
pub use self::Problem as What;

impl fmt::Display for BatchFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lost { first, last, found, proof } => {
                match last.0.saturating_sub(first.0) {
                    0 => write!(f, "batch {first} is lost ({found})")?,
                    _ => write!(f, "batches {first} to {last} are lost ({found})")?,
                }
                match proof {
                    Proof::Batch(by) => write!(f, ": batch {by} knew it durable"),
                    Proof::Reach(reach) => write!(f, ": the log was durable up to batch {reach}"),
                    Proof::End(end) => write!(f, ": the segment was complete up to batch {end}"),
                }
            }
            Self::Other { expected, found } => write!(f, "batch {found} in the place of batch {expected}"),
            Self::Chain { sequence } => write!(f, "batch {sequence} does not follow the batch before it"),
            Self::Record { sequence, error } => write!(f, "batch {sequence}: {error}"),
            Self::Padding { sequence } => {
                write!(f, "the padding of batch {sequence} is not zero; the batch is intact")
            }
            Self::Torn { sequence, found } => write!(
                f,
                "torn tail: batch {sequence} was not acknowledged ({found}), the next start \
                 truncates it"
            ),
        }
    }
}
