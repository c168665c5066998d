//! The rules of the Clerk: when a request is sent to which node, and what each outcome means. Pure.
//!
//! ```text
//!             no table           no session, or its window is full
//! start ──► Table ─────► Session ──────────┐
//!   │         │             │               ▼
//!   └─────────┴─────────────┴────────► InFlight ──── answer, or a final refusal ───► Finish
//!                                        ▲   │ other refusal, no connection, no answer
//!                                        │   ▼
//!                                       Backoff ──── deadline, or a retry is not allowed ───► Finish
//! ```
//!
//! A call has at most one attempt in flight. The timeout of an attempt doubles with every lost attempt, and
//! is limited by the call's deadline. A leader hint is followed at once (a few times in a row). All other
//! retries wait for an exponential backoff with jitter, and prefer another node.
//!
//! Invariants:
//! - If an attempt of a write ended without an answer, the call ends with its answer or with
//!   [`Error::CheckOutcome`].
//! - A write is retried under its first stamp, unless no attempt was lost and the session has expired or the
//!   node is overloaded.
//! - Every call ends by its deadline, if [`Policy::tick`] is called at the time that [`Policy::wake_at`]
//!   returns.
//! - At most `calls_max` calls are in progress, and a session has at most `window_max` unacknowledged
//!   sequences.
//!
//! The policy reads no clock, draws no random numbers and does not interpret payloads.

mod calls;
mod sessions;
mod state;
mod table_refresh;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::hash::BuildHasherDefault;
use std::sync::Arc;
use std::time::Duration;

use distribkv_base::ids::{IdHasher, NodeId, Sequence, SessionId, ShardId, Slot};
use distribkv_base::planted::{self, Planted};

use crate::backoff::{Backoff, RetryState, Rng};
use crate::error::{Cause, Error, FailedAttempt, Reaction, Reason};
use crate::message::{Action, Answer, AttemptId, CallId, Event, Kind, Refusal, Request, Route, Spec, Target};
use crate::routing::Routing;
pub(crate) use calls::error_of;
use state::{Call, DueCalls, Refresh, ShardSession};

/// The longest `retry_after` of a node that is obeyed.
pub(crate) const RETRY_AFTER_MAX: Duration = Duration::from_secs(10);
/// The longest timeout of a call: one day.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(86_400);

/// For each of these sizes, an attempt gets a quarter more time, so that a slow link can carry it.
const TRANSFER_BYTES: usize = 128 << 10;
/// The attempts whose progress renews the deadline of a bulk read. A proxy may cut off each of them.
pub(crate) const RENEWING_ATTEMPTS_MAX: u32 = 4;

/// A map whose keys are consecutive numbers. No decision may depend on the order of its entries.
pub(crate) type ById<K, V> = HashMap<K, V, BuildHasherDefault<IdHasher>>;

/// The settings of a policy.
#[derive(Clone, Debug)]
pub struct Config {
    /// A session expires after this time without use. Default 60 s. Nodes accept 1 s to 1 h.
    pub session_ttl: Duration,
    /// The most unacknowledged sequences of a session. Further writes wait. Default and maximum: 1024, the
    /// protocol's limit.
    pub window_max: u64,
    /// The most calls in progress. Further ones end in [`Error::SlowDown`]. Default 65536. A Clerk starts
    /// about 16,384 at a time, and the others wait within their deadlines.
    pub calls_max: usize,
    /// The timeout of the first attempt. Default 2 s. A Clerk adds a quarter for each 128 KiB of a call,
    /// and restarts it while a large answer arrives.
    pub attempt_timeout: Duration,
    /// The delays between attempts.
    pub backoff: Backoff,
    /// The most leader hints that are followed in a row without a delay. Default 3.
    pub redirects_max: u32,
    /// The shortest time between two requests for the routing table. Default 1 s.
    pub refresh_pause: Duration,
    /// A bug for tests that prove that they detect it.
    #[cfg(debug_assertions)]
    pub planted_bug: Option<PlantedBug>,
}

/// The public names of the Clerk's bugs in [`planted`].
#[cfg(debug_assertions)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlantedBug {
    /// See [`planted::PlantedBug::ClerkNotExecutedAfterLostSending`].
    NotExecutedAfterLostSending,
    /// See [`planted::PlantedBug::ClerkResendWithNewSequence`].
    ResendWithNewSequence,
    /// See [`planted::PlantedBug::ClerkAcknowledgedTooFar`].
    AcknowledgedTooFar,
}

