//! The questions that the leader answers without a log entry: read indexes and the times of leases.
//!
//! ```text
//! first commit of the term ─► leadership confirmed by a quorum ─► index applied ─► answer
//!   early                       unconfirmed                        unapplied (only leases)
//! ```
//!
//! Invariants:
//! - Every answer follows a confirmation, so a deposed leader promises no time that its successor would not
//!   grant.
//! - While a Revoke of a lease is in the log, a KeepAlive waits for its outcome.
//! - The KeepAlive of a running lease waits for no other entry, or a long one would let the lease expire.
//!   Only a Revoke ends a lease, and the running clock knows every unapplied one.

use std::collections::BTreeMap;

use distribkv_base::ids::{Index, Revision};
use distribkv_base::planted::PlantedBug;
use distribkv_raft::{Raft, ReadError, ReadState, Role};
use distribkv_state::mvcc;

use super::lease_clock::LeaseClock;
use crate::route::call::FailureKind;
use crate::route::etcd::{Body, Question};
use crate::service::caller::{Caller, Signature};
use crate::turn::Turn;

/// The questions in progress, by what they wait for.
pub(super) struct Questions {
    pending_max: usize,
    last_token: u64,
    early: Vec<Asked>,
    unconfirmed: BTreeMap<u64, Asked>,
    unapplied: BTreeMap<(Index, u64), Asked>,
}

struct Asked {
    caller: Caller,
    question: Question,
}

impl Questions {
    pub(super) fn new(pending_max: usize) -> Self {
        let (unconfirmed, unapplied) = Default::default();
        Self { pending_max, last_token: 0, early: Vec::new(), unconfirmed, unapplied }
    }

    /// Requests the confirmation for a question, or refuses it.
    pub(super) fn accept(
        &mut self,
        caller: Caller,
        question: Question,
        signature: Signature,
        raft: &mut Raft,
        turn: &mut Turn<'_>,
    ) {
        if self.early.len() + self.unconfirmed.len() + self.unapplied.len() >= self.pending_max {
            return signature.refuse(&caller, FailureKind::Overloaded, turn);
        }
        self.last_token += 1;
        let is_unchecked = turn.config.planted.is(PlantedBug::LeaseKeptByDeposedLeader);
        if is_unchecked && matches!(question, Question::KeepAlive(_)) {
            self.unapplied.insert((Index(0), self.last_token), Asked { caller, question });
            return;
        }
        match raft.read(self.last_token) {
            Ok(()) => {
                self.unconfirmed.insert(self.last_token, Asked { caller, question });
            }
            Err(ReadError::NotYet) => self.early.push(Asked { caller, question }),
            Err(ReadError::Full) => signature.refuse(&caller, FailureKind::Overloaded, turn),
            Err(ReadError::NotLeader { .. }) => signature.refuse(&caller, FailureKind::NotProposed, turn),
        }
    }

    /// Retries the questions that wait for the first commit of the term. Refuses all if leadership is lost.
    pub(super) fn retry_early(&mut self, signature: Signature, raft: &mut Raft, turn: &mut Turn<'_>) {
        if raft.role() != Role::Leader {
            self.refuse_all(signature, turn);
        } else if raft.term_at(raft.commit()) == Some(raft.term()) {
            for Asked { caller, question } in std::mem::take(&mut self.early) {
                self.accept(caller, question, signature, raft, turn);
            }
        }
    }

    /// Handles the confirmations that arrived, and those that will not.
    pub(super) fn confirmed(
        &mut self,
        reads: &[ReadState],
        lost: &[u64],
        leases: &LeaseClock,
        signature: Signature,
        turn: &mut Turn<'_>,
    ) {
        for &ReadState { token, index } in reads {
            let Some(asked) = self.unconfirmed.remove(&token) else { continue };
            if matches!(asked.question, Question::ReadIndex | Question::KeepHistory(_)) {
                // The revision at that index may not be known yet.
                signature.reply(&asked.caller, Revision(0), Body::ReadIndex(index), turn);
            } else if matches!(asked.question, Question::KeepAlive(lease) if leases.contains(lease)) {
                self.unapplied.insert((Index(0), token), asked);
            } else {
                self.unapplied.insert((index, token), asked);
            }
        }
        for asked in lost.iter().filter_map(|token| self.unconfirmed.remove(token)) {
            signature.refuse(&asked.caller, FailureKind::NotProposed, turn);
        }
    }

    /// Answers the confirmed questions about leases whose index is applied.
    pub(super) fn answer(
        &mut self,
        state: &mvcc::State,
        leases: &mut LeaseClock,
        signature: Signature,
        turn: &mut Turn<'_>,
    ) {
        while let Some(first) = self.unapplied.first_entry().filter(|first| first.key().0 <= state.applied())
        {
            let ((_, token), asked) = first.remove_entry();
            let lease = match asked.question {
                Question::KeepAlive(lease) | Question::TimeToLive(lease) if leases.is_running() => lease,
                Question::Leases if leases.is_running() => {
                    signature.reply(&asked.caller, state.revision(), Body::Leases(leases.by_expiry()), turn);
                    continue;
                }
                _ => {
                    signature.refuse(&asked.caller, FailureKind::NotProposed, turn);
                    continue;
                }
            };
            if let Question::KeepAlive(_) = asked.question {
                if let Some(revoke) = leases.pending_revoke(lease).filter(|index| *index > state.applied()) {
                    self.unapplied.insert((revoke, token), asked);
                    continue;
                }
                leases.renew(lease, turn.now);
            }
            signature.reply(&asked.caller, state.revision(), Body::Lease(leases.time(lease, turn.now)), turn);
        }
    }

    /// Refuses all questions. Their callers ask the next leader.
    pub(super) fn refuse_all(&mut self, signature: Signature, turn: &mut Turn<'_>) {
        let unconfirmed = std::mem::take(&mut self.unconfirmed).into_values();
        let unapplied = std::mem::take(&mut self.unapplied).into_values();
        for asked in self.early.drain(..).chain(unconfirmed).chain(unapplied) {
            signature.refuse(&asked.caller, FailureKind::NotProposed, turn);
        }
    }
}
