//! The life of a call of a [`Policy`]; the state diagram is in [`policy`](super).
//!
//! Invariants:
//! - A call in the phase `InFlight` has exactly one attempt, in any other phase it has none.
//! - Every call has exactly one timer, at its deadline or earlier.
//! - The number of lost attempts of a call never decreases. It decides whether the call may end in an error
//!   that guarantees "not executed".

use std::collections::BTreeSet;
use std::time::Duration;

use distribkv_base::ids::{NodeId, SessionId, ShardId};
use distribkv_base::planted::PlantedBug;

use crate::error::{Cause, Error, FailedAttempt, Reaction, Reason};
use crate::message::{Action, Answer, AttemptId, CallId, Kind, Refusal, Request, Route, Stamp, Target};
use crate::policy::state::{Phase, ShardSession};
use crate::policy::{Attempt, Note, Outcome, Policy, Purpose, RENEWING_ATTEMPTS_MAX, Timer, delay_after};

/// State transitions of calls.
impl<P: Clone, A> Policy<P, A> {
    /// Sends the call, or makes it wait for the routing table or a session. Either sets its timer.
    pub(super) fn advance(&mut self, id: CallId) {
        if self.is_past_deadline(id) {
            return self.fail(id);
        }
        let Some(call) = self.calls.get_mut(&id) else { return };
        // A restore may have moved the key. Only a stamp binds the call to the shard of its session.
        if call.stamp.is_none() {
            call.shard = match &call.spec.route {
                Route::Key(key) => self.routing.shard_of(key),
                Route::Shard(shard) => Some(*shard),
                Route::Anywhere => None,
            };
        }
        let is_batch = call.extent.slots.is_some();
        let waits_for_table = call.shard.is_none()
            && (call.spec.kind == Kind::Write || (is_batch && self.refresh.retry.last.is_none()));
        if let (Some((low, high)), None, false) = (call.extent.slots, call.stamp, waits_for_table)
            && (call.shard.is_none() || self.routing.shard_of_slot(low) != self.routing.shard_of_slot(high))
        {
            let (address, cause) = (self.routing.address(Target(0)), Cause::Refused(Reason::CrossShard));
            call.retry.last = Some(FailedAttempt { address, cause, detail: String::new() });
            return self.fail(id);
        }
        if (call.spec.kind != Kind::Write && !waits_for_table) || call.stamp.is_some() {
            return self.send_call(id);
        }
        match call.shard {
            Some(shard) => self.stamp_or_queue(id, shard),
            None => {
                call.phase = Phase::Table;
                self.set_call_timer(id, None);
                self.request_table();
            }
        }
    }

    /// Assigns the next sequence of the shard's session to the call, or queues the call for one. A call keeps
    /// its sequence as long as an attempt may still be executed.
    fn stamp_or_queue(&mut self, id: CallId, shard: ShardId) {
        let Some(call) = self.calls.get_mut(&id) else { return };
        call.stamp = self.sessions.entry(shard).or_default().next_stamp(self.config.window_max, self.now);
        if call.stamp.is_some() {
            return self.send_call(id);
        }
        call.phase = Phase::Session;
        let Route::Key(key) = call.spec.route.clone() else { return };
        self.set_call_timer(id, None);
        self.queue_for_session(shard, id, key);
    }

    /// Sends a call that was queued for its stamp.
    pub(super) fn send_stamped(&mut self, id: CallId, stamp: Stamp) {
        let Some(call) = self.calls.get_mut(&id) else { return };
        assert!(call.stamp.is_none(), "{id:?} already has {:?}, and got {stamp:?}", call.stamp);
        call.stamp = Some(stamp);
        self.send_call(id);
    }

    /// Whether the deadline of the call has passed.
    pub(super) fn is_past_deadline(&self, id: CallId) -> bool {
        self.calls.get(&id).is_some_and(|call| call.deadline <= self.now)
    }

    /// Starts one attempt. Every attempt carries the latest acknowledged sequence: if the node refused the
    /// previous one because the session's window was full, this frees room in it.
    fn send_call(&mut self, id: CallId) {
        let random = self.rng.next_u64();
        let Some(call) = self.calls.get_mut(&id) else { return };
        let shard = if call.spec.kind == Kind::ReadAnywhere { None } else { call.shard };
        let target = self.routing.pick(shard, call.retry.avoid, self.now, random);
        let attempt_timeout = self.config.attempt_timeout.saturating_mul(1 << call.retry.lost.min(10));
        let transfer = self.config.transfer_time(call.extent.bytes);
        let timeout = attempt_timeout.saturating_add(transfer).min(call.deadline.saturating_sub(self.now));
        let payload = call.spec.payload.clone();
        let mut stamp = call.stamp;
        if let (Some(stamp), Some(shard)) = (&mut stamp, call.shard) {
            stamp.acknowledged = self.acknowledged_of(shard, *stamp);
        }
        let attempt = self.send(Purpose::Call(id), target, Request::Call { payload, stamp }, timeout);
        if let Some(call) = self.calls.get_mut(&id) {
            call.stamp = stamp;
            call.phase = Phase::InFlight(attempt);
        }
        self.set_call_timer(id, Some(self.now + timeout));
        self.probe(shard);
    }

