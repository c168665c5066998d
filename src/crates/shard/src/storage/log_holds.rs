//! The entries that the node keeps for archivers, although its tables have them.
//!
//! Invariant: a hold is bounded. A lane keeps as many segments for it as for the transfer of a snapshot, and
//! none once the free space comes near the watermark. So it never causes the refusal of a write.

use std::sync::Arc;

use distribkv_base::ids::{Index, ShardId};

use super::space::{CheckedSpace, Level, resume_bytes};

/// A hold ends while each lane can still write this many segments above the watermark.
const SPARE_SEGMENTS: u64 = 4;

/// The index of a shard without a hold.
pub(crate) const NOT_HELD: Index = Index(u64::MAX);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogHolds {
    None,
    /// The node has not read the reports of the archivers yet.
    All,
    /// For each hashed shard, the last entry that all archives have.
    After(Arc<[Index]>),
}

impl LogHolds {
    /// The last entry of a hashed shard that may be released.
    pub(super) fn of(&self, shard: ShardId) -> Index {
        match self {
            Self::None => NOT_HELD,
            Self::All => Index(0),
            Self::After(stored) => stored.get(shard.0 as usize).copied().unwrap_or(NOT_HELD),
        }
    }
}

/// Whether the disk has room for holds. `segments_bytes` is the size of one segment of each lane.
pub(super) fn have_room(space: CheckedSpace, segments_bytes: u64) -> bool {
    let needed = resume_bytes(space.watermark).saturating_add(SPARE_SEGMENTS * segments_bytes);
    // There is no watermark before the first check.
    space.level == Level::Enough && (space.watermark == 0 || space.free >= needed)
}