#[cfg(debug_assertions)]
const PLANTED_BUGS: [(PlantedBug, planted::PlantedBug); 3] = [
    (PlantedBug::NotExecutedAfterLostSending, planted::PlantedBug::ClerkNotExecutedAfterLostSending),
    (PlantedBug::ResendWithNewSequence, planted::PlantedBug::ClerkResendWithNewSequence),
    (PlantedBug::AcknowledgedTooFar, planted::PlantedBug::ClerkAcknowledgedTooFar),
];

#[cfg_attr(not(debug_assertions), allow(unused_variables, reason = "only debug builds plant bugs"))]
impl Config {
    /// The defaults with a planted bug, if it is one of the Clerk.
    #[doc(hidden)]
    #[must_use]
    pub fn with_planted(planted: Planted) -> Self {
        Self {
            #[cfg(debug_assertions)]
            planted_bug: PLANTED_BUGS.into_iter().find(|(_, bug)| planted.is(*bug)).map(|(name, _)| name),
            ..Self::default()
        }
    }

    /// The additional time of an attempt of this size.
    pub(crate) fn transfer_time(&self, bytes: usize) -> Duration {
        (self.attempt_timeout / 4).saturating_mul((bytes / TRANSFER_BYTES) as u32)
    }

    fn has_bug(&self, bug: planted::PlantedBug) -> bool {
        #[cfg(debug_assertions)]
        return self.planted_bug.is_some_and(|name| PLANTED_BUGS.contains(&(name, bug)));
        #[cfg(not(debug_assertions))]
        false
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            session_ttl: Duration::from_secs(60),
            window_max: 1024,
            calls_max: 65_536,
            attempt_timeout: Duration::from_secs(2),
            backoff: Backoff { first: Duration::from_millis(10), most: Duration::from_secs(1) },
            redirects_max: 3,
            refresh_pause: Duration::from_secs(1),
            #[cfg(debug_assertions)]
            planted_bug: None,
        }
    }
}

/// The state of one client. `P` is the payload of a call, `A` its answer.
pub struct Policy<P, A> {
    config: Config,
    now: Duration,
    rng: Rng,
    routing: Routing,
    refresh: Refresh,
    sessions: BTreeMap<ShardId, ShardSession>,
    calls: ById<CallId, Call<P>>,
    attempts: ById<AttemptId, Attempt>,
    timers: BTreeSet<(Duration, Timer)>,
    /// The calls of each [`Timer::Calls`].
    due_calls: BTreeMap<Duration, DueCalls>,
    actions: VecDeque<Action<P, A>>,
    last_call: u64,
    last_attempt: u64,
    lifecycle: Lifecycle,
}

/// What the policy has to know about a payload.
#[derive(Clone, Copy, Default)]
pub(crate) struct Extent {
    /// The lowest and the highest slot of a batch. It fails with [`Reason::CrossShard`] unless they have one
    /// shard.
    pub(crate) slots: Option<(Slot, Slot)>,
    /// The bytes of the request and of the expected answer.
    pub(crate) bytes: usize,
    /// Whether a healthy node may need longer than a short deadline.
    pub(crate) is_scan: bool,
    /// Whether it is small and repeatable, and may be a batch.
    pub(crate) suits_stream: bool,
}

/// Whether new calls are accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lifecycle {
    Serving,
    /// The calls in progress finish, then the sessions are closed.
    Closing,
}

/// An attempt in flight.
#[derive(Clone, Copy, Debug)]
struct Attempt {
    purpose: Purpose,
    target: Target,
    sent_at: Duration,
    note: Option<Note>,
}

/// A fact about the end of an attempt that its [`Event`] does not carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Note {
    /// The shard should not store the answer until the next regular request.
    LargeAnswer,
    /// The node reports the end of the session, but the shard may still have it.
    UnprovenEnd,
}

/// The purpose of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Call(CallId),
    Open(ShardId),
    /// With the acknowledgement that it carries.
    KeepAlive(ShardId, SessionId, Sequence),
    Close(SessionId),
    Shards,
    /// Checks whether an address answers.
    Probe,
}

