//! Linearizable reads without a log write, confirmed by heartbeat rounds or by leases.
//!
//! A read must return everything that was acknowledged before the read began. The leader's commit index
//! covers that, provided that it is still the leader. To confirm this, it begins a *round*: it sends a
//! heartbeat with a new id to all voters. If a quorum answers this round or a later one, no other leader
//! was elected before the round began. The replies do not have to wait for the followers' disks: a vote is
//! sent only once it is durable, and a follower that has voted for another candidate is in a newer term and
//! no longer confirms the old leader.
//!
//! A follower that forwards a read can be its *witness*. It reports its term after the read began, which
//! proves as much as its answer to a round. With three voters, it and the leader are a quorum.
//!
//! Invariants:
//! - Round ids increase. A term and a round id together are unique.
//! - Reads are rejected until an entry of the leader's term is committed, because its commit index may be
//!   outdated before.
//! - A lease starts when a heartbeat is sent that a quorum later acknowledges. It is not used any more in a
//!   term in which the leader asked another node to campaign: that request may arrive late, and overrides the
//!   voters' promise.
//!
//! Out of scope: linearizable reads on followers.

use std::collections::VecDeque;

use distribkv_base::ids::{Index, NodeId, Term};
use distribkv_base::planted::PlantedBug;

use crate::config::ReadMode;
use crate::ready::{ReadError, ReadState};
use crate::{QuorumStatus, Raft, Role, RoleState};

/// The maximum number of concurrent read rounds. Reads that arrive while all are in use share the next one,
/// which saves heartbeats under load.
pub(super) const ROUNDS_MAX: usize = 4;

/// The pending reads of a leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Reads {
    /// Tokens that are not assigned to a round yet.
    waiting: Vec<u64>,
    rounds: VecDeque<ReadRound>,
    /// The number of tokens in `waiting` and `rounds`.
    pending: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct ReadRound {
    id: u64,
    index: Index,
    tokens: Vec<u64>,
}

impl Reads {
    /// Whether a new round should begin.
    pub(super) fn is_due(&self, rounds_max: usize) -> bool {
        !self.waiting.is_empty() && self.rounds.len() < rounds_max
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending == 0
    }

    fn push(&mut self, token: u64) {
        self.waiting.push(token);
        self.pending += 1;
    }

    /// Assigns the waiting reads to a new round.
    fn begin(&mut self, id: u64, index: Index) {
        let tokens = std::mem::take(&mut self.waiting);

        self.rounds.push_back(ReadRound { id, index, tokens });
    }

    /// Answers the reads of all rounds up to `round`.
    fn confirm(&mut self, round: u64, answers: &mut Vec<ReadState>) {
        while let Some(first) = self.rounds.front().filter(|first| first.id <= round) {
            let index = first.index;
            self.pending -= first.tokens.len();
            answers.extend(first.tokens.iter().map(|&token| ReadState { token, index }));
            self.rounds.pop_front();
        }
    }

    /// Adds the tokens of all pending reads to `lost`.
    pub(super) fn cancel(self, lost: &mut Vec<u64>) {
        lost.extend(self.rounds.into_iter().flat_map(|round| round.tokens));
        lost.extend(self.waiting);
    }
}

/// The send times of recent rounds, for leases: the first round of each tick within the last T.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct LeaseClock {
    sent: VecDeque<(u64, u64)>,
}

impl LeaseClock {
    /// Records that a round is sent at this tick.
    fn sent(&mut self, now_tick: u64, round: u64, ticks_max: u64) {
        while self.sent.front().is_some_and(|&(tick, _)| tick + ticks_max < now_tick) {
            self.sent.pop_front();
        }
        if self.sent.back().is_none_or(|&(tick, _)| tick < now_tick) {
            self.sent.push_back((now_tick, round));
        }
    }

    /// The tick at which a round was sent, or `None` if that was longer than T ago.
    pub(super) fn tick_of(&self, round: u64) -> Option<u64> {
        self.sent.iter().rev().find(|&&(_, first)| first <= round).map(|&(tick, _)| tick)
    }
}

impl Raft {
    /// See [`Raft::read`].
    pub(super) fn begin_read(&mut self, token: u64) -> Result<(), ReadError> {
        let leader = self.leader();
        let mut has_committed_in_term = self.log.term_at(self.commit) == Some(self.term);
        if self.config.planted.is(PlantedBug::ReadBeforeFirstCommit) {
            has_committed_in_term = true;
        }
        let has_lease = self.has_lease();
        let RoleState::Leader(own) = &mut self.role else { return Err(ReadError::NotLeader { leader }) };
        // A new leader has all committed entries, but its commit index may not cover them yet. A read at that
        // index could miss a write that the previous leader acknowledged (Raft paper, §8).
        if !has_committed_in_term {
            return Err(ReadError::NotYet);
        }
        if own.reads.pending >= self.config.reads_pending_max {
            return Err(ReadError::Full);
        }
        // No other leader can exist during the lease, so no round is needed (dissertation §6.4.1).
        if has_lease {
            self.out.reads.push(ReadState { token, index: self.commit });
        } else {
            own.reads.push(token);
        }
        Ok(())
    }

