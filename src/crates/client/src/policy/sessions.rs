//! The sessions of a policy: one for each shard, opened by the first write to it.
//!
//! ```text
//!           a write waits             answer
//! Closed ───────────────► Opening ──────────────► Open ── every ttl/3 without use: KeepAlive
//!    ▲ no write waits        │ ▲ refused, lost      │
//!    └───────────────────────┘ └── after a delay    │
//!    └──────────────── SESSION_EXPIRED, Close ──────┘
//! ```
//!
//! If the answer to an Open is lost, the node may have opened a session that is never used. It expires by
//! itself. An answered write renews its session. The client counts the session's life from the time when the
//! request was sent, so a session never expires earlier on the node than the client expects.
//!
//! Invariants:
//! - Only an open session assigns sequences, within its window. Writes wait in FIFO order.
//! - A write waits only while the session is not open, its window is full, it is past its time to live and
//!   not renewed yet, or a write with an unknown outcome cannot be acknowledged yet.
//! - An acknowledgement fences a write only within its session. So a session with a write in doubt is
//!   replaced only after a report of its end that is proven, or that comes after its time to live.
//!
//! An idle session is kept open as long as the client exists.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{Sequence, SessionId, ShardId};
use distribkv_base::planted::PlantedBug;

use crate::backoff::RetryState;
use crate::error::{Cause, FailedAttempt, Reaction};
use crate::message::{Answer, CallId, Request, Route, Stamp};
use crate::policy::state::{Call, OpenSession, SessionState, ShardSession};
use crate::policy::{Attempt, Lifecycle, Note, Outcome, Policy, Purpose, Timer, delay_after};

/// The shortest ttl of the protocol. A shorter one from a node is raised to this value.
const TTL_MIN: Duration = Duration::from_secs(1);
/// The delay of an early KeepAlive. A write that follows at once makes it unnecessary.
const EARLY_KEEP_ALIVE_DELAY: Duration = Duration::from_millis(1);

impl<P: Clone, A> Policy<P, A> {
    /// Queues a write for the session of its shard, and opens the session if it is closed.
    pub(super) fn queue_for_session(&mut self, shard: ShardId, id: CallId, key: Bytes) {
        let session = self.sessions.entry(shard).or_default();
        assert!(session.waiting.insert(id), "{id:?} already waits for the session of shard {shard}");
        match session.state {
            SessionState::Closed => {
                session.retry = RetryState::default();
                session.state = SessionState::Opening(None, key);
                self.send_open(shard);
            }
            // Its renewals have stopped after a lasting refusal.
            SessionState::Open(_) if session.wake_at.is_none() => self.send_keep_alive(shard),
            SessionState::Opening(..) | SessionState::Open(_) => {}
        }
    }

    /// Removes a call that has ended from the queue.
    pub(super) fn leave_queue(&mut self, shard: ShardId, id: CallId) {
        if let Some(session) = self.sessions.get_mut(&shard) {
            session.waiting.remove(&id);
        }
    }

    /// The current acknowledged sequence for a retry with this stamp.
    pub(super) fn acknowledged_of(&mut self, shard: ShardId, stamp: Stamp) -> Sequence {
        let too_far = self.config.has_bug(PlantedBug::ClerkAcknowledgedTooFar);
        let Some(open) = self.sessions.get_mut(&shard).and_then(ShardSession::as_open) else {
            return stamp.acknowledged;
        };
        if open.id != stamp.session {
            return stamp.acknowledged;
        }
        if too_far {
            return Sequence(stamp.sequence.0 - 1);
        }
        assert!(open.window.acknowledged() < stamp.sequence, "{stamp:?} is retried after acknowledgement");
        open.window.acknowledged()
    }

    /// Marks a sequence as finished: no attempt with this stamp follows. This may let queued writes proceed.
    pub(super) fn sequence_finished(&mut self, shard: Option<ShardId>, stamp: Option<Stamp>) {
        let (Some(shard), Some(stamp)) = (shard, stamp) else { return };
        let Some(open) = self.sessions.get_mut(&shard).and_then(ShardSession::as_open) else { return };
        if open.id == stamp.session {
            open.window.finish(stamp.sequence);
            if open.is_suspended && open.is_replaceable(self.now) {
                return self.session_expired(shard, stamp.session);
            }
            self.send_waiting(shard);
            self.schedule_early_keep_alive(shard);
        }
    }