/// The object whose timer fires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// All calls that are due at this time.
    Calls,
    Session(ShardId),
    Refresh,
    Closing,
}

/// The outcome of an attempt, after the routing was updated from it.
enum Outcome<A> {
    Answered(Answer<A>),
    /// Not executed.
    Refused(Refusal, FailedAttempt),
    /// It may have been executed, or may be executed later.
    Lost(FailedAttempt),
}

impl<P: Clone, A> Policy<P, A> {
    /// Creates a policy that knows only these addresses (`host:port`).
    ///
    /// # Panics
    /// There is no address, or a limit is out of range.
    #[must_use]
    pub fn new(config: Config, endpoints: &[String]) -> Self {
        assert!(
            (1..=1024).contains(&config.window_max),
            "window_max is {}, not 1 to 1024",
            config.window_max
        );
        assert!(config.calls_max >= 1, "calls_max is {}", config.calls_max);
        assert!(!config.attempt_timeout.is_zero(), "attempt_timeout is {:?}", config.attempt_timeout);
        assert!(!config.refresh_pause.is_zero(), "refresh_pause is {:?}", config.refresh_pause);
        assert!(!config.session_ttl.is_zero(), "session_ttl is {:?}", config.session_ttl);
        Self {
            config,
            now: Duration::ZERO,
            rng: Rng::default(),
            routing: Routing::new(endpoints),
            refresh: Refresh::default(),
            sessions: BTreeMap::new(),
            calls: ById::default(),
            attempts: ById::default(),
            timers: BTreeSet::new(),
            due_calls: BTreeMap::new(),
            actions: VecDeque::new(),
            last_call: 0,
            last_attempt: 0,
            lifecycle: Lifecycle::Serving,
        }
    }

    /// Starts a call. It ends with an [`Action::Finish`] at `now + spec.timeout` or earlier.
    ///
    /// # Panics
    /// A [`Kind::Write`] without a key, because its shard would be unknown.
    pub fn start(&mut self, now: Duration, random: u64, spec: Spec<P>) -> CallId {
        self.start_with(now, random, spec, Extent::default())
    }

    pub(crate) fn start_with(&mut self, now: Duration, random: u64, spec: Spec<P>, extent: Extent) -> CallId {
        self.enter(now, random);
        self.last_call += 1;
        let id = CallId(self.last_call);
        let keyed = matches!(spec.route, Route::Key(_));
        assert!(keyed || spec.kind != Kind::Write, "an exactly-once write needs a key, not {:?}", spec.route);
        if self.lifecycle == Lifecycle::Closing {
            self.actions.push_back(Action::Finish { call: id, result: Err(Error::Reconnect) });
            return id;
        }
        if self.calls.len() >= self.config.calls_max {
            self.actions.push_back(Action::Finish { call: id, result: Err(Error::SlowDown { last: None }) });
            return id;
        }
        let deadline = self.now + spec.timeout.min(TIMEOUT_MAX);
        self.calls.insert(id, Call::new(spec, extent, deadline));
        assert!(self.calls.len() <= self.config.calls_max, "{} calls in progress", self.calls.len());
        self.request_table_if_due();
        self.advance(id);
        id
    }

    /// Adds a fact to the next event of an attempt.
    pub(crate) fn note(&mut self, attempt: AttemptId, note: Note) {
        if let Some(attempt) = self.attempts.get_mut(&attempt) {
            attempt.note = Some(note);
        }
    }

    /// Handles the end of an attempt.
    pub fn event(&mut self, now: Duration, random: u64, event: Event<A>) {
        self.enter(now, random);
        let (id, outcome) = match event {
            Event::Answered { attempt, answer } => (attempt, Report::Answered(answer)),
            Event::Refused { attempt, refusal } => (attempt, Report::Refused(refusal)),
            Event::Unreached { attempt, detail } => (attempt, Report::Unreached(detail)),
            Event::Unknown { attempt, leader, detail } => (attempt, Report::Unknown(leader, detail)),
            Event::Lost { attempt, detail } => (attempt, Report::Lost(detail)),
        };
        if let Some(attempt) = self.attempts.remove(&id) {
            let outcome = self.update_routing(&attempt, outcome);
            self.dispatch(attempt, outcome);
        }
    }

