//! The events that a runner handles, and the messages between the cores of a node.

use std::sync::Arc;

use distribkv_base::ids::{CoreId, NodeId, ShardId};
use distribkv_log as log;
use distribkv_raft::Entry;
use distribkv_state::engine::table::Block;

use crate::calls::directory::LeaderUpdate;
use crate::route::parcel::Parcel;
use crate::status::CoreStatus;
use crate::storage::files::TableReadError;
use crate::storage::log_holds::LogHolds;
use crate::storage::shared::BlocksFor;
use crate::storage::snapshot_requests::{SnapshotAnswer, SnapshotAsk};
use crate::turn::receipt::Receipt;
use crate::turn::{Notice, ReadPurpose};

/// An input of a runner, other than ticks and completed log writes.
#[derive(Debug)]
pub(crate) enum Event {
    /// A parcel for a replica or a caller on this core.
    Parcel(Parcel),
    /// The link to a node went down: unanswered calls that were sent over it are lost.
    LinkDown(NodeId),
    /// Signs of life from a peer have begun or ended.
    Presence { node: NodeId, is_present: bool },
    /// Another core needs memory.
    MemoryShort,
    /// See [`Notice::Announced`].
    Announced,
    /// See [`Notice::Links`].
    Links,
    /// See [`Notice::Posted`].
    Posted,
    /// The result of reading blocks of a shard's table.
    BlocksRead {
        shard: ShardId,
        /// The entry or read that waits for them.
        waiter: BlocksFor,
        /// The blocks. Some may be missing if the table was replaced.
        result: Result<Vec<Block>, TableReadError>,
    },
    /// The result of reading entries from the log.
    LogRead {
        shard: ShardId,
        /// The purpose of the read.
        purpose: ReadPurpose,
        /// The entries.
        result: Result<Vec<Entry>, log::ReadError>,
    },
}

/// A message between two cores of a node.
#[derive(Clone, Debug)]
pub enum MeshItem {
    /// A parcel for a replica or a caller on the other core.
    Parcel(Parcel),
    /// The receiver drops it, and so reports that it has received a long answer.
    #[doc(hidden)]
    Receipt(Arc<Receipt>),
    /// A change of a shard's leader.
    Leader(LeaderUpdate),
    /// Any other report of a replica.
    #[doc(hidden)]
    Notice(Notice),
    /// The disk space that a core reserves on the shared disk.
    Reserve {
        from: CoreId,
        /// The size of its reserve.
        bytes: u64,
    },
    /// A request for the status of a core.
    StatusAsk {
        /// The requesting core.
        from: CoreId,
        /// The number of the request.
        number: u64,
    },
    /// The same for one replica and its lane.
    #[doc(hidden)]
    GroupStatusAsk { from: CoreId, number: u64, group: ShardId },
    /// The answer to [`Self::StatusAsk`].
    StatusReply {
        /// The number of the request.
        number: u64,
        status: CoreStatus,
    },
    /// The entries that archivers need.
    #[doc(hidden)]
    LogHolds(LogHolds),
    /// A request for a table.
    SnapshotAsk(SnapshotAsk),
    /// The answer to [`Self::SnapshotAsk`].
    SnapshotReply {
        /// The number of the request.
        number: u64,
        answer: SnapshotAnswer,
    },
    /// A backup found a table of the other core damaged.
    TableDamaged {
        shard: ShardId,
        /// The damage.
        source: TableReadError,
    },
}
