//! The calls that wait for a read index.
//!
//! ```text
//! first commit of the term ─► leadership confirmed by a quorum ─► index applied ─► answer
//!   early                       unconfirmed                        unapplied
//! ```

use std::collections::{BTreeMap, HashMap};
use std::hash::BuildHasherDefault;

use distribkv_base::ids::{IdHasher, Index};
use distribkv_raft::{Raft, ReadError, Role};

use crate::route::call::FailureKind;

pub(super) struct ReadIndexes<T> {
    early_max: usize,
    early: Vec<T>,
    unconfirmed: HashMap<u64, T, BuildHasherDefault<IdHasher>>,
    unapplied: BTreeMap<(Index, u64), T>,
    last_token: u64,
}

impl<T> ReadIndexes<T> {
    pub(super) fn new(early_max: usize) -> Self {
        let (early, unconfirmed, unapplied) = Default::default();
        Self { early_max, early, unconfirmed, unapplied, last_token: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.early.len() + self.unconfirmed.len() + self.unapplied.len()
    }

    /// Requests the read index for a call, or returns the call with the reason to refuse it.
    pub(super) fn begin(&mut self, call: T, raft: &mut Raft) -> Result<(), (T, FailureKind)> {
        self.last_token += 1;
        match raft.read(self.last_token) {
            Ok(()) => drop(self.unconfirmed.insert(self.last_token, call)),
            Err(ReadError::NotYet) if self.early.len() < self.early_max => self.early.push(call),
            Err(ReadError::NotYet | ReadError::Full) => return Err((call, FailureKind::Overloaded)),
            Err(ReadError::NotLeader { .. }) => return Err((call, FailureKind::NotProposed)),
        }
        Ok(())
    }

    /// The calls that have to begin again, because the term has its first commit or is over.
    pub(super) fn take_early(&mut self, raft: &Raft) -> Vec<T> {
        if self.early.is_empty() || is_early(raft) { Vec::new() } else { std::mem::take(&mut self.early) }
    }

    pub(super) fn unconfirmed(&self, token: u64) -> Option<&T> {
        self.unconfirmed.get(&token)
    }

    pub(super) fn all_unconfirmed(&mut self) -> impl Iterator<Item = &mut T> {
        self.unconfirmed.values_mut()
    }

    /// Takes the call of a confirmation that has arrived or is lost.
    pub(super) fn take(&mut self, token: u64) -> Option<T> {
        self.unconfirmed.remove(&token)
    }

    /// Lets a confirmed call wait until an index is applied.
    pub(super) fn wait_for(&mut self, index: Index, call: T) {
        self.last_token += 1;
        self.unapplied.insert((index, self.last_token), call);
    }

    /// Queues a confirmed call that needs no entry.
    pub(super) fn skip_wait(&mut self, call: T) {
        self.wait_for(Index(0), call);
    }

    /// The calls whose index is applied.
    pub(super) fn applied(&self, applied: Index) -> impl Iterator<Item = &T> + Clone {
        self.unapplied.range(..=(applied, u64::MAX)).map(|(_, call)| call)
    }

    /// Takes the first of them.
    pub(super) fn next_applied(&mut self, applied: Index) -> Option<T> {
        let first = self.unapplied.first_entry()?;
        (first.key().0 <= applied).then(|| first.remove())
    }

    pub(super) fn take_all(&mut self) -> Vec<T> {
        let unconfirmed = std::mem::take(&mut self.unconfirmed).into_values();
        std::mem::take(&mut self.unapplied)
            .into_values()
            .chain(unconfirmed)
            .chain(self.early.drain(..))
            .collect()
    }
}

/// Whether the replica leads, but has committed no entry of its term yet.
pub(super) fn is_early(raft: &Raft) -> bool {
    raft.role() == Role::Leader && raft.term_at(raft.commit()) != Some(raft.term())
}
