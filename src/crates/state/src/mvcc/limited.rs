//! Commands with limits that every replica enforces when it applies them.

use super::key_set::KeySet;
use super::limits::{ANSWER_BYTES_MAX, DELETE_COST_MAX, EXTENDED_ANSWER_BYTES_MAX, WORK_MAX};
use super::request::{Command, LeaseId, Limited, Limits, Op, Txn};

impl Default for Limits {
    /// The limits of new entries.
    fn default() -> Self {
        let (answer, deletes) = (Some(EXTENDED_ANSWER_BYTES_MAX), Some(DELETE_COST_MAX as u32));
        Self { work: WORK_MAX, writable: None, answer, deletes }
    }
}

impl Command {
    /// Replaces the limits of a command.
    ///
    /// # Panics
    /// They have `deletes` without `answer`, for which no encoding exists.
    #[doc(hidden)]
    #[must_use]
    pub fn with_limits(self, limits: Limits) -> Self {
        assert!(limits.deletes.is_none() || limits.answer.is_some(), "{limits:?} cannot be encoded");
        Self::Limited(Box::new(Limited { command: self.into_inner(), limits }))
    }

    /// Replaces the limits of a command. It is refused if its [work](super::WORK_MAX) exceeds `work_max`, or
    /// if one of its [leases](Self::leases) has a key outside of `writable`.
    #[deprecated(note = "use `with_limits`")]
    #[must_use]
    pub fn limited(self, work_max: u64, writable: Option<KeySet>) -> Self {
        self.with_limits(Limits { work: work_max, writable, answer: None, deletes: None })
    }

    /// The limit of its answer.
    pub(super) fn answer_bytes_max(&self) -> usize {
        match self {
            Self::Limited(limited) if let Some(bytes) = limited.limits.answer => bytes as usize,
            _ => ANSWER_BYTES_MAX,
        }
    }

    /// The command without its limits.
    #[must_use]
    pub fn inner(&self) -> &Self {
        if let Self::Limited(limited) = self { &limited.command } else { self }
    }

    /// Removes the limits.
    #[must_use]
    pub fn into_inner(self) -> Self {
        if let Self::Limited(limited) = self { limited.command } else { self }
    }

    /// The leases that it revokes, or attaches a key to in any branch. They are sorted and distinct.
    #[must_use]
    pub fn leases(&self) -> Vec<LeaseId> {
        let mut leases = Vec::new();
        match self.inner() {
            Self::Put(put) => leases.extend(put.lease.filter(|lease| *lease != LeaseId::NONE)),
            Self::Txn(txn) => collect_leases(txn, &mut leases),
            Self::Revoke { lease } => leases.push(*lease),
            _ => {}
        }
        leases.sort_unstable();
        leases.dedup();
        leases
    }
}

fn collect_leases(txn: &Txn, leases: &mut Vec<LeaseId>) {
    for op in txn.then.iter().chain(&txn.otherwise) {
        match op {
            Op::Put(put) => leases.extend(put.lease.filter(|lease| *lease != LeaseId::NONE)),
            Op::Txn(nested) => collect_leases(nested, leases),
            Op::Range(_) | Op::DeleteRange(_) => {}
        }
    }
}
