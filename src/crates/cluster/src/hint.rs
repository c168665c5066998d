//! Short messages that save wake-ups. The loss of one costs only time.
//!
//! ```text
//! hint   shard u32 | from u32 | kind u8
//!          1 sleep: term u64 | round u64 | commit u64   2 asleep: term u64 | round u64
//!          3 wake: silence_us u64   4 defer commits   5 announce commits   6 alive: incarnation u64
//!          7 finalized to level 1   8 finalized: level u64, from 2 on   9 ping: number u64
//!          10 pong: number u64
//! ```

use std::time::Duration;

use distribkv_base::ids::{Index, NodeId, ShardId, Term};
use distribkv_base::level::Level;

/// A message to a replica of a group, or to the core that has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hint {
    pub shard: ShardId,
    pub from: NodeId,
    pub kind: HintKind,
}

/// A round of a leader's heartbeats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Round {
    pub term: Term,
    pub number: u64,
}

/// The content of a hint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HintKind {
    /// The leader asks a follower to sleep after this round, if both logs end with this committed entry.
    Sleep { round: Round, commit: Index },
    /// The follower does so.
    Asleep(Round),
    /// The group has to wake. Its leader has been silent for this time.
    Wake { silence: Duration },
    /// For one election timeout, the follower needs no heartbeat that only announces a commit.
    DeferCommits,
    /// It needs them again.
    AnnounceCommits,
    /// The node runs. It sends this to the core of the system group, on behalf of all sleeping groups.
    Alive { incarnation: u64 },
    /// The node is [finalized](crate::admission::Finalization). Links send and handle it themselves.
    Finalized(Level),
    /// Asks whether the receiver runs, before a finalization. Only a member of 0.6.0 or later gets it.
    Ping(u64),
    /// The answer of its link.
    Pong(u64),
}
