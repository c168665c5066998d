//! Consecutive entries of one shard: their positions and terms.
//!
//! An intact log is one fragment. Holes divide it into several, which `missing` joins if it can.
//!
//! Invariants:
//! - The spans are consecutive, and a later span never lies before an earlier one in the lane.
//! - Runs of terms begin at ascending indexes, the first at the first entry.

use std::collections::VecDeque;

use distribkv_base::ids::{Index, Term};
use distribkv_raft as raft;

use super::Span;

/// A part of a shard's log without gaps.
#[derive(Clone, Debug, Default)]
pub(super) struct Fragment {
    /// The entry before the first one, if it is known. Without entries: the end of the log.
    previous: Option<(Index, Term)>,
    spans: VecDeque<Span>,
    /// The first index and the term of each run of entries with equal terms.
    terms: VecDeque<(Index, Term)>,
}

impl Fragment {
    /// The spans, oldest first.
    pub(super) fn spans(&self) -> &VecDeque<Span> {
        &self.spans
    }

    /// The first index and the term of each run of entries with equal terms.
    pub(super) fn terms(&self) -> Vec<(Index, Term)> {
        self.terms.iter().copied().collect()
    }

    /// The last entry, if it is known.
    pub(super) fn end(&self) -> Option<(Index, Term)> {
        self.spans.back().zip(self.terms.back()).map(|(span, run)| (span.last, run.1)).or(self.previous)
    }

    /// The span that contains an index.
    pub(super) fn span_at(&self, index: Index) -> Option<Span> {
        let at = self.spans.partition_point(|span| span.last < index);
        self.spans.get(at).copied().filter(|span| span.first <= index)
    }

    /// The term of an entry of the fragment, or of the entry before it.
    pub(super) fn term_at(&self, index: Index) -> Option<Term> {
        let run = self.span_at(index).and_then(|_| self.terms.iter().rfind(|run| run.0 <= index));
        run.or(self.previous.as_ref().filter(|previous| previous.0 == index)).map(|run| run.1)
    }

    /// The entry that a log must hold for this fragment to continue it. If the previous entry is not known,
    /// one of the same term as the first entry will do: the same leader created both.
    fn link(&self) -> Option<(Index, Term)> {
        self.previous.or_else(|| self.terms.front().map(|&(first, term)| (Index(first.0 - 1), term)))
    }

    /// Whether no entry is missing between `base` and the end of the fragment.
    pub(super) fn reaches(&self, base: Index) -> bool {
        self.link().is_some_and(|(index, _)| index <= base)
    }

    /// Records that the next entry follows this one.
    pub(super) fn continue_after(&mut self, index: Index, term: Term) {
        if self.spans.front().is_none_or(|span| index < span.first) {
            self.previous = Some((index, term));
        }
    }

    /// Adds entries of one term. They replace all entries from their first index on.
    pub(super) fn put(&mut self, span: Span, term: Term) {
        let before = Index(span.first.0 - 1);
        let has_gap = self.spans.back().is_some_and(|newest| newest.last < before);
        // The entries of a gap were in a released segment. A released mark further on must cover them.
        self.truncate_after(if has_gap { Index(0) } else { before });
        if self.spans.is_empty() {
            self.previous = self.previous.filter(|previous| previous.0 == before);
        }
        match self.spans.back_mut() {
            Some(newest) if newest.at == span.at => newest.last = span.last,
            Some(_) | None => self.spans.push_back(span),
        }
        self.push_run(span.first, term);
    }

    fn push_run(&mut self, first: Index, term: Term) {
        if self.terms.back().is_none_or(|newest| newest.1 != term) {
            self.terms.push_back((first, term));
        }
    }

    fn truncate_after(&mut self, last: Index) {
        while self.spans.pop_back_if(|span| span.first > last).is_some() {}
        while self.terms.pop_back_if(|run| run.0 > last).is_some() {}
        if let Some(span) = self.spans.back_mut() {
            span.last = span.last.min(last);
        }
    }

    /// Drops the spans that end at `base` or earlier.
    pub(super) fn trim(&mut self, base: Index) {
        let count = self.spans.partition_point(|span| span.last <= base);
        let Some(last) = count.checked_sub(1).map(|at| self.spans[at].last) else { return };
        self.previous = self.term_at(last).map(|term| (last, term));
        self.spans.drain(..count);
        let Some(first) = self.spans.front().map(|span| span.first) else { return self.terms.clear() };
        self.terms.drain(..self.terms.partition_point(|run| run.0 <= first) - 1);
        self.terms[0].0 = first;
    }

    /// Puts the entries of an older fragment in front, if it holds the entry that this one follows. Index and
    /// term identify an entry and all entries before it (Raft's log matching).
    pub(super) fn prepend(&mut self, older: &Self) {
        let link = self.link().filter(|&(index, term)| older.term_at(index) == Some(term));
        let Some((index, _)) = link else { return };
        let newer = std::mem::replace(self, older.clone());
        self.truncate_after(index);
        self.spans.extend(newer.spans);
        for (first, term) in newer.terms {
            self.push_run(first, term);
        }
    }

    /// The fragment as Raft knows it; `None` without entries.
    pub(super) fn outline(&self) -> Option<raft::Fragment> {
        let runs = self.previous.into_iter().chain(self.terms.iter().copied());
        Some(raft::Fragment::new(self.spans.front()?.first, runs, self.spans.back()?.last))
    }
}
