//! The leader's view of one follower: how far the logs match, and the unacknowledged appends.
//!
//! ```text
//!  Probe ───── logs match ──────────────────► Replicate     Probe: one append at a time, to find where the
//!  Replicate ─ append rejected or lost ─────► Probe                logs match
//!  any ─────── next entries are compacted ──► Snapshot      Replicate: as many appends as the window allows
//!  Snapshot ── log's start is reached ──────► Replicate     Snapshot: none, the follower fetches a table
//!  Snapshot ── transfer ended or failed ────► Probe
//! ```
//!
//! Invariants:
//! - `counted ≤ matched < next`. The follower has acknowledged that its log is durable and equal to the
//!   leader's up to `matched`. `counted` considers only acknowledgements that count towards a quorum
//!   ([`QuorumStatus`]), and only `counted` decides what is committed.
//! - `counted` and `matched` decrease only if the follower reports lost entries, or if its replies show that
//!   it restarted.
//! - No entries are sent to a follower while it fetches a table.
//! - In-flight appends are limited in number and bytes ([`crate::Config`]).
//! - Lost appends are detected by heartbeat replies. Each in-flight append records the latest round at the
//!   time of its send. The reply to a later round reports how far the follower's log matches, and so reveals
//!   the loss. This needs no timer, and nothing is sent again to a follower that merely has a slow disk.
//!
//! Out of scope: sending the table. The driver does that and reports the result.

use std::collections::VecDeque;

use distribkv_base::ids::Index;

use crate::config::Config;
use crate::configuration::{ReplicaId, Stamp};
use crate::message::{QuorumStatus, Willingness};
use crate::ready::SnapshotOutcome;

/// The replication state of a follower. See the module documentation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Progress {
    matched: Index,
    /// The latest round at the time when `matched` last grew.
    matched_in: u64,
    /// The part of `matched` that counts towards a quorum.
    counted: Index,
    next: Index,
    mode: Mode,
    window: VecDeque<InFlight>,
    window_bytes: usize,
    fetch: FetchState,
    /// The highest commit index that was sent to the follower.
    pub(super) commit_sent: Index,
    /// The ticks for which it gets the commit index only with appends and regular heartbeats.
    pub(super) deferred_ticks: u32,
    /// The latest round that the follower acknowledged.
    pub(super) round_acked: u64,
    /// With leases: the tick at which that round was sent.
    pub(super) lease_tick: Option<u64>,
    /// Ticks since the follower's latest reply.
    pub(super) contact_ticks: u32,
    /// Ticks since the follower's latest reply that counted towards a quorum.
    pub(super) counted_ticks: u32,
    /// The quorum status of the follower's latest reply.
    pub(super) quorum_status: QuorumStatus,
    /// Whether the follower accepts leadership.
    pub(super) willing: Willingness,
    /// The follower's id and role in the configuration.
    pub(super) replica: ReplicaId,
    pub(super) is_voter: bool,
    /// The newest stamp that the follower acknowledged in this term.
    pub(super) stamp: Stamp,
    /// The replica that has answered in the follower's place.
    pub(super) successor: Option<ReplicaId>,
}

/// How entries are sent to a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Mode {
    /// One append at a time, to find where the logs match.
    Probe,
    /// As many appends as the window allows.
    Replicate,
    /// No appends, because the follower fetches a table.
    Snapshot {
        /// The lowest index that the table must cover.
        pending: Index,
    },
}

/// An unacknowledged append.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct InFlight {
    /// The index of its last entry, or its `prev_index` if it has none.
    last: Index,
    bytes: usize,
    /// The latest round at the time of the send.
    round: u64,
}

/// The state of reading a follower's next entries from the log on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum FetchState {
    Idle,
    /// Entries from this index on were requested.
    Asked(Index),
    /// The read failed, or the entries are not available. Retried at the next heartbeat.
    Failed,
}

impl Progress {
    /// The initial state of a follower. Probing starts at `last`.
    pub(super) fn new(last: Index) -> Self {
        Self {
            matched: Index(0),
            matched_in: 0,
            counted: Index(0),
            next: last.next(),
            mode: Mode::Probe,
            window: VecDeque::new(),
            window_bytes: 0,
            fetch: FetchState::Idle,
            commit_sent: Index(0),
            deferred_ticks: 0,
            round_acked: 0,
            lease_tick: None,
            contact_ticks: 0,
            counted_ticks: 0,
            quorum_status: QuorumStatus::Whole,
            willing: Willingness::Willing,
            replica: ReplicaId(0),
            is_voter: true,
            stamp: Stamp::default(),
            successor: None,
        }
    }

