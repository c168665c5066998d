//! Fetches the routing table: with the first call, when a node names a leader that the table does not
//! contain, when an address stops answering, when a session is opened on another shard than the table
//! predicts, and with a call if the table is old.
//!
//! The client learns leaders from the answers to its calls, so it rarely needs a new table. There is at most
//! one request at a time, with a minimum interval between two. If there is no table yet, the request is
//! retried as long as a call is in progress. An idle client asks for none.

use std::time::Duration;

use crate::backoff::RetryState;
use crate::error::{Cause, FailedAttempt, Reason};
use crate::message::{Answer, Request};
use crate::policy::{Attempt, Outcome, Policy, Purpose, Timer, delay_after};

/// The age from which a call renews the table, so that the client knows a new member before the old ones go.
const TABLE_AGE_MAX: Duration = Duration::from_secs(30);

impl<P: Clone, A> Policy<P, A> {
    /// Requests the routing table if there is none, or it is old.
    pub(super) fn request_table_if_due(&mut self) {
        let age_max = if self.refresh.is_doubted { self.config.refresh_pause } else { TABLE_AGE_MAX };
        if !self.routing.has_table() || self.refresh.asked_at.is_some_and(|at| at + age_max <= self.now) {
            self.request_table();
        }
    }

    /// Records that an attempt got no answer. Its node may have left the cluster.
    pub(super) fn address_failed(&mut self, attempt: &Attempt) {
        let was_in_use = self.routing.is_in_use(attempt.target);
        self.routing.failed(attempt.target, self.now);
        if was_in_use && self.routing.has_table() && attempt.purpose != Purpose::Shards {
            // The next call asks, because a request now could go to the address that has just failed.
            self.refresh.is_doubted = true;
        }
    }

    /// Requests a new routing table, at once or after the minimum interval, unless a request is in flight or
    /// scheduled.
    pub(crate) fn request_table(&mut self) {
        if self.refresh.in_flight.is_some() || self.refresh.wake_at.is_some() {
            return;
        }
        let earliest = self.refresh.asked_at.map_or(Duration::ZERO, |at| at + self.config.refresh_pause);
        if earliest <= self.now || !self.routing.has_table() {
            return self.send_table_request();
        }
        self.set_refresh_timer(Some(earliest));
    }

    /// Sends the request to any node, because all nodes have the table.
    fn send_table_request(&mut self) {
        let random = self.rng.next_u64();
        let target = self.routing.pick(None, self.refresh.retry.avoid, self.now, random);
        let timeout = self.config.attempt_timeout;
        let attempt = self.send(Purpose::Shards, target, Request::Shards, timeout);
        self.refresh.in_flight = Some(attempt);
        (self.refresh.asked_at, self.refresh.is_doubted) = (Some(self.now), false);
        self.set_refresh_timer(Some(self.now + timeout));
    }

    /// The timer has fired: the attempt has timed out, or a scheduled request is due.
    pub(super) fn refresh_timer_fired(&mut self) {
        self.refresh.wake_at = None;
        match self.refresh.in_flight {
            Some(attempt) => self.attempt_timed_out(attempt),
            None if self.calls.is_empty() => {}
            None => self.send_table_request(),
        }
    }

    /// Handles the outcome of the request. An invalid table counts as no answer.
    pub(super) fn on_table_outcome(&mut self, attempt: &Attempt, outcome: Outcome<A>) {
        self.refresh.in_flight = None;
        self.set_refresh_timer(None);
        let (refusal, failed) = match outcome {
            Outcome::Answered(Answer::Table(table)) => {
                self.refresh.retry = RetryState::default();
                let is_redistributed = self.routing.has_other_shards_than(&table);
                self.routing.install(table);
                if is_redistributed {
                    self.requeue_writes();
                }
                return self.resume_calls_without_table();
            }
            Outcome::Answered(
                Answer::Call { .. } | Answer::Opened { .. } | Answer::KeptAlive { .. } | Answer::Closed,
            ) => {
                let address = self.routing.address(attempt.target);
                let detail = "the answer belongs to another request".to_owned();
                (None, FailedAttempt { address, cause: Cause::Unanswered, detail })
            }
            // Access control has refused the client, which a retry does not change.
            Outcome::Refused(refusal, failed) if refusal.reason == Reason::Invalid => {
                return self.fail_queued(self.calls_without_table(), &failed);
            }
            Outcome::Refused(refusal, failed) => (Some(refusal), failed),
            Outcome::Lost(failed) => (None, failed),
        };
        let retry = &mut self.refresh.retry;
        retry.last = Some(failed);
        retry.avoid = Some(attempt.target);
        let (asked, refusal) = (attempt.target, refusal.as_ref());
        let delay = delay_after(&self.config, &self.routing, &mut self.rng, retry, asked, refusal);
        self.set_refresh_timer(Some(self.now + delay.max(self.config.backoff.first)));
        // Batches without a session do not wait for a second attempt.
        self.resume_calls_without_table();
    }

    /// Sets the timer of the request.
    fn set_refresh_timer(&mut self, at: Option<Duration>) {
        let old = std::mem::replace(&mut self.refresh.wake_at, at);
        self.set_timer(Timer::Refresh, old, at);
    }
}
