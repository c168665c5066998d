//! The configuration of a runner.

mod permits;
mod storage;

use std::time::Duration;

use distribkv_base::ids::{CoreId, NodeId, ShardId};
use distribkv_base::planted::Planted;
use distribkv_cluster::members::{KeptHistory, Roster};
use distribkv_cluster::place::{Layout, Place};
use distribkv_raft as raft;
use distribkv_state::kv;

pub(crate) use permits::Permit;
pub use permits::{NodePermits, Permits};
pub use storage::Snapshots;

/// The configuration of a runner.
#[derive(Clone, Debug)]
pub struct Config {
    /// Its node and core.
    pub place: Place,
    /// The number of starts of this data directory. It distinguishes the calls of successive processes.
    pub incarnation: u64,
    /// The placement of shards on nodes and cores.
    pub layout: Layout,
    /// The members of the cluster.
    pub members: Roster,
    /// Ticks and timeouts.
    pub times: Times,
    /// Limits of its queues and buffers.
    pub limits: Limits,
    /// Whether linearizable reads may use a lease.
    pub read_mode: raft::ReadMode,
    /// The limits of the state machine.
    pub kv: kv::Limits,
    /// When and how tables are written.
    pub snapshots: Snapshots,
    /// Permits to write and to fetch tables, shared by all cores of the node.
    pub permits: NodePermits,
    /// Free disk space to keep in addition to the computed reserve: see `space`.
    pub disk_reserve_bytes: u64,
    /// The background verification of files.
    pub scrub: Scrub,
    /// The history that the etcd keyspace keeps.
    pub auto_compaction: AutoCompaction,
    /// A deliberate bug, to prove that the tests find it.
    pub planted: Planted,
}

/// The history that the etcd keyspace keeps if no client compacts it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// All of it.
    Off,
    /// The revisions of this period.
    Periodic(Duration),
    /// This number of revisions.
    Revisions(u64),
}

impl From<KeptHistory> for AutoCompaction {
    fn from(kept: KeptHistory) -> Self {
        match kept {
            KeptHistory::All => Self::Off,
            KeptHistory::Millis(period) => Self::Periodic(Duration::from_millis(period)),
            KeptHistory::Revisions(count) => Self::Revisions(count),
        }
    }
}

/// The ticks and timeouts of a runner.
#[derive(Clone, Copy, Debug)]
pub struct Times {
    /// The length of a tick.
    pub tick: Duration,
    /// The election timeout T, in ticks.
    pub election_ticks: u32,
    /// Ticks between two heartbeats.
    pub heartbeat_ticks: u32,
    /// The time without an answer after which a call is resent, if that is safe.
    pub resend_after: Duration,
    /// The least time between two transfers of a shard's leadership for balance.
    pub spread_rest: Duration,
}

impl Times {
    /// Derives the ticks from an election timeout T and a heartbeat interval.
    ///
    /// A heartbeat interval is a whole number of ticks. A tick is as long as possible, since every tick wakes
    /// a busy core, and some ticks wake an idle one; but at most T / 50 and 100 ms, so that candidates have
    /// at least 25 ticks between T and 1.5 T for their random timeouts.
    ///
    /// A tick is never shorter than T / 200 (limited to 1 to 50 ms), and a shorter heartbeat interval is
    /// lengthened to it: a process that was stopped catches up on all its missed ticks, each with a
    /// heartbeat.
    #[must_use]
    pub fn of(election: Duration, heartbeat: Duration) -> Self {
        let (least, most) = (Duration::from_millis(1), Duration::from_millis(100));
        let longest = (election / 50).clamp(least, most);
        let shortest = (election / 200).clamp(least, most / 2);
        let count = |ticks: u128| u32::try_from(ticks).unwrap_or(u32::MAX).max(1);
        let heartbeat_ticks = count(heartbeat.as_micros().div_ceil(longest.as_micros()));
        let tick = (heartbeat / heartbeat_ticks).max(shortest);
        Self {
            tick,
            election_ticks: count(election.as_micros().div_ceil(tick.as_micros())),
            heartbeat_ticks,
            resend_after: election * 2,
            spread_rest: Duration::from_secs(30),
        }
    }

    /// The election timeout T.
    #[must_use]
    pub fn election(&self) -> Duration {
        self.tick * self.election_ticks
    }

    pub(crate) fn heartbeat(&self) -> Duration {
        self.tick * self.heartbeat_ticks
    }
}

/// The background verification of a core's files.
#[derive(Clone, Copy, Debug)]
pub struct Scrub {
    /// The read rate limit. Zero disables the verification.
    pub bytes_per_s: u64,
    /// The least time between the starts of two rounds. The first round starts after a sixtieth of it.
    pub round_min: Duration,
}

impl Default for Scrub {
    fn default() -> Self {
        Self { bytes_per_s: 4 << 20, round_min: Duration::from_secs(3600) }
    }
}