    /// Handles the timers that have expired. Call it at [`Self::wake_at`]; it is harmless at any other time.
    pub fn tick(&mut self, now: Duration, random: u64) {
        self.enter(now, random);
        while let Some(&(at, timer)) = self.timers.first()
            && at <= self.now
        {
            self.timers.pop_first();
            match timer {
                Timer::Calls => self.call_timers_fired(at),
                Timer::Session(shard) => self.session_timer_fired(shard),
                Timer::Refresh => self.refresh_timer_fired(),
                Timer::Closing => self.attempts.retain(|_, a| !matches!(a.purpose, Purpose::Close(_))),
            }
        }
    }

    /// The time of the next timer, at which [`Self::tick`] must be called.
    #[must_use]
    pub fn wake_at(&self) -> Option<Duration> {
        self.timers.first().map(|&(at, _)| at)
    }

    /// The next action for the driver. Call it after every other method until it returns `None`.
    pub fn next_action(&mut self) -> Option<Action<P, A>> {
        self.actions.pop_front()
    }

    /// The address of a target in an [`Action::Send`].
    #[must_use]
    pub fn address(&self, target: Target) -> Arc<str> {
        self.routing.address(target)
    }

    /// The shard of an attempt that is still awaited, if it is known.
    #[doc(hidden)]
    #[must_use]
    pub fn shard_of(&self, attempt: AttemptId) -> Option<ShardId> {
        self.shard_of_attempt(self.attempts.get(&attempt)?.purpose)
    }

    /// The kind of the call that an attempt belongs to.
    #[doc(hidden)]
    #[must_use]
    pub fn kind_of(&self, attempt: AttemptId) -> Option<Kind> {
        Some(self.call_of(attempt)?.spec.kind)
    }

    /// Whether an attempt may be an item of a stream. After any failure, the call uses unary ones.
    #[doc(hidden)]
    #[must_use]
    pub fn suits_stream(&self, attempt: AttemptId) -> bool {
        self.call_of(attempt).is_some_and(|call| call.extent.suits_stream && call.retry.last.is_none())
    }

    /// The destination of an attempt that is still awaited.
    #[doc(hidden)]
    #[must_use]
    pub fn target_of(&self, attempt: AttemptId) -> Option<Target> {
        Some(self.attempts.get(&attempt)?.target)
    }

    pub(crate) fn purpose_of(&self, attempt: AttemptId) -> Option<Purpose> {
        Some(self.attempts.get(&attempt)?.purpose)
    }

    /// Whether another attempt follows one whose failure it has handled.
    pub(crate) fn retries(&self, purpose: Purpose) -> bool {
        match purpose {
            Purpose::Call(id) => self.calls.contains_key(&id),
            Purpose::Open(shard) | Purpose::KeepAlive(shard, ..) => {
                self.sessions.get(&shard).is_some_and(|session| session.wake_at.is_some())
            }
            Purpose::Shards => self.refresh.wake_at.is_some() && !self.calls.is_empty(),
            Purpose::Close(_) | Purpose::Probe => false,
        }
    }

    /// Whether the call of an attempt may have been executed by an earlier one.
    pub(crate) fn follows_lost_attempt(&self, attempt: AttemptId) -> bool {
        self.call_of(attempt).is_some_and(|call| call.stamp.is_some() && call.retry.lost > 0)
    }

    /// The address that a read of this key would try first.
    pub(crate) fn address_for(&mut self, key: &[u8], now: Duration, random: u64) -> Arc<str> {
        let target = self.routing.pick(self.routing.shard_of(key), None, now, random);
        self.address(target)
    }

    pub(crate) fn routing(&self) -> &Routing {
        &self.routing
    }

    fn call_of(&self, attempt: AttemptId) -> Option<&Call<P>> {
        let Purpose::Call(id) = self.purpose_of(attempt)? else { return None };
        self.calls.get(&id)
    }

    /// The number of calls that have not finished.
    #[must_use]
    pub fn calls_under_way(&self) -> usize {
        self.calls.len()
    }

    /// Accepts no new calls, and closes the sessions when the last call has finished.
    pub fn close(&mut self, now: Duration, random: u64) {
        self.enter(now, random);
        if self.lifecycle == Lifecycle::Serving {
            self.lifecycle = Lifecycle::Closing;
            self.close_sessions_if_done();
        }
    }

