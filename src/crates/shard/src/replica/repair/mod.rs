//! Repair of a replica whose state is damaged: the state is replaced by a peer's table.
//!
//! ```text
//!  table unreadable ──────┐                              ┌─► asks its leader and the other peers in turn for
//!  log entry unreadable ──┼─► damaged: applies nothing, ─┤   a table that includes its applied index
//!  digest differs ────────┘   serves no reads, does      └─► fetches, verifies and installs it ─► whole
//!                             not lead
//! ```
//!
//! Only the state is damaged here, not the log. Hard state, votes and entries are intact, so the replica
//! continues to vote and to acknowledge entries. Lost log entries are handled by Raft (`raft::recovering`).
//!
//! The status of a lane counts as damage:
//! - a replica whose log has lost entries, from its start until it is whole again. This includes the
//!   replicas of a wiped node;
//! - a replica whose state is damaged, until it has a new state. More damage found meanwhile is not
//!   counted;
//! - a damaged segment of the log that cost no replica any entries, until the segment is released. It is
//!   found at a start, by the scrub or by a reader, and counts once. A state that is damaged because of it is
//!   not counted in addition.
//!
//! Found and ended damage have separate counters, which are equal when nothing is left to repair.
//!
//! Invariants:
//! - While the state is damaged, no entries are applied, so that the minimum index of the requested table
//!   does not grow. No reads are served, and the log is not released.
//! - The state is replaced only by a peer's table that ends at the applied index or later. The local log
//!   contains the table's last entry, or the table is ahead of the local commit index.
//! - A state that is damaged only according to its digest is still marked as damaged after a restart,
//!   because nothing else would reveal it.
//! - A cluster of one node has no peer to fetch from: the process ends, as it does after a failed write.
//!
//! All of this runs on the core of the shard and is owned by the replica.

pub(crate) mod digests;
pub(crate) mod leaderless;

use std::time::Duration;

use distribkv_base::ids::{Index, NodeId, ShardId};
use distribkv_cluster::members::Catalog;
use distribkv_env::{Env, Instant};
use distribkv_log as log;
use distribkv_raft::{Raft, SnapshotOffer, Standing};

use crate::status::Damages;
use crate::storage::shared::StateDamage;
use crate::turn::end::RunEnd;

/// The pause between two requests to peers for a table.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(500);

impl StateDamage {
    /// Whether the lane counts this damage, because it is one of a segment of the log.
    pub(crate) fn is_counted_by<E: Env>(&self, lane: &log::Lane<E>) -> bool {
        match self {
            Self::Log(log::ReadError::Damaged(damage)) => {
                lane.note_damage(damage) != log::DamageNews::Elsewhere
            }
            Self::Log(
                log::ReadError::Failed(_) | log::ReadError::Released { .. } | log::ReadError::Beyond { .. },
            )
            | Self::Table(_)
            | Self::Merge(_)
            | Self::Digest { .. } => false,
        }
    }

    /// The end of a process that has no peer to repair the state from.
    pub(crate) fn into_end(self, shard: ShardId) -> RunEnd {
        match self {
            Self::Table(source) => RunEnd::Table { shard, source },
            Self::Log(source) => RunEnd::LogRead { shard, source },
            Self::Merge(source) => RunEnd::Merge { shard, source },
            Self::Digest { index, .. } => RunEnd::Digest { shard, index },
        }
    }
}

/// The damage and repairs of a replica's state and log.
#[derive(Debug)]
pub(crate) struct Repair {
    pending: Option<PendingRepair>,
    /// The standing at the last tick.
    standing: Standing,
    /// Damage found since the start.
    damaged: u64,
    /// Damage repaired since the start.
    repaired: u64,
}

/// The repair of a damaged state.
#[derive(Debug)]
struct PendingRepair {
    /// The least index that the fetched table has to include.
    index_min: Index,
    /// The time of the next request to a peer.
    asks_at: Instant,
    /// The number of requests so far.
    asked: usize,
    since: Instant,
    /// Whether this damage is counted here. Otherwise the lane counts it.
    counts: bool,
}

impl Repair {
    /// Creates the value for a replica that starts with this standing.
    pub(crate) fn new(standing: Standing) -> Self {
        let damaged = u64::from(standing != Standing::Whole);
        Self { pending: None, standing, damaged, repaired: 0 }
    }

    /// Whether the state is damaged.
    pub(crate) fn is_state_damaged(&self) -> bool {
        self.pending.is_some()
    }

    /// The damage since the start.
    pub(crate) fn damages(&self) -> Damages {
        Damages { found: self.damaged, ended: self.repaired }
    }

    /// Marks the state as damaged. The fetched table has to include `index_min`. `counts`: the damage is
    /// counted here, if the state was intact before.
    pub(crate) fn mark_damaged(&mut self, index_min: Index, now: Instant, counts: impl FnOnce() -> bool) {
        self.pending = Some(match self.pending.take() {
            Some(before) => {
                PendingRepair { index_min: before.index_min.max(index_min), asks_at: now, ..before }
            }
            None => {
                let counts = counts();
                self.damaged += u64::from(counts);
                PendingRepair { index_min, asks_at: now, asked: 0, since: now, counts }
            }
        });
    }

    /// Updates the standing. Returns whether the log has just become whole.
    pub(crate) fn update_standing(&mut self, standing: Standing) -> bool {
        let before = std::mem::replace(&mut self.standing, standing);
        let is_repaired = before != Standing::Whole && standing == Standing::Whole;
        self.repaired += u64::from(is_repaired);
        is_repaired
    }

    /// Whether a request to a peer is due.
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        self.pending.as_ref().is_some_and(|pending| now >= pending.asks_at)
    }

    /// Returns the next peer to ask for a table, and the least index of that table. Every second request
    /// goes to the leader, the others to each peer in turn.
    pub(crate) fn next_request(
        &mut self,
        raft: &Raft,
        catalog: &Catalog,
        now: Instant,
    ) -> Option<SnapshotOffer> {
        let own = raft.id();
        let pending = self.pending.as_mut().filter(|pending| now >= pending.asks_at)?;
        // Also without a peer to ask, so that the repairs of other groups get their turn.
        pending.asks_at = now + ASK_AGAIN_AFTER;
        // The only voter has no other source than its learners.
        let members = raft.configuration().members.iter().filter(|it| it.node != own);
        let has_other_voter = members.clone().any(|it| it.is_voter);
        let others: Vec<NodeId> = members
            .filter(|it| it.is_voter || !(has_other_voter || catalog.has_removed(it.node)))
            .map(|it| it.node)
            .collect();
        let leader = raft.leader().filter(|leader| *leader != own && pending.asked.is_multiple_of(2));
        let from = leader.or_else(|| others.get(pending.asked / 2 % others.len().max(1)).copied())?;
        pending.asked += 1;

        let index = pending.index_min;
        let term = raft.term_at(index).unwrap_or_default();
        Some(SnapshotOffer { from, index, term })
    }

    /// The least index of a snapshot that may replace the state, if that is damaged.
    pub(crate) fn index_min(&self) -> Option<Index> {
        Some(self.pending.as_ref()?.index_min)
    }

    /// Records that a peer's table has replaced the damaged state. Returns how long the repair took.
    pub(crate) fn finish(&mut self, now: Instant) -> Option<Duration> {
        let pending = self.pending.take()?;
        self.repaired += u64::from(pending.counts);
        Some(now.since(pending.since))
    }
}
