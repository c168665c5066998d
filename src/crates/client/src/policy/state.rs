//! The state that a policy keeps for each call, each session and the request for the routing table.
//!
//! The transitions are in the sibling modules, because they also send requests and set timers.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{Sequence, SessionId, ShardId};

use crate::backoff::RetryState;
use crate::error::FailedAttempt;
use crate::message::{AttemptId, CallId, Route, Spec, Stamp};
use crate::policy::Extent;
use crate::window::Window;

/// Covers the time that a shard takes to notice an expired session.
const EXPIRY_DELAY: Duration = Duration::from_secs(1);

/// A call in progress.
pub(super) struct Call<P> {
    pub(super) spec: Spec<P>,
    pub(super) extent: Extent,
    pub(super) deadline: Duration,
    /// Unknown until there is a routing table.
    pub(super) shard: Option<ShardId>,
    pub(super) stamp: Option<Stamp>,
    pub(super) phase: Phase,
    pub(super) retry: RetryState,
    /// The time of its timer, until that fires.
    pub(super) wake_at: Option<Duration>,
}

/// The calls whose timers have the same time. Calls that start together time out together, and most are
/// answered before. So a cancelled timer is only counted, and skipped if the time comes.
#[derive(Default)]
pub(super) struct DueCalls {
    pub(super) ids: Vec<CallId>,
    pub(super) cancelled: usize,
}

/// What a call waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// The routing table.
    Table,
    /// The session of its shard, or room in its window.
    Session,
    /// The delay before the next attempt.
    Backoff,
    /// The answer to an attempt.
    InFlight(AttemptId),
}

impl<P> Call<P> {
    /// Which nodes can serve the call.
    pub(super) fn route(&self) -> &Route {
        &self.spec.route
    }

    /// A new call without an attempt.
    pub(super) fn new(spec: Spec<P>, extent: Extent, deadline: Duration) -> Self {
        let (phase, wake_at) = (Phase::Backoff, None);
        Self {
            spec,
            extent,
            deadline,
            shard: None,
            stamp: None,
            phase,
            retry: RetryState::default(),
            wake_at,
        }
    }

    /// The shard of the call, if known.
    pub(super) fn shard(&self) -> Option<ShardId> {
        self.shard
    }
}

/// The session of one shard, and the writes that wait for it.
#[derive(Default)]
pub(super) struct ShardSession {
    pub(super) state: SessionState,
    pub(super) waiting: BTreeSet<CallId>,
    pub(super) retry: RetryState,
    pub(super) wake_at: Option<Duration>,
}

/// The state of a session; see the diagram in [`sessions`](super::sessions).
#[derive(Default)]
pub(super) enum SessionState {
    #[default]
    Closed,
    /// `None` between two attempts.
    Opening(Option<AttemptId>, Bytes),
    Open(OpenSession),
}

/// An open session.
pub(super) struct OpenSession {
    pub(super) id: SessionId,
    pub(super) ttl: Duration,
    /// When the latest answered request was sent and answered. The shard counts from a time in between.
    pub(super) renewed_at: Duration,
    answered_at: Duration,
    pub(super) window: Window,
    pub(super) keep_alive: Option<AttemptId>,
    /// The highest sequence whose outcome is unknown. A later write has to acknowledge it, because the node
    /// then refuses a delayed copy, which could overwrite that write.
    pub(super) fence: Sequence,
    /// The highest acknowledgement that the shard has answered.
    confirmed: Sequence,
    /// The latest sequence with a large answer, until a request acknowledges it.
    pub(super) large_answer: Option<Sequence>,
    /// A node has reported its end, but the shard may still have it. Writes wait for a KeepAlive.
    pub(super) is_suspended: bool,
}

impl ShardSession {
    /// Assigns the next sequence, if the session is open, its window has room and no other write waits.
    pub(super) fn next_stamp(&mut self, window_max: u64, now: Duration) -> Option<Stamp> {
        let SessionState::Open(open) = &mut self.state else { return None };
        if !self.waiting.is_empty() || !open.is_usable(now) {
            return None;
        }
        open.next_stamp(window_max)
    }

