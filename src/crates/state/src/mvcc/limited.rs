//! Commands with limits that every replica enforces when it applies them.

use super::key_set::KeySet;
use super::limits::{ANSWER_BYTES_MAX, EXTENDED_ANSWER_BYTES_MAX, WORK_MAX};
use super::request::{Command, LeaseId, Limited, Op, Returned, SortTarget, Txn};

impl Command {
    /// Replaces the limits of a command. It is refused if its [work](super::WORK_MAX) exceeds `work_max`, or
    /// if one of its [leases](Self::leases) has a key outside of `writable`.
    #[must_use]
    pub fn limited(self, work_max: u64, writable: Option<KeySet>) -> Self {
        let command = self.into_inner();
        Self::Limited(Box::new(Limited {
            command,
            work_max,
            writable,
            answer_bytes_max: None,
            cost_max: None,
        }))
    }

    /// Like [`Self::limited`], with another limit of the answer. Only [`TXN_PARTS_MAX`](super::TXN_PARTS_MAX)
    /// limits the lists of its Txn. Only nodes with minor version 5 of the link protocol can decode it.
    #[doc(hidden)]
    #[must_use]
    pub fn extended(self, work_max: u64, writable: Option<KeySet>, answer_bytes_max: u32) -> Self {
        let (command, answer_bytes_max) = (self.into_inner(), Some(answer_bytes_max));
        Self::Limited(Box::new(Limited { command, work_max, writable, answer_bytes_max, cost_max: None }))
    }

    /// [Extends](Self::extended) a command, with the rules of minor version 7 of the link protocol: a Range
    /// in the order of the keys always ends at its limit, and `cost_max` replaces
    /// [`DELETE_COST_MAX`](super::DELETE_COST_MAX), towards which large values no longer count.
    #[doc(hidden)]
    #[must_use]
    pub fn revised(self, cost_max: u32) -> Self {
        let Self::Limited(mut limited) = self else { return self.limited(WORK_MAX, None).revised(cost_max) };
        limited.answer_bytes_max.get_or_insert(EXTENDED_ANSWER_BYTES_MAX);
        limited.cost_max = Some(cost_max);
        Self::Limited(limited)
    }

    /// Whether it is a Txn with a Range that the [revised](Self::revised) rules may end early.
    #[doc(hidden)]
    #[must_use]
    pub fn has_short_range(&self) -> bool {
        let Self::Txn(txn) = self.inner() else { return false };
        ends_range_early(txn, false)
    }

    /// The limit of its answer.
    pub(super) fn answer_bytes_max(&self) -> usize {
        match self {
            Self::Limited(limited) if let Some(bytes) = limited.answer_bytes_max => bytes as usize,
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

fn ends_range_early(txn: &Txn, follows_write: bool) -> bool {
    [&txn.then, &txn.otherwise].into_iter().any(|branch| {
        let mut follows_write = follows_write;
        for op in branch {
            match op {
                Op::Range(range) => {
                    let ends_at_limit = range.limit > 0 && range.sort.target == SortTarget::Key;
                    let is_short = ends_at_limit || range.returned == Returned::Count;
                    if is_short && !range.keys.end.is_empty() && (follows_write || range.sort.is_descending) {
                        return true;
                    }
                }
                Op::Txn(nested) if ends_range_early(nested, follows_write) => return true,
                Op::Txn(_) | Op::Put(_) | Op::DeleteRange(_) => follows_write = true,
            }
        }
        false
    })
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
