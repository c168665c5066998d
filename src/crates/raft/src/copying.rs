//! Copying entries between replicas that have no leader.
//!
//! A damaged replica does not campaign, and votes only for a log that has the entries that it lost. If
//! several replicas are damaged, none may be electable although every entry is intact somewhere. They then
//! complete their logs from each other, and from the [`Fragment`]s after their holes.
//!
//! ```text
//!  asker                                       every replica without a leader, the asker included
//!    ├── EntriesAsk { commit, term ends } ───► has a log or fragment that continues the asker's log,
//!    │                                         and whose end is more up-to-date?
//!    ◄── EntriesReply { entries, end } ─────── reads them; or offers its table if they are compacted
//!    └─ stores them, and asks again
//! ```
//!
//! # Safety
//!
//! A copy is not acknowledged, so it counts for no quorum. It remains to show that it removes no entry e that
//! was or will be committed with the asker's acknowledgement, in e's own term t. The asker's log ends at e or
//! later, and the source's end is more up-to-date than that. If that end is of term t, it follows e in the
//! log of t's leader. If it is of a later term, the leader of that term had e (leader completeness). In both
//! cases the source agrees with the asker up to e, and only conflicting entries are replaced. This also holds
//! for a copy that stops halfway, for a delayed reply, and for a forgetful source: its entries were created
//! by leaders like all others.
//!
//! An entry can also be committed through a later one (figure 8 of the Raft paper), and the asker may have
//! its last intact copy. So a source may replace entries only if its end is as new as the last term that it
//! or the asker ever stored. Otherwise it may only extend the log. With three voters the two are a quorum, so
//! they know of every such commit. With more, that copy can still be replaced; the shard then waits for an
//! operator, because the damaged replicas refuse their votes.
//!
//! A forgetful replica serves entries but takes none, because it needs a leader to become whole. Neither does
//! a replica that is no voter, and its own entries may only extend a log: it may be the successor of one that
//! has forgotten its last term.
//!
//! Invariant: at most one read for each asker is in progress, and it is no larger than an append.

use std::collections::BTreeSet;

use distribkv_base::ids::{Index, NodeId, Term};
use distribkv_base::planted::PlantedBug;

use crate::fragment::Fragment;
use crate::message::{Body, CopiedEntries, Entry, TERM_ENDS_MAX};
use crate::ready::{CopyRead, Fetch, SnapshotOffer};
use crate::replication::{is_well_formed, within};
use crate::standing::Standing;
use crate::{Raft, TERM_MAX};

/// The state of copies from and to this replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Copying {
    /// The entries that damage has detached from the log.
    fragments: Vec<Fragment>,
    /// The askers whose entries are being read.
    reading_for: BTreeSet<NodeId>,
    /// Term and index of the best end that was copied from since [`Raft::ask_for_entries`]. Worse sources are
    /// ignored, so that two of them do not overwrite each other's entries in turns.
    best_end: (Term, Index),
}

impl Copying {
    pub(super) fn new(fragments: Vec<Fragment>) -> Self {
        Self { fragments, ..Self::default() }
    }
}

/// The asker.
impl Raft {
    /// Asks all replicas for entries that this one lacks. The driver calls it at intervals while no leader is
    /// elected.
    pub fn ask_for_entries(&mut self) {
        if self.leader().is_none() && self.writes.is_idle() && self.is_voter() {
            self.copying.best_end = <_>::default();
            self.send_entries_asks();
        }
    }

    /// Asks after the pending writes, so that the disk paces a long copy.
    fn send_entries_asks(&mut self) {
        let commit = self.commit;
        let log = self.log.outline();
        let mut term_ends: Vec<_> = log.term_ends().iter().copied().filter(|end| end.0 >= commit).collect();
        // The oldest term always matches, and the newest ones show the progress.
        term_ends.drain(1..=term_ends.len().saturating_sub(TERM_ENDS_MAX));
        for peer in self.other_nodes() {
            self.send_after_writes(peer, Body::EntriesAsk { commit, term_ends: term_ends.clone() });
        }
        if self.takes_copies() {
            self.on_entries_ask(self.config.id, commit, &term_ends);
        }
    }