    /// Whether [`Self::close`] was called and all its work is done: nothing more will be sent.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        let closes = |attempt: &Attempt| matches!(attempt.purpose, Purpose::Close(_));
        self.lifecycle == Lifecycle::Closing && self.calls.is_empty() && !self.attempts.values().any(closes)
    }

    /// Gives up an attempt whose timeout has expired.
    fn attempt_timed_out(&mut self, id: AttemptId) {
        assert!(self.attempts.contains_key(&id), "the timer of {id:?} fired after the attempt had ended");
        if let Some(attempt) = self.attempts.remove(&id) {
            let outcome = self.update_routing(&attempt, Report::Lost("no answer in time".to_owned()));
            self.dispatch(attempt, outcome);
        }
    }

    /// Called by every public method. The clock never goes back, even if the driver's does.
    fn enter(&mut self, now: Duration, random: u64) {
        self.now = self.now.max(now);
        self.rng.mix_in(random);
    }

    /// Updates the known nodes and leaders from the result of an attempt.
    fn update_routing(&mut self, attempt: &Attempt, report: Report<A>) -> Outcome<A> {
        let failed_attempt = |routing: &Routing, cause, detail: String| FailedAttempt {
            address: routing.address(attempt.target),
            cause,
            detail,
        };
        match report {
            Report::Answered(answer) => {
                self.routing.reached(attempt.target);
                Outcome::Answered(answer)
            }
            Report::Refused(refusal) => {
                self.routing.reached(attempt.target);
                if refusal.reason.reaction() == Reaction::RetryElsewhere {
                    self.leader_changed(attempt, refusal.leader);
                }
                let failed =
                    failed_attempt(&self.routing, Cause::Refused(refusal.reason), refusal.detail.clone());
                Outcome::Refused(refusal, failed)
            }
            Report::Unreached(detail) => {
                self.address_failed(attempt);
                let failed = failed_attempt(&self.routing, Cause::Unreached, detail);
                Outcome::Refused(Refusal::of(Reason::Unavailable), failed)
            }
            Report::Unknown(leader, detail) => {
                self.routing.reached(attempt.target);
                self.leader_changed(attempt, leader);
                Outcome::Lost(failed_attempt(&self.routing, Cause::Unanswered, detail))
            }
            Report::Lost(detail) => {
                if self.is_short_scan(attempt) {
                    self.probe_in_use(attempt.target);
                } else {
                    self.address_failed(attempt);
                }
                Outcome::Lost(failed_attempt(&self.routing, Cause::Unanswered, detail))
            }
        }
    }

    /// Whether it belongs to a scan whose deadline has left it less than the regular time.
    fn is_short_scan(&self, attempt: &Attempt) -> bool {
        let Purpose::Call(id) = attempt.purpose else { return false };
        self.calls.get(&id).is_some_and(|call| {
            call.extent.is_scan && call.deadline.saturating_sub(attempt.sent_at) < self.config.attempt_timeout
        })
    }

    /// The node of the attempt does not lead its shard. It may have named the leader.
    fn leader_changed(&mut self, attempt: &Attempt, leader: Option<NodeId>) {
        let Some(shard) = self.shard_of_attempt(attempt.purpose) else { return };
        self.routing.doubt_leader(shard, attempt.target);
        if let Some(leader) = leader {
            self.set_leader(shard, leader);
        }
    }

    /// Stores the leader of a shard. If the routing table does not contain that node, requests a newer table.
    fn set_leader(&mut self, shard: ShardId, leader: NodeId) {
        self.routing.learn_leader(shard, leader);
        if self.routing.target_of(leader).is_none() {
            self.request_table();
        }
    }

    /// The shard that an attempt is for, if known.
    fn shard_of_attempt(&self, purpose: Purpose) -> Option<ShardId> {
        match purpose {
            Purpose::Call(id) => self.calls.get(&id).and_then(Call::shard),
            Purpose::Open(shard) | Purpose::KeepAlive(shard, ..) => Some(shard),
            Purpose::Close(_) | Purpose::Shards | Purpose::Probe => None,
        }
    }

    /// Passes the outcome of an attempt to the code that started it.
    fn dispatch(&mut self, attempt: Attempt, outcome: Outcome<A>) {
        match attempt.purpose {
            Purpose::Call(id) => self.on_call_outcome(id, &attempt, outcome),
            Purpose::Open(shard) => self.on_open_outcome(shard, &attempt, outcome),
            Purpose::KeepAlive(shard, id, acknowledged) => {
                self.on_keep_alive_outcome(shard, id, acknowledged, &attempt, outcome)
            }
            // Best effort: a session that is not closed expires.
            Purpose::Close(_) => {}
            Purpose::Shards => self.on_table_outcome(&attempt, outcome),
            // The routing has already recorded whether the address answered.
            Purpose::Probe => {}
        }
    }
}