/// The limits of a runner's queues and buffers.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Calls of this core's edge that have no answer yet. Must be less than half of `route::window::WIDTH`,
    /// the call numbers that a receiver remembers.
    pub calls_max: usize,
    /// Queued events.
    pub inbox_max: usize,
    /// Queued bytes for one destination.
    pub outbox_bytes_max: usize,
    /// Entries that one replica applies in one turn.
    pub apply_entries_max: usize,
    /// Bytes in one read from the log, for a slow follower or at a start.
    pub fetch_bytes_max: usize,
    /// Streams of ordered calls that one replica tracks.
    pub streams_max: usize,
    /// Linearizable reads that wait for one replica's read index.
    pub reads_pending_max: usize,
    /// Bytes of entries in one raft message.
    pub append_bytes_max: usize,
    /// Raft messages in flight to one follower of a shard.
    pub window_messages_max: usize,
    /// Bytes of entries in flight to one follower of a shard.
    pub window_bytes_max: usize,
    /// Bytes of recent entries in raft's cache, per replica.
    pub cache_bytes_max: usize,
    /// Bytes proposed and not yet committed.
    pub uncommitted_bytes_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            calls_max: 16 << 10,
            inbox_max: 64 << 10,
            outbox_bytes_max: 32 << 20,
            apply_entries_max: 4096,
            fetch_bytes_max: 1 << 20,
            streams_max: 4096,
            reads_pending_max: 16 << 10,
            append_bytes_max: 1 << 20,
            window_messages_max: 64,
            window_bytes_max: 8 << 20,
            cache_bytes_max: 8 << 20,
            uncommitted_bytes_max: 64 << 20,
        }
    }
}

const _: () = assert!(crate::route::window::WIDTH >= 4 * (16 << 10));

impl Config {
    /// The most cores of this node that have groups now. The others need no memory budget and no reserve.
    pub(crate) fn cores_with_groups(&self) -> u32 {
        let held = Layout { shards: self.held_shards(), ..self.layout };
        held.cores_with_groups(self.members.get().keyspaces().all().len() as u32)
    }

    /// The number of native shards on this node. It differs between replicas, so no outcome may depend on it.
    pub(crate) fn held_shards(&self) -> u32 {
        self.members.held_shards(self.node(), self.layout.shards)
    }

    /// Whether a move is bringing a native shard to a node that passes the test.
    pub(crate) fn has_arrival(&self, shard: ShardId, is_wanted: impl Fn(NodeId) -> bool) -> bool {
        let catalog = self.members.get();
        catalog.placement().is_some()
            && shard.0 < self.layout.shards
            && catalog.row(shard).arriving().any(is_wanted)
    }

    /// The node of this runner.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.place.node
    }

    /// Whether another node may have the data of this one. Otherwise damage ends the process.
    pub(crate) fn has_peers(&self) -> bool {
        self.members.get().has_other_voter(self.node())
    }

    /// The configuration of a group's state machine.
    pub(crate) fn machine(&self, shard: ShardId) -> kv::Config {
        kv::Config { shard, limits: self.kv, planted: self.planted }
    }

    /// The core of this runner.
    #[must_use]
    pub fn core(&self) -> CoreId {
        self.place.core
    }
}

#[cfg(test)]
mod tests {
    use distribkv_base::ids::ClusterId;
    use distribkv_cluster::config::Cluster;
    use distribkv_cluster::members::Catalog;

    use super::*;
    use crate::runner_config::Permits;

    impl Config {
        /// The defaults for node 1 of a cluster with one shard and one core.
        pub(crate) fn for_tests(nodes: u32) -> Self {
            let peers = (1..=nodes).map(|id| format!("host:{id}")).collect();
            let founders = Catalog::founding(ClusterId(1), &Cluster { peers, ..Cluster::default() });
            Self {
                place: Place { node: NodeId(1), core: CoreId(0) },
                incarnation: 1,
                layout: Layout::new(nodes, 1, 1, 1),
                members: Roster::new(founders.into()),
                times: Times::of(Duration::from_secs(1), Duration::from_millis(100)),
                limits: Limits::default(),
                read_mode: raft::ReadMode::ReadIndex,
                kv: kv::Limits::DEFAULT,
                snapshots: Snapshots::default(),
                permits: NodePermits { snapshots: Permits::new(1, 1), fetches: Permits::new(1, 1) },
                disk_reserve_bytes: 0,
                auto_compaction: AutoCompaction::Off,
                scrub: Scrub::default(),
                planted: Planted::NONE,
            }
        }
    }

    #[test]
    fn a_heartbeat_is_a_whole_number_of_ticks() {
        for (election_ms, heartbeat_ms, tick_us, election_ticks, heartbeat_ticks) in [
            (1000, 100, 20_000, 50, 5),
            (200, 20, 4000, 50, 5),
            (1000, 30, 15_000, 67, 2),
            (1000, 5, 5000, 200, 1),
            (1000, 333, 19_588, 52, 17),
            (50, 5, 1000, 50, 5),
            (60_000, 100, 100_000, 600, 1),
            (60_000, 20_000, 100_000, 600, 200),
            (60_000, 5, 50_000, 1200, 1),
        ] {
            let of = Duration::from_millis;
            let times = Times::of(of(election_ms), of(heartbeat_ms));
            let found = (times.tick.as_micros(), times.election_ticks, times.heartbeat_ticks);
            assert_eq!(found, (tick_us, election_ticks, heartbeat_ticks), "T {election_ms}, {heartbeat_ms}");
        }
    }
}
