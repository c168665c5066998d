//! Leadership transfer (dissertation §3.10).
//!
//! ```text
//! transfer(to) ─► proposals rejected ─► `to` has all entries ─► TimeoutNow ─► `to` campaigns at once
//!                      └── T elapsed, or `to` declines: transfer abandoned, proposals accepted again
//! ```
//!
//! Invariants:
//! - At most one transfer runs at a time, and only a voter that has all entries and the configuration is
//!   asked to campaign.
//! - TimeoutNow is repeated with every heartbeat. A follower that already campaigned is in a newer term and
//!   ignores it.
//!
//! Out of scope: the driver decides when to transfer leadership, and to which node.

use distribkv_base::ids::NodeId;
use distribkv_base::planted::PlantedBug;

use crate::message::{Body, QuorumStatus};
use crate::ready::TransferError;
use crate::{Raft, RoleState};

/// A transfer in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Transfer {
    /// The next leader.
    pub(super) to: NodeId,
    /// Ticks since the transfer began.
    pub(super) elapsed: u32,
    /// Whether TimeoutNow was sent since the last heartbeat.
    pub(super) is_requested: bool,
}

impl Raft {
    /// See [`Raft::transfer`].
    pub(super) fn begin_transfer(&mut self, to: Option<NodeId>) -> Result<NodeId, TransferError> {
        let leader = self.leader();
        let RoleState::Leader(own) = &self.role else { return Err(TransferError::NotLeader { leader }) };
        if to == Some(self.config.id) {
            return Ok(self.config.id);
        }
        if let Some(Transfer { to, .. }) = own.transfer {
            return Err(TransferError::Transferring { to });
        }
        let to = self.transfer_target(to).ok_or(TransferError::NoTarget)?;
        if let RoleState::Leader(own) = &mut self.role {
            own.transfer = Some(Transfer { to, elapsed: 0, is_requested: false });
        }
        self.advance_transfer();
        Ok(to)
    }

    /// The `request` of a [`Body::TermTold`] that asks the leader to stay. Episodes are random, so it answers
    /// none, and Raft ignores it in every version. A new kind of message would end the links to earlier ones.
    #[doc(hidden)]
    pub const STAY_REQUEST: u64 = u64::from_le_bytes(*b"stayhere");

    /// Asks the driver of the leader not to transfer its leadership for balance.
    #[doc(hidden)]
    pub fn ask_leader_to_stay(&mut self) {
        if let RoleState::Follower { leader: Some(leader) } = self.role {
            self.send(leader, Body::TermTold { request: Self::STAY_REQUEST });
        }
    }

    /// The requested node, or else the follower with the longest log, if it had contact within T and accepts
    /// leadership. Followers with little disk space are the last choice. A follower that fetches a table is
    /// chosen only on request, because it cannot catch up in time.
    fn transfer_target(&self, to: Option<NodeId>) -> Option<NodeId> {
        let peers = self.peers();
        let may_lead = |peer: &&crate::Peer| {
            let is_voter = self.members.latest.configuration.member(peer.id).is_some_and(|it| it.is_voter);
            is_voter && peer.is_active && peer.willing.may_lead() && peer.voice == QuorumStatus::Whole
        };
        let is_wanted = |peer: &&crate::Peer| to.is_none_or(|to| to == peer.id);
        let best = peers
            .iter()
            .filter(may_lead)
            .filter(is_wanted)
            .filter(|peer| to.is_some() || peer.snapshot.is_none())
            .max_by_key(|peer| (peer.willing.has_room(), peer.matched));
        best.map(|peer| peer.id)
    }

    /// Sends TimeoutNow to the target, once it has all entries. Abandons the transfer if the target declines
    /// leadership.
    pub(super) fn advance_transfer(&mut self) {
        let last = self.log.last_index();
        let RoleState::Leader(own) = &mut self.role else { return };
        let Some(transfer) = &mut own.transfer else { return };
        let Some(progress) = own.peers.get(&transfer.to) else { return };
        if !progress.willing.may_lead() || progress.quorum_status != QuorumStatus::Whole {
            own.transfer = None;
            return;
        }
        let mut is_caught_up = progress.matched() == last;
        let mut has_stamp = progress.stamp == self.members.latest.configuration.stamp;
        if self.config.planted.is(PlantedBug::TransferWithoutCatchUp) {
            is_caught_up = true;
        }
        if self.config.planted.is(PlantedBug::TransferBeforeStamp) {
            has_stamp = true;
        }
        // The successor drops a leader that the target lacks, which may then never learn of a later commit.
        let is_kept = self.members.target.as_ref().is_none_or(|it| it.nodes().any(|id| id == self.config.id));
        let can_answer = is_kept || self.commit == last;
        if is_caught_up && has_stamp && can_answer && !transfer.is_requested {
            transfer.is_requested = true;
            own.is_lease_void = true;
            let to = transfer.to;
            self.send(to, Body::TimeoutNow);
        }
    }

    /// Advances time by one tick, and abandons the transfer after T.
    pub(super) fn tick_transfer(&mut self) {
        let RoleState::Leader(own) = &mut self.role else { return };
        let Some(transfer) = &mut own.transfer else { return };
        transfer.elapsed += 1;
        if transfer.elapsed >= self.config.election_ticks {
            own.transfer = None;
        }
    }

    /// Sends TimeoutNow again, because it may have been lost.
    pub(super) fn repeat_transfer(&mut self) {
        let RoleState::Leader(own) = &mut self.role else { return };
        if let Some(transfer) = &mut own.transfer {
            transfer.is_requested = false;
        }
        self.advance_transfer();
    }
}
