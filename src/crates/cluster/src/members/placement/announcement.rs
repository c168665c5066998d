//! What a node tells the others with its signs of life.

use std::collections::BTreeMap;
use std::sync::Arc;

use distribkv_base::ids::{NodeId, ShardId, Term};
use serde::{Deserialize, Serialize};

pub use crate::config::{ZONE_BYTES_MAX, is_valid_zone};

/// The election timeouts without progress after which a replica or a disk has a fault. A node that is down
/// has lost its announcement by then.
pub const STANDSTILL_TIMEOUTS: u32 = 3;

/// The latest announcement of each node that is present, including the own one. A node is present while this
/// one hears it, or a third one passes on its announcement.
pub type Announcements = BTreeMap<NodeId, Arc<Announcement>>;

/// The size of the tables of each shard that has a leader.
#[must_use]
pub fn shard_bytes(announced: &Announcements) -> BTreeMap<ShardId, u64> {
    announced.values().flat_map(|it| &it.leads).map(|led| (led.shard, led.bytes)).collect()
}

/// The state of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Announcement {
    pub site: Site,
    /// The revision of the catalog that all its cores have adopted.
    pub adopted: u64,
    /// The size of the tables that it can still take, and keep its disk reserve. It is rounded down.
    pub room_bytes: u64,
    /// The native shards that it leads.
    pub leads: Vec<LedShard>,
    /// With placement or `health`: the members from which it gets no signs of life.
    pub unheard: Vec<NodeId>,
    /// While an arriving replica lags: a number that changes with its progress.
    pub arrival: Option<u64>,
    /// From [`Level::VERDICTS`](distribkv_base::level::Level::VERDICTS) on.
    pub health: Option<Health>,
}

/// What a node knows about parts that only half work.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// The members that it has not heard for some time, although others do.
    pub cut_from: Vec<NodeId>,
    /// While a write of its log is overdue: a number that changes with each write that any lane completes.
    pub stalled_at: Option<u64>,
    /// A number that changes while its fetches advance, and whether it has just changed.
    pub copied: u64,
    pub is_copying: bool,
    /// The faults in the groups that it leads.
    pub faults: Vec<Fault>,
    /// The revisions on which its moving shards have settled, for a controller without a link to it.
    pub settled: Vec<(ShardId, u64)>,
}

/// A replica that does not count in its quorum, as its leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    pub group: ShardId,
    pub node: NodeId,
    pub kind: FaultKind,
    /// The leader's time of its last progress. Others only notice a change.
    pub since: u64,
}

/// All kinds but the first have lasted for [`STANDSTILL_TIMEOUTS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// It makes progress, and lacks its vote.
    NoVote,
    /// It needs entries that only a table has.
    NeedsTable,
    /// It answers, but stores nothing.
    Stuck,
    Silent,
}

impl Announcement {
    /// That of a node that hears all members, and has no arrival.
    #[must_use]
    pub fn new(site: Site, adopted: u64, room_bytes: u64, leads: Vec<LedShard>) -> Self {
        Self { site, adopted, room_bytes, leads, unheard: Vec::new(), arrival: None, health: None }
    }

    /// The approximate size of its lists.
    pub fn weight(&self) -> usize {
        size_of_val(&self.leads[..]) + self.health.as_ref().map_or(0, |it| size_of_val(&it.faults[..]))
    }
}

/// A shard, as its leader announces it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LedShard {
    pub shard: ShardId,
    pub term: Term,
    /// Whether the leader of the previous term has transferred its leadership. It still answers its calls.
    pub is_handed_over: bool,
    /// The approximate size of its tables.
    pub bytes: u64,
}

/// The zone and the lanes of a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Site {
    /// Empty: the member is a zone of its own.
    pub zone: String,
    /// With `is_spread`, this decides the lane of each shard: see [`Layout`](crate::place::Layout).
    pub lanes: u32,
    pub is_spread: bool,
}

impl Site {
    #[must_use]
    pub fn is_valid(&self) -> bool {
        is_valid_zone(&self.zone) && (1..=u32::from(u16::MAX)).contains(&self.lanes)
    }
}
