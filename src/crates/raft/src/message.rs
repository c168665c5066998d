//! The messages that the replicas of a shard exchange.
//!
//! Invariants:
//! - The protocol tolerates messages that are lost, duplicated, delayed or reordered.
//! - `term` is always the sender's current term, also in a pre-vote, which asks for a vote in the next one.
//! - A request of an older term is answered with [`Body::Outdated`]; a reply of an older term is ignored. So
//!   two replicas never exchange replies endlessly, and a replica always learns of a newer term.
//! - `voice` states whether the sender counts towards a quorum. Every count of votes, acknowledgements or
//!   heartbeat replies checks it.
//!
//! Out of scope: the contents of tables. A message only announces that a table is available.

use bytes::Bytes;
use distribkv_base::ids::{Index, NodeId, Term};

use crate::configuration::{Configuration, ReplicaId, Stamp};

/// A message between two replicas of a shard.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Message {
    /// The sender.
    pub from: NodeId,
    /// The receiver.
    pub to: NodeId,
    /// The sender's term.
    pub term: Term,
    /// Whether the sender's replies count towards a quorum.
    pub voice: QuorumStatus,
    /// The replicas at both ends, and the sender's configuration.
    pub envelope: Envelope,
    /// The content.
    pub body: Body,
}

/// What a message says about the members of its group. All zeros until they change for the first time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Envelope {
    /// The sending replica.
    pub from: ReplicaId,
    /// The replica that the sender expects on the receiving node.
    pub to: ReplicaId,
    /// The stamp of the sender's durable configuration.
    pub stamp: Stamp,
}

/// Whether a replica's replies count towards a quorum in a term. It follows from the sender's
/// [`crate::Standing`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum QuorumStatus {
    /// They count.
    #[default]
    Whole,
    /// They count, but the replica lost entries that it had acknowledged, and must not lead.
    Damaged,
    /// They do not count, because the replica may have lost votes and entries. They will count once it stores
    /// a committed entry of a term that is newer than those its peers reported.
    Healing,
    /// They do not count, and cannot in this term: the replica may have voted and acknowledged entries in it
    /// before it lost its data.
    Forgetful,
}

impl QuorumStatus {
    /// Whether a reply counts towards a quorum.
    #[must_use]
    pub fn counts(self) -> bool {
        match self {
            Self::Whole | Self::Damaged => true,
            Self::Healing | Self::Forgetful => false,
        }
    }
}

/// A log entry. Empty data marks the no-op that starts a term.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Entry {
    /// The position in the log. The first entry has index 1.
    pub index: Index,
    /// The term of the leader that created it.
    pub term: Term,
    /// The command for the state machine.
    pub data: Bytes,
}

impl Entry {
    /// The entry's size for all byte limits: its data plus [`ENTRY_OVERHEAD_BYTES`].
    #[must_use]
    pub fn cost_bytes(&self) -> usize {
        self.data.len() + ENTRY_OVERHEAD_BYTES
    }
}

/// The assumed overhead of an entry in memory and on the wire.
pub const ENTRY_OVERHEAD_BYTES: usize = 48;

/// The maximum size of an entry's data. The driver rejects larger commands.
pub const ENTRY_BYTES_MAX: usize = (11 << 20) + (512 << 10);

/// The maximum number of entries in an append.
pub const APPEND_ENTRIES_MAX: usize = 16 << 10;

/// The maximum number of terms in a request for entries.
pub const TERM_ENDS_MAX: usize = 256;