    /// Stops the writes of a session after a report of its end that may be early.
    pub(super) fn suspend_session(&mut self, shard: ShardId, id: SessionId) {
        if let Some(open) = self.sessions.get_mut(&shard).and_then(ShardSession::as_open) {
            open.is_suspended |= open.id == id;
        }
    }

    fn schedule_early_keep_alive(&mut self, shard: ShardId) {
        let Some(session) = self.sessions.get_mut(&shard) else { return };
        let at = self.now + EARLY_KEEP_ALIVE_DELAY;
        let is_needed = session.as_open().is_some_and(|it| it.keep_alive.is_none() && it.needs_keep_alive());
        if is_needed && session.wake_at.is_none_or(|due| due > at) {
            self.set_session_timer(shard, Some(at));
        }
    }

    /// A node has reported that the session does not exist. The next write opens a new one.
    pub(super) fn session_expired(&mut self, shard: ShardId, expired: SessionId) {
        let Some(session) = self.sessions.get_mut(&shard) else { return };
        let Some(open) = session.as_open().filter(|open| open.id == expired) else { return };
        if let Some(attempt) = open.keep_alive {
            self.attempts.remove(&attempt);
        }
        session.state = SessionState::Closed;
        let waiting = std::mem::take(&mut session.waiting);
        self.set_session_timer(shard, None);
        for id in waiting {
            self.advance(id);
        }
    }

    /// Queues the waiting writes again, because the cluster was restored with another number of shards. An
    /// Open in progress is given up: its key may belong to another shard now. An open session stays until a
    /// node reports its end.
    pub(super) fn requeue_writes(&mut self) {
        let (mut waiting, mut given_up) = (BTreeSet::new(), Vec::new());
        for (shard, session) in &mut self.sessions {
            waiting.append(&mut session.waiting);
            if let SessionState::Opening(in_flight, _) = session.state {
                session.state = SessionState::Closed;
                given_up.push((*shard, in_flight));
            }
        }
        for (shard, in_flight) in given_up {
            self.set_session_timer(shard, None);
            if let Some(attempt) = in_flight {
                self.attempts.remove(&attempt);
            }
        }
        for id in waiting {
            self.advance(id);
        }
    }

    /// Sends queued writes as long as the window has room.
    fn send_waiting(&mut self, shard: ShardId) {
        let window_max = self.config.window_max;
        while let Some(first) =
            self.sessions.get_mut(&shard).and_then(|s| s.pop_sendable(window_max, self.now))
        {
            if self.is_past_deadline(first) {
                self.fail(first);
            } else if let Some(open) = self.sessions.get_mut(&shard).and_then(ShardSession::as_open)
                && let Some(stamp) = open.next_stamp(window_max)
            {
                self.send_stamped(first, stamp);
            }
        }
    }

    /// Sends an Open request. Its key is that of the first queued write; any key of the shard works.
    fn send_open(&mut self, shard: ShardId) {
        let random = self.rng.next_u64();
        let Some(session) = self.sessions.get_mut(&shard) else { return };
        let SessionState::Opening(_, key) = &session.state else { return };
        let request = Request::Open { key: key.clone(), ttl: self.config.session_ttl };
        let target = self.routing.pick(Some(shard), session.retry.avoid, self.now, random);
        let timeout = self.config.attempt_timeout;
        let attempt = self.send(Purpose::Open(shard), target, request, timeout);
        if let Some(session) = self.sessions.get_mut(&shard)
            && let SessionState::Opening(in_flight, _) = &mut session.state
        {
            *in_flight = Some(attempt);
        }
        self.set_session_timer(shard, Some(self.now + timeout));
    }

    /// Handles the outcome of an Open. A final refusal ends the queued writes. After any other failure, the
    /// request is retried as long as a write waits.
    pub(super) fn on_open_outcome(&mut self, shard: ShardId, attempt: &Attempt, outcome: Outcome<A>) {
        match outcome {
            Outcome::Answered(Answer::Opened { session, ttl, shard: of }) if of == shard && session.0 > 0 => {
                self.opened(shard, session, ttl, attempt.sent_at);
            }
            Outcome::Answered(_) => {
                let address = self.routing.address(attempt.target);
                let detail = "the node opened a session on another shard".to_owned();
                self.request_table();
                self.open_failed(
                    shard,
                    attempt,
                    FailedAttempt { address, cause: Cause::Unanswered, detail },
                    None,
                );
            }
            Outcome::Refused(refusal, failed) => match refusal.reason.reaction() {
                Reaction::RetryElsewhere | Reaction::RetryLater => {
                    self.open_failed(shard, attempt, failed, Some(&refusal));
                }
                Reaction::FreeSpace | Reaction::NewSession | Reaction::OutcomeUnknown => {
                    self.open_refused(shard, &failed, false);
                }
                Reaction::ChangeRequest => self.open_refused(shard, &failed, true),
            },
            Outcome::Lost(failed) => self.open_failed(shard, attempt, failed, None),
        }
    }

