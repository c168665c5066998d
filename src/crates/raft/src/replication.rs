//! Log replication: appends and their replies, heartbeats, and the commit index.
//!
//! Invariants:
//! - The leader sends an append in parallel with its own write. Each copy counts once it is durable.
//! - A follower advances its commit index only up to the last index that is known to match the leader's log.
//! - Each [`crate::Ready`] holds at most one append per follower, unless byte limits split it.
//! - If no append carries a new commit index, the followers receive it by heartbeat at the next tick,
//!   unless the driver defers that.
//! - Replies that do not count towards a quorum ([`QuorumStatus`]) only tell the leader which entries to send
//!   next.
//!
//! Out of scope: followers that need compacted entries; see `snapshot`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use distribkv_base::ids::{Index, NodeId, Term};
use distribkv_base::planted::PlantedBug;

use crate::config::{Config, ReadMode, VOTERS_MAX};
use crate::log::Lookup;
use crate::message::{
    APPEND_ENTRIES_MAX, AppendOutcome, Body, Entry, Envelope, Message, QuorumStatus, Willingness,
};
use crate::progress::Progress;
use crate::reads::{LeaseClock, Reads};
use crate::ready::Fetch;
use crate::transfer::Transfer;
use crate::{Raft, RoleState};

/// The state of a leader.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Leader {
    pub(super) peers: BTreeMap<NodeId, Progress>,
    /// The index of the no-op that started the term.
    pub(super) term_first: Index,
    /// The commit index at the previous regular heartbeat.
    pub(super) commit_at_heartbeat: Index,
    /// Ticks since the latest heartbeat round began.
    pub(super) heartbeat_elapsed: u32,
    /// Bytes of this term's entries that are not committed yet.
    pub(super) uncommitted_bytes: usize,
    pub(super) reads: Reads,
    pub(super) lease: LeaseClock,
    /// Whether a transfer target was asked to campaign in this term. Leases are no longer safe then.
    pub(super) is_lease_void: bool,
    pub(super) transfer: Option<Transfer>,
    /// The first tick at which it may start a transfer for its own demotion.
    pub(super) leave_tick: u64,
}

impl Leader {
    /// Asserts the invariants of all followers, for a log that ends at `last`.
    pub(super) fn check(&self, last: Index) {
        assert!(
            self.term_first <= last,
            "the term starts at index {}, beyond last index {last}",
            self.term_first
        );
        for (id, progress) in &self.peers {
            let matched = progress.matched();
            let next = progress.next();
            assert!(matched <= last, "node {id}: match index {matched} is beyond last index {last}");
            let counted = progress.counted();
            assert!(counted <= matched, "node {id}: counted index {counted} is beyond match index {matched}");
            assert!(
                matched < next && next.0 <= last.0 + 1,
                "node {id}: match index {matched}, next index {next}, last index {last}"
            );
        }
    }

    /// Whether the regular heartbeat is due. All leaders of a core tick together and send their heartbeats at
    /// the same ticks, so that one frame carries all of them to a node, and one frame all replies.
    fn heartbeat_is_due(&self, now_tick: u64, heartbeat_ticks: u32) -> bool {
        let is_common = now_tick.is_multiple_of(u64::from(heartbeat_ticks));
        self.heartbeat_elapsed >= if is_common { 1 } else { heartbeat_ticks }
    }

    /// See [`Raft::ticks_until_due`].
    pub(super) fn ticks_until_due(&self, config: &Config, now_tick: u64, commit: Index) -> u32 {
        if self.transfer.is_some() || self.peers.values().any(|progress| progress.awaits_commit(commit)) {
            return 1;
        }
        let every = config.heartbeat_ticks;
        let since_common =
            u32::try_from(now_tick % u64::from(every)).expect("a remainder of a u32 fits a u32");
        let heartbeat = every - since_common.max(self.heartbeat_elapsed.min(every - 1));
        let cut_off = config.election_ticks.saturating_sub(self.contact_ticks()).max(1);
        heartbeat.min(cut_off)
    }

