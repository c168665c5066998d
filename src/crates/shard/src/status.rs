//! The status of a core, with its replicas and lanes.

use std::time::Duration;

use distribkv_base::ids::{CoreId, Index, LaneId, NodeId, Revision, ShardId, Term};
use distribkv_env::Env;
use distribkv_env::stages::Tallies;
use distribkv_log::{Lane, Space};
use distribkv_raft as raft;

use crate::storage::space::{CheckedSpace, Level};
use crate::storage::transfer::progress::FetchProgress;

/// The status of a core.
#[derive(Clone, Debug, Default)]
pub struct CoreStatus {
    /// Its replicas, by shard.
    pub replicas: Vec<ReplicaStatus>,
    pub lanes: Vec<LaneStatus>,
    /// The time that its requests spent in each stage.
    pub stages: CoreStages,
}

/// The time that a core's requests spent in each stage.
#[derive(Clone, Debug, Default)]
pub struct CoreStages {
    pub core: CoreId,
    /// The totals of each stage since the start.
    pub tallies: Box<Tallies>,
}

/// The role of a replica in its shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// It follows a leader, or waits for one.
    Follower,
    /// It campaigns.
    Candidate,
    /// It leads.
    Leader,
    /// It is damaged or may have lost entries. It does not campaign, and may not count towards a quorum.
    Recovering,
}

/// Counts damaged objects since the start, each of them once: replicas that lost a part of their log or
/// state, and damaged segments that no replica lost data by.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Damages {
    /// The damages that were found.
    pub found: u64,
    /// How many of them are resolved: the replica is repaired, or the segment was deleted.
    pub ended: u64,
}

/// The status of a replica.
#[derive(Clone, Debug)]
pub struct ReplicaStatus {
    pub shard: ShardId,
    pub role: Role,
    /// The leader, if it is known.
    pub leader: Option<NodeId>,
    pub term: Term,
    /// The last index of its log.
    pub last_index: Index,
    pub commit_index: Index,
    /// The term of the entry at the commit index, if it is known.
    pub commit_term: Option<Term>,
    /// The last entry that is durable on the local disk.
    pub durable_index: Index,
    /// The last entry that its table includes; 0 without a table.
    pub snapshot_index: Index,
    /// The last applied entry.
    pub applied_index: Index,
    /// The shard's revision at the applied index.
    pub revision: Revision,
    /// Live keys.
    pub keys: u64,
    /// Bytes of live keys and values.
    pub bytes: u64,
    /// The digest of the live state.
    pub state_digest: u64,
    /// The lane of its log.
    pub lane: LaneId,
    /// Whether its log has all entries that it ever acknowledged.
    pub is_whole: bool,
    /// Whether it has no vote in its configuration.
    pub is_learner: bool,
    /// Its durable configuration.
    pub configuration: raft::Configuration,
    /// Whether its state is damaged and being replaced by a peer's.
    pub is_state_damaged: bool,
    /// Bytes that its flush has written; 0 if none is in progress.
    pub snapshot_bytes_written: u64,
    /// The progress of a table that is being fetched for it.
    pub fetch: Option<FetchProgress>,
    /// The damage of its state and log.
    pub damages: Damages,
}

/// The status of a lane.
#[derive(Clone, Debug)]
pub struct LaneStatus {
    /// Its number.
    pub lane: LaneId,
    /// The core that owns it.
    pub core: CoreId,
    /// Bytes of batches in its log.
    pub log_bytes: u64,
    /// The number of its segments.
    pub segments: u64,
    /// The duration of the last durable write.
    pub last_write: Duration,
    /// The age of the oldest write that is not durable yet; zero if there is none.
    pub oldest_pending: Duration,
    /// Whether a batch write has failed.
    pub is_poisoned: bool,
    /// Whether free disk space is below the watermark.
    pub is_disk_full: bool,
    /// The damage of its segments and replicas.
    pub damages: Damages,
}

impl Role {
    /// The role of a replica. `is_whole`: neither its log nor its state is damaged.
    pub(crate) fn of(role: raft::Role, is_whole: bool) -> Self {
        match role {
            raft::Role::Leader => Self::Leader,
            raft::Role::Follower | raft::Role::PreCandidate | raft::Role::Candidate if !is_whole => {
                Self::Recovering
            }
            raft::Role::Follower => Self::Follower,
            raft::Role::PreCandidate | raft::Role::Candidate => Self::Candidate,
        }
    }
}

impl LaneStatus {
    pub(crate) fn of<E: Env>(
        lane: &Lane<E>,
        id: LaneId,
        core: CoreId,
        space: CheckedSpace,
        of_replicas: Damages,
    ) -> Self {
        let status = lane.status();
        Self {
            lane: id,
            core,
            log_bytes: status.log_bytes,
            segments: status.segments as u64,
            last_write: status.last_write,
            oldest_pending: status.oldest_pending,
            is_poisoned: status.poisoned,
            damages: Damages {
                found: status.damages_found + of_replicas.found,
                ended: status.damages_ended + of_replicas.ended,
            },
            is_disk_full: status.space == Space::Short || space.level != Level::Enough,
        }
    }
}
