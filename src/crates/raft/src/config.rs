//! The settings of a replica: its id, the founders, and all limits.
//!
//! Invariants: every [`crate::Raft`] runs with settings that passed [`Config::check`]. Invalid settings are
//! rejected, never adjusted.
//!
//! Out of scope: wall-clock time. All durations are in ticks, whose length the driver chooses.

use distribkv_base::ids::NodeId;
use distribkv_base::planted::Planted;

/// The maximum number of voters in a group. More replicas cost more than the additional fault tolerance is
/// worth.
pub const VOTERS_MAX: usize = 9;

/// How a leader confirms that a linearizable read is up to date.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum ReadMode {
    /// By a round of heartbeats that a quorum answers. Needs no assumption about clocks.
    #[default]
    ReadIndex,
    /// By a lease: if a quorum acknowledged a recent heartbeat, no other leader can have been elected since,
    /// and the read is answered immediately. Without a lease, as [`ReadMode::ReadIndex`].
    ///
    /// A lease is safe only if
    /// - no node's ticks run more than a tenth faster than the leader's;
    /// - **the driver delivers all overdue ticks before it reads**, since a process that was paused must not
    ///   trust its old tick count;
    /// - all voters use this mode: only then do they keep their promise to the leader over a restart.
    Lease,
}

/// The settings of a replica. Byte limits count an entry as its data plus [`crate::ENTRY_OVERHEAD_BYTES`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Config {
    /// The id of this node.
    pub id: NodeId,
    /// The founders, without duplicates. They vote until the [members change](crate::Raft::set_target). A
    /// node that joins later is not among them, and starts as [forgetful](crate::Standing::Forgetful).
    pub voters: Vec<NodeId>,
    /// T, in ticks: a follower without contact to a leader campaigns after T to 1.5 T. At least 2 heartbeat
    /// intervals.
    pub election_ticks: u32,
    /// The heartbeat interval, in ticks. At least 1.
    pub heartbeat_ticks: u32,
    /// The maximum size of an append. A single larger entry is sent on its own.
    pub append_bytes_max: usize,
    /// The maximum number of unacknowledged appends per follower.
    pub window_messages_max: usize,
    /// The maximum size of all unacknowledged appends per follower. A single append may exceed it.
    pub window_bytes_max: usize,
    /// The size of the entry cache, not counting entries that are not yet durable or not yet applied.
    pub cache_bytes_max: usize,
    /// The maximum size of all uncommitted proposals. A single larger proposal is accepted if no other is
    /// pending.
    pub uncommitted_bytes_max: usize,
    /// The maximum number of pending reads.
    pub reads_pending_max: usize,
    /// How linearizable reads are confirmed.
    pub read_mode: ReadMode,
    /// A deliberate fault, to verify that the tests detect it.
    pub planted: Planted,
}

impl Config {
    /// Settings for 10 ms ticks: an election timeout T of 1 s, a heartbeat every 100 ms, and limits for a
    /// busy shard.
    #[must_use]
    pub fn new(id: NodeId, voters: Vec<NodeId>) -> Self {
        Self {
            id,
            voters,
            election_ticks: 100,
            heartbeat_ticks: 10,
            append_bytes_max: 1 << 20,
            window_messages_max: 64,
            window_bytes_max: 8 << 20,
            cache_bytes_max: 8 << 20,
            uncommitted_bytes_max: 32 << 20,
            reads_pending_max: 8192,
            read_mode: ReadMode::ReadIndex,
            planted: Planted::NONE,
        }
    }

    /// The number of founders in a quorum.
    #[must_use]
    pub fn quorum(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    /// All founders except this node.
    pub fn peers(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.voters.iter().copied().filter(|&voter| voter != self.id)
    }

    /// Panics if the settings are invalid. They are computed by the program, so this is a bug and not a
    /// user's mistake.
    pub(super) fn check(&self) {
        let voters = &self.voters;
        assert!(self.id.0 != 0 && !voters.is_empty(), "node {} with the founders {voters:?}", self.id);
        assert!(voters.len() <= VOTERS_MAX, "{} voters exceed the maximum of {VOTERS_MAX}", voters.len());
        for (position, voter) in voters.iter().enumerate() {
            assert!(voter.0 != 0, "voter id 0 is invalid: {voters:?}");
            assert!(!voters[..position].contains(voter), "duplicate voter {voter}: {voters:?}");
        }
        let election = self.election_ticks;
        let heartbeat = self.heartbeat_ticks;
        assert!(heartbeat >= 1, "heartbeat_ticks is {heartbeat}, must be at least 1");
        assert!(election >= 2 * heartbeat, "election_ticks {election} < 2 * heartbeat_ticks {heartbeat}");
        assert!(election <= 1 << 20, "election_ticks {election} is too large");
        let append = self.append_bytes_max;
        let append_max = crate::ENTRY_BYTES_MAX;
        assert!(append <= append_max, "append_bytes_max {append} exceeds {append_max}");
        assert!(
            self.window_messages_max >= 1,
            "window_messages_max is {}, must be at least 1",
            self.window_messages_max
        );
        assert!(
            self.window_bytes_max >= 1,
            "window_bytes_max is {}, must be at least 1",
            self.window_bytes_max
        );
        assert!(
            self.reads_pending_max >= 1,
            "reads_pending_max is {}, must be at least 1",
            self.reads_pending_max
        );
    }

    /// The duration of a lease, counted from the send of an acknowledged heartbeat. It is shorter than T: by
    /// a tenth for clock drift, and by two ticks because messages are sent and received between ticks.
    pub(super) fn lease_ticks(&self) -> u64 {
        u64::from(self.election_ticks.saturating_sub(self.election_ticks.div_ceil(10) + 2))
    }
}
