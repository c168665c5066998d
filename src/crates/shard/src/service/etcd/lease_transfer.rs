//! Carries the remaining times of leases across a planned transfer of leadership.
//!
//! The old leader sends them to the target of its transfer once it is deposed, and so renews nothing any
//! more. The new leader does not wait for them: it starts every lease at its full time, and shortens that
//! when they arrive. So a lost parcel only lets leases live longer. After
//! an election nothing is sent, because clients could not renew their leases while there was no leader.
//!
//! Invariants:
//! - Times are used only in the very next term. A leader in between could have renewed any lease.
//! - A time continues when it is used, so the transfer itself does not count, and no clocks are compared.

use distribkv_base::ids::{NodeId, ShardId, Term};
use distribkv_env::Instant;
use distribkv_raft::Raft;

use super::lease_clock::LeaseClock;
use crate::route::parcel::{LEASE_TIMES_MAX, LeaseTimes, Parcel};

/// The most parcels of a transfer. They have 4 MiB together, and share the link with the election.
const PARCELS_MAX: usize = 16;

/// The times that a replica has to send, and those that it has received.
#[derive(Default)]
pub(super) struct LeaseTransfer {
    /// The term that this replica leads and the target, while it transfers its leadership.
    planned: Option<(Term, NodeId)>,
    outgoing: Vec<(NodeId, Parcel)>,
    received: Vec<LeaseTimes>,
}

impl LeaseTransfer {
    /// Collects the times if a transfer has deposed this replica. The clock must not be stopped yet.
    pub(super) fn hand_over(&mut self, shard: ShardId, leases: &mut LeaseClock, raft: &Raft, now: Instant) {
        let before = std::mem::replace(&mut self.planned, raft.transferring().map(|to| (raft.term(), to)));
        let Some((term, to)) = before.filter(|(term, _)| !raft.leads_in(*term)) else { return };
        let all: Vec<_> = leases.remaining(now).take(PARCELS_MAX * LEASE_TIMES_MAX).collect();
        let times = |part: &[_]| LeaseTimes { shard, from: raft.id(), term, remaining: part.to_vec() };
        self.outgoing =
            all.chunks(LEASE_TIMES_MAX).map(|part| (to, Parcel::LeaseTimes(times(part)))).collect();
    }

    /// Takes the parcels to send.
    pub(super) fn take_outgoing(&mut self) -> Vec<(NodeId, Parcel)> {
        std::mem::take(&mut self.outgoing)
    }

    /// Keeps received times until the clock runs.
    pub(super) fn receive(&mut self, times: LeaseTimes) {
        if self.received.len() < PARCELS_MAX {
            self.received.push(times);
        }
    }

    /// Passes the received times to a running clock, and drops those that are outdated.
    pub(super) fn take_over(&mut self, leases: &mut LeaseClock, raft: &Raft, now: Instant) {
        for times in std::mem::take(&mut self.received) {
            match raft.term().0.checked_sub(times.term.0) {
                Some(1) if leases.is_running() => {
                    for (id, remaining) in &times.remaining {
                        leases.inherit(*id, *remaining, now);
                    }
                }
                Some(0 | 1) => self.received.push(times),
                _ => {}
            }
        }
    }
}