    /// The last failure to open the session.
    pub(super) fn last(&self) -> Option<FailedAttempt> {
        self.retry.last.clone()
    }

    /// Removes the longest waiting write, if the session can assign a sequence to it.
    pub(super) fn pop_sendable(&mut self, window_max: u64, now: Duration) -> Option<CallId> {
        let has_room =
            self.as_open().is_some_and(|open| open.window.has_room(window_max) && open.is_usable(now));
        if has_room { self.waiting.pop_first() } else { None }
    }

    /// The session, if it is open.
    pub(super) fn as_open(&mut self) -> Option<&mut OpenSession> {
        match &mut self.state {
            SessionState::Open(open) => Some(open),
            SessionState::Closed | SessionState::Opening(..) => None,
        }
    }
}

impl OpenSession {
    pub(super) fn new(id: SessionId, ttl: Duration, sent_at: Duration, now: Duration) -> Self {
        Self {
            id,
            ttl,
            renewed_at: sent_at,
            answered_at: now,
            window: Window::default(),
            keep_alive: None,
            fence: Sequence(0),
            confirmed: Sequence(0),
            large_answer: None,
            is_suspended: false,
        }
    }

    /// Records that the shard has answered a request with this acknowledgement.
    pub(super) fn renew(&mut self, acknowledged: Sequence, sent_at: Duration, now: Duration) {
        self.renewed_at = self.renewed_at.max(sent_at);
        self.answered_at = now;
        self.confirmed = self.confirmed.max(acknowledged);
        self.large_answer = self.large_answer.filter(|large| *large > acknowledged);
    }

    /// Whether one of its writes may still be applied.
    pub(super) fn is_in_doubt(&self) -> bool {
        self.fence > self.confirmed || self.window.given() > self.window.acknowledged()
    }

    /// Whether it may be replaced after a report of its end that may be early.
    pub(super) fn is_replaceable(&self, now: Duration) -> bool {
        !self.is_in_doubt() || now >= self.answered_at + self.ttl + EXPIRY_DELAY
    }

    /// Whether it needs a KeepAlive before the regular one.
    pub(super) fn needs_keep_alive(&self) -> bool {
        self.is_suspended || self.large_answer.is_some_and(|large| large <= self.window.acknowledged())
    }

    /// Whether the session may expire before a request arrives. A lost attempt could not be repeated then.
    pub(super) fn is_stale(&self, now: Duration) -> bool {
        now >= self.renewed_at + (self.ttl - self.ttl / 8)
    }

    fn is_usable(&self, now: Duration) -> bool {
        !self.is_stale(now) && !self.is_suspended && self.window.acknowledged() >= self.fence
    }

    /// The stamp of the next request, if the window has room.
    pub(super) fn next_stamp(&mut self, window_max: u64) -> Option<Stamp> {
        let sequence = self.window.give(window_max)?;
        let acknowledged = self.window.acknowledged();
        self.large_answer = self.large_answer.filter(|large| *large > acknowledged);
        Some(Stamp { session: self.id, sequence, acknowledged })
    }

    /// The time of the next KeepAlive. It leaves time for two more attempts before the session expires.
    pub(super) fn keep_alive_at(&self) -> Duration {
        self.renewed_at + self.ttl / 3
    }
}

/// The state of the request for the routing table.
#[derive(Default)]
pub(super) struct Refresh {
    pub(super) in_flight: Option<AttemptId>,
    pub(super) asked_at: Option<Duration>,
    /// Whether an address has failed since then.
    pub(super) is_doubted: bool,
    pub(super) wake_at: Option<Duration>,
    pub(super) retry: RetryState,
}

impl Refresh {
    /// The last failure.
    pub(super) fn last(&self) -> Option<FailedAttempt> {
        self.retry.last.clone()
    }
}
