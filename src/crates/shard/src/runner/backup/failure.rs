//! The failures of backups, and of requests for tables.

use std::fmt;

use distribkv_base::ids::{NodeId, ShardId};

use crate::route::call::Failure;
use crate::storage::files::TableReadError;
use crate::storage::snapshot_requests::WriteFault;

/// Why this node could not provide a table or a backup.
#[derive(Debug)]
pub enum TableFailure {
    /// The read of the shard's revision failed.
    Read {
        shard: ShardId,
        /// The failure of the read.
        failure: Failure,
    },
    /// This node's replica did not catch up with the shard's leader in time.
    Behind { shard: ShardId },
    /// Its table was not written in time.
    Making { shard: ShardId },
    /// Too many requests wait for tables of the shard.
    Busy { shard: ShardId },
    /// The file of its table cannot be written.
    Unwritten {
        shard: ShardId,
        /// The cause.
        fault: WriteFault,
    },
    /// Its table cannot be read.
    Unreadable {
        shard: ShardId,
        /// The cause.
        source: TableReadError,
    },
    /// The keyspace was deleted or replaced.
    Closed,
    /// A failure in the group of a created keyspace.
    InKeyspace { name: String, failure: Box<Self> },
    /// No holder has delivered a shard. It has the reason of each one that was asked.
    #[doc(hidden)]
    Holders { shard: ShardId, reasons: Vec<(NodeId, String)> },
}

impl TableFailure {
    /// The shard that its message names.
    #[doc(hidden)]
    #[must_use]
    pub fn shard(&self) -> Option<ShardId> {
        match self {
            Self::Read { shard, .. }
            | Self::Behind { shard }
            | Self::Making { shard }
            | Self::Busy { shard }
            | Self::Unwritten { shard, .. }
            | Self::Holders { shard, .. }
            | Self::Unreadable { shard, .. } => Some(*shard),
            Self::Closed | Self::InKeyspace { .. } => None,
        }
    }

    /// The text for [`Self::Holders`]. It goes to a client, so the path of a damaged file stays in the log.
    pub(super) fn reason(&self) -> String {
        match self {
            Self::Behind { .. } => "its replica is behind the others, or has moved".into(),
            Self::Unreadable { .. } => "a table cannot be read, see its log".into(),
            Self::Holders { reasons, .. } if reasons.len() == 1 => reasons[0].1.clone(),
            other => other.to_string(),
        }
    }
}

impl fmt::Display for TableFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Read { shard, failure } => write!(f, "shard {shard} could not be read: {:?}", failure.kind),
            Self::Behind { shard } => {
                write!(f, "this node's replica of shard {shard} is behind the others: ask another node")
            }
            Self::Making { shard } => write!(f, "the table of shard {shard} was not written in time"),
            Self::Busy { shard } => write!(f, "too many requests wait for tables of shard {shard}"),
            Self::Unwritten { shard, fault: WriteFault { is_disk_full, reason } } => {
                write!(f, "the table of shard {shard} cannot be written: {reason}")?;
                let advice = "; free space on the disk of this node or delete keys, then retry";
                f.write_str(if *is_disk_full { advice } else { "" })
            }
            Self::Unreadable { shard, source } => write!(f, "the table of shard {shard}: {source}"),
            Self::Closed => f.write_str("it was deleted or replaced during the backup; try again"),
            Self::InKeyspace { name, failure } => write!(f, "keyspace {name}: {failure}"),
            Self::Holders { shard, reasons } => {
                write!(f, "shard {shard} could not be read from its holders")?;
                reasons.iter().try_for_each(|(node, reason)| write!(f, "; node {node}: {reason}"))
            }
        }
    }
}

impl std::error::Error for TableFailure {}