    /// Stores the new session and sends the queued writes.
    fn opened(&mut self, shard: ShardId, id: SessionId, ttl: Duration, sent_at: Duration) {
        self.revoke_stamps(shard, id);
        let Some(session) = self.sessions.get_mut(&shard) else { return };
        assert!(
            matches!(session.state, SessionState::Opening(..)),
            "the session of shard {shard} was opened without a request"
        );
        let open = OpenSession::new(id, ttl.max(TTL_MIN), sent_at, self.now);
        let keep_alive_at = open.keep_alive_at();
        session.retry = RetryState::default();
        session.state = SessionState::Open(open);
        self.set_session_timer(shard, Some(keep_alive_at));
        self.send_waiting(shard);
    }

    /// The session cannot be opened, so the queued writes end as not executed. If the refusal may concern
    /// only the key in the request, then only the writes of that key end, and the others retry with their own
    /// key.
    fn open_refused(&mut self, shard: ShardId, failed: &FailedAttempt, may_concern_key: bool) {
        let Some(session) = self.sessions.get_mut(&shard) else { return };
        let refused_key = match std::mem::take(&mut session.state) {
            SessionState::Opening(_, key) if may_concern_key => Some(Route::Key(key)),
            SessionState::Opening(..) | SessionState::Closed | SessionState::Open(_) => None,
        };
        let waiting = std::mem::take(&mut session.waiting);
        self.set_session_timer(shard, None);
        let is_refused = |id: &CallId| {
            let route = self.calls.get(id).map(Call::route);
            refused_key.is_none() || route.is_none_or(|route| Some(route) == refused_key.as_ref())
        };
        let (refused, others): (BTreeSet<CallId>, BTreeSet<CallId>) =
            waiting.into_iter().partition(is_refused);
        self.fail_queued(refused, failed);
        for id in others {
            self.advance(id);
        }
    }

    /// Schedules another Open: at once if the node named the leader, otherwise after a delay.
    fn open_failed(
        &mut self,
        shard: ShardId,
        attempt: &Attempt,
        failed: FailedAttempt,
        refusal: Option<&super::Refusal>,
    ) {
        let Some(session) = self.sessions.get_mut(&shard) else { return };
        let SessionState::Opening(in_flight, _) = &mut session.state else { return };
        *in_flight = None;
        session.retry.last = Some(failed);
        session.retry.avoid = Some(attempt.target);
        let retry = &mut session.retry;
        let delay = delay_after(&self.config, &self.routing, &mut self.rng, retry, attempt.target, refusal);
        if delay.is_zero() {
            return self.send_open(shard);
        }
        self.set_session_timer(shard, Some(self.now + delay));
    }

    /// The timer of the session has fired: an attempt has timed out, or the next one is due.
    pub(super) fn session_timer_fired(&mut self, shard: ShardId) {
        let Some(session) = self.sessions.get_mut(&shard) else { return };
        session.wake_at = None;
        match &session.state {
            SessionState::Closed => {}
            SessionState::Opening(Some(attempt), _) => {
                let attempt = *attempt;
                self.attempt_timed_out(attempt);
            }
            SessionState::Opening(None, _) if session.waiting.is_empty() => {
                session.state = SessionState::Closed
            }
            SessionState::Opening(None, _) => self.send_open(shard),
            SessionState::Open(open) => match open.keep_alive {
                Some(attempt) => self.attempt_timed_out(attempt),
                None if open.keep_alive_at() > self.now && !open.needs_keep_alive() => {
                    let at = open.keep_alive_at();
                    self.set_session_timer(shard, Some(at));
                }
                None => self.send_keep_alive(shard),
            },
        }
    }