    pub(super) fn matched(&self) -> Index {
        self.matched
    }

    /// The part of `matched` that counts towards a quorum.
    pub(super) fn counted(&self) -> Index {
        self.counted
    }

    pub(super) fn next(&self) -> Index {
        self.next
    }

    pub(super) fn mode(&self) -> Mode {
        self.mode
    }

    /// The number of unacknowledged appends.
    pub(super) fn in_flight(&self) -> usize {
        self.window.len()
    }

    /// Whether an append should be sent now.
    pub(super) fn is_due(&self, config: &Config, last: Index) -> bool {
        if self.fetch != FetchState::Idle {
            return false;
        }
        match self.mode {
            Mode::Probe => self.window.is_empty() && self.matched < last,
            Mode::Replicate => {
                let has_room = self.window.len() < config.window_messages_max;
                self.next <= last && has_room && self.window_bytes < config.window_bytes_max
            }
            Mode::Snapshot { .. } => false,
        }
    }

    /// The maximum size of the next append.
    pub(super) fn budget_bytes(&self, config: &Config) -> usize {
        config.append_bytes_max.min(config.window_bytes_max.saturating_sub(self.window_bytes))
    }

    /// Records that an append is sent: its last index, its size, and the latest round.
    pub(super) fn sent(&mut self, last: Index, bytes: usize, round: u64) {
        assert!(last.0 + 1 >= self.next.0, "sent up to {last}, but the next index is {}", self.next);
        self.window.push_back(InFlight { last, bytes, round });
        self.window_bytes += bytes;
        match self.mode {
            // A probe may be rejected, so `next` waits for its reply. Once the logs match, appends are
            // pipelined (dissertation §10.2.2).
            Mode::Probe => {}
            Mode::Replicate => self.next = last.next(),
            Mode::Snapshot { pending } => {
                panic!("append sent while the follower fetches a table up to {pending}")
            }
        }
    }

    /// Records that the follower replied, and whether the reply counts.
    pub(super) fn record_reply(&mut self, status: QuorumStatus, willing: Willingness) {
        self.contact_ticks = 0;
        self.quorum_status = status;
        self.willing = willing;
        if status.counts() {
            self.counted_ticks = 0;
        }
    }

    /// Advances time by one tick.
    pub(super) fn tick(&mut self) {
        self.contact_ticks = self.contact_ticks.saturating_add(1);
        self.counted_ticks = self.counted_ticks.saturating_add(1);
        self.deferred_ticks = self.deferred_ticks.saturating_sub(1);
    }

    /// Whether the follower waits for a heartbeat with this commit index.
    pub(super) fn awaits_commit(&self, commit: Index) -> bool {
        self.deferred_ticks == 0 && self.commit_sent < commit.min(self.matched)
    }

    /// Records that the follower's log is durable and equal up to `matched`. `round` is the latest round.
    pub(super) fn accept(&mut self, matched: Index, status: QuorumStatus, round: u64) {
        if matched > self.matched {
            (self.matched, self.matched_in) = (matched, round);
        }
        if status.counts() {
            self.counted = self.counted.max(matched);
        }
        while let Some(first) = self.window.front().filter(|first| first.last <= self.matched) {
            self.window_bytes -= first.bytes;
            self.window.pop_front();
        }
        self.record_verified(matched);
        self.next = self.next.max(self.matched.next());
        assert!(
            self.matched < self.next,
            "match index {} is not below next index {}",
            self.matched,
            self.next
        );
    }

    /// Records that the follower's log matches up to an index, durable or not. This is enough to stop
    /// probing.
    fn record_verified(&mut self, verified: Index) {
        if self.mode == Mode::Probe && verified.next() >= self.next {
            self.mode = Mode::Replicate;
            let sent = self.window.back().map_or(Index(0), |last| last.last);
            self.next = verified.next().max(sent.next());
        }
    }

    /// Whether a rejection at `prev` is still relevant.
    pub(super) fn is_rejected_at(&self, prev: Index) -> bool {
        match self.mode {
            Mode::Probe => prev > self.matched && prev.0 == self.next.0 - 1,
            Mode::Replicate => prev > self.matched && prev < self.next,
            Mode::Snapshot { .. } => false,
        }
    }

    /// Returns to probing, starting at `next`.
    pub(super) fn probe_from(&mut self, next: Index) {
        assert!(next > self.matched, "probing at {next}, but the match index is {}", self.matched);
        self.mode = Mode::Probe;
        self.next = next;
        self.window.clear();
        self.window_bytes = 0;
        self.fetch = FetchState::Idle;
    }

