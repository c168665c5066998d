//! A replica's view of its log: the term of every entry, the latest entries, and how much is durable.
//!
//! ```text
//!   start ............ persisted ....... submitted ........ last
//!   |  durable            |  being written    |  not part of   |
//!   |                     |                   |  a persist yet |
//!              cache_first ........................ last: in memory
//! ```
//!
//! Invariants:
//! - `start ≤ persisted ≤ submitted ≤ last`. The cache holds consecutive entries that end at `last`.
//! - A durable table covers all entries up to `start`. Of these, only the term at `start` is known, and none
//!   can be sent to a follower. `start` is 0 if the log is complete.
//! - An entry is evicted from memory only once it is durable and applied on this node, or compacted.
//! - Terms are known for all indexes from `start` on. They are stored as runs of equal terms, with ascending
//!   first indexes and terms.
//!
//! Out of scope: reading entries that are no longer in memory. The driver does that ([`crate::Fetch`]).

use std::collections::VecDeque;

use distribkv_base::ids::{Index, Term};

use crate::fragment::Fragment;
use crate::message::{APPEND_ENTRIES_MAX, Entry};

/// The log of a replica. See the module documentation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Log {
    /// The last compacted index. Only the table covers it.
    start: Index,
    /// First index and term of each run of equal terms. Grows with each election, not with each entry.
    runs: Vec<(Index, Term)>,
    last: Index,
    cache: VecDeque<Entry>,
    cache_bytes: usize,
    submitted: Index,
    persisted: Index,
    applied: Index,
}

/// The entries that are available for a follower.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Lookup {
    /// Entries from memory, and the term of the entry before them. Empty if the log has no more entries.
    Entries(Term, Vec<Entry>),
    /// The entries up to this index are in the log, but no longer in memory.
    OnDisk(Index),
    /// The entries were compacted.
    Compacted,
}

impl Log {
    /// A recovered log. All of it is durable and none is in memory. It follows a table that ends with the
    /// index `start` and the term `term`; the runs may begin before that.
    pub(super) fn new(start: Index, term: Term, runs: Vec<(Index, Term)>, last: Index) -> Self {
        assert!(start <= last, "log ends at {last}, before the table's end at {start}");
        let mut log = Self {
            start: Index(0),
            runs,
            last,
            cache: VecDeque::new(),
            cache_bytes: 0,
            submitted: last,
            persisted: last,
            applied: start,
        };
        log.truncate_prefix(start, term);
        log
    }

    /// The last compacted index, or 0 if the log is complete.
    pub(super) fn start(&self) -> Index {
        self.start
    }

    /// Removes all entries up to `start`, whose entry has this term.
    fn truncate_prefix(&mut self, start: Index, term: Term) {
        self.start = start;
        if start.0 == 0 {
            return;
        }
        let gone = self.runs.partition_point(|run| run.0 <= start);
        self.runs.drain(..gone);
        if self.runs.first().is_some_and(|run| run.1 == term) {
            self.runs[0].0 = start;
        } else {
            self.runs.insert(0, (start, term));
        }
        while self.cache.front().is_some_and(|entry| entry.index <= start) {
            self.drop_oldest();
        }
    }

    /// Removes all entries up to an index that a durable table covers.
    pub(super) fn compact(&mut self, to: Index) {
        assert!(to <= self.applied, "cannot compact up to {to}, applied only up to {}", self.applied);
        assert!(to <= self.persisted, "cannot compact up to {to}, durable only up to {}", self.persisted);
        if to > self.start {
            let term = self.term_at(to).expect("applied entries after the start are in the log");
            self.truncate_prefix(to, term);
        }
    }

    /// Handles the installation of a table that ends within the log: all entries up to `to` are now durable
    /// and applied. Returns whether they were already submitted for writing. If not, the log on disk has to
    /// restart after the table.
    pub(super) fn install_table(&mut self, to: Index) -> bool {
        assert!(
            to > self.start && to <= self.last,
            "table ends at {to}, outside the log {}..{}",
            self.start,
            self.last
        );
        let is_written = to <= self.submitted;
        self.submitted = self.submitted.max(to);
        self.persisted = self.persisted.max(to);
        self.applied = self.applied.max(to);
        self.compact(to);
        is_written
    }

