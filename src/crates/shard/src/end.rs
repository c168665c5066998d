//! The failures that end a runner.

use std::fmt;

use distribkv_base::codec::DecodeError;
use distribkv_base::ids::{Index, LaneId, ShardId};
use distribkv_log::{Damage, LogFailure, ReadError};
use distribkv_state::engine::MergeError;

use crate::tables::TableReadError;

/// A failure that ends a runner. The process reports it and exits.
#[derive(Debug)]
pub enum RunEnd {
    /// A log write failed, so the contents of the disk are unknown.
    LogWrite(LogFailure),
    /// Entries in the log cannot be read.
    LogRead {
        /// Their shard.
        shard: ShardId,
        /// The cause.
        source: ReadError,
    },
    /// The log of a lane is corrupt.
    LogDamaged {
        /// The lane.
        lane: LaneId,
        /// The corruption and its place.
        source: Damage,
    },
    /// A shard's table cannot be read.
    Table {
        /// The shard.
        shard: ShardId,
        /// The cause.
        source: TableReadError,
    },
    /// The result of a merge does not match the expected totals of the shard's state, so its table is corrupt
    /// despite valid checksums.
    Merge {
        /// The shard.
        shard: ShardId,
        /// The mismatch.
        source: MergeError,
    },
    /// A shard's state differs from that of the majority, and there is no replica to repair it from.
    Digest {
        /// The shard.
        shard: ShardId,
        /// The index at which the digests were compared.
        index: Index,
    },
    /// A committed entry is not a command that this version knows: a newer version proposed it, or it was
    /// corrupted in the memory of a peer. It can be neither applied nor skipped.
    Command {
        /// The shard.
        shard: ShardId,
        /// The index of the entry.
        index: Index,
        /// The decoding error.
        source: DecodeError,
    },
}

impl fmt::Display for RunEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LogWrite(failure) => failure.fmt(f),
            Self::LogRead { shard, source } => write!(f, "the log of shard {shard}: {source}"),
            Self::LogDamaged { lane, source } => write!(f, "the log of lane {lane}: {source}"),
            Self::Table { shard, source } => write!(f, "the table of shard {shard}: {source}"),
            Self::Merge { shard, source } => write!(f, "the table of shard {shard}: {source}"),
            Self::Digest { shard, index } => write!(f, "the state of shard {shard} at {index} is damaged"),
            Self::Command { shard, index, source } => {
                write!(f, "entry {index} of shard {shard} is no command of this version: {source}")
            }
        }
    }
}
