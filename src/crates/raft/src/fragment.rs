//! The outline of consecutive entries: enough to find where they continue another log.

use distribkv_base::ids::{Index, Term};

/// Consecutive entries that a replica can read: its log, or a part of it that damage has detached.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Fragment {
    first: Index,
    /// The last entry of each term, oldest first. Includes the entry before `first`, if its term is known.
    term_ends: Vec<(Index, Term)>,
}

impl Fragment {
    /// The entries from `first` to `last`. `runs` has the first index and the term of each run of equal
    /// terms, and may begin with the entry before `first`.
    #[must_use]
    pub fn new(first: Index, runs: impl IntoIterator<Item = (Index, Term)>, last: Index) -> Self {
        let mut term_ends: Vec<(Index, Term)> = Vec::new();
        for (begins, term) in runs {
            match term_ends.last_mut() {
                Some(before) if before.1 == term => continue,
                Some(before) => before.0 = Index(begins.0.saturating_sub(1)),
                None => {}
            }
            term_ends.push((last, term));
        }
        Self { first, term_ends }
    }

    /// The index of the first entry.
    #[must_use]
    pub fn first(&self) -> Index {
        self.first
    }

    /// The last entry.
    #[must_use]
    pub fn end(&self) -> (Index, Term) {
        self.term_ends.last().copied().unwrap_or_default()
    }

    /// The last entry of each term, oldest first.
    pub(super) fn term_ends(&self) -> &[(Index, Term)] {
        &self.term_ends
    }

    /// The last entry of a log that this fragment can continue, given the log's last entry of each term. One
    /// leader created all entries of a term, so two logs with that term match up to the lower of their ends.
    pub(super) fn continues(&self, term_ends: &[(Index, Term)]) -> Option<(Index, Term)> {
        let shared = term_ends.iter().filter_map(|&(index, term)| {
            let own = self.term_ends.binary_search_by_key(&term, |end| end.1).ok()?;
            Some((index.min(self.term_ends[own].0), term))
        });
        shared.max().filter(|(index, _)| index.0 >= self.first.0.saturating_sub(1) && *index < self.end().0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(pairs: &[(u64, u64)]) -> Vec<(Index, Term)> {
        pairs.iter().map(|&(index, term)| (Index(index), Term(term))).collect()
    }

    #[test]
    fn a_fragment_continues_a_log_only_without_a_gap_and_after_a_shared_term() {
        let fragment = |runs: &[_]| Fragment::new(Index(10), entries(runs), Index(20));
        let (linked, unlinked) = (fragment(&[(9, 1), (10, 3), (15, 5)]), fragment(&[(10, 3), (15, 5)]));
        let after = |fragment: &Fragment, ends: &[_]| fragment.continues(&entries(ends)).map(|at| at.0.0);
        assert_eq!(after(&linked, &[(9, 1)]), Some(9));
        assert_eq!(after(&linked, &[(12, 1), (30, 2)]), Some(9));
        assert_eq!(after(&linked, &[(9, 1), (17, 3), (18, 4)]), Some(14));
        assert_eq!(after(&linked, &[(8, 1), (9, 2)]), None);
        assert_eq!(after(&linked, &[(20, 5)]), None);
        assert_eq!(after(&unlinked, &[(9, 1)]), None);
        assert_eq!(after(&unlinked, &[(9, 3)]), Some(9));
        assert_eq!(after(&unlinked, &[(8, 3)]), None);
    }
}