    fn takes_copies(&self) -> bool {
        let counts = self.is_participating() && self.quorum_status_in(self.term).counts();
        counts && self.is_voter() && self.leader().is_none() && !self.writes.is_full()
    }

    /// Stores copied entries, or has the source's table fetched. `term` is the source's.
    pub(super) fn on_entries_reply(
        &mut self,
        from: NodeId,
        term: Term,
        is_voter: bool,
        copied: CopiedEntries,
    ) {
        let CopiedEntries { prev_index, prev_term, commit, end_index, end_term, entries } = copied;
        let is_valid = end_term < TERM_MAX && is_well_formed(end_term, prev_index, prev_term, &entries);
        if !is_valid || !self.takes_copies() || self.contradicts_commit(prev_index, prev_term, &entries) {
            return;
        }
        let is_matching = self.log.term_at(prev_index) == Some(prev_term);
        let Some((last, last_term)) = entries.last().map(|entry| (entry.index, entry.term)) else {
            if !is_matching && prev_index > self.commit {
                self.enter_term_of_copy(term.max(end_term));
                self.accept_offer(SnapshotOffer { from, index: prev_index, term: prev_term });
            }
            return;
        };
        let end = (end_term, end_index);
        let is_better = end > (self.log.last_term(), self.log.last_index()) && end >= self.copying.best_end;
        let is_new = last > self.commit && self.log.term_at(last) != Some(last_term);
        let is_allowed = prev_index == self.log.last_index() || self.copy_may_replace(is_voter, end_term);
        if !is_matching || !is_better || !is_new || !is_allowed {
            return;
        }
        self.copying.best_end = end;
        // After a crash within a long append, the commit index on disk may lie beyond the end of the log.
        self.out.is_hard_state_due = true;
        self.enter_term_of_copy(term.max(end_term));
        for entry in entries {
            self.take_entry(entry);
        }
        self.commit = self.commit.max(commit.min(last));
        self.verified = self.verified.max(self.commit);
        self.send_entries_asks();
    }

    /// Whether a copy from a log that ends in this term may replace entries, and not only append some.
    fn copy_may_replace(&self, is_from_voter: bool, end_term: Term) -> bool {
        if self.config.planted.is(PlantedBug::LearnerCopyReplaces) {
            return !self.may_have_lost_after(end_term);
        }
        is_from_voter && !self.may_have_lost_after(end_term)
    }

    /// Whether this replica may have lost entries of a later term.
    fn may_have_lost_after(&self, term: Term) -> bool {
        match self.standing() {
            Standing::Whole => false,
            Standing::Damaged { last_term, .. } => last_term > term,
            Standing::Forgetful { .. } => true,
        }
    }

    /// Enters a term unless it is outdated, and ends a candidacy, whose votes were for the previous log.
    fn enter_term_of_copy(&mut self, term: Term) {
        if term > self.term {
            self.set_term(term);
        }
        self.become_follower(None);
    }
}

/// The source.
impl Raft {
    /// Has the entries read that continue the asker's log best.
    pub(super) fn on_entries_ask(&mut self, from: NodeId, commit: Index, term_ends: &[(Index, Term)]) {
        let Some(&(last, last_term)) = term_ends.last() else { return };
        if self.leader().is_some() || self.copying.reading_for.contains(&from) {
            return;
        }
        if self.standing() == Standing::Whole && self.is_voter() {
            self.copying.fragments.clear();
        }
        let log = self.log.outline();
        let bytes_max = self.config.append_bytes_max;
        let fragments = self.copying.fragments.iter().enumerate().map(|(at, source)| (Some(at), source));
        let reads = fragments.chain([(None, &log)]).filter_map(|(fragment, source)| {
            let (prev_index, prev_term) = source.continues(term_ends).filter(|prev| prev.0 >= commit)?;
            let (end, end_term) = source.end();
            let fetch = Fetch { to: from, first: prev_index.next(), last: end, bytes_max };
            let is_allowed = prev_index == last || self.copy_may_replace(self.is_voter(), end_term);
            is_allowed.then_some(CopyRead { fetch, fragment, prev_term, end_term })
        });
        let end_of = |read: &CopyRead| (read.end_term, read.fetch.last);
        if let Some(read) = reads.filter(|read| end_of(read) > (last_term, last)).max_by_key(end_of) {
            self.copying.reading_for.insert(from);
            self.out.copies.push(read);
        } else if self.log.start() > commit {
            let (prev_index, (end_index, end_term)) = (self.log.start(), log.end());
            let prev_term = self.log.term_at(prev_index).expect("the term of the log's start is known");
            let commit = prev_index;
            let entries = Vec::new();
            let table = CopiedEntries { prev_index, prev_term, commit, end_index, end_term, entries };
            self.send(from, Body::EntriesReply(Box::new(table)));
        }
    }