    /// Ticks since the last contact with a quorum. Only replies that count are considered.
    pub(super) fn contact_ticks(&self) -> u32 {
        self.quorum_of(Reverse(0), |progress| Reverse(progress.counted_ticks)).0
    }

    /// The greatest value that a quorum of the voters has reached, given the leader's own.
    pub(super) fn quorum_of<T: Ord + Copy>(&self, own: T, value_of: impl Fn(&Progress) -> T) -> T {
        let mut values = [own; VOTERS_MAX];
        let mut count = 1;
        for progress in self.peers.values().filter(|progress| progress.is_voter) {
            values[count] = value_of(progress);
            count += 1;
        }
        // In descending order, the value at `count / 2` and those before it are the smallest majority.
        values[..count].sort_unstable_by(|a, b| b.cmp(a));
        values[count / 2]
    }
}

/// Leader side.
impl Raft {
    /// Becomes leader: appends the term's no-op, and probes every follower for the index at which the logs
    /// match.
    pub(super) fn become_leader(&mut self) {
        let last = self.log.last_index();
        self.role = RoleState::Leader(Box::new(Leader {
            peers: BTreeMap::new(),
            term_first: last.next(),
            commit_at_heartbeat: self.commit,
            heartbeat_elapsed: 0,
            uncommitted_bytes: 0,
            reads: Reads::default(),
            lease: LeaseClock::default(),
            is_lease_void: false,
            transfer: None,
            leave_tick: 0,
        }));
        self.follow_members();
        self.restamp();
        // Earlier entries are committed only together with one of this term, and reads wait for that. The
        // no-op provides it without waiting for a client (Raft paper, §8).
        self.append_own(Bytes::new());
    }

    /// Appends an entry of the current term to the log.
    pub(super) fn append_own(&mut self, data: Bytes) -> Index {
        let entry = Entry { index: self.log.last_index().next(), term: self.term, data };
        if let RoleState::Leader(own) = &mut self.role {
            own.uncommitted_bytes += entry.cost_bytes();
        }
        let index = entry.index;
        self.log.append(entry);
        index
    }

    /// Advances time by one tick.
    pub(super) fn tick_leader(&mut self) {
        let RoleState::Leader(own) = &mut self.role else { return };
        own.heartbeat_elapsed += 1;
        for progress in own.peers.values_mut() {
            progress.tick();
        }
        let is_heartbeat_due = own.heartbeat_is_due(self.now_tick, self.config.heartbeat_ticks);
        let mut is_cut_off = own.contact_ticks() >= self.config.election_ticks;
        if self.config.planted.is(PlantedBug::QuorumNeverChecked) {
            is_cut_off = false;
        }
        // A leader without a quorum commits nothing, and steps down so that its callers try another node
        // (dissertation §6.2). With a stalled disk, its heartbeats would keep a healthy node from leading.
        if is_cut_off || self.disk_stalled() {
            return self.become_follower(None);
        }
        self.tick_transfer();
        if is_heartbeat_due {
            self.begin_round();
            self.send_heartbeats(|_| true);
            self.repeat_transfer();
            self.repeat_snapshots();
            self.advance_configuration();
            self.open_term_for_recovering();
        } else {
            self.announce_commit();
        }
    }

    /// Sends the commit index to the followers that have not been sent it yet. Every tick does this; a driver
    /// whose followers serve reads calls it earlier.
    pub fn announce_commit(&mut self) {
        let commit = self.commit;
        self.send_heartbeats(|progress| progress.awaits_commit(commit));
    }

    /// Omits these announcements to a follower for T, or resumes them. Appends and regular heartbeats still
    /// carry the commit index.
    pub fn defer_commits(&mut self, follower: NodeId, is_deferred: bool) {
        if let RoleState::Leader(own) = &mut self.role
            && let Some(progress) = own.peers.get_mut(&follower)
        {
            progress.deferred_ticks = if is_deferred { self.config.election_ticks } else { 0 };
        }
    }

