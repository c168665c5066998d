//! The failures that end a runner.

use distribkv_base::codec::DecodeError;
use distribkv_base::ids::{Index, LaneId, ShardId};
use distribkv_log::{Damage, LogFailure, ReadError};
use distribkv_state::engine::MergeError;

use crate::storage::files::TableReadError;

/// A failure that ends a runner. The process reports it and exits.
// `r#source` is no `Error::source`: the message already contains the cause.
#[derive(Debug, thiserror::Error)]
pub enum RunEnd {
    /// A log write failed, so the contents of the disk are unknown.
    #[error("{0}")]
    LogWrite(LogFailure),
    /// Entries in the log cannot be read.
    #[error("the log of shard {shard}: {source}")]
    LogRead { shard: ShardId, r#source: ReadError },
    /// The log of a lane is corrupt.
    #[error("the log of lane {lane}: {source}")]
    LogDamaged { lane: LaneId, r#source: Damage },
    /// A shard's table cannot be read.
    #[error("the table of shard {shard}: {source}")]
    Table { shard: ShardId, r#source: TableReadError },
    /// The result of a merge does not match the expected totals of the shard's state, so its table is corrupt
    /// despite valid checksums.
    #[error("the table of shard {shard}: {source}")]
    Merge { shard: ShardId, r#source: MergeError },
    /// A shard's state differs from that of the majority, and there is no replica to repair it from.
    #[error("the state of shard {shard} at {index} is damaged")]
    Digest { shard: ShardId, index: Index },
    /// A committed entry is not a command that this version knows: a newer version proposed it, or it was
    /// corrupted in the memory of a peer. It can be neither applied nor skipped.
    #[error("entry {index} of shard {shard} is no command of this version: {source}")]
    Command { shard: ShardId, index: Index, r#source: DecodeError },
}
