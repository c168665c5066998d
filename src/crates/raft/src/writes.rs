//! The pending persists in order, and the part of each that is still valid.
//!
//! An entry may be written, overwritten by another leader's entry, and written again with the same index and
//! term. The completion of the first write must not be taken for that of the second (etcd tests this ABA race
//! as `async_storage_writes_append_aba_race`). Completions are therefore matched by the persist's number, and
//! each pending write tracks which of its entries were overwritten since.
//!
//! Invariants:
//! - Persist numbers have no gaps, and a completion covers all earlier persists.
//! - `valid_to` never includes an index that was overwritten after the persist was submitted.
//!
//! Out of scope: the written data, which the driver holds.

use std::collections::VecDeque;

use distribkv_base::ids::{Index, NodeId, Term};

use crate::configuration::Membership;
use crate::ready::Completion;
use crate::standing::Standing;

/// The maximum number of pending persists. Beyond it, requests that need another one are dropped, as if the
/// network had lost them.
pub(super) const WRITES_PENDING_MAX: usize = 4096;

/// The state of all writes. See the module documentation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Writes {
    pending: VecDeque<Write>,
    /// The number of the latest persist.
    number: u64,
    /// The durable term and vote.
    durable: (Term, Option<NodeId>),
    /// The durable standing; `None` until a recovering replica has persisted its standing.
    standing: Option<Standing>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Write {
    number: u64,
    /// Index and term of its last entry when it was submitted.
    last: Option<(Index, Term)>,
    /// The last of its entries that was not overwritten since.
    valid_to: Option<Index>,
    /// Term and vote, if it contains them.
    ballot: Option<(Term, Option<NodeId>)>,
    /// The standing, if it contains one.
    standing: Option<Standing>,
    /// The membership, if it contains one.
    membership: Option<Box<Membership>>,
    /// The tick at which it was submitted.
    since_tick: u64,
}

/// The effect of a completion.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Durable {
    /// The current log is durable up to this index. `None` if the completed writes contain no valid entry.
    pub(super) valid_to: Option<Index>,
    /// The last entry of the completed writes, even if it was overwritten since.
    pub(super) written: Option<(Index, Term)>,
    /// The last membership of the completed writes.
    pub(super) membership: Option<Box<Membership>>,
}

impl Writes {
    /// Starts without pending writes, from the durable state.
    pub(super) fn new(term: Term, vote: Option<NodeId>, standing: Option<Standing>) -> Self {
        Self { pending: VecDeque::new(), number: 0, durable: (term, vote), standing }
    }

    /// Records a new persist and returns its number.
    pub(super) fn submit(
        &mut self,
        last: Option<(Index, Term)>,
        ballot: Option<(Term, Option<NodeId>)>,
        standing: Option<Standing>,
        membership: Option<Box<Membership>>,
        since_tick: u64,
    ) -> u64 {
        self.number += 1;
        let number = self.number;
        let valid_to = last.map(|(index, _)| index);
        self.pending.push_back(Write { number, last, valid_to, ballot, standing, membership, since_tick });
        number
    }

    /// Records that all entries from an index on are about to be overwritten.
    pub(super) fn mark_overwritten(&mut self, from: Index) {
        assert!(from.0 > 0, "index 0 has no entry to overwrite");
        for write in &mut self.pending {
            write.valid_to = write.valid_to.map(|valid_to| valid_to.min(Index(from.0 - 1)));
        }
    }

    /// Handles a completion. Repeated or outdated completions have no effect.
    pub(super) fn complete(&mut self, completion: Completion) -> Durable {
        let Completion { number, last } = completion;
        assert!(number <= self.number, "completion of persist {number}, but the latest is {}", self.number);
        let mut durable = Durable::default();
        while let Some(write) = self.pending.front_mut().filter(|write| write.number <= number) {
            if write.number == number {
                assert!(
                    write.last == last,
                    "completion of persist {number} has last entry {last:?}, expected {:?}",
                    write.last
                );
            }
            durable.valid_to = write.valid_to.or(durable.valid_to);
            durable.written = write.last.or(durable.written);
            self.durable = write.ballot.unwrap_or(self.durable);
            self.standing = write.standing.or(self.standing);
            durable.membership = write.membership.take().or(durable.membership);
            self.pending.pop_front();
        }
        durable
    }

    /// The durable term and vote.
    pub(super) fn durable_ballot(&self) -> (Term, Option<NodeId>) {
        self.durable
    }

    /// The durable standing, if known.
    pub(super) fn durable_standing(&self) -> Option<Standing> {
        self.standing
    }

    /// Whether all persists are durable.
    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    /// Whether the limit of pending persists is reached.
    pub(super) fn is_full(&self) -> bool {
        self.pending.len() >= WRITES_PENDING_MAX
    }

    /// Resets the age of all pending persists.
    pub(super) fn reset_age(&mut self, now_tick: u64) {
        for write in &mut self.pending {
            write.since_tick = now_tick;
        }
    }

    /// The age of the oldest pending persist, in ticks.
    pub(super) fn oldest_age(&self, now_tick: u64) -> Option<u64> {
        self.pending.front().map(|write| now_tick - write.since_tick)
    }
}