    /// Sends a heartbeat with the latest round to the followers that `is_chosen` selects.
    pub(super) fn send_heartbeats(&mut self, is_chosen: impl Fn(&Progress) -> bool) {
        let from = self.config.id;
        let term = self.term;
        let status = self.quorum_status_in(term);
        let own_end = self.envelope(from);
        let RoleState::Leader(own) = &mut self.role else { return };
        for (&to, progress) in own.peers.iter_mut().filter(|(_, progress)| is_chosen(progress)) {
            // Beyond `matched`, the follower may have other entries at the committed indexes.
            let mut commit = self.commit.min(progress.matched());
            if self.config.planted.is(PlantedBug::CommitBeyondMatch) {
                commit = self.commit;
            }
            progress.commit_sent = progress.commit_sent.max(commit);
            progress.retry_fetch();
            let commit_term = self.log.term_at(commit).unwrap_or(Term(0));
            let body = Body::Heartbeat { commit, commit_term, round: self.round };
            let envelope = Envelope { to: progress.replica, ..own_end };
            self.out.messages.push(Message { from, to, term, voice: status, envelope, body });
        }
    }

    /// Whether the leader has appends to send, or a read round to begin.
    pub(super) fn has_due(&self) -> bool {
        let RoleState::Leader(own) = &self.role else { return false };
        let last = self.log.last_index();
        own.reads.is_due(self.read_rounds_max)
            || own.peers.values().any(|progress| progress.is_due(&self.config, last))
    }

    /// Sends all followers the entries that they lack, within the limits of their windows.
    pub(super) fn send_appends(&mut self) {
        if !matches!(self.role, RoleState::Leader(_)) {
            return;
        }
        for place in 0..self.configuration().members.len() {
            let node = self.configuration().members[place].node;
            while node != self.config.id && self.send_append(node) {}
        }
    }

    /// Sends one append, or requests its entries from the log on disk. Returns whether an append was sent.
    fn send_append(&mut self, to: NodeId) -> bool {
        let last = self.log.last_index();
        let RoleState::Leader(own) = &mut self.role else { return false };
        let Some(progress) = own.peers.get_mut(&to) else { return false };
        if !progress.is_due(&self.config, last) {
            return false;
        }
        let bytes_max = progress.budget_bytes(&self.config);
        match self.log.entries_from(progress.next(), bytes_max) {
            Lookup::Entries(prev_term, entries) => {
                self.push_append(to, prev_term, entries);
                true
            }
            Lookup::OnDisk(last) => {
                let first = progress.next();
                progress.fetch_asked();
                self.out.fetch.push(Fetch { to, first, last, bytes_max });
                false
            }
            Lookup::Compacted => {
                self.begin_snapshot(to);
                false
            }
        }
    }

    /// Sends the next entries to a follower.
    fn push_append(&mut self, to: NodeId, prev_term: Term, entries: Vec<Entry>) {
        let RoleState::Leader(own) = &mut self.role else { return };
        let Some(progress) = own.peers.get_mut(&to) else { return };
        let prev_index = Index(progress.next().0 - 1);
        let last = entries.last().map_or(prev_index, |entry| entry.index);
        let bytes = entries.iter().map(Entry::cost_bytes).sum();
        progress.sent(last, bytes, self.round);
        progress.commit_sent = progress.commit_sent.max(self.commit.min(last));
        let commit = self.commit;
        self.send(to, Body::Append { prev_index, prev_term, commit, entries });
    }

    /// See [`Raft::fetched`]. Entries that no longer fit are dropped, because the log may have changed since
    /// the request.
    pub(super) fn send_fetched(&mut self, to: NodeId, entries: Vec<Entry>) {
        let RoleState::Leader(own) = &mut self.role else { return };
        let Some(progress) = own.peers.get_mut(&to) else { return };
        if !progress.fetch_answered(entries.first().map(|entry| entry.index)) {
            return;
        }
        let prev = Index(progress.next().0 - 1);
        let is_ours = |entry: &Entry| self.log.term_at(entry.index) == Some(entry.term);
        let is_run = entries.iter().zip(prev.0 + 1..).all(|(entry, index)| entry.index.0 == index);
        match self.log.term_at(prev) {
            Some(prev_term) if is_run && entries.iter().all(is_ours) => {
                let entries = within(entries, self.config.append_bytes_max);
                self.push_append(to, prev_term, entries);
            }
            Some(_) | None => progress.fetch_failed(),
        }
    }

