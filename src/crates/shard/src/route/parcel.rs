//! The messages between cores and nodes.
//!
//! Parcels may be lost, duplicated, delayed or reordered. Raft tolerates this. A [`Call`] has a number, so
//! that its receiver can ignore duplicates, and names a leader's term, so that it is not proposed in a later
//! one. A [`Reply`] is dropped if no caller waits for it any more.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{CoreId, Index, NodeId, ShardId, Term};
use distribkv_cluster::hint::Hint;
use distribkv_cluster::members::Catalog;
use distribkv_cluster::members::placement::Announcement;
use distribkv_raft::{Body, Entry, Message};
use distribkv_state::kv::Query;
use distribkv_state::mvcc::LeaseId;

use crate::route::call::{self, Answered, Failure, FailureKind, Request};
use crate::route::export::Export;
use crate::route::sign::{Hearsay, Sign};
use crate::route::wait::WaitMessage;

/// A message between cores or nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Parcel {
    /// A Raft message between two replicas of a shard.
    Raft { shard: ShardId, message: Message },
    /// A request to the replica that serves it.
    Call(Call),
    /// The result of a call.
    Reply(Reply),
    /// A request for a part of a table.
    TableAsk(TableAsk),
    /// The requested part of a table.
    TablePart(TablePart),
    /// Digests of a replica's state.
    Digests(DigestReport),
    /// Asks a replica to rebuild its state, because it differs from the majority's.
    Rebuild(Rebuild),
    /// A request for the summary of a node, or the answer. Replicas never see it.
    Report(Report),
    /// The remaining times of leases, from a leader that has handed over to its successor.
    #[doc(hidden)]
    LeaseTimes(LeaseTimes),
    /// A follower cannot keep up, and asks its leader to slow the writers.
    #[doc(hidden)]
    ApplyLag(ApplyLag),
    /// A committed catalog of members.
    #[doc(hidden)]
    Members(Arc<Catalog>),
    /// A message about sleep or deferred commits.
    #[doc(hidden)]
    Hint(Hint),
    /// A sign of life.
    #[doc(hidden)]
    Sign(Sign),
    /// The announcement of a node that the receiver does not hear.
    #[doc(hidden)]
    Hearsay(Hearsay),
    /// A message between a backup and the holder of a shard.
    #[doc(hidden)]
    Export(Export),
    /// A message about the waits for keys.
    #[doc(hidden)]
    Wait(WaitMessage),
}

/// How long a follower takes to apply entries that it knows to be committed.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ApplyLag {
    pub(crate) shard: ShardId,
    /// The follower.
    pub from: NodeId,
    pub(crate) lag: Duration,
}

/// The most leases in one [`LeaseTimes`].
pub(crate) const LEASE_TIMES_MAX: usize = 16 << 10;

/// The remaining times of some leases at the end of a term.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseTimes {
    pub(crate) shard: ShardId,
    /// The leader of the term.
    pub from: NodeId,
    pub(crate) term: Term,
    pub(crate) remaining: Vec<(LeaseId, Duration)>,
}

/// The largest summary in a [`Report`].
pub const SUMMARY_BYTES_MAX: usize = 512 << 10;

/// A request for the summary that the status page shows of a node, or the answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The sending node.
    pub from: NodeId,
    /// The asking core.
    pub core: CoreId,
    /// The number of the request on that core.
    pub number: u64,
    /// The summary as JSON. `None` in a request.
    pub summary: Option<Bytes>,
}

/// The maximum number of digests in a parcel.
pub const DIGESTS_MAX: usize = 8;

/// The digest of a shard's state after an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Digest {
    /// The index of the entry.
    pub index: Index,
    /// The digest of the state.
    pub digest: u64,
}

/// The digests of a replica's state after some entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DigestReport {
    pub shard: ShardId,
    /// The node of the replica.
    pub node: NodeId,
    /// At most [`DIGESTS_MAX`] digests.
    pub digests: Vec<Digest>,
}

/// Notifies a replica that its state differs from the majority's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rebuild {
    pub shard: ShardId,
    /// The leader, which compared the digests.
    pub from: NodeId,
    /// The index of the entry after which the states differ.
    pub index: Index,
    /// The majority's digest.
    pub digest: u64,
}

/// The maximum size of a part of a table.
pub const PART_BYTES_MAX: usize = 256 << 10;

/// The size of a part is a multiple of this, because files are written in whole blocks.
pub const PART_BLOCK_BYTES: usize = 4096;

/// A request for a part of a shard's table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableAsk {
    pub shard: ShardId,
    /// The node that requests the part.
    pub node: NodeId,
    /// The core that requests the part.
    pub core: CoreId,
    /// The request's number on that core. The answer repeats it.
    pub number: u64,
    /// The salt of the requested table. If the receiver has another table, it answers with that one, from its
    /// beginning.
    pub generation: u64,
    /// The lowest index that the table must cover. 0 requests the file with this salt of the
    /// snapshot that the receiver has listed last, and nothing else.
    pub index_min: Index,
    /// The start of the part in the file.
    pub offset: u64,
}

/// A part of a shard's table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TablePart {
    pub shard: ShardId,
    /// The core that requested the part.
    pub core: CoreId,
    /// The number of the request.
    pub number: u64,
    /// The table that contains the part.
    pub named: TableName,
    /// The start of the part in the file.
    pub offset: u64,
    /// Whole blocks of the file.
    pub data: Bytes,
}

/// The identity of a table: it distinguishes the table from all others and verifies its contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableName {
    /// The table's salt, which is unique. 0 if there is no table.
    pub generation: u64,
    /// The index of the last entry that the table covers.
    pub index: Index,
    /// The term of that entry.
    pub term: Term,
    /// The size of the file.
    pub bytes: u64,
    /// The checksum of its footer.
    pub footer_checksum: u64,
}

