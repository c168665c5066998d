//! The proposed changes of a replica, and the callers that wait for them.
//!
//! Invariant: a caller is answered from the entry at the index of its proposal, and only if the terms are
//! equal as well. Any other entry there means that the change was not proposed in that place.

use bytes::BytesMut;
use distribkv_base::ids::{Index, Revision, Term};
use distribkv_base::planted::PlantedBug;
use distribkv_cluster::place::GroupKind;
use distribkv_env::Instant;
use distribkv_raft::ProposeError;

use crate::replica::by_index::ByIndex;
use crate::route::call::{FailureKind, Request};
use crate::service::caller::{CallResult, Caller, Context, weight_of};
use crate::service::demand::entry_of;
use crate::service::invent_answers;
use crate::service::streams::Streams;

/// Bytes of the buffer that native proposals are encoded into.
const BUFFER_BYTES: usize = 16 << 10;
/// This fraction of the uncommitted bytes is kept for renewals, and for the entries of the leader's clocks.
const RENEWAL_SHARE: usize = 16;

/// The callers of proposed entries.
pub(crate) struct Proposals {
    waiters: ByIndex<Waiter>,
    /// A buffer for the next proposals, which are stored next to each other.
    buffer: BytesMut,
    failed: u64,
}

/// The caller that waits for an entry.
struct Waiter {
    term: Term,
    caller: Caller,
}

impl Proposals {
    pub(crate) fn new(kind: GroupKind) -> Self {
        Self {
            waiters: ByIndex::default(),
            buffer: BytesMut::with_capacity(if kind == GroupKind::Etcd { 0 } else { BUFFER_BYTES }),
            failed: 0,
        }
    }

    /// Proposes a change, or fails its caller. Returns whether it is in the log.
    pub(crate) fn propose(&mut self, request: &Request, caller: Caller, cx: &mut Context<'_, '_>) -> bool {
        let data = entry_of(request, &mut self.buffer).expect("only a change demands an entry");
        let (uncommitted, most) = (cx.raft.uncommitted_bytes(), cx.turn.config.limits.uncommitted_bytes_max);
        if uncommitted > 0 && uncommitted + data.len() > most - most / RENEWAL_SHARE && !request.is_renewal()
        {
            self.fail(&caller, FailureKind::Overloaded, cx);
            return false;
        }
        let refusal = match cx.raft.propose(data) {
            Ok((index, term)) => {
                let commit = cx.raft.commit();
                assert!(index > commit, "entry {index} is proposed, {commit} is committed");
                if let Some(earlier) = self.waiters.insert(index, Waiter { term, caller }) {
                    assert!(earlier.term < term, "two proposals of term {term} at index {index}");
                    // This log has lost the earlier entry, but another replica may still have it, and commit
                    // it as a later leader (Raft paper, figure 8).
                    self.fail(&earlier.caller, FailureKind::OutcomeUnknown, cx);
                }
                return true;
            }
            Err(ProposeError::NotLeader { .. } | ProposeError::Transferring) => FailureKind::NotProposed,
            Err(ProposeError::Full) => FailureKind::Overloaded,
        };
        self.fail(&caller, refusal, cx);
        false
    }

    /// Answers the caller that waits for an index with the result of the entry there, if that is its own.
    pub(crate) fn applied(
        &mut self,
        index: Index,
        term: Term,
        result: Option<CallResult>,
        cx: &mut Context<'_, '_>,
    ) {
        // Without a caller the result is dropped, but it has cost the same work.
        let bytes = result.as_ref().map_or(0, weight_of);
        cx.pace.entry_bytes += bytes;
        match self.waiters.take(index) {
            Some(own) if own.term == term => {
                cx.reply_paced(&own.caller, result.expect("a caller's entry has a result"), bytes)
            }
            // Another entry is committed at this index, so the change is never applied and may be resent.
            Some(other) => self.fail(&other.caller, FailureKind::NotProposed, cx),
            None => {}
        }
    }

    /// Fails the proposals from before the term of an applied entry. They are never applied, because the
    /// terms in a log do not fall.
    pub(crate) fn refuse_older(&mut self, term: Term, cx: &mut Context<'_, '_>) {
        for waiter in self.waiters.take_where(|waiter| waiter.term < term) {
            self.fail(&waiter.caller, FailureKind::NotProposed, cx);
        }
    }

    /// Handles the installation of a snapshot: the outcomes of the entries that it includes are unknown.
    pub(crate) fn snapshot_installed(&mut self, last: Index, cx: &mut Context<'_, '_>) {
        for (_, waiter) in self.waiters.take_until(last) {
            self.fail(&waiter.caller, FailureKind::OutcomeUnknown, cx);
        }
        self.refuse_older(cx.raft.term_at(last).unwrap_or_default(), cx);
    }

    /// Handles the loss of leadership. The next leader may still commit the pending changes. Callers that
    /// may resend, and those in a stream, are informed at once that the outcome is unknown. Any other
    /// caller waits until its change or an entry of a later term is applied.
    ///
    /// Each move of a shard ends a term. So with placement a stream waits too, unless the quorum is lost.
    pub(crate) fn deposed(&mut self, led: Term, revision: Revision, cx: &mut Context<'_, '_>) {
        if cx.turn.config.planted.is(PlantedBug::ReplyFromDeposedLeader) {
            invent_answers(self.take_where(|_| true), revision, cx);
        }
        let streams_wait = cx.raft.term() > led && cx.turn.config.members.get().placement().is_some();
        for caller in
            self.take_where(|caller| caller.may_resend || (caller.stream.is_some() && !streams_wait))
        {
            cx.fail(&caller, FailureKind::OutcomeUnknown);
        }
        cx.refuse_queued(Streams::close_all);
    }

    /// Handles the deletion of the replica. The other holders may have the entries.
    pub(crate) fn abandon(&mut self, cx: &mut Context<'_, '_>) {
        let mut kind = FailureKind::OutcomeUnknown;
        if cx.turn.config.planted.is(PlantedBug::DeletedReplicaDeniesProposal) {
            kind = FailureKind::NotProposed;
        }
        for caller in self.take_where(|_| true) {
            cx.fail(&caller, kind);
        }
    }

    /// Drops the callers whose deadline has passed.
    pub(crate) fn drop_expired(&mut self, streams: &mut Streams, now: Instant) {
        for caller in self.take_where(|caller| caller.deadline <= now) {
            if let Some((key, order)) = caller.stream {
                streams.ended(key, order, true);
            }
        }
    }

    /// The number of proposals that were refused, replaced or abandoned.
    pub(crate) fn failed(&self) -> u64 {
        self.failed
    }

    pub(crate) fn has_caller(&self, index: Index) -> bool {
        self.waiters.contains(index)
    }

    pub(crate) fn has_caller_until(&self, last: Index) -> bool {
        self.waiters.first_index().is_some_and(|first| first <= last)
    }

    /// The callers that match, in the order of their entries.
    fn take_where(&mut self, is_wanted: impl Fn(&Caller) -> bool) -> Vec<Caller> {
        let taken = self.waiters.take_where(|waiter| is_wanted(&waiter.caller));
        self.failed += taken.len() as u64;
        taken.into_iter().map(|waiter| waiter.caller).collect()
    }

    fn fail(&mut self, caller: &Caller, kind: FailureKind, cx: &mut Context<'_, '_>) {
        self.failed += 1;
        cx.fail(caller, kind);
    }
}