    /// Replaces the whole log by an empty one that starts after a table.
    pub(super) fn restart(&mut self, start: Index, term: Term) {
        assert!(start.0 > 0 && term.0 > 0, "table has invalid end {start} or term {term}");
        *self = Self::new(start, term, Vec::new(), start);
    }

    pub(super) fn last_index(&self) -> Index {
        self.last
    }

    pub(super) fn last_term(&self) -> Term {
        self.runs.last().map_or(Term(0), |run| run.1)
    }

    /// The last durable index of the current log.
    pub(super) fn persisted(&self) -> Index {
        self.persisted
    }

    /// The last index that the driver has applied.
    pub(super) fn applied(&self) -> Index {
        self.applied
    }

    /// The term of an entry: 0 at index 0, `None` before the log's start and after its end.
    pub(super) fn term_at(&self, index: Index) -> Option<Term> {
        if index.0 == 0 {
            return Some(Term(0));
        }
        if index > self.last {
            return None;
        }
        self.run_of(index).map(|run| run.1)
    }

    /// The whole log as a fragment.
    pub(super) fn outline(&self) -> Fragment {
        let origin = (self.start.0 == 0).then_some((Index(0), Term(0)));
        Fragment::new(self.start.next(), origin.into_iter().chain(self.runs.iter().copied()), self.last)
    }

    /// The run that contains an index.
    fn run_of(&self, index: Index) -> Option<(Index, Term)> {
        let position = self.runs.partition_point(|run| run.0 <= index);
        position.checked_sub(1).map(|position| self.runs[position])
    }

    /// The details of a rejection when the leader's log does not match at `prev`: this log's last index at or
    /// before it, the term there, and the first index of that term.
    pub(super) fn conflict_at(&self, prev: Index) -> (Index, Term, Index) {
        let index = prev.min(self.last);
        let (first, term) = self.run_of(index).unwrap_or((Index(0), Term(0)));
        (index, term, first)
    }

    /// The highest index at which this log can match a follower's log that has entries of `term` from `first`
    /// to `index`. So each probe skips all entries of a term, in one of the logs.
    pub(super) fn match_below(&self, index: Index, term: Term, first: Index) -> Index {
        let mut candidate = index.min(self.last);
        while let Some((run_first, run_term)) = self.run_of(candidate) {
            if run_term <= term {
                break;
            }
            candidate = Index(run_first.0.saturating_sub(1));
        }
        let is_shared = self.term_at(candidate) == Some(term) && candidate >= first;
        if is_shared { candidate } else { candidate.min(Index(first.0.saturating_sub(1))) }
    }

    /// Whether a candidate's log is at least as up-to-date as this one (Raft paper, §5.4.1).
    pub(super) fn candidate_is_up_to_date(&self, last_index: Index, last_term: Term) -> bool {
        (last_term, last_index) >= (self.last_term(), self.last)
    }

    /// Appends an entry.
    pub(super) fn append(&mut self, entry: Entry) {
        assert!(entry.index == self.last.next(), "entry {} does not follow entry {}", entry.index, self.last);
        assert!(
            entry.term >= self.last_term(),
            "term {} is older than the last term {}",
            entry.term,
            self.last_term()
        );
        assert!(entry.term.0 > 0, "entry {} has term 0", entry.index);
        if entry.term > self.last_term() {
            self.runs.push((entry.index, entry.term));
        }
        self.last = entry.index;
        self.cache_bytes += entry.cost_bytes();
        self.cache.push_back(entry);
    }

