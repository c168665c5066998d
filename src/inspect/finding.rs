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

/// A finding.
#[derive(Debug)]
pub struct Finding {
    /// The severity.
    pub severity: Severity,
    /// The file or directory, relative to the data directory. An empty name is the data directory itself.
    pub file: String,
    /// The offset in the file.
    pub offset: u64,
    /// The affected shards. Empty if the finding is not limited to some shards.
    pub shards: Vec<ShardId>,
    /// The problem.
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
                shards.iter().try_for_each(|shard| write!(f, " {shard}"))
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
    Other {
        /// The expected batch.
        expected: BatchSequence,
        /// The found batch.
        found: BatchSequence,
    },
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
#[derive(Debug)]
pub enum Problem {
    /// The file or directory cannot be read.
    Unreadable(Rc<io::Error>),
    /// The directory has no identity.
    IdentityMissing,
    /// This node has refused the directory as an old copy.
    OldCopy(NodeId),
    /// A lane that the identity contains has no directory.
    LaneMissing,
    /// A lane without a manifest and without segments.
    LaneEmpty,
    /// This copy is missing.
    CopyMissing,
    /// This copy was not written yet, because of a crash after the first one.
    CopyNotYet,
    /// This copy is damaged.
    CopyDamaged,
    /// This copy is older than the other one.
    CopyOlder {
        /// The generation of this copy.
        generation: u64,
        /// The generation of the other copy.
        newest: u64,
    },
    /// Neither copy can be read.
    CopiesLost,
    /// Both copies are missing, but not the files that they list.
    CopiesMissing,
    /// The two copies have the same generation but different contents.
    CopiesDisagree,
    /// The checksum is valid, but the contents are not.
    Content,
    /// This build does not support the version of the format.
    Format {
        /// The version of the file.
        found: u16,
        /// The newest supported version.
        known: u16,
    },
    /// The files belong to another lane.
    LaneOther(LaneId),
    /// The file is missing.
    Missing,
    /// The file has the wrong length.
    Length {
        /// The length according to the manifest.
        expected: u64,
        /// The length of the file.
        found: u64,
    },
    /// The header of a segment differs from the manifest.
    SegmentHeader,
    /// A problem with batches.
    Batch(BatchFault),
    /// The log lacks entries between two others, or before the first one.
    Hole {
        /// The first missing entry.
        first: Index,
        /// The last missing entry.
        last: Index,
    },
    /// Entries are neither in a table nor in the log.
    EntriesLost {
        /// The first missing entry.
        first: Index,
        /// The last missing entry.
        last: Index,
    },
    /// The log does not match the end of the table. The next start restarts the log after the table.
    LogApart {
        /// The last entry of the table.
        table: (Index, Term),
    },
    /// The manifest marks the table as doubted.
    Doubted,
    /// The table differs from its entry in the manifest.
    TableOther {
        /// The differing property.
        what: &'static str,
    },
    /// A part of a table is damaged.
    Table(TableError),
    /// A key of a table contradicts the table, its block or the state.
    Key {
        /// The number of the entry in the table, from 0.
        number: u64,
        /// The contradiction.
        what: &'static str,
    },
    /// The number of further wrong keys of the table.
    MoreKeys {
        /// The number of keys.
        count: u64,
    },
    /// The keys of a table do not add up to a sum in its footer.
    Sums {
        /// The name of the sum.
        what: &'static str,
        /// The value in the footer.
        wanted: u64,
        /// The value computed from the keys.
        found: u64,
    },
    /// A file that the manifest does not contain, left by a crash.
    Unnamed,
    /// An incomplete table that was being fetched from another node.
    Part,
    /// A file that does not belong to a node.
    Strange,
}

#[doc(hidden)]
pub use self::Problem as What;

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreadable(error) => write!(f, "it cannot be read: {error}"),
            Self::IdentityMissing => f.write_str("no identity: this is not a data directory"),
            Self::OldCopy(by) => write!(f, "node {by} has refused this directory as an older copy"),
            Self::LaneMissing => f.write_str("the directory of the lane is missing"),
            Self::LaneEmpty => f.write_str("the lane is not initialized yet"),
            Self::CopyMissing => f.write_str("this copy is missing"),
            Self::CopyNotYet => f.write_str("this copy is not written yet"),
            Self::CopyDamaged => f.write_str("this copy is damaged"),
            Self::CopyOlder { generation, newest } => {
                write!(f, "this copy has generation {generation}, the other one {newest}")
            }
            Self::CopiesLost => f.write_str("neither copy can be read"),
            Self::CopiesMissing => f.write_str("both copies are missing, but not the files that they list"),
            Self::CopiesDisagree => f.write_str("the copies have the same generation but different contents"),
            Self::Content => f.write_str("valid checksum, but invalid contents"),
            Self::Format { found, known } => {
                write!(f, "format {found} is not supported, only formats up to {known}")
            }
            Self::LaneOther(lane) => write!(f, "the files belong to lane {lane}"),
            Self::Missing => f.write_str("the file is gone"),
            Self::Length { expected, found } => write!(f, "{found} bytes long instead of {expected}"),
            Self::SegmentHeader => f.write_str("the header differs from the manifest"),
            Self::Batch(fault) => fault.fmt(f),
            Self::Hole { first, last } => write!(f, "entries {first} to {last} are missing in the log"),
            Self::EntriesLost { first, last } => {
                write!(f, "entries {first} to {last} are neither in a table nor in the log")
            }
            Self::LogApart { table: (index, term) } => write!(
                f,
                "the log does not match the end of the table, entry {index} of term {term}: the next \
                 start restarts the log there"
            ),
            Self::Doubted => {
                f.write_str("the table is intact, but its state differs from that of the majority")
            }
            Self::TableOther { what } => write!(f, "the table differs from the manifest: another {what}"),
            Self::Table(error) => write!(f, "{}: {}", error.part, error.kind),
            Self::Key { number, what } => write!(f, "entry {number} of the table: {what}"),
            Self::MoreKeys { count } => write!(f, "{count} more keys of the table are wrong"),
            Self::Sums { what, wanted, found } => {
                write!(f, "{what} {wanted} in the footer, but {found} according to the keys")
            }
            Self::Unnamed => f.write_str("not in the manifest: the next start removes it"),
            Self::Part => f.write_str("an incomplete table from another node"),
            Self::Strange => f.write_str("unknown file"),
        }
    }
}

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
