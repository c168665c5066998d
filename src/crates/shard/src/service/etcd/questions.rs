//! The calls that the leader serves without a log entry: read indexes, the times of leases, and the
//! linearizable reads of its own node, whose caller then sends one message instead of two.
//!
//! Invariants:
//! - Every answer follows a confirmation, so a deposed leader promises no time that its successor would not
//!   grant.
//! - While a Revoke of a lease is in the log, a KeepAlive waits for its outcome.
//! - The KeepAlive of a running lease waits for no other entry, or a long one would let the lease expire.
//!   Only a Revoke ends a lease, and the running clock knows every unapplied one.
//! - Reads share a confirmation only if all of them arrived before it was requested.

use distribkv_base::ids::Revision;
use distribkv_base::planted::PlantedBug;
use distribkv_env::Instant;
use distribkv_raft::{ReadState, Role};
use distribkv_state::mvcc::{self, Query};

use crate::route::call::FailureKind;
use crate::route::etcd::{Body, Question};
use crate::route::parcel::CallId;
use crate::service::caller::{Caller, Context};
use crate::service::etcd::lease_clock::LeaseClock;
use crate::service::read_indexes::{ReadIndexes, is_early};

pub(super) struct LeaderRead {
    pub(super) caller: Caller,
    pub(super) query: Query,
    /// The end of its wait for the read index to be applied.
    pub(super) wait_until: Instant,
}

/// What waits for one confirmation.
enum Asked {
    Question(Caller, Question),
    Reads(Vec<LeaderRead>),
}

impl Asked {
    fn refuse(self, kind: FailureKind, cx: &mut Context<'_, '_>) {
        match self {
            Self::Question(caller, _) => cx.fail(&caller, kind),
            // Their callers then ask the leader for a read index.
            Self::Reads(reads) => {
                for read in reads {
                    cx.fail(&read.caller, FailureKind::NoLeader);
                }
            }
        }
    }
}

/// The calls in progress.
pub(super) struct Questions {
    waiting: ReadIndexes<Asked>,
    /// The reads of this turn. The limit of each core's calls bounds them.
    arrived: Vec<LeaderRead>,
}

impl Questions {
    pub(super) fn new(pending_max: usize) -> Self {
        Self { waiting: ReadIndexes::new(pending_max), arrived: Vec::new() }
    }

    /// Requests the confirmation for a question, or refuses it.
    pub(super) fn accept(&mut self, caller: Caller, question: Question, cx: &mut Context<'_, '_>) {
        let (asked, config) = (Asked::Question(caller, question), cx.turn.config);
        match question {
            _ if self.waiting.len() >= config.limits.reads_pending_max => {
                asked.refuse(FailureKind::Overloaded, cx)
            }
            Question::KeepAlive(_) if config.planted.is(PlantedBug::LeaseKeptByDeposedLeader) => {
                self.waiting.skip_wait(asked)
            }
            _ => self.begin(asked, cx),
        }
    }

    pub(super) fn accept_read(&mut self, read: LeaderRead) {
        self.arrived.push(read);
    }

    /// Drops a read whose caller is gone.
    pub(super) fn cancel_read(&mut self, id: CallId) {
        self.arrived.retain(|read| read.caller.id != id);
        for asked in self.waiting.all_unconfirmed() {
            if let Asked::Reads(reads) = asked {
                reads.retain(|read| read.caller.id != id);
            }
        }
    }

    fn begin(&mut self, asked: Asked, cx: &mut Context<'_, '_>) {
        if let Err((asked, kind)) = self.waiting.begin(asked, cx.raft) {
            asked.refuse(kind, cx);
        }
    }

    /// Requests the confirmations of new reads and of early questions. Refuses all if leadership is lost.
    pub(super) fn request(&mut self, cx: &mut Context<'_, '_>) {
        if cx.raft.role() != Role::Leader {
            return self.refuse_all(cx);
        }
        if !self.arrived.is_empty() {
            let reads = Asked::Reads(std::mem::take(&mut self.arrived));
            // Nothing would end their wait for the first commit in time.
            if is_early(cx.raft) { reads.refuse(FailureKind::NoLeader, cx) } else { self.begin(reads, cx) }
        }
        for asked in self.waiting.take_early(cx.raft) {
            self.begin(asked, cx);
        }
    }

    /// Handles a confirmation. Returns the reads that have got its index.
    pub(super) fn confirmed(
        &mut self,
        read: ReadState,
        leases: &LeaseClock,
        cx: &mut Context<'_, '_>,
    ) -> Vec<LeaderRead> {
        match self.waiting.take(read.token) {
            Some(Asked::Reads(reads)) => return reads,
            // The revision at that index may not be known yet.
            Some(Asked::Question(caller, Question::ReadIndex | Question::KeepHistory(_))) => {
                cx.reply_etcd(&caller, Revision(0), Body::ReadIndex(read.index))
            }
            Some(asked @ Asked::Question(_, Question::KeepAlive(lease))) if leases.contains(lease) => {
                self.waiting.skip_wait(asked)
            }
            Some(asked) => self.waiting.wait_for(read.index, asked),
            None => {}
        }
        Vec::new()
    }

    /// Handles a confirmation that will not arrive.
    pub(super) fn lost(&mut self, token: u64, cx: &mut Context<'_, '_>) {
        if let Some(asked) = self.waiting.take(token) {
            asked.refuse(FailureKind::NotProposed, cx);
        }
    }

    /// Answers the confirmed questions about leases whose index is applied.
    pub(super) fn answer(
        &mut self,
        state: &mvcc::MvccState,
        leases: &mut LeaseClock,
        cx: &mut Context<'_, '_>,
    ) {
        while let Some(asked) = self.waiting.next_applied(state.applied()) {
            let (Asked::Question(caller, question), true) = (&asked, leases.is_running()) else {
                asked.refuse(FailureKind::NotProposed, cx);
                continue;
            };
            if let Question::KeepAlive(lease) = *question {
                if let Some(revoke) = leases.pending_revoke(lease).filter(|index| *index > state.applied()) {
                    self.waiting.wait_for(revoke, asked);
                    continue;
                }
                leases.renew(lease, cx.turn.now);
            }
            let body = match *question {
                Question::KeepAlive(lease) | Question::TimeToLive(lease) => {
                    Body::Lease(leases.time(lease, cx.turn.now))
                }
                Question::Leases => Body::Leases(leases.by_expiry()),
                Question::ReadIndex | Question::KeepHistory(_) => {
                    unreachable!("answered at the confirmation")
                }
            };
            cx.reply_etcd(caller, state.revision(), body);
        }
    }

    /// Refuses all calls. Their callers ask the next leader.
    pub(super) fn refuse_all(&mut self, cx: &mut Context<'_, '_>) {
        let arrived = Asked::Reads(std::mem::take(&mut self.arrived));
        for asked in self.waiting.take_all().into_iter().chain([arrived]) {
            asked.refuse(FailureKind::NotProposed, cx);
        }
    }
}