    /// Handles a reply to an append.
    pub(super) fn on_append_reply(
        &mut self,
        from: NodeId,
        status: QuorumStatus,
        outcome: AppendOutcome,
        willing: Willingness,
    ) {
        let last = self.log.last_index();
        let start = self.log.start();
        let round = self.round;
        let counted = self.counted_status(status);
        let RoleState::Leader(own) = &mut self.role else { return };
        let Some(progress) = own.peers.get_mut(&from) else { return };
        progress.record_reply(status, willing);
        match outcome {
            AppendOutcome::Accepted { matched } if matched <= last => {
                progress.accept(matched, counted, round);
                progress.resume_at(start);
            }
            // The reply is invalid: this leader has no such entry.
            AppendOutcome::Accepted { .. } => return,
            AppendOutcome::Rejected { prev_index, conflict_index, conflict_term, conflict_first } => {
                // The follower's hint skips a whole term with each probe, instead of one entry (Raft paper,
                // end of §5.3).
                let limit = conflict_index.min(Index(prev_index.0.saturating_sub(1)));
                let held = self.log.match_below(limit, conflict_term, conflict_first);
                if progress.is_rejected_at(prev_index) {
                    progress.probe_from(held.max(progress.matched()).next());
                } else if status != QuorumStatus::Whole
                    && prev_index <= progress.matched()
                    && prev_index.0 > 0
                {
                    // A recovering follower has rejected an index that it once acknowledged, so it has lost
                    // entries. Any other rejection at such an index is a delayed one.
                    progress.reset_match(held);
                }
            }
        }
        self.advance_commit();
        self.advance_transfer();
    }

    /// Handles a reply to a heartbeat. It shows that the follower is alive, acknowledges a round, and reports
    /// how far the logs match.
    pub(super) fn on_heartbeat_reply(&mut self, message: &Message) {
        let from = message.from;
        let status = message.voice;
        let Body::HeartbeatReply { round, verified, durable, willing } = message.body else { return };
        let last = self.log.last_index();
        let start = self.log.start();
        let counted = self.counted_status(status);
        let RoleState::Leader(own) = &mut self.role else { return };
        let Some(progress) = own.peers.get_mut(&from) else { return };
        // No valid follower reports a round or an entry that this leader has not sent.
        if round > self.round || verified > last || durable > verified {
            return;
        }
        progress.record_reply(status, willing);
        // This also makes up for a lost reply to an append.
        progress.accept(durable, counted, self.round);
        let has_lost = status != QuorumStatus::Whole && verified < progress.matched();
        if has_lost || progress.has_restarted(round, verified) {
            progress.reset_match(verified);
        }
        progress.record_round(round, verified);
        progress.resume_at(start);
        if status.counts() {
            self.acknowledge_round(from, round);
        }
        self.advance_commit();
        self.advance_transfer();
    }

    /// How a reply counts on this leader.
    fn counted_status(&self, status: QuorumStatus) -> QuorumStatus {
        if self.config.planted.is(PlantedBug::RecoveringAckCounted) {
            return QuorumStatus::Whole;
        }
        status
    }

