//! Lets a driver stop the ticks of an idle replica.
//!
//! To Raft, a replica without ticks has a slow clock. That delays elections, and endangers only the lease of
//! a leader, which therefore ends when the sleep begins. The drivers agree among themselves when a group
//! sleeps, and wake it when a node fails.

use distribkv_base::planted::PlantedBug;

use crate::message::{QuorumStatus, Willingness};
use crate::progress::{Mode, Progress};
use crate::reads::LeaseClock;
use crate::{Raft, RoleState};

impl Raft {
    /// Whether the replica has a leader, and no work other than heartbeats. For a leader, this includes what
    /// it knows of all followers.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        let last = self.log.last_index();
        let is_current = |peer: &Progress| {
            (peer.mode(), peer.matched(), peer.commit_sent) == (Mode::Replicate, last, last)
                && (peer.quorum_status, peer.willing) == (QuorumStatus::Whole, Willingness::Willing)
                && peer.stamp == self.configuration().stamp
                && peer.successor.is_none()
        };
        let is_complete = (self.log.applied(), self.log.persisted()) == (last, last)
            && self.writes.is_idle()
            && self.is_whole()
            && self.willingness == Willingness::Willing
            && !self.has_ready();
        is_complete
            && match &self.role {
                RoleState::Follower { leader } => leader.is_some(),
                RoleState::PreCandidate(_) | RoleState::Candidate(_) => false,
                RoleState::Leader(own) => {
                    own.transfer.is_none()
                        && own.reads.is_empty()
                        && own.peers.values().all(is_current)
                        && self.has_met_target()
                }
            }
    }

    /// The latest round of heartbeats that this replica has begun.
    #[must_use]
    pub fn round(&self) -> u64 {
        self.round
    }

    /// Prepares for a time without ticks, which ends with [`Self::wake`].
    pub fn sleep(&mut self) {
        if self.config.planted.is(PlantedBug::ReadLeaseKeptThroughSleep) {
            return;
        }
        if let RoleState::Leader(own) = &mut self.role {
            own.lease = LeaseClock::default();
            for peer in own.peers.values_mut() {
                peer.lease_tick = None;
            }
        }
    }

    /// Ends a sleep. A leader sends heartbeats at once.
    ///
    /// `silent_ticks` count as time without a message from the leader, or from the followers. They must have
    /// passed since the last such message, because they also shorten the promise to a leader with a lease.
    pub fn wake(&mut self, silent_ticks: u32) {
        // The peers get some time to answer.
        let silent_ticks = silent_ticks.min(self.config.election_ticks / 4 * 3);
        if let RoleState::Leader(own) = &mut self.role {
            for _ in 0..silent_ticks {
                for progress in own.peers.values_mut() {
                    progress.tick();
                }
            }
            self.begin_round();
            self.send_heartbeats(|_| true);
        } else {
            for _ in 0..silent_ticks {
                self.timer.tick();
            }
        }
    }
}