/// The content of a [`Message`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Body {
    /// Asks whether the receiver would vote for the sender in the next term. Does not change the receiver's
    /// state.
    PreVote {
        /// The sender's last index.
        last_index: Index,
        /// The term of its last entry.
        last_term: Term,
    },
    /// Reply to a pre-vote.
    PreVoteReply {
        /// The candidate's term in the request. Replies to older requests do not count.
        asked: Term,
        /// The vote.
        ballot: Ballot,
    },
    /// Requests a vote in the sender's term. Sent once the sender's log and its vote for itself are durable.
    Vote {
        /// The sender's last index.
        last_index: Index,
        /// The term of its last entry.
        last_term: Term,
        /// The reason for the election.
        cause: Campaign,
    },
    /// Reply to a vote request. A granted vote is durable before it is sent.
    VoteReply {
        /// The vote.
        ballot: Ballot,
    },
    /// The leader's entries after `prev_index`. Without entries, it only probes whether the logs match there.
    Append {
        /// The index before the first entry.
        prev_index: Index,
        /// The term of the leader's entry at `prev_index`.
        prev_term: Term,
        /// The leader's commit index. The receiver uses it only up to the last index that is known to match.
        commit: Index,
        /// Consecutive entries from `prev_index + 1`.
        entries: Vec<Entry>,
    },
    /// Reply to an append.
    AppendReply {
        /// Whether the logs match.
        outcome: AppendOutcome,
        /// Whether the sender accepts leadership.
        willing: Willingness,
    },
    /// Asserts leadership. Sent to all followers at regular intervals and for every read round, and to a
    /// follower that has not received the latest commit index.
    Heartbeat {
        /// The leader's commit index, limited to the last index known to match the receiver's log.
        commit: Index,
        /// The term of the entry at `commit`. If the receiver has an entry of this term there, its log
        /// matches up to that index, even after a restart. Otherwise it ignores the commit index.
        commit_term: Term,
        /// The leader's latest heartbeat round. A new round begins each time the leader has to confirm its
        /// leadership.
        round: u64,
    },
    /// Reply to a heartbeat. It does not wait for any write.
    HeartbeatReply {
        /// The round of the heartbeat.
        round: u64,
        /// The last index at which the sender's log is known to match the leader's, durable or not. Appends
        /// beyond it that were sent before the round are lost.
        verified: Index,
        /// The last matching index that is also durable. It counts like an accepted append.
        durable: Index,
        /// Whether the sender accepts leadership.
        willing: Willingness,
    },
    /// Transfers leadership to the receiver: it campaigns immediately, without a pre-vote.
    TimeoutNow,
    /// Reply to a request of an older term. The message's `term` is the current one.
    Outdated,
    /// Asks the receiver to fetch the leader's table, because the entries that it lacks were compacted.
    /// Repeated with every heartbeat until the receiver has caught up. The reply is an [`Body::AppendReply`].
    Snapshot {
        /// The table covers at least this index.
        index: Index,
        /// The term of the entry at `index`.
        term: Term,
    },
    /// Asks for the receiver's term. Sent by a replica that may have lost its own. Does not change the
    /// receiver's state.
    TermAsk {
        /// The sender's episode ([`crate::Standing::Forgetful`]), which the reply repeats.
        request: u64,
    },
    /// Reply to [`Body::TermAsk`], with the sender's term in the message's `term`. Forgetful replicas do not
    /// reply.
    TermTold {
        /// The episode in the request.
        request: u64,
    },
    /// Asks for entries that continue the sender's log, while there is no leader. Does not change the
    /// receiver's state.
    EntriesAsk {
        /// The sender's commit index.
        commit: Index,
        /// The sender's last entry of each term from there on, oldest first.
        term_ends: Vec<(Index, Term)>,
    },
    /// Reply to [`Body::EntriesAsk`], if the sender has such entries.
    EntriesReply(Box<CopiedEntries>),
    /// The sender's durable configuration, for a replica with an older one.
    Configuration(Box<Configuration>),
    /// Reply to a message for another replica of this node. The sender is its successor.
    Replaced {
        /// The replica that the message was for.
        gone: ReplicaId,
    },
}

/// Entries from a replica that does not lead.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CopiedEntries {
    /// The index before the first entry.
    pub prev_index: Index,
    /// The term of the entry at `prev_index`.
    pub prev_term: Term,
    /// The entries up to this index are known to be committed.
    pub commit: Index,
    /// The last index of the log or fragment that the entries are from.
    pub end_index: Index,
    /// The term of the entry at `end_index`.
    pub end_term: Term,
    /// Consecutive entries from `prev_index + 1`. If there are none, the sender offers its table, which
    /// covers `prev_index`.
    pub entries: Vec<Entry>,
}

/// A vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Ballot {
    /// The candidate gets the vote.
    Granted,
    /// The candidate does not get the vote.
    Refused,
}

/// Why a candidate campaigns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Campaign {
    /// Its election timer fired. Voters with a working leader ignore the request.
    Timeout,
    /// Its leader transferred leadership to it. Voters answer even if they have a working leader.
    Transfer,
}

/// Whether a replica accepts leadership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Willingness {
    /// Accepts leadership.
    #[default]
    Willing,
    /// Shuts down soon, or could not serve as leader: does not campaign and declines transfers.
    Draining,
    /// Only the reserve of its disk is left: leads only if no other node can.
    Short,
    /// Like [`Self::Draining`], and its disk has only the reserve left or cannot store any more log.
    Full,
}

impl Willingness {
    /// Whether the replica may lead at all.
    #[must_use]
    pub fn may_lead(self) -> bool {
        match self {
            Self::Willing | Self::Short => true,
            Self::Draining | Self::Full => false,
        }
    }

    /// Whether the replica's disk has space for more data.
    #[must_use]
    pub fn has_room(self) -> bool {
        match self {
            Self::Willing | Self::Draining => true,
            Self::Short | Self::Full => false,
        }
    }
}

/// The result of an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AppendOutcome {
    /// The logs match, and the sender's is durable, up to an index.
    Accepted {
        /// The last index that was appended or found to match.
        matched: Index,
    },
    /// The logs differ at `prev_index`.
    Rejected {
        /// The `prev_index` of the append.
        prev_index: Index,
        /// The sender's last index at or before `prev_index`.
        conflict_index: Index,
        /// The term of the entry at `conflict_index`.
        conflict_term: Term,
        /// The sender's first index with this term. The leader can skip all other entries of the term.
        conflict_first: Index,
    },
}
