//! How a replica finds damage of its state, and starts the repair.

use distribkv_base::ids::Index;
use distribkv_cluster::members::Catalog;
use distribkv_env::{Env, Instant};
use distribkv_raft::{Role, SnapshotOffer};

use super::{LOG_TARGET, Replica};
use crate::replica::repair::digests::Mismatch;
use crate::route::parcel::{DigestReport, Parcel, Rebuild};
use crate::service::Service;
use crate::storage::shared::StateDamage;
use crate::turn::Turn;

impl<E: Env> Replica<E> {
    pub(crate) fn is_state_damaged(&self) -> bool {
        self.repair.is_state_damaged()
    }

    /// Marks the state as damaged. Without another voter this ends the process.
    pub(crate) fn mark_damaged(&mut self, why: StateDamage, turn: &mut Turn<'_>) {
        let shard = self.shard;
        if !turn.config.has_peers() {
            turn.out.end = Some(why.into_end(shard));
            return;
        }
        let lane = self.log.lane();
        if let StateDamage::Digest { .. } = why {
            lane.doubt_table(shard);
        }
        // Unreadable entries can only be replaced by a table that includes them.
        let index_min = match &why {
            StateDamage::Log(_) => self.applying.committed().max(self.applied()),
            StateDamage::Table(_) | StateDamage::Merge(_) | StateDamage::Digest { .. } => self.applied(),
        };
        tracing::error!(
            target: LOG_TARGET, %shard, group = %self.name, %index_min, %why,
            "state is damaged, fetching it from a peer"
        );
        self.repair.mark_damaged(index_min, turn.now, || !why.is_counted_by(lane));
        self.applying.reset();
        self.storage.memory.charge.cancel();
        self.storage.merges().cancel();
        self.serve(turn, Service::refuse_all);
        self.step_aside();
    }

    /// Marks the state as damaged, unless it is already, or the damaged table was replaced meanwhile.
    pub(crate) fn mark_damaged_once(&mut self, why: StateDamage, turn: &mut Turn<'_>) {
        let is_current = match &why {
            StateDamage::Table(source) => self.storage.is_current(source),
            StateDamage::Log(_) | StateDamage::Merge(_) | StateDamage::Digest { .. } => true,
        };
        if is_current && !self.repair.is_state_damaged() {
            self.mark_damaged(why, turn);
        }
    }

    /// Transfers the leadership of a replica that cannot serve, or steps down if no peer can take over.
    pub(super) fn step_aside(&mut self) {
        self.update_willingness();
        let leads = self.raft.role() == Role::Leader;
        if leads && self.raft.transferring().is_none() && self.raft.transfer(None).is_err() {
            self.raft.step_down();
        }
    }

    /// Marks the state as damaged if a page of the table's mapped index is lost.
    pub(super) fn check_index(&mut self, turn: &mut Turn<'_>) {
        if !self.repair.is_state_damaged()
            && let Some(error) = self.storage.with(self.service.state()).lost_index()
        {
            self.mark_damaged(StateDamage::Table(error), turn);
        }
    }

    /// Advances a repair, with every tick.
    pub(super) fn tick_repair(&mut self, turn: &mut Turn<'_>) {
        // An idle shard has no other check of its index.
        self.check_index(turn);
        if self.repair.is_state_damaged() {
            self.step_aside();
        }
        if self.repair.update_standing(self.raft.standing()) {
            let (shard, index) = (self.shard, self.raft.persisted_index());
            tracing::info!(target: LOG_TARGET, %shard, group = %self.name, %index, "log is whole again");
        }
    }

    /// Whether a request for a peer's table is due.
    pub(crate) fn is_repair_due(&self, now: Instant) -> bool {
        self.repair.is_due(now)
    }

    /// Returns the next peer to ask for a table, and the least index of that table.
    pub(crate) fn next_repair(&mut self, catalog: &Catalog, now: Instant) -> Option<SnapshotOffer> {
        self.repair.next_request(&self.raft, catalog, now)
    }

    /// Sends the digests to the leader, if they are due.
    pub(super) fn send_digests(&mut self, turn: &mut Turn<'_>) {
        let has_state = !self.repair.is_state_damaged() && self.applied() > Index(0);
        if has_state && self.digests.begin_sending(turn.now) {
            self.report_digests(turn);
        }
    }

    /// Sends the digests of an intact state to the leader.
    pub(super) fn report_digests(&mut self, turn: &mut Turn<'_>) {
        let (shard, node) = (self.shard, turn.config.node());
        if let Some(leader) = self.raft.leader().filter(|leader| *leader != node) {
            self.digests.forget_others();
            let digests = self.digests.own(self.service.state());
            turn.out.parcels.push((leader, Parcel::Digests(DigestReport { shard, node, digests })));
        }
    }

    /// Leader: compares the digests of a follower with all others, and has the differing replicas repaired.
    pub(crate) fn receive_digests(&mut self, received: DigestReport, turn: &mut Turn<'_>) {
        let (shard, from) = (self.shard, turn.config.node());
        let is_member = self.raft.configuration().member(received.node).is_some() && received.node != from;
        if self.raft.role() != Role::Leader || !is_member || self.repair.is_state_damaged() {
            return;
        }
        let own = self.digests.own(self.service.state());
        for mismatch in self.digests.receive(received, &own, self.raft.configuration(), turn.config) {
            match mismatch {
                Mismatch::Own { index, own, majority } => {
                    self.mark_damaged(StateDamage::Digest { index, own, majority }, turn);
                }
                Mismatch::Follower { node, index, majority: digest } => {
                    turn.out.parcels.push((node, Parcel::Rebuild(Rebuild { shard, from, index, digest })));
                }
            }
        }
    }

    /// Handles the leader's report that a majority has another digest.
    pub(crate) fn rebuild(&mut self, request: Rebuild, turn: &mut Turn<'_>) {
        if self.raft.leader() != Some(request.from) || self.repair.is_state_damaged() {
            return;
        }
        if let Some(own) = self.digests.differing(&request, self.service.state()) {
            self.mark_damaged(
                StateDamage::Digest { index: request.index, own, majority: request.digest },
                turn,
            );
        }
    }
}