    /// Restarts the timeout of an attempt whose answer is arriving, and for a scan also that of its
    /// call. Returns whether the attempt is still awaited.
    pub(crate) fn extend(&mut self, now: Duration, attempt: AttemptId, timeout: Duration) -> bool {
        let Some(attempt) = self.attempts.get(&attempt) else { return false };
        let now = now.max(self.now);
        if let Purpose::Call(id) = attempt.purpose
            && let Some(call) = self.calls.get_mut(&id)
            && call.deadline > now
        {
            if call.extent.is_scan && call.retry.lost < RENEWING_ATTEMPTS_MAX {
                call.deadline = now + call.spec.timeout;
            }
            let at = call.wake_at.max(Some(now + timeout));
            self.set_call_timer(id, at);
        }
        true
    }

    /// Handles the outcome of the call's attempt.
    pub(super) fn on_call_outcome(&mut self, id: CallId, attempt: &Attempt, outcome: Outcome<A>) {
        match outcome {
            Outcome::Answered(Answer::Call { answer, served_by }) => {
                self.call_answered(id, attempt, answer, served_by);
            }
            Outcome::Answered(
                Answer::Opened { .. } | Answer::KeptAlive { .. } | Answer::Closed | Answer::Table(_),
            ) => {
                let address = self.routing.address(attempt.target);
                let detail = "the answer belongs to another request".to_owned();
                self.call_lost(id, attempt, FailedAttempt { address, cause: Cause::Unanswered, detail });
            }
            Outcome::Refused(refusal, failed) => self.call_refused(id, attempt, &refusal, failed),
            Outcome::Lost(failed) => self.call_lost(id, attempt, failed),
        }
    }

    /// Returns the answer to the caller. The node that served it is the leader, and the session was alive
    /// when the request was sent.
    fn call_answered(&mut self, id: CallId, attempt: &Attempt, answer: A, served_by: Option<NodeId>) {
        let Some(call) = self.calls.get(&id) else { return };
        let (shard, stamp) = (call.shard, call.stamp);
        let led = call.spec.kind != Kind::ReadAnywhere;
        if let (Some(shard), Some(node), true) = (shard, served_by, led) {
            self.set_leader(shard, node);
        }
        if let (Some(shard), Some(stamp)) = (shard, stamp)
            && let Some(open) = self.sessions.get_mut(&shard).and_then(ShardSession::as_open)
            && open.id == stamp.session
        {
            open.renew(stamp.acknowledged, attempt.sent_at, self.now);
            if attempt.note == Some(Note::LargeAnswer) {
                open.large_answer = open.large_answer.max(Some(stamp.sequence));
            }
        }
        self.finish(id, Ok(answer));
    }

    /// Handles a refusal. The reaction depends on the reason and on whether an earlier attempt was lost.
    fn call_refused(&mut self, id: CallId, attempt: &Attempt, refusal: &Refusal, failed: FailedAttempt) {
        let Some(call) = self.calls.get_mut(&id) else { return };
        call.retry.last = Some(failed);
        let reaction = refusal.reason.reaction();
        call.retry.avoid = (reaction == Reaction::RetryElsewhere).then_some(attempt.target);
        let lost = call.retry.lost > 0;
        match reaction {
            Reaction::RetryLater if !lost => {
                // The session's window may be full. Then the node can free answers only once this sequence is
                // finished, which is safe, because nothing was executed under it.
                let (stamp, shard) = (call.stamp.take(), call.shard);
                self.retry_after_backoff(id, attempt.target, Some(refusal));
                self.sequence_finished(shard, stamp);
            }
            Reaction::RetryElsewhere | Reaction::RetryLater => {
                self.retry_after_backoff(id, attempt.target, Some(refusal))
            }
            // The node may have a stored answer, and can return it once there is free space.
            Reaction::FreeSpace if lost => self.retry_after_backoff(id, attempt.target, Some(refusal)),
            Reaction::FreeSpace => self.fail(id),
            Reaction::NewSession => self.call_without_session(id, attempt),
            Reaction::OutcomeUnknown => {
                call.retry.lost += 1;
                self.fail(id);
            }
            Reaction::ChangeRequest => self.fail(id),
        }
    }