/// The end of an attempt, as the driver reported it.
enum Report<A> {
    Answered(Answer<A>),
    Refused(Refusal),
    Unreached(String),
    Unknown(Option<NodeId>, String),
    Lost(String),
}

/// Helpers for calls, sessions and the routing table.
impl<P: Clone, A> Policy<P, A> {
    /// Starts an attempt. The caller must set a timer for it, because the driver may never report its end.
    fn send(
        &mut self,
        purpose: Purpose,
        target: Target,
        request: Request<P>,
        timeout: Duration,
    ) -> AttemptId {
        assert!(!timeout.is_zero(), "{purpose:?} has no time for an answer");
        self.last_attempt += 1;
        let attempt = AttemptId(self.last_attempt);
        self.attempts.insert(attempt, Attempt { purpose, target, sent_at: self.now, note: None });
        self.actions.push_back(Action::Send { attempt, target, request, timeout });
        attempt
    }

    /// Probes an unused address if one is due. There is at most one probe for each address, so a driver that
    /// never reports the end of a probe leaves only one entry behind.
    fn probe(&mut self, shard: Option<ShardId>) {
        if let Some(target) = self.routing.probe(shard, self.now) {
            self.send_probe(target);
        }
    }

    /// Lets a probe decide whether an address stays in use, unless one is still awaited.
    fn probe_in_use(&mut self, target: Target) {
        let is_recent = |it: &Attempt| (self.now - it.sent_at) / 2 < self.config.attempt_timeout;
        if !self
            .attempts
            .values()
            .any(|it| it.purpose == Purpose::Probe && it.target == target && is_recent(it))
        {
            self.send_probe(target);
        }
    }

    fn send_probe(&mut self, target: Target) {
        self.attempts.retain(|_, attempt| attempt.purpose != Purpose::Probe || attempt.target != target);
        self.send(Purpose::Probe, target, Request::Shards, self.config.attempt_timeout);
    }

    /// Moves a timer from one time to another.
    fn set_timer(&mut self, timer: Timer, old: Option<Duration>, new: Option<Duration>) {
        if let Some(old) = old {
            self.timers.remove(&(old, timer));
        }
        if let Some(new) = new {
            self.timers.insert((new, timer));
        }
    }

    /// Closes the sessions once the last call has finished. Close requests are sent once, without retries.
    fn close_sessions_if_done(&mut self) {
        if self.lifecycle == Lifecycle::Closing && self.calls.is_empty() {
            self.close_sessions();
            self.timers.clear();
            self.timers.insert((self.now + self.config.attempt_timeout, Timer::Closing));
        }
    }
}

/// The delay before the next attempt. Zero: the refusal names another node as leader, which is asked at once.
fn delay_after(
    config: &Config,
    routing: &Routing,
    rng: &mut Rng,
    retry: &mut RetryState,
    asked: Target,
    refusal: Option<&Refusal>,
) -> Duration {
    let hint = refusal.and_then(|refusal| refusal.leader).and_then(|leader| routing.target_of(leader));
    if hint.is_some_and(|hint| hint != asked) && retry.redirects < config.redirects_max {
        retry.redirects += 1;
        return Duration::ZERO;
    }
    let delay = config.backoff.delay(retry.rounds, rng.next_u64());
    retry.redirects = 0;
    retry.rounds = retry.rounds.saturating_add(1);
    let asked_for = refusal.and_then(|refusal| refusal.retry_after).unwrap_or_default();
    delay.max(asked_for.min(RETRY_AFTER_MAX))
}

#[cfg(test)]
mod tests;
