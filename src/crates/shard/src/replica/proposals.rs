//! The proposed changes of a replica, and the callers that wait for them.
//!
//! Invariant: a caller is answered from the entry at the index of its proposal, and only if the terms are
//! equal as well. Any other entry there means that the change was not proposed in that place.

use bytes::{Bytes, BytesMut};
use distribkv_base::ids::{Index, Term};
use distribkv_env::Instant;
use distribkv_raft::{ProposeError, Raft};
use distribkv_state::kv::Command;

use crate::replica::by_index::ByIndex;
use crate::route::call::FailureKind;
use crate::service::caller::Caller;

/// Bytes of the buffer that proposals are encoded into.
const BUFFER_BYTES: usize = 16 << 10;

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
    pub(crate) fn new() -> Self {
        Self { waiters: ByIndex::default(), buffer: BytesMut::with_capacity(BUFFER_BYTES), failed: 0 }
    }

    /// Encodes a command next to the previous ones.
    pub(crate) fn encode(&mut self, command: &Command) -> Bytes {
        command.encode_in(&mut self.buffer)
    }

    /// Proposes an encoded command. Returns the caller of an earlier term that waited for the same index,
    /// whose outcome is unknown.
    ///
    /// # Errors
    /// The command was not proposed, for this reason.
    pub(crate) fn propose(
        &mut self,
        data: Bytes,
        caller: Caller,
        raft: &mut Raft,
    ) -> Result<Option<Caller>, (Caller, FailureKind)> {
        match raft.propose(data) {
            Ok((index, term)) => {
                let commit = raft.commit();
                assert!(index > commit, "entry {index} is proposed, {commit} is committed");
                let earlier = self.waiters.insert(index, Waiter { term, caller });
                if let Some(earlier) = &earlier {
                    self.failed += 1;
                    assert!(earlier.term < term, "two proposals of term {term} at index {index}");
                }
                Ok(earlier.map(|earlier| earlier.caller))
            }
            Err(ProposeError::NotLeader { .. } | ProposeError::Transferring) => {
                self.failed += 1;
                Err((caller, FailureKind::NotProposed))
            }
            Err(ProposeError::Full) => {
                self.failed += 1;
                Err((caller, FailureKind::Overloaded))
            }
        }
    }

    /// The caller that waits for the entry at this index, and whether that entry is the proposed one.
    pub(crate) fn applied(&mut self, index: Index, term: Term) -> Option<(Caller, bool)> {
        let waiter = self.waiters.take(index)?;
        self.failed += u64::from(waiter.term != term);
        Some((waiter.caller, waiter.term == term))
    }

    /// The callers of all entries up to and including `last`.
    pub(crate) fn take_until(&mut self, last: Index) -> Vec<Caller> {
        let taken = self.waiters.take_until(last);
        self.failed += taken.len() as u64;
        taken.into_iter().map(|(_, waiter)| waiter.caller).collect()
    }

    /// The callers of proposals from before a term. Once an entry of that term is applied, theirs never are:
    /// the terms in a log do not fall.
    pub(crate) fn take_older(&mut self, term: Term) -> Vec<Caller> {
        let taken = self.waiters.take_where(|waiter| waiter.term < term);
        self.failed += taken.len() as u64;
        taken.into_iter().map(|waiter| waiter.caller).collect()
    }

    /// The callers that match, in the order of their entries.
    pub(crate) fn take_where(&mut self, is_wanted: impl Fn(&Caller) -> bool) -> Vec<Caller> {
        let taken = self.waiters.take_where(|waiter| is_wanted(&waiter.caller));
        self.failed += taken.len() as u64;
        taken.into_iter().map(|waiter| waiter.caller).collect()
    }

    /// The number of proposals that were refused, replaced or abandoned.
    pub(crate) fn failed(&self) -> u64 {
        self.failed
    }

    pub(crate) fn has_caller(&self, index: Index) -> bool {
        self.waiters.contains(index)
    }

    /// The callers whose deadline has passed.
    pub(crate) fn take_expired(&mut self, now: Instant) -> Vec<Caller> {
        self.take_where(|caller| caller.deadline <= now)
    }
}