    /// The session does not exist on the node. A lost attempt may have been executed before it expired.
    fn call_without_session(&mut self, id: CallId, attempt: &Attempt) {
        let may_be_executed = self.may_be_executed(id);
        let Some(call) = self.calls.get_mut(&id) else { return };
        let (Some(stamp), Some(shard)) = (call.stamp, call.shard) else { return self.fail(id) };
        let first_time = call.retry.rounds == 0;
        call.retry.rounds += 1;
        let unused = if may_be_executed { None } else { call.stamp.take() };
        if attempt.note == Some(Note::UnprovenEnd) {
            self.suspend_session(shard, stamp.session);
            self.sequence_finished(Some(shard), unused);
        } else {
            self.session_expired(shard, stamp.session);
        }
        match (may_be_executed, first_time) {
            (true, _) => self.fail(id),
            (false, true) => self.advance(id),
            (false, false) => self.retry_after_backoff(id, attempt.target, None),
        }
    }

    /// Handles a lost attempt. From now on, only an answer can tell whether the call was executed.
    fn call_lost(&mut self, id: CallId, attempt: &Attempt, failed: FailedAttempt) {
        let Some(call) = self.calls.get_mut(&id) else { return };
        call.retry.last = Some(failed);
        call.retry.avoid = Some(attempt.target);
        call.retry.lost += 1;
        if call.spec.kind == Kind::WriteOnce {
            return self.fail(id);
        }
        if self.config.has_bug(PlantedBug::ClerkResendWithNewSequence) {
            let (stamp, shard) = (call.stamp.take(), call.shard);
            self.sequence_finished(shard, stamp);
        }
        self.retry_after_backoff(id, attempt.target, None);
    }

    /// Schedules the next attempt, or ends the call if its deadline comes first.
    fn retry_after_backoff(&mut self, id: CallId, asked: Target, refusal: Option<&Refusal>) {
        let Some(call) = self.calls.get_mut(&id) else { return };
        let delay = delay_after(&self.config, &self.routing, &mut self.rng, &mut call.retry, asked, refusal);
        let at = self.now + delay;
        if at >= call.deadline {
            return self.fail(id);
        }
        call.phase = Phase::Backoff;
        if delay.is_zero() {
            return self.advance(id);
        }
        self.set_call_timer(id, Some(at));
    }

    /// Fires the timers that are set to this time, in the order of the calls.
    pub(super) fn call_timers_fired(&mut self, at: Duration) {
        let mut ids = self.due_calls.remove(&at).unwrap_or_default().ids;
        ids.sort_unstable();
        for id in ids {
            self.call_timer_fired(id, at);
        }
    }

    /// The attempt of the call has timed out, its backoff is over, or its deadline has passed.
    fn call_timer_fired(&mut self, id: CallId, at: Duration) {
        let Some(call) = self.calls.get_mut(&id).filter(|call| call.wake_at == Some(at)) else { return };
        call.wake_at = None;
        match call.phase {
            Phase::InFlight(attempt) => self.attempt_timed_out(attempt),
            Phase::Backoff if self.now < call.deadline => self.advance(id),
            Phase::Backoff | Phase::Table | Phase::Session => self.fail(id),
        }
    }

    /// Ends a call with an error.
    pub(super) fn fail(&mut self, id: CallId) {
        let may_be_executed = self.may_be_executed(id);
        let Some(call) = self.calls.get(&id) else { return };
        let last = call.retry.last.clone().or_else(|| match call.phase {
            Phase::Table => self.refresh.last(),
            Phase::Session => call.shard.and_then(|shard| self.sessions.get(&shard)?.last()),
            Phase::Backoff | Phase::InFlight(_) => None,
        });
        let result = if may_be_executed { Error::CheckOutcome { last } } else { error_of(last) };
        self.finish(id, Err(result));
    }

    /// Whether the call is a write that may have been executed, or may be executed later.
    fn may_be_executed(&self, id: CallId) -> bool {
        if self.config.has_bug(PlantedBug::ClerkNotExecutedAfterLostSending) {
            return false;
        }
        let changes = |kind| matches!(kind, Kind::Write | Kind::WriteOnce);
        self.calls.get(&id).is_some_and(|call| changes(call.spec.kind) && call.retry.lost > 0)
    }

