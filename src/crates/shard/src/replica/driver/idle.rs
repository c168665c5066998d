//! When a replica is idle, and what its parts do when it sleeps or wakes; see [`crate::replica::sleep`].
//!
//! A sleeping replica gets no tick, and a wake counts only ticks that have passed. So each new timer or wait
//! of a replica belongs here, or it would stand still during a sleep.

use std::collections::BTreeSet;
use std::time::Duration;

use distribkv_base::ids::NodeId;
use distribkv_cluster::hint::{Hint, HintKind};
use distribkv_env::{Env, Instant};
use distribkv_log::Space;
use distribkv_raft::{Raft, Role};

use super::Replica;
use crate::replica::sleep::Transition;
use crate::route::parcel::Parcel;
use crate::turn::Turn;

impl<E: Env> Replica<E> {
    /// Wakes the replica when it is driven next, and keeps it awake for an election timeout.
    pub(crate) fn disturb(&mut self) {
        self.sleep.disturb(Duration::ZERO);
    }

    /// Like [`Self::disturb`], if the replica depends on a node that has been silent for this time.
    pub(crate) fn suspect(&mut self, node: NodeId, silence: Duration) {
        if self.raft.role() == Role::Leader || self.raft.leader() == Some(node) {
            self.sleep.disturb(silence);
        }
    }

    pub(crate) fn receive_hint(&mut self, Hint { from, kind, .. }: Hint) {
        match kind {
            HintKind::DeferCommits => self.raft.defer_commits(from, true),
            HintKind::AnnounceCommits => self.raft.defer_commits(from, false),
            _ => self.sleep.receive(from, kind, &self.raft),
        }
    }

    /// Lets the replica fall asleep or wake, after it was driven. The failure of a `present` node would be
    /// reported. Returns when it has to be driven next, or `None` if it is awake.
    pub(crate) fn settle_sleep(
        &mut self,
        present: &BTreeSet<NodeId>,
        turn: &mut Turn<'_>,
    ) -> Option<Instant> {
        let shard = self.shard;
        let from = turn.config.node();
        let config = turn.config;
        let now = turn.now;
        let idle_until = |raft: &Raft| {
            let is_known = |node: NodeId| node == from || present.contains(&node);
            let are_present = match raft.role() {
                Role::Leader => raft.configuration().members.iter().all(|member| is_known(member.node)),
                _ => raft.leader().is_some_and(is_known),
            };
            let is_busy = self.repair.is_state_damaged()
                || !self.transfers.is_empty()
                || self.throttle.has_queued()
                || self.storage.memory.charge.waits()
                || self.hold.is_active()
                || self.storage.disk.is_short()
                || self.log.lane().space() != Space::Enough;
            if is_busy || !are_present {
                return None;
            }
            Some(self.balance.idle_until(shard, raft, config)?.min(self.service.idle_until(raft, now)?))
        };
        let send = |to, kind| turn.out.parcels.push((to, Parcel::Hint(Hint { shard, from, kind })));
        match self.sleep.step(&mut self.raft, idle_until, (&config.times, now), send) {
            Transition::None => {}
            Transition::FellAsleep(until) => {
                self.service.sleep(until);
                self.report_digests(turn);
                self.followers.clear(turn);
            }
            Transition::Woke => self.service.wake(now),
        }
        Some(self.sleep.until()?.min(self.service.reads_due_at()))
    }

    pub(crate) fn is_asleep(&self) -> bool {
        self.sleep.until().is_some()
    }
}