    /// Removes all entries from an index on.
    pub(super) fn truncate_from(&mut self, from: Index) {
        assert!(from > self.applied, "cannot truncate from {from}, applied up to {}", self.applied);
        assert!(
            from.0 > 0 && from <= self.last,
            "cannot truncate from {from}, the log ends at {}",
            self.last
        );
        while self.cache.back().is_some_and(|entry| entry.index >= from) {
            let gone = self.cache.pop_back().map_or(0, |entry| entry.cost_bytes());
            self.cache_bytes -= gone;
        }
        while self.runs.last().is_some_and(|run| run.0 >= from) {
            self.runs.pop();
        }
        self.last = Index(from.0 - 1);
        self.submitted = self.submitted.min(self.last);
        self.persisted = self.persisted.min(self.last);
    }

    /// Whether there are entries that are not part of a persist yet.
    pub(super) fn has_unsubmitted(&self) -> bool {
        self.submitted < self.last
    }

    /// Takes all entries that are not part of a persist yet.
    pub(super) fn take_unsubmitted(&mut self) -> Vec<Entry> {
        let count = usize::try_from(self.last.0 - self.submitted.0).unwrap_or(usize::MAX);
        assert!(
            count <= self.cache.len(),
            "{count} entries to write, but only {} in memory",
            self.cache.len()
        );
        self.submitted = self.last;
        self.cache.range(self.cache.len() - count..).cloned().collect()
    }

    /// Records that the current log is durable up to an index.
    pub(super) fn mark_persisted(&mut self, index: Index) {
        assert!(
            index <= self.submitted,
            "entry {index} is durable, but submitted only up to {}",
            self.submitted
        );
        self.persisted = self.persisted.max(index);
    }

    /// Records that all entries up to an index are applied.
    pub(super) fn mark_applied(&mut self, index: Index) {
        assert!(index <= self.last, "applied index {index} is beyond last index {}", self.last);
        assert!(index >= self.start, "applied index {index} is before the log's start {}", self.start);
        self.applied = self.applied.max(index);
    }

    /// Evicts the oldest entries while the cache exceeds its limit.
    pub(super) fn evict(&mut self, cache_bytes_max: usize) {
        self.evict_up_to(self.applied, cache_bytes_max);
    }

    /// The same for the durable entries up to an index.
    pub(super) fn evict_up_to(&mut self, last: Index, cache_bytes_max: usize) {
        let idle = self.persisted.min(last);
        while self.cache_bytes > cache_bytes_max
            && self.cache.front().is_some_and(|entry| entry.index <= idle)
        {
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        let gone = self.cache.pop_front().map_or(0, |entry| entry.cost_bytes());
        self.cache_bytes -= gone;
    }

    /// The first index in memory, or `last + 1` if there is none.
    fn cache_first(&self) -> Index {
        self.cache.front().map_or(self.last.next(), |entry| entry.index)
    }

    /// An entry, if it is in memory.
    pub(super) fn cached(&self, index: Index) -> Option<&Entry> {
        let offset = index.0.checked_sub(self.cache_first().0)?;
        self.cache.get(usize::try_from(offset).ok()?)
    }

    /// The entries from `next` on, for a follower. At least one entry, if there is any, and otherwise at most
    /// `bytes_max`.
    pub(super) fn entries_from(&self, next: Index, bytes_max: usize) -> Lookup {
        let prev_term = match self.term_at(Index(next.0 - 1)) {
            // Index 0 has a term even after a compaction, so a known term does not prove that `next` exists.
            Some(term) if next > self.start => term,
            _ => return Lookup::Compacted,
        };
        if next > self.last {
            return Lookup::Entries(prev_term, Vec::new());
        }
        if next < self.cache_first() {
            return Lookup::OnDisk(Index(self.cache_first().0 - 1));
        }
        let skip = usize::try_from(next.0 - self.cache_first().0).unwrap_or(usize::MAX);
        let mut bytes = 0;
        let fits = |entry: &&Entry| {
            let is_first = bytes == 0;
            bytes += entry.cost_bytes();
            is_first || bytes <= bytes_max
        };
        let count = self.cache.range(skip..).take(APPEND_ENTRIES_MAX).take_while(fits).count();
        Lookup::Entries(prev_term, self.cache.range(skip..skip + count).cloned().collect())
    }
}