    /// Advances the commit index to the last entry that a quorum stores, if that entry is of the current
    /// term. The leader's own copy counts only as far as it is durable.
    pub(super) fn advance_commit(&mut self) {
        let RoleState::Leader(own) = &mut self.role else { return };
        // The leader writes in parallel with its followers (dissertation §10.2.1), so its own copy may not be
        // durable yet. If that counted, a crash could leave a committed entry on a minority.
        let mut own_copy = self.log.persisted();
        if self.config.planted.is(PlantedBug::OwnCopyCountedEarly) {
            own_copy = self.log.last_index();
        }
        let reached = own.quorum_of(own_copy, Progress::counted);
        // An entry of an older term is not safe even on a quorum: a candidate whose last entry has a newer
        // term can still win, and replace it (Raft paper, §5.4.2 and figure 8). An entry of this term on a
        // quorum rules that out, and commits all entries before it.
        let mut is_current = self.log.term_at(reached) == Some(self.term);
        if self.config.planted.is(PlantedBug::CommitOlderTermByCounting) {
            is_current = true;
        }
        // `reached` can fall, if a follower loses entries or the voters change. A commit is final.
        if reached <= self.commit || !is_current {
            return;
        }
        // `uncommitted_bytes` has only the entries of this term.
        for index in self.commit.0.max(own.term_first.0 - 1) + 1..=reached.0 {
            let cost = self.log.cached(Index(index)).map_or(0, Entry::cost_bytes);
            own.uncommitted_bytes = own.uncommitted_bytes.saturating_sub(cost);
        }
        self.commit = reached;
    }
}

/// Follower side.
impl Raft {
    /// Follows the leader of the current term. Returns false if another leader is already known in this term,
    /// which means that the message is invalid.
    pub(super) fn follow_leader(&mut self, from: NodeId) -> bool {
        if matches!(self.role, RoleState::Leader(_)) || self.leader().is_some_and(|leader| leader != from) {
            return false;
        }
        self.become_follower(Some(from));
        self.timer.record_contact(&self.config);
        true
    }

    /// Handles an append.
    pub(super) fn on_append(
        &mut self,
        from: NodeId,
        prev_index: Index,
        prev_term: Term,
        commit: Index,
        entries: Vec<Entry>,
    ) {
        if !is_well_formed(self.term, prev_index, prev_term, &entries) || !self.follow_leader(from) {
            return;
        }
        // Dropping an append is safe: the next heartbeat reply shows the leader that it was lost.
        if self.writes.is_full() || self.contradicts_commit(prev_index, prev_term, &entries) {
            return;
        }
        // Every later leader has all committed entries, so the logs always match up to the commit index.
        let is_matching = prev_index <= self.commit || self.log.term_at(prev_index) == Some(prev_term);
        if !is_matching {
            let (conflict_index, conflict_term, conflict_first) = self.log.conflict_at(prev_index);
            let outcome =
                AppendOutcome::Rejected { prev_index, conflict_index, conflict_term, conflict_first };
            return self.send(from, Body::AppendReply { outcome, willing: self.willingness });
        }
        let last = entries.last().map_or(prev_index, |entry| entry.index);
        for entry in entries {
            self.take_entry(entry);
        }
        // The append proves a match only up to its own last entry. Later ones may be those of an earlier
        // leader, so they are neither committed nor acknowledged (Raft paper, figure 2).
        self.verified = self.verified.max(last.max(self.commit));
        self.follow_commit(commit);
        self.acknowledge(from, self.verified);
    }

    /// Whether an append contradicts a committed entry. A valid leader never sends one.
    pub(super) fn contradicts_commit(&self, prev_index: Index, prev_term: Term, entries: &[Entry]) -> bool {
        let differs = |index: Index, term: Term| {
            index <= self.commit && self.log.term_at(index).is_some_and(|own_term| own_term != term)
        };
        differs(prev_index, prev_term) || entries.iter().any(|entry| differs(entry.index, entry.term))
    }

    /// Stores an entry that follows the matching part of the log. A conflicting entry is replaced, and all
    /// entries after it are truncated; committed entries never are.
    pub(super) fn take_entry(&mut self, entry: Entry) {
        let index = entry.index;
        // Equal index and term mean the same entry (Raft paper, §5.3). Truncating here would let a delayed
        // append remove later entries that were already acknowledged.
        if index <= self.commit || self.log.term_at(index) == Some(entry.term) {
            return;
        }
        if index <= self.log.last_index() {
            // A pending write of the old entries must not mark their replacements as durable.
            self.writes.mark_overwritten(index);
            self.log.truncate_from(index);
            self.verified = self.verified.min(self.log.last_index());
        }
        self.log.append(entry);
    }

