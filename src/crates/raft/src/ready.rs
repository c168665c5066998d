//! The interface between a replica and its driver: the work that the replica requests, and the reports on it.
//!
//! The driver takes a [`Ready`] and then
//! 1. sends `messages` immediately, in parallel with everything else;
//! 2. writes `persist`, in the order of the persist numbers. Once it is durable, the driver sends its
//!    `then_send` and reports a [`Completion`]. Several writes may be in flight. A persist without content
//!    ([`Persist::is_empty`]) needs no write: it is complete once all earlier ones are;
//! 3. applies committed entries up to `commit`, in order, and reports them with [`crate::Raft::applied`];
//! 4. answers `reads` once their index is applied, and retries or rejects `reads_lost`;
//! 5. reads the entries of every `fetch` from its log and returns them with [`crate::Raft::fetched`], or none
//!    if the read failed; likewise `copies`, with [`crate::Raft::copy_read`];
//! 6. keeps a table available for each of `snapshots`. On a follower, it fetches the `offer`ed table in the
//!    background and reports [`crate::Raft::installed`] once the table is durable, or
//!    [`crate::Raft::install_failed`].
//!
//! Invariants:
//! - A message that depends on a write is only in the `then_send` of that write or of a later one.
//! - The entries of a persist replace all entries in the log from the first one's index on.
//! - The commit index of the durable hard state never exceeds the entries, or the table, that are durable
//!   with it. Its term is never older than the term of an offered table.

use distribkv_base::ids::{Index, NodeId, Term};

use crate::configuration::Membership;
use crate::fragment::Fragment;
use crate::message::{Entry, Message};
use crate::standing::Standing;

/// The state that must survive a restart, besides the entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HardState {
    /// The current term.
    pub term: Term,
    /// The candidate that got this replica's vote in the term.
    pub vote: Option<NodeId>,
    /// The commit index. It is persisted together with other changes, never on its own.
    pub commit: Index,
}

/// The durable state that was found when the replica started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovered {
    /// The last hard state in the log. A forgetful replica may have none.
    pub hard_state: HardState,
    /// The last standing in the log, or a new one if recovery found damage. A new standing becomes durable
    /// before the replica replies to any peer.
    pub standing: Standing,
    /// The index and term of the last entry in the durable table, or zeros without a table. This entry is
    /// committed, whatever the hard state contains, and the state machine starts from the table.
    pub table: (Index, Term),
    /// The first index and the term of each run of entries with the same term. The log may overlap the table,
    /// but there must be no gap between them.
    pub terms: Vec<(Index, Term)>,
    /// The index of the last entry in the log. For an empty log, the last released index that the log has
    /// recorded, or 0.
    pub last_index: Index,
    /// Intact entries that damage has detached from the log.
    pub fragments: Vec<Fragment>,
    /// The last membership in the log. If a later one may be lost, the replica is forgetful. A driver that
    /// knows of an activation passes the default for a wiped replica.
    pub membership: Option<Membership>,
}

/// Why a recovered log is inconsistent. In each case durable data was damaged or lost, and the replica may
/// start only with a [`Standing`] that records the loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecoverError {
    /// The indexes or terms of the runs are not ascending, or outside the log.
    #[error("the log's terms are out of order")]
    TermsDisordered,
    /// The hard state is older than the last entry, so a newer hard state was lost.
    #[error("hard state of term {term} is older than the last entry, of term {last_term}")]
    TermBehindLog { term: Term, last_term: Term },
    /// The commit index is beyond the end of the log, so entries were lost.
    #[error("commit index {commit} is beyond the last index {last_index}")]
    CommitBeyondLog { commit: Index, last_index: Index },
    #[error("the vote is for node {0}, which is not a voter")]
    VoteUnknown(NodeId),
    #[error("entries are missing: the table ends at {table}, the log starts at {first}")]
    Gap { table: Index, first: Index },
    #[error("table and log differ at committed index {index}")]
    TableContradicted { index: Index },
    #[error("lost data cannot be restored: the group has no other voter")]
    Alone,
    /// A replica that is no founder has lost its id, or its configuration is invalid.
    #[error("the replica id or the configuration is missing or invalid")]
    MembershipInvalid,
}

/// The work that a replica requests from its driver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ready {
    /// Messages to send immediately.
    pub messages: Vec<Message>,
    /// Data to write.
    pub persist: Option<Persist>,
    /// The commit index. Entries up to it may be applied, even if they are not durable on this node yet.
    pub commit: Index,
    /// Reads that may be answered.
    pub reads: Vec<ReadState>,
    /// Tokens of reads that cannot be answered, because this replica lost leadership.
    pub reads_lost: Vec<u64>,
    /// Entries to read from the log on disk.
    pub fetch: Vec<Fetch>,
    /// Entries to read for replicas without a leader.
    pub copies: Vec<CopyRead>,
    /// Followers that need a table. Raft notifies them by message, and they fetch the table from the driver.
    pub snapshots: Vec<SnapshotNeed>,
    /// A table to fetch. It replaces any earlier offer.
    pub offer: Option<SnapshotOffer>,
}

