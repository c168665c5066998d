//! Keeps the answers that a shard's sessions store within its share of the leader's memory.
//!
//! A write reserves the [bound](AnswerBound) of its answer from its proposal until it is applied.
//!
//! | the answer can have | the write is proposed |
//! |---|---|
//! | up to 4 KiB | unless its session hoards such answers, and they fill a share of their own |
//! | only values of up to 4 KiB | within a second share, which large answers cannot fill |
//! | more | within the share |
//!
//! One answer may exceed the share, because that may be smaller than a value. The node limits the sum of
//! these excesses.
//!
//! Invariants:
//! - A resend is not refused, and neither is a write that returns no value or has no session.
//! - The acknowledgement of a refused write is proposed without it.

use std::collections::VecDeque;

use distribkv_base::ids::{Index, Sequence, Term};
use distribkv_raft::Raft;
use distribkv_state::kv::{
    AnswerBound, AnswerBytes, Command, KvState, PendingValues, RequestId, Resolved, returns_values,
};

use super::key_expiry::encoded;
use crate::service::caller::Context;
use crate::storage::budget::AnswerShare;
use crate::storage::files::cache::Pinned;

/// The largest bound of a batch of small values. With its other outcomes it is still a medium answer.
const SMALL_VALUES_BYTES_MAX: usize = AnswerBytes::MEDIUM_MAX - (64 << 10);
/// The least size of the second share. The last large answer may take half of it.
const SECOND_SHARE_MIN: usize = 2 * AnswerBytes::MEDIUM_MAX;
/// The same for longer batches of small values, which are counted together with the large answers.
const LONG_BATCH_SHARE_MIN: usize = 2 << 20;
/// The short answers that a session may always leave unacknowledged.
const SESSION_SHORT_BYTES: u64 = 64 << 10;

#[derive(Default)]
pub(crate) struct AnswerGate {
    term: Term,
    values: PendingValues,
    /// The unapplied entries of this term that have reserved bytes, and their sums.
    in_flight: VecDeque<(Index, RequestId, usize)>,
    reserved: AnswerBytes,
    /// The reservation for the write that was admitted last, until it is proposed.
    admitted: Option<(RequestId, usize)>,
}

/// The id of a command whose stored answer can contain values.
pub(super) fn storing_id(command: &Command) -> Option<RequestId> {
    match command {
        Command::Write { id: Some(id), .. } | Command::Batch { id: Some(id), .. } => {
            returns_values(command).then_some(*id)
        }
        _ => None,
    }
}

/// Whether a leader has applied all entries of its predecessors.
pub(super) fn is_caught_up(state: &KvState, raft: &Raft) -> bool {
    raft.term_at(state.applied()) == Some(raft.term())
}

impl AnswerGate {
    /// Decides whether the leader may propose a command.
    pub(super) fn admit(
        &mut self,
        command: &Command,
        state: &KvState,
        pinned: &Pinned,
        cx: &mut Context<'_, '_>,
    ) -> bool {
        self.admitted = None;
        self.settle(state, cx);
        let Some(id) = storing_id(command) else { return true };
        let share = &cx.storage.memory().answers;
        let is_caught_up = is_caught_up(state, cx.raft);
        if is_caught_up && !state.is_new_request(id) {
            return true;
        }
        let most = cx.turn.config.kv.answer_bytes_max;
        let bound = match state.resolve_answer(command, &mut cx.blocks(pinned)) {
            Resolved::Done(base) if is_caught_up => state.answer_bound(command, &base, &mut self.values),
            // This is rare, because writes wait for their lookups before they get here.
            _ => AnswerBound { bytes: most, value_bytes: most },
        };
        // A client cannot acknowledge the answers after a gap, so they must not block the missing write.
        let unacknowledged = id.sequence.0.saturating_sub(id.acknowledged.0);
        let stored = state.stored_answers_without(
            id.session,
            if unacknowledged == 1 { Sequence(u64::MAX) } else { id.acknowledged },
        );
        if self.has_room(bound, unacknowledged, stored, share) || self.is_in_flight(id) {
            self.admitted = Some((id, bound.bytes));
            share.publish(self.used(state.stored_answers()) + bound.bytes);
            return true;
        }
        // If Raft refuses this too, the client's retry carries the acknowledgement again.
        let _ = cx
            .raft
            .propose(encoded(&Command::KeepAlive { session: id.session, acknowledged: id.acknowledged }));
        false
    }

    /// Records that the admitted command is the last entry of the log.
    pub(crate) fn proposed(&mut self, command: &Command, index: Index) {
        self.values.proposed(index, command);
        if let Some((id, bytes)) = self.admitted.take() {
            self.in_flight.push_back((index, id, bytes));
            self.reserved.add(bytes);
        }
    }