    /// Delivers the entries that a [`CopyRead`] requested, or none if they could not be read.
    pub fn copy_read(&mut self, read: CopyRead, entries: Vec<Entry>) {
        let CopyRead { fetch: Fetch { to, first, last, bytes_max }, fragment, prev_term, end_term } = read;
        self.copying.reading_for.remove(&to);
        let entries = within(entries, bytes_max);
        // Unlike a fragment, the log may have changed since the request.
        let is_in_log = self.log.term_at(last) == Some(end_term)
            && entries.iter().all(|entry| self.log.term_at(entry.index) == Some(entry.term));
        if entries.first().is_none_or(|entry| entry.index != first) || (fragment.is_none() && !is_in_log) {
            return;
        }
        let prev_index = Index(first.0 - 1);
        let commit = if is_in_log { self.commit } else { Index(0) };
        let copied = CopiedEntries { prev_index, prev_term, commit, end_index: last, end_term, entries };
        if to == self.config.id {
            self.on_entries_reply(to, self.term, self.is_voter(), copied);
        } else {
            self.send(to, Body::EntriesReply(Box::new(copied)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, HardState, Recovered};

    const LOST_TERM_3: Standing = Standing::Damaged { last_index: Index(3), last_term: Term(3) };

    /// A replica in term 3 with a committed entry of term 1, and a second entry of this term.
    fn replica(id: u32, second: u64, standing: Standing) -> Raft {
        let mut terms = vec![(Index(1), Term(1)), (Index(2), Term(second))];
        terms.dedup_by_key(|run| run.1);
        let hard_state = HardState { term: Term(3), vote: None, commit: Index(1) };
        let recovered = Recovered { hard_state, standing, terms, last_index: Index(2), ..<_>::default() };
        let config = Config::new(NodeId(id), [1, 2, 3].map(NodeId).to_vec());
        let mut raft = Raft::new(config, recovered, 0).expect("the log is valid");
        raft.ready().persist.into_iter().for_each(|persist| raft.persisted(persist.completion()));
        raft
    }

    /// The asker, whose second entry is of term 1, after a copy from a source with one of term 2.
    fn after_copy(asker: Standing, source: Standing) -> Raft {
        let (mut asker, mut source) = (replica(1, 1, asker), replica(2, 2, source));
        asker.ask_for_entries();
        asker.ready().messages.into_iter().for_each(|message| source.step(message));
        for read in source.ready().copies {
            source.copy_read(read, vec![Entry { index: Index(2), term: Term(2), data: <_>::default() }]);
        }
        source.ready().messages.into_iter().for_each(|message| asker.step(message));
        asker
    }

    #[test]
    fn a_copy_is_written_with_the_hard_state_and_not_acknowledged() {
        let persist =
            after_copy(Standing::Whole, Standing::Whole).ready().persist.expect("it took the entry");
        assert_eq!((persist.entries[0].term, persist.hard_state.is_some()), (Term(2), true));
        assert!(persist.then_send.iter().all(|message| matches!(message.body, Body::EntriesAsk { .. })));
    }

    #[test]
    fn an_entry_that_a_lost_term_may_have_committed_is_not_replaced() {
        for (asker, source) in [(Standing::Whole, LOST_TERM_3), (LOST_TERM_3, Standing::Whole)] {
            assert_eq!(after_copy(asker, source).term_at(Index(2)), Some(Term(1)));
        }
    }
}