/// A follower that needs a table, because the entries that it lacks were compacted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SnapshotNeed {
    /// The follower.
    pub to: NodeId,
    /// The table must cover at least this index. The log must keep the entries after it until the follower
    /// has caught up.
    pub index: Index,
}

/// A table that the leader offers, or a peer while there is no leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SnapshotOffer {
    /// The node that has the table.
    pub from: NodeId,
    /// The table covers at least this index.
    pub index: Index,
    /// The term of the entry at `index`.
    pub term: Term,
}

/// The result of sending a table to a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SnapshotOutcome {
    /// The follower has the table.
    Finished,
    /// The transfer failed, or the table no longer exists.
    Failed,
}

/// The effect of an installed table on the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Installed {
    /// The log restarts after the table's last entry. The state machine must be loaded from the table.
    Restarted,
    /// The log already held the table's last entry, and keeps the entries after it. The state machine must be
    /// loaded from the table only if it is behind it.
    Kept,
    /// The table is outdated. State machine and log do not change.
    Stale,
}

/// A write. Numbers start at 1 and have no gaps.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Persist {
    /// The position in the sequence of writes.
    pub number: u64,
    /// The hard state, if it changed.
    pub hard_state: Option<HardState>,
    /// The standing, if it changed.
    pub standing: Option<Standing>,
    /// The replica id and the configuration, if one changed. It must become durable together with the hard
    /// state and the standing.
    pub membership: Option<Box<Membership>>,
    /// The log restarts after this index and term, which the durable table covers. All entries are removed,
    /// **also those after the index**, before the entries of this persist are written.
    pub restart: Option<(Index, Term)>,
    /// Consecutive entries. They replace all entries in the log from the first one's index on.
    pub entries: Vec<Entry>,
    /// Messages to send once this persist is durable.
    pub then_send: Vec<Message>,
}

impl Persist {
    /// Whether there is nothing to write.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        let has_state = self.hard_state.is_some() || self.standing.is_some() || self.membership.is_some();
        !has_state && self.restart.is_none() && self.entries.is_empty()
    }

    /// The completion to report once this persist is durable.
    #[must_use]
    pub fn completion(&self) -> Completion {
        Completion { number: self.number, last: self.entries.last().map(|entry| (entry.index, entry.term)) }
    }
}

/// Reports that a persist, and all persists before it, are durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Completion {
    /// The persist's number.
    pub number: u64,
    /// Index and term of its last entry, if it has entries.
    pub last: Option<(Index, Term)>,
}

/// A read that may be answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ReadState {
    /// The token that was passed to [`crate::Raft::read`].
    pub token: u64,
    /// The index that must be applied before the read.
    pub index: Index,
}

/// Entries that a follower lacks and that are no longer in memory. Answered with [`crate::Raft::fetched`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Fetch {
    /// The follower.
    pub to: NodeId,
    pub first: Index,
    pub last: Index,
    /// The maximum total of [`Entry::cost_bytes`]. The first entry is always included.
    pub bytes_max: usize,
}

/// Entries that a replica without a leader lacks. Answered with [`crate::Raft::copy_read`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CopyRead {
    /// The entries and their receiver, which may be this replica. The last ones may not be durable yet.
    pub fetch: Fetch,
    /// The position in [`Recovered::fragments`] to read from; `None` for the log.
    pub fragment: Option<usize>,
    /// The term of the entry before the first one.
    pub prev_term: Term,
    /// The term of the last entry.
    pub end_term: Term,
}

/// Why a proposal was rejected. It is certainly not in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposeError {
    /// This replica is not the leader.
    NotLeader {
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// Leadership is being transferred. Retry shortly.
    Transferring,
    /// Too many proposals or writes are pending. Slow down.
    Full,
}

/// Why a read was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadError {
    /// This replica is not the leader.
    NotLeader {
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// The leader has not committed an entry of its term yet, so it does not know the commit index. Retry
    /// shortly.
    NotYet,
    /// Too many reads are pending. Slow down.
    Full,
}

/// Why leadership is not transferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferError {
    /// This replica is not the leader.
    NotLeader {
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// A transfer to this node is already in progress.
    Transferring {
        /// The target of that transfer.
        to: NodeId,
    },
    /// The requested node is not a voter, had no contact within T, or declines leadership; or no other node
    /// accepts it.
    NoTarget,
}