impl TableName {
    /// The salt of the table. `None`: the peer has none.
    pub(crate) fn salt(&self) -> Option<u64> {
        (self.generation != 0).then_some(self.generation)
    }
}

/// The id of a call. It is never used twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId {
    /// The node that makes the call.
    pub node: NodeId,
    /// The incarnation of that node's process. It grows with every start.
    pub incarnation: u64,
    /// The core that makes the call.
    pub core: CoreId,
    /// The call's number on that core. Every attempt has its own.
    pub number: u64,
}

/// A request to a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    /// The id of the call. The reply repeats it.
    pub id: CallId,
    /// The shard of the request.
    pub shard: ShardId,
    /// The leader's term. A change is proposed in exactly this term or not at all. `None` for a stale read.
    pub term: Option<Term>,
    /// The time until the caller's deadline. It is relative, so the nodes' clocks do not have to agree.
    pub remaining: Duration,
    /// The position in a stream whose operations take effect in order.
    pub order: Option<Order>,
    pub request: Request,
}

/// The position of a call in a stream to one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Order {
    /// The stream's number on the calling core.
    pub stream: u64,
    /// Grows when an operation was rejected or lost. The remaining operations of the old epoch are rejected,
    /// too.
    pub epoch: u64,
    /// The position within the epoch, from 0.
    pub position: u64,
}

/// The result of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// The id of the call.
    pub id: CallId,
    /// The answer, or the reason for the failure.
    pub outcome: Result<Answered, Failure>,
}

impl Reply {
    /// Replaces an answer that does not fit into the outbox by a short failure: a read is reported as
    /// overloaded, and the outcome of a change as unknown.
    pub fn shorten(&mut self) {
        let kind = match &self.outcome {
            Ok(Answered { body: call::Body::Query(_) | call::Body::Log(_), .. }) => FailureKind::Overloaded,
            Ok(_) => FailureKind::OutcomeUnknown,
            Err(_) => return,
        };
        self.outcome = Err(Failure::of(kind));
    }
}

impl Parcel {
    /// The group that it is about.
    pub(crate) fn group(&self) -> Option<ShardId> {
        match self {
            Self::Raft { shard, .. }
            | Self::Call(Call { shard, .. })
            | Self::TableAsk(TableAsk { shard, .. })
            | Self::TablePart(TablePart { shard, .. })
            | Self::Digests(DigestReport { shard, .. })
            | Self::Rebuild(Rebuild { shard, .. })
            | Self::LeaseTimes(LeaseTimes { shard, .. })
            | Self::Hint(Hint { shard, .. })
            | Self::Wait(WaitMessage { shard, .. })
            | Self::ApplyLag(ApplyLag { shard, .. }) => Some(*shard),
            Self::Export(export) => Some(export.id.shard),
            Self::Reply(_) | Self::Report(_) | Self::Members(_) | Self::Sign(_) | Self::Hearsay(_) => None,
        }
    }

    /// A minor version of the link protocol that knows this parcel.
    #[deprecated(note = "every admitted node knows every parcel")]
    #[must_use]
    pub fn minor_version(&self) -> u16 {
        13
    }

    /// The approximate size in bytes, for queue limits.
    #[must_use]
    pub fn weight(&self) -> usize {
        const FIXED: usize = 128;
        FIXED
            + match self {
                Self::Raft { message, .. } => match &message.body {
                    Body::Append { entries, .. } => entries.iter().map(Entry::cost_bytes).sum(),
                    Body::EntriesReply(copied) => copied.entries.iter().map(Entry::cost_bytes).sum(),
                    Body::EntriesAsk { term_ends, .. } => size_of_val(&term_ends[..]),
                    Body::PreVote { .. }
                    | Body::PreVoteReply { .. }
                    | Body::Vote { .. }
                    | Body::VoteReply { .. }
                    | Body::AppendReply { .. }
                    | Body::Heartbeat { .. }
                    | Body::HeartbeatReply { .. }
                    | Body::Snapshot { .. }
                    | Body::TermAsk { .. }
                    | Body::TermTold { .. }
                    | Body::Configuration(_)
                    | Body::Replaced { .. }
                    | Body::TimeoutNow
                    | Body::Outdated => 0,
                },
                Self::Call(call) => match &call.request {
                    Request::Query { query: query @ Query::Batch(_), .. } => query.encoded_len(),
                    Request::Query { .. }
                    | Request::Transfer { .. }
                    | Request::Members
                    | Request::Log(_)
                    | Request::Witnessed(_) => 0,
                    Request::Command(command) => command.encoded_len(),
                    Request::Ordered(request) => request.weight(),
                },
                Self::Reply(reply) => match &reply.outcome {
                    Ok(answered) => answered.weight(),
                    Err(_) => 0,
                },
                Self::TableAsk(_)
                | Self::Digests(_)
                | Self::Rebuild(_)
                | Self::ApplyLag(_)
                | Self::Hint(_) => 0,
                Self::LeaseTimes(times) => size_of_val(&times.remaining[..]),
                Self::Members(catalog) => {
                    FIXED * (catalog.members.len() + 2 * catalog.keyspaces().all().len())
                }
                Self::Export(export) => export.weight(),
                Self::Wait(message) => message.weight(),
                Self::Sign(sign) => sign.announcement.as_deref().map_or(0, Announcement::weight),
                Self::Hearsay(hearsay) => hearsay.announcement.weight(),
                Self::TablePart(part) => part.data.len(),
                Self::Report(report) => report.summary.as_ref().map_or(0, Bytes::len),
            }
    }
}