    /// Renews the session. The request carries `acknowledged`, so the node can free answers of an idle
    /// client.
    fn send_keep_alive(&mut self, shard: ShardId) {
        let random = self.rng.next_u64();
        let Some(session) = self.sessions.get_mut(&shard) else { return };
        let SessionState::Open(open) = &session.state else { return };
        let request = Request::KeepAlive { session: open.id, acknowledged: open.window.acknowledged() };
        let target = self.routing.pick(Some(shard), session.retry.avoid, self.now, random);
        let timeout = self.config.attempt_timeout;
        let purpose = Purpose::KeepAlive(shard, open.id, open.window.acknowledged());
        let attempt = self.send(purpose, target, request, timeout);
        if let Some(open) = self.sessions.get_mut(&shard).and_then(ShardSession::as_open) {
            open.keep_alive = Some(attempt);
        }
        self.set_session_timer(shard, Some(self.now + timeout));
    }

    /// Handles the outcome of a KeepAlive. The client gives up the session only if the node reports that it
    /// does not exist, or refuses it beyond its time to live.
    pub(super) fn on_keep_alive_outcome(
        &mut self,
        shard: ShardId,
        id: SessionId,
        acknowledged: Sequence,
        attempt: &Attempt,
        outcome: Outcome<A>,
    ) {
        let Some(session) = self.sessions.get_mut(&shard) else { return };
        let SessionState::Open(open) = &mut session.state else { return };
        // The answer may be for an earlier session of this shard.
        if open.id != id {
            return;
        }
        open.keep_alive = None;
        let is_stale = open.is_stale(self.now);
        let (refusal, failed) = match outcome {
            Outcome::Answered(answer) => {
                if let Answer::KeptAlive { ttl } = answer {
                    open.ttl = ttl.max(TTL_MIN);
                    open.is_suspended = false;
                    open.renew(acknowledged, attempt.sent_at, self.now);
                }
                session.retry = RetryState::default();
                let at = open.keep_alive_at().max(self.now + TTL_MIN / 3);
                self.set_session_timer(shard, Some(at));
                self.send_waiting(shard);
                return self.schedule_early_keep_alive(shard);
            }
            Outcome::Refused(refusal, failed) => (Some(refusal), failed),
            Outcome::Lost(failed) => (None, failed),
        };
        session.retry.last = Some(failed.clone());
        let reaction = refusal.as_ref().map(|refusal| refusal.reason.reaction());
        if reaction == Some(Reaction::NewSession) {
            if attempt.note != Some(Note::UnprovenEnd) || open.is_replaceable(self.now) {
                return self.session_expired(shard, id);
            }
            open.is_suspended = true;
        }
        let is_lasting = matches!(reaction, Some(Reaction::ChangeRequest | Reaction::FreeSpace));
        if is_lasting && (is_stale || open.is_suspended) {
            if !open.is_in_doubt() {
                // The next Open reports the refusal to the waiting writes.
                return self.session_expired(shard, id);
            }
            // The shard may still have the session when the user returns.
            open.is_suspended = true;
            let waiting = std::mem::take(&mut session.waiting);
            self.set_session_timer(shard, None);
            return self.fail_queued(waiting, &failed);
        }
        session.retry.avoid = Some(attempt.target);
        let retry = &mut session.retry;
        let asked = attempt.target;
        let delay = delay_after(&self.config, &self.routing, &mut self.rng, retry, asked, refusal.as_ref());
        self.set_session_timer(shard, Some(self.now + delay.max(self.config.backoff.first)));
    }

    /// Sends one Close for each open session. A session whose Close is lost expires by itself.
    pub(super) fn close_sessions(&mut self) {
        assert!(
            self.lifecycle == Lifecycle::Closing && self.calls.is_empty(),
            "sessions are closed with {} calls in progress",
            self.calls.len()
        );
        for (shard, mut session) in std::mem::take(&mut self.sessions) {
            let Some(open) = session.as_open() else { continue };
            let request = Request::Close { session: open.id };
            let purpose = Purpose::Close(open.id);
            let random = self.rng.next_u64();
            let target = self.routing.pick(Some(shard), None, self.now, random);
            self.send(purpose, target, request, self.config.attempt_timeout);
        }
    }

    /// Sets the timer of the session.
    fn set_session_timer(&mut self, shard: ShardId, at: Option<Duration>) {
        let Some(session) = self.sessions.get_mut(&shard) else { return };
        let old = std::mem::replace(&mut session.wake_at, at);
        self.set_timer(Timer::Session(shard), old, at);
    }
}
