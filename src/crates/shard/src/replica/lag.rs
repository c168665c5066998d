//! Detects that the state of a replica is too far behind to serve reads, for health checks.
//!
//! The local commit index is not enough: it stands still while the replica fetches a table or cannot write
//! its log. So the indexes in the leader's messages count too, and those that reads wait for.

use std::time::Duration;

use distribkv_base::ids::Index;
use distribkv_env::Instant;
use distribkv_raft::Body;

/// The longest time that a healthy replica takes to apply an entry that it knows to be committed.
const DELAY_MAX: Duration = Duration::from_secs(2);

/// The distance between the committed entries and the state of a replica.
#[derive(Default)]
pub(crate) struct Lag {
    /// The highest index that is known to be committed.
    committed: Index,
    /// The last entry that only a table of the leader can provide.
    offered: Index,
    /// The entry whose delay is being measured, and since when.
    measured: Option<(Index, Instant)>,
    /// Whether the last measured entry was late.
    is_late: bool,
    /// The delay of the last measured entry.
    delay: Duration,
}

impl Lag {
    /// Notes the committed index or the table that a leader's message names.
    pub(crate) fn observe(&mut self, message: &Body) {
        match *message {
            Body::Append { commit, .. } => self.note_committed(commit),
            Body::Snapshot { index, .. } => self.offered = self.offered.max(index),
            _ => {}
        }
    }

    /// Notes that an entry is committed.
    pub(crate) fn note_committed(&mut self, index: Index) {
        self.committed = self.committed.max(index);
    }

    /// Whether the replica needs a table or applies entries late. After a late entry, this holds until one is
    /// applied in time or none is left.
    pub(crate) fn check(&mut self, applied: Index, now: Instant) -> bool {
        if let Some((index, since)) = self.measured {
            let is_overdue = now.since(since) >= DELAY_MAX;
            self.is_late = is_overdue || (self.is_late && applied < index);
            self.delay = if applied < index { self.delay.max(now.since(since)) } else { now.since(since) };
            self.measured = self.measured.filter(|_| applied < index);
        }
        if applied >= self.committed {
            (self.is_late, self.delay) = (false, Duration::ZERO);
        } else if self.measured.is_none() {
            self.measured = Some((self.committed, now));
        }
        self.is_late || applied < self.offered
    }

    /// How long entries take to be applied, as of the last check. `None` while the replica needs a table.
    pub(crate) fn delay(&self, applied: Index) -> Option<Duration> {
        (applied >= self.offered).then_some(self.delay)
    }
}