    /// Lets more rounds overlap, so that no read waits for an earlier one.
    #[doc(hidden)]
    pub fn set_read_rounds_max(&mut self, rounds_max: usize) {
        self.read_rounds_max = rounds_max;
    }

    /// Whether this follower can be the witness of a read that has begun, in its current term.
    #[doc(hidden)]
    #[must_use]
    pub fn can_witness(&self) -> bool {
        self.role() == Role::Follower
            && self.is_voter()
            && !self.members.is_pending()
            && self.quorum_status_in(self.term) == QuorumStatus::Whole
    }

    /// The index of a read that began before a witness was in this term. `None`: the read needs a round.
    #[doc(hidden)]
    #[must_use]
    pub fn witnessed_index(&self, witness: NodeId, term: Term) -> Option<Index> {
        let RoleState::Leader(own) = &self.role else { return None };
        let peer = own.peers.get(&witness)?;
        let counts = peer.is_voter
            && peer.quorum_status == QuorumStatus::Whole
            && peer.stamp == self.configuration().stamp;
        let is_quorum = counts && self.is_voter() && self.configuration().quorum() <= 2;
        let is_settled = !self.members.is_pending() && self.has_met_target();
        let is_current = term == self.term && self.log.term_at(self.commit) == Some(term);
        (is_quorum && is_settled && is_current).then_some(self.commit)
    }

    /// Whether no other node can be leader at this tick.
    fn has_lease(&self) -> bool {
        let RoleState::Leader(own) = &self.role else { return false };
        if self.config.read_mode != ReadMode::Lease || own.is_lease_void {
            return false;
        }
        // Every voter of a quorum has promised, at `since` or later, to elect no other leader for T.
        let mut since = own.quorum_of(Some(self.now_tick), |progress| progress.lease_tick);
        if self.config.planted.is(PlantedBug::RemovedVoterExtendsLease) {
            let learners = own.peers.values().filter(|progress| !progress.is_voter);
            since = learners.map(|progress| progress.lease_tick).fold(since, Option::max);
        }
        since.is_some_and(|since| self.now_tick - since < self.config.lease_ticks())
    }

    /// Begins a round for the waiting reads, if there are any. A single voter confirms it on its own.
    pub(super) fn begin_read_round(&mut self) {
        let RoleState::Leader(own) = &self.role else { return };
        if !own.reads.is_due(self.read_rounds_max) {
            return;
        }
        if self.config.planted.is(PlantedBug::ReadIdReused) && self.round > 0 {
            return self.send_read_round();
        }
        // A round in progress cannot confirm these reads. Its replies may have left before a read arrived,
        // and another leader may have been elected in between (dissertation §6.4).
        self.begin_round();
        self.send_read_round();
    }

    /// Sends the heartbeats of the latest round, and assigns the waiting reads to it.
    fn send_read_round(&mut self) {
        // The commit index only grows, so this one covers each waiting read, whenever that arrived.
        let round = self.round;
        let commit = self.commit;
        self.send_heartbeats(|progress| progress.is_voter);
        if let RoleState::Leader(own) = &mut self.role {
            own.reads.begin(round, commit);
        }
        self.confirm_reads();
    }

    /// Begins a heartbeat round. The regular one at the next common tick still follows, and reaches learners.
    pub(super) fn begin_round(&mut self) {
        self.round += 1;
        let RoleState::Leader(own) = &mut self.role else { return };
        own.heartbeat_elapsed = 0;
        if self.config.read_mode == ReadMode::Lease {
            own.lease.sent(self.now_tick, self.round, u64::from(self.config.election_ticks));
        }
    }

    /// Answers the reads of every round that a quorum has acknowledged.
    pub(super) fn confirm_reads(&mut self) {
        let RoleState::Leader(own) = &mut self.role else { return };
        let confirmed = own.quorum_of(self.round, |progress| progress.round_acked);
        own.reads.confirm(confirmed, &mut self.out.reads);
    }

    /// Records that a follower acknowledged a round.
    pub(super) fn acknowledge_round(&mut self, from: NodeId, round: u64) {
        let RoleState::Leader(own) = &mut self.role else { return };
        // The follower's promise began when it received the heartbeat, and the reply may have taken any time.
        // Only the time of the send is certain to be no later than that.
        let mut sent_tick = own.lease.tick_of(round);
        if self.config.planted.is(PlantedBug::LeaseFromReceipt) && sent_tick.is_some() {
            sent_tick = Some(self.now_tick);
        }
        let Some(progress) = own.peers.get_mut(&from) else { return };
        progress.round_acked = progress.round_acked.max(round);
        progress.lease_tick = progress.lease_tick.max(sent_tick);
        self.confirm_reads();
    }
}