    /// Acknowledges all entries up to `matched` once they are durable. Consecutive acknowledgements are
    /// merged into the latest.
    pub(super) fn acknowledge(&mut self, to: NodeId, matched: Index) {
        let body =
            Body::AppendReply { outcome: AppendOutcome::Accepted { matched }, willing: self.willingness };
        if self.config.planted.is(PlantedBug::AcknowledgeBeforeWrite) {
            return self.send(to, body);
        }
        let message = self.message_after_writes(to, body);
        if let Some(last) = self.out.after_writes.last_mut()
            && (last.to, last.term) == (to, self.term)
            && let Body::AppendReply { outcome: AppendOutcome::Accepted { matched: before }, .. } = last.body
        {
            if before <= matched {
                *last = message;
            }
            return;
        }
        self.out.after_writes.push(message);
    }

    /// Advances the commit index to the leader's, up to the last index that is known to match.
    pub(super) fn follow_commit(&mut self, commit: Index) {
        let mut limit = self.verified;
        if self.config.planted.is(PlantedBug::CommitBeyondMatch) {
            limit = self.log.last_index();
        }
        self.commit = self.commit.max(commit.min(limit));
        assert!(
            self.commit <= self.log.last_index(),
            "commit index {} is beyond last index {}",
            self.commit,
            self.log.last_index()
        );
    }

    /// Replies to a heartbeat immediately: the reply confirms the leader and does not depend on pending
    /// writes.
    pub(super) fn on_heartbeat(&mut self, from: NodeId, commit: Index, commit_term: Term, round: u64) {
        if !self.follow_leader(from) {
            return;
        }
        // A reply extends the leader's lease and is a promise not to vote for another node. After a restart,
        // a replica keeps that promise only if it finds a durable term, so without one it must not reply.
        if self.config.read_mode == ReadMode::Lease && self.writes.durable_ballot().0 == Term(0) {
            return;
        }
        // An equal index and term prove that the logs match up to there (Raft paper, §5.3). So a restarted
        // follower can commit without waiting for an append.
        if self.log.term_at(commit) == Some(commit_term) {
            self.verified = self.verified.max(commit);
        }
        self.follow_commit(commit);
        // The leader takes `durable` as an acknowledgement, so the term must be durable too. After a restart
        // in an older term, another leader could replace these entries.
        let is_term_durable = self.writes.durable_ballot().0 == self.term;
        let durable = if is_term_durable { self.verified.min(self.log.persisted()) } else { Index(0) };
        let verified = self.verified;
        let willing = self.willingness;
        self.send(from, Body::HeartbeatReply { round, verified, durable, willing });
    }
}

/// The longest prefix of the entries that fits into one append.
pub(super) fn within(mut entries: Vec<Entry>, bytes_max: usize) -> Vec<Entry> {
    let mut bytes = 0;
    let fits = |entry: &&Entry| {
        let is_first = bytes == 0;
        bytes += entry.cost_bytes();
        is_first || bytes <= bytes_max
    };
    let count = entries.iter().take(APPEND_ENTRIES_MAX).take_while(fits).count();
    entries.truncate(count);
    entries
}

/// Whether a leader of this term can have sent the append: its indexes are consecutive and its terms never
/// decrease.
pub(super) fn is_well_formed(term: Term, prev_index: Index, prev_term: Term, entries: &[Entry]) -> bool {
    let mut before = (prev_index, prev_term);
    (prev_index.0 > 0 || prev_term.0 == 0)
        && prev_term <= term
        && entries.iter().all(|entry| {
            let follows = before.0.0.checked_add(1) == Some(entry.index.0) && entry.term >= before.1;
            before = (entry.index, entry.term);
            follows && entry.term.0 > 0 && entry.term <= term
        })
}