    /// Ends a call and removes its state. Every call ends here.
    fn finish(&mut self, id: CallId, result: Result<A, Error>) {
        let Some(call) = self.calls.remove(&id) else { return };
        assert!(
            call.stamp.is_none() || call.spec.kind == Kind::Write,
            "{id:?} is no exactly-once write, but has {:?}",
            call.stamp
        );
        self.cancel_call_timer(call.wake_at);
        if let Phase::InFlight(attempt) = call.phase {
            self.attempts.remove(&attempt);
        }
        if let (Phase::Session, Some(shard)) = (call.phase, call.shard) {
            self.leave_queue(shard, id);
        }
        if let (Err(Error::CheckOutcome { .. }), Some(shard), Some(stamp)) = (&result, call.shard, call.stamp)
            && let Some(open) = self.sessions.get_mut(&shard).and_then(ShardSession::as_open)
            && open.id == stamp.session
        {
            open.fence = open.fence.max(stamp.sequence);
        }
        self.actions.push_back(Action::Finish { call: id, result });
        self.sequence_finished(call.shard, call.stamp);
        self.close_sessions_if_done();
    }

    /// Sets the timer of the call, to its deadline at the latest.
    fn set_call_timer(&mut self, id: CallId, at: Option<Duration>) {
        let Some(call) = self.calls.get_mut(&id) else { return };
        let at = at.map_or(call.deadline, |at| at.min(call.deadline));
        assert!(at > self.now, "{id:?} has a timer at {at:?}, but the time is {:?}", self.now);
        let before = call.wake_at.replace(at);
        if before == Some(at) {
            return;
        }
        self.cancel_call_timer(before);
        let due = self.due_calls.entry(at).or_default();
        if due.ids.is_empty() {
            self.timers.insert((at, Timer::Calls));
        }
        due.ids.push(id);
    }

    /// Counts one timer of this time as cancelled. The last one removes the time.
    fn cancel_call_timer(&mut self, at: Option<Duration>) {
        let Some(at) = at else { return };
        // The timers of this time may be firing.
        let Some(due) = self.due_calls.get_mut(&at) else { return };
        due.cancelled += 1;
        if due.cancelled == due.ids.len() {
            self.due_calls.remove(&at);
            self.timers.remove(&(at, Timer::Calls));
        }
    }

    /// Takes their stamps from the calls of an earlier session with the id of a new one. A wiped cluster
    /// repeats its ids, so a retry would take a sequence of the new session.
    pub(super) fn revoke_stamps(&mut self, shard: ShardId, session: SessionId) {
        let mut unknown = BTreeSet::new();
        for (id, call) in self.calls.iter_mut().filter(|(_, call)| call.shard == Some(shard)) {
            if call.stamp.take_if(|stamp| stamp.session == session).is_some() {
                call.retry.lost += u32::from(matches!(call.phase, Phase::InFlight(_)));
                unknown.extend((call.retry.lost > 0).then_some(*id));
            }
        }
        for id in unknown {
            self.fail(id);
        }
    }

    /// The calls that wait for the routing table.
    pub(super) fn calls_without_table(&self) -> BTreeSet<CallId> {
        self.calls.iter().filter(|(_, call)| call.phase == Phase::Table).map(|(id, _)| *id).collect()
    }

    /// Continues the calls that waited for the routing table.
    pub(super) fn resume_calls_without_table(&mut self) {
        for id in self.calls_without_table() {
            self.advance(id);
        }
    }

    /// Ends the calls without an attempt in flight, because no retry can succeed.
    pub(crate) fn fail_waiting(&mut self, failed: &FailedAttempt) {
        let waiting =
            self.calls.iter().filter(|(_, call)| matches!(call.phase, Phase::Table | Phase::Backoff));
        self.fail_queued(waiting.map(|(id, _)| *id).collect(), failed);
    }

    /// Ends calls that waited for a session or a routing table which was refused.
    pub(super) fn fail_queued(&mut self, queued: BTreeSet<CallId>, failed: &FailedAttempt) {
        for id in queued {
            if let Some(call) = self.calls.get_mut(&id) {
                call.retry.last = Some(failed.clone());
            }
            self.fail(id);
        }
    }
}

/// The error for a call that was certainly not executed.
pub(crate) fn error_of(last: Option<FailedAttempt>) -> Error {
    let Some(last) = last else { return Error::TryAgain { last: None } };
    let Cause::Refused(reason) = last.cause else { return Error::TryAgain { last: Some(last) } };
    match reason.reaction() {
        Reaction::RetryElsewhere | Reaction::NewSession => Error::TryAgain { last: Some(last) },
        Reaction::RetryLater => Error::SlowDown { last: Some(last) },
        Reaction::FreeSpace => Error::FreeSpace { last },
        Reaction::ChangeRequest | Reaction::OutcomeUnknown => Error::ChangeRequest { last },
    }
}