    /// Whether a heartbeat reply shows that the follower no longer confirms entries that it acknowledged. The
    /// round began after the acknowledgement, so the follower must have restarted in between. It may have
    /// lost its last entries without a checksum error.
    pub(super) fn has_restarted(&self, round: u64, verified: Index) -> bool {
        verified < self.matched && round > self.matched_in
    }

    /// Resets the match index, because the follower may have lost entries. It certainly holds those up to
    /// `held`, so probing restarts after them.
    pub(super) fn reset_match(&mut self, held: Index) {
        assert!(
            held < self.matched,
            "entries up to {held} are held, but the match index is {}",
            self.matched
        );
        (self.matched, self.counted, self.commit_sent) = (Index(0), Index(0), Index(0));
        self.probe_from(held.next());
    }

    /// Starts to send a table that covers at least the index `pending`, instead of entries.
    pub(super) fn begin_snapshot(&mut self, pending: Index) {
        assert!(pending > self.matched, "table up to {pending}, but the match index is {}", self.matched);
        self.probe_from(pending.next());
        self.mode = Mode::Snapshot { pending };
    }

    /// Handles the result of sending a table. Probing resumes at the next heartbeat, so that a persistent
    /// failure does not cause a busy loop.
    pub(super) fn end_snapshot(&mut self, outcome: SnapshotOutcome) {
        let Mode::Snapshot { pending } = self.mode else { return };
        let from = match outcome {
            SnapshotOutcome::Finished => self.matched.max(pending),
            SnapshotOutcome::Failed => self.matched,
        };
        self.probe_from(from.next());
        self.fetch_failed();
    }

    /// Resumes replication once the follower has all entries before the log's start.
    pub(super) fn resume_at(&mut self, log_start: Index) {
        if matches!(self.mode, Mode::Snapshot { .. }) && self.matched >= log_start {
            self.probe_from(self.matched.next());
            self.mode = Mode::Replicate;
        }
    }

    /// Handles a heartbeat reply. `verified` is the last matching index when the follower received the round.
    /// Appends beyond it that were sent before the round are lost and sent again. Entries can also be skipped
    /// by mistake, if a delayed reply from before a restart of the follower reported them; they are sent,
    /// too.
    pub(super) fn record_round(&mut self, round: u64, verified: Index) {
        self.record_verified(verified);
        let is_lost = |sent: &InFlight| sent.round < round && sent.last > verified;
        let is_skipped = self.mode == Mode::Replicate
            && self.window.is_empty()
            && self.matched.max(verified).next() < self.next;
        if !is_skipped && !self.window.iter().any(is_lost) {
            return;
        }
        match self.mode {
            Mode::Probe | Mode::Snapshot { .. } => self.probe_from(self.next),
            Mode::Replicate => self.probe_from(self.matched.max(verified).next()),
        }
    }

    /// Records that the entries from `next` on were requested from the log on disk.
    pub(super) fn fetch_asked(&mut self) {
        assert!(self.fetch == FetchState::Idle, "a fetch is already in progress: {:?}", self.fetch);
        self.fetch = FetchState::Asked(self.next);
    }

    /// Records that the next entries are not available for now.
    pub(super) fn fetch_failed(&mut self) {
        self.fetch = FetchState::Failed;
    }

    /// Handles the result of a fetch, whose first entry has index `first`. Returns whether it contains the
    /// next entries. Outdated results are ignored.
    pub(super) fn fetch_answered(&mut self, first: Option<Index>) -> bool {
        let FetchState::Asked(asked) = self.fetch else { return false };
        if first.is_some_and(|first| first != asked) {
            return false;
        }
        self.fetch = if first.is_none() { FetchState::Failed } else { FetchState::Idle };
        first.is_some() && asked == self.next
    }

    /// Permits a retry after a failed fetch.
    pub(super) fn retry_fetch(&mut self) {
        if self.fetch == FetchState::Failed {
            self.fetch = FetchState::Idle;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delayed_reply_from_before_a_restart_skips_no_entry() {
        let mut follower = Progress::new(Index(99));
        follower.accept(Index(99), QuorumStatus::Whole, 10);
        follower.sent(Index(100), 1, 10);
        // The follower lost entry 100 before it answered round 13. Its reply to round 11 is delayed.
        follower.record_round(13, Index(99));
        assert_eq!((follower.next(), follower.in_flight()), (Index(100), 0));
        follower.record_round(11, Index(100));
        assert_eq!(follower.next(), Index(101), "the delayed reply reports entry 100");
        follower.record_round(14, Index(99));
        assert_eq!((follower.next(), follower.mode()), (Index(100), Mode::Probe), "entry 100 is sent again");
    }
}