    /// Releases the reservations of applied entries, and publishes the excess. Followers do so too.
    pub(super) fn settle(&mut self, state: &KvState, cx: &Context<'_, '_>) {
        if self.term != cx.raft.term() {
            *self = Self { term: cx.raft.term(), ..Self::default() };
        }
        self.values.applied(state.applied());
        while let Some(&(index, _, bytes)) = self.in_flight.front()
            && index <= state.applied()
        {
            self.in_flight.pop_front();
            self.reserved.remove(bytes);
        }
        cx.storage.memory().answers.publish(self.used(state.stored_answers()));
    }

    fn used(&self, stored: AnswerBytes) -> usize {
        stored.medium + stored.long + self.reserved.medium + self.reserved.long
    }

    fn has_room(
        &self,
        bound: AnswerBound,
        unacknowledged: u64,
        stored: AnswerBytes,
        share: &AnswerShare,
    ) -> bool {
        let second_share = share.bytes.max(SECOND_SHARE_MIN);
        if bound.bytes <= AnswerBytes::SHORT_MAX {
            return unacknowledged.saturating_mul(bound.bytes as u64) <= SESSION_SHORT_BYTES
                || stored.short + self.reserved.short < second_share;
        }
        if bound.bytes <= SMALL_VALUES_BYTES_MAX && bound.value_bytes <= AnswerBytes::SHORT_MAX {
            return stored.medium + self.reserved.medium < share.bytes + second_share;
        }
        let excess_of_others = share.excess.of_others();
        let excess_max = share.excess.node_memory().plan().stored_answers;
        if bound.value_bytes <= AnswerBytes::SHORT_MAX {
            return self.used(stored) < share.bytes + share.bytes.max(LONG_BATCH_SHARE_MIN)
                && excess_of_others <= 2 * excess_max;
        }
        let Some(free) = share.bytes.checked_sub(self.used(stored)) else { return false };
        bound.bytes <= free || excess_of_others <= excess_max
    }

    fn is_in_flight(&self, id: RequestId) -> bool {
        self.in_flight
            .iter()
            .any(|(_, other, _)| (other.session, other.sequence) == (id.session, id.sequence))
    }
}

#[cfg(test)]
mod tests {
    use distribkv_base::memory::MemoryPlan;
    use distribkv_base::node_memory::{NodeMemory, Use};

    use super::*;

    const MIB: usize = 1 << 20;

    fn share(bytes: usize) -> AnswerShare {
        AnswerShare {
            bytes,
            excess: NodeMemory::new(MemoryPlan::new(256 << 20, 0)).claim(Use::ExcessAnswers),
        }
    }

    /// Stores answers until one is refused, and returns their number.
    fn fill(stored: &mut AnswerBytes, bound: AnswerBound, share: &AnswerShare) -> usize {
        let (gate, mut count) = (AnswerGate::default(), 0);
        while gate.has_room(bound, count as u64 + 1, *stored, share) {
            stored.add(bound.bytes);
            share.publish(gate.used(*stored));
            count += 1;
        }
        count
    }

    #[test]
    fn large_answers_of_any_size_leave_room_for_small_values() {
        for share_bytes in [0, 64 << 10, 2 * MIB] {
            for bytes in [5000, 100_000, AnswerBytes::MEDIUM_MAX, MIB, 4 * MIB] {
                let (stored, share) = (&mut AnswerBytes::default(), share(share_bytes));
                assert_eq!(
                    fill(stored, AnswerBound { bytes, value_bytes: bytes }, &share),
                    share_bytes / bytes + 1
                );
                assert!(fill(stored, AnswerBound { bytes: 100_000, value_bytes: 1000 }, &share) > 3);
                assert!(AnswerGate::default().has_room(
                    AnswerBound { bytes: 4000, value_bytes: 3000 },
                    1,
                    *stored,
                    &share
                ));
            }
        }
    }

    #[test]
    fn long_batches_of_small_values_pass_a_full_share() {
        let (stored, share) = (&mut AnswerBytes::default(), share(2 * MIB));
        assert_eq!(fill(stored, AnswerBound { bytes: MIB, value_bytes: MIB }, &share), 3);
        assert_eq!(fill(stored, AnswerBound { bytes: MIB / 2, value_bytes: 1000 }, &share), 2);
    }

    #[test]
    fn sessions_cannot_hoard_short_answers() {
        let (stored, bound) = (&mut AnswerBytes::default(), AnswerBound { bytes: 4096, value_bytes: 4000 });
        assert_eq!([(); 3].map(|()| fill(stored, bound, &share(2 * MIB))), [512, 16, 16]);
    }

    #[test]
    fn many_shards_do_not_each_exceed_their_share() {
        let (share, bound) = (share(64 << 10), AnswerBound { bytes: MIB, value_bytes: MIB });
        let shares: Vec<_> = (0..256)
            .map(|_| AnswerShare { excess: share.excess.node_memory().claim(Use::ExcessAnswers), ..share })
            .collect();
        assert_eq!(shares.iter().map(|it| fill(&mut AnswerBytes::default(), bound, it)).sum::<usize>(), 18);
        drop(shares);
        assert_eq!(share.excess.of_others(), 0, "deleted replicas return their excess");
    }
}
