//! Runs the tracker on tokio. Each Clerk has one such task, which works on whole batches. It sends small
//! ones on its [streams](crate::streams), and starts a task for each unary call of gRPC. Those encode and
//! decode, so a Clerk uses all threads of its runtime.
//!
//! Invariants:
//! - No attempt is sent after its time is over.
//! - The task ends when the Clerk is closed or all its handles are dropped, and the policy has finished: at
//!   most one attempt later. If the runtime ends first, all calls end with it.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::hash::{BuildHasher as _, RandomState};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use distribkv_base::ids::{SessionId, ShardId};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, Sleep};
use tonic::Status;

use crate::channels::{Channels, EndpointFault};
use crate::error::Reason;
use crate::events::Retry;
use crate::exchange::ItemEnd;
use crate::gate::Scope;
use crate::link::Link;
use crate::login::UserChannel;
use crate::message::{Answer, AttemptId, Event, Kind, Refusal, Request, Target};
use crate::operation::{BoxedReply, Operation, Payload};
use crate::policy::{Note, Purpose};
use crate::rpc::{self, End, Ended};
use crate::session_end::{self, Evidence};
use crate::shard_batch::ShardBatch;
use crate::shared::Shared;
use crate::streams::Streams;
use crate::tls_connector::FirstContact;
use crate::tracker::{Outgoing, Tracker, lock};
use crate::transfer;
use crate::unprocessed::unreached;

/// How often a slow answer locks the tracker. A fast one never does.
const EXTENSIONS_PER_TIMEOUT: u32 = 8;
/// A stored answer above this size counts against the memory of its shard, so it is acknowledged at once.
/// The node's limit is 4 KiB, and includes the numbers of the answer.
const SMALL_ANSWER_BYTES_MAX: usize = (4 << 10) - 256;

/// The latest session of a shard.
struct Opened {
    id: SessionId,
    /// The number of adoptions before it was opened.
    adoptions: u64,
    has_token: bool,
}

/// The result of the task of a call of gRPC.
struct Returned {
    target: Target,
    address: Arc<str>,
    method: &'static str,
    shard: Option<ShardId>,
    purpose: Purpose,
    /// The client's adoptions before the call. After a further one, either cluster may have answered.
    adoptions: u64,
    ended: Ended,
}

/// The state of the task.
pub(super) struct Driver {
    shared: Arc<Shared>,
    channels: Arc<Channels>,
    calls: JoinSet<Returned>,
    streams: Streams,
    first_contact: FirstContact,
    /// Whether an address has answered its latest ShardBatch.
    proven: BTreeMap<Target, bool>,
    sessions: BTreeMap<ShardId, Opened>,
    /// The time of the current round.
    now: Duration,
    random_state: RandomState,
    /// The hash of the previous one, under the random key that the standard library gets from the system.
    random: u64,
    /// The handles notice its end.
    _running: watch::Receiver<()>,
}

impl Drop for Driver {
    fn drop(&mut self) {
        lock(&self.shared.tracker).abort();
    }
}

impl Driver {
    /// Creates a driver. [`Self::run`] starts it.
    pub(super) fn new(
        shared: Arc<Shared>,
        endpoints: &[String],
        channels: Arc<Channels>,
        running: watch::Receiver<()>,
    ) -> Self {
        Self {
            shared,
            streams: Streams::new(Arc::clone(&channels)),
            channels,
            calls: JoinSet::new(),
            first_contact: FirstContact::new(endpoints),
            proven: BTreeMap::new(),
            sessions: BTreeMap::new(),
            now: Duration::ZERO,
            random_state: RandomState::new(),
            random: 0,
            _running: running,
        }
    }

    /// Runs until the client is closed.
    pub(super) async fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        let mut timer = pin!(tokio::time::sleep_until(shared.started_at));
        let mut due = None;
        loop {
            let returned = self.next(timer.as_mut(), due).await;
            let tracker = &mut *lock(&shared.tracker);
            self.round(tracker, returned);
            if tracker.policy.is_closed() {
                return;
            }
            due = tracker.wake_at().into_iter().chain(self.streams.wake_at()).min();
        }
    }

    /// Waits for the next event. All branches are cancel-safe, so no event is lost.
    async fn next(&mut self, mut timer: Pin<&mut Sleep>, due: Option<Duration>) -> Option<Returned> {
        // Most timers are cancelled, and a tick that is too early is harmless. So the timer is rarely moved.
        if let Some(due) = due.map(|at| self.shared.started_at + at)
            && (timer.is_elapsed() || due < timer.deadline())
        {
            timer.as_mut().reset(due);
        }
        tokio::select! {
            biased;
            // This comes first, so that no stream gets an item after its end.
            () = poll_fn(|context| self.streams.poll(context)) => None,
            () = timer, if due.is_some() => None,
            // An error means that the task was aborted. The policy's timer handles that.
            Some(returned) = self.calls.join_next() => returned.ok(),
            () = self.shared.wake.notified() => None,
        }
    }

    /// Handles everything that is ready, so that it can share the calls of this round.
    fn round(&mut self, tracker: &mut Tracker, mut returned: Option<Returned>) {
        self.now = self.shared.now();
        self.random = self.random_state.hash_one(self.random);
        while let Some(next) = returned.take().or_else(|| self.calls.try_join_next()?.ok()) {
            self.call_ended(tracker, next);
        }
        self.streams.advance(self.now);
        for (attempt, timeout) in self.streams.extended.drain(..) {
            tracker.policy.extend(self.now, attempt, timeout);
        }
        let mut ended = std::mem::take(&mut self.streams.ended);
        for end in ended.drain(..) {
            self.item_ended(tracker, end);
        }
        (self.streams.ended, tracker.has_stream) = (ended, self.streams.is_any_open(self.now));
        // The intake is empty after the next step if it was closed before.
        let is_closing = self.shared.is_closing();
        tracker.advance(self.now, self.random);
        if is_closing && tracker.is_idle() {
            tracker.policy.close(self.now, self.random);
            tracker.advance(self.now, self.random);
        }
        while let Some((target, outgoing)) = tracker.next_send() {
            if !self.send_item(tracker, target, &outgoing) {
                self.send(tracker, target, outgoing);
            }
        }
        self.streams.flush(self.now);
    }

    /// Returns whether a stream has taken the attempt.
    fn send_item(&mut self, tracker: &Tracker, target: Target, outgoing: &Outgoing) -> bool {
        let Outgoing { attempt, request: request @ Request::Call { payload, stamp }, expires_at } = outgoing
        else {
            return false;
        };
        if !tracker.policy.suits_stream(*attempt)
            || tracker.busy_shard(*attempt).is_some()
            || *expires_at <= self.now
        {
            return false;
        }
        let address = tracker.policy.address(target);
        let batch = matches!(**payload, Operation::Batch(_)).then(|| {
            let (address, payload) = (Arc::clone(&address), Arc::clone(payload));
            (ShardBatch { attempt: *attempt, address, payload, stamp: *stamp }, *expires_at)
        });
        self.streams.offer(self.now, &address, self.scope_of(request), batch)
    }

    fn item_ended(&mut self, tracker: &mut Tracker, end: ItemEnd) {
        let (attempt, policy) = (end.attempt(), &tracker.policy);
        let (Some(target), Some(purpose)) = (policy.target_of(attempt), policy.purpose_of(attempt)) else {
            return;
        };
        let (event, code) = match end {
            ItemEnd::Event(event, code) => (event, code),
            ItemEnd::Unary(outgoing) => return self.send(tracker, target, outgoing),
        };
        let is_proof = matches!(event, Event::Answered { .. }).then_some(true);
        let ended = Ended { code, is_proof, ..Ended::of(End::Event(event)) };
        let (address, shard) = (policy.address(target), policy.shard_of(attempt));
        // Only the answer to an Open needs them.
        let adoptions = 0;
        self.call_ended(
            tracker,
            Returned { target, address, method: rpc::SHARD_BATCH, shard, purpose, adoptions, ended },
        );
    }

    /// Reports the end of an attempt to the policy.
    fn call_ended(&mut self, tracker: &mut Tracker, returned: Returned) {
        let Returned { target, address, method, shard, purpose, adoptions, ended } = returned;
        if let Some(is_proof) = ended.is_proof {
            self.proven.insert(target, is_proof);
        }
        let cause = ended.cause();
        match ended.end {
            End::Event(event) => {
                self.follow_session(tracker, &event, ended.evidence, adoptions);
                let mismatch = self.first_contact.record(&address, &event, ended.is_mismatch);
                tracker.policy.event(self.now, self.random, event);
                if let Some(failed) = mismatch {
                    tracker.policy.fail_waiting(&failed);
                }
            }
            End::Unsupported { attempt, detail } => {
                self.proven.remove(&target);
                tracker.unsupported(self.now, self.random, attempt, &detail);
            }
        }
        if let Some(cause) = cause
            && tracker.policy.retries(purpose)
        {
            Retry { endpoint: &address, method, shard, code: ended.code, cause }.log();
        }
    }

    /// Records the meaning of an event for its session, before the policy gets it.
    fn follow_session(
        &mut self,
        tracker: &mut Tracker,
        event: &Event<BoxedReply>,
        evidence: Evidence,
        adoptions: u64,
    ) {
        match event {
            // The policy ignores a session of another shard, and an attempt that it has given up.
            Event::Answered { attempt, answer: Answer::Opened { session, shard, .. } }
                if tracker.policy.purpose_of(*attempt) == Some(Purpose::Open(*shard)) =>
            {
                self.sessions
                    .insert(*shard, Opened { id: *session, adoptions, has_token: evidence.has_token });
            }
            Event::Answered { attempt, answer: Answer::Call { answer, .. } }
                if answer.value_bytes() > SMALL_ANSWER_BYTES_MAX =>
            {
                tracker.policy.note(*attempt, Note::LargeAnswer);
            }
            Event::Refused { attempt, refusal }
                if refusal.reason == Reason::SessionExpired && !self.is_end_proven(evidence) =>
            {
                tracker.policy.note(*attempt, Note::UnprovenEnd);
            }
            _ => {}
        }
    }

    fn is_end_proven(&self, evidence: Evidence) -> bool {
        self.sessions.values().find(|it| Some(it.id) == evidence.session).is_some_and(|opened| {
            let is_of_other_cluster = opened.adoptions != self.channels.adoptions();
            is_of_other_cluster || evidence.proves_end(opened.has_token, &self.channels.security)
        })
    }

    /// Starts the task of a unary call.
    fn send(&mut self, tracker: &Tracker, target: Target, outgoing: Outgoing) {
        let Outgoing { attempt, request, expires_at } = outgoing;
        // The policy may have given it up in this round, and revoked its stamp.
        let Some(purpose) = tracker.policy.purpose_of(attempt) else { return };
        let (address, method) = (tracker.policy.address(target), rpc::method_of(&request));
        let (shard, kind) = (tracker.policy.shard_of(attempt), tracker.policy.kind_of(attempt));
        // Batches become thousands of single calls, and nginx opens a connection for each. On one connection,
        // its limit of streams paces them.
        let is_divided = tracker.is_paused(self.now) && method != rpc::SHARD_BATCH;
        let busy = tracker.busy_shard(attempt).filter(|_| !is_divided);
        let call = Call {
            channel: self.channels.with_link(&address, self.scope_of(&request), busy),
            address: Arc::clone(&address),
            attempt,
            request,
            expires_at: self.shared.started_at + expires_at,
            needs_proof: tracker.is_divisible(attempt) && self.proven.get(&target) != Some(&true),
            is_repeatable: kind != Some(Kind::WriteOnce),
        };
        let (shared, adoptions) = (Arc::clone(&self.shared), self.channels.adoptions());
        self.calls.spawn(async move {
            Returned { target, address, method, shard, purpose, adoptions, ended: call.run(&shared).await }
        });
    }

    fn scope_of(&self, request: &Request<Payload>) -> Scope {
        let session = match request {
            Request::Call { stamp: Some(stamp), .. } => stamp.session,
            Request::KeepAlive { session, .. } | Request::Close { session } => *session,
            Request::Call { .. } | Request::Open { .. } | Request::Shards => return Scope::Cluster,
        };
        let opened = self.sessions.values().find(|it| it.id == session);
        Scope::Session(opened.map_or(0, |it| it.adoptions))
    }
}

/// One call of gRPC.
struct Call {
    channel: Result<(UserChannel, Arc<Link>), EndpointFault>,
    address: Arc<str>,
    attempt: AttemptId,
    request: Request<Payload>,
    expires_at: Instant,
    needs_proof: bool,
    is_repeatable: bool,
}

impl Call {
    /// Sends it, and moves the policy's timers while its answer arrives.
    async fn run(self, shared: &Shared) -> Ended {
        let attempt = self.attempt;
        let mut extended_at = Instant::now();
        let timeout = self.expires_at.saturating_duration_since(extended_at);
        let mut sending = pin!(self.send());
        loop {
            if let Some(ended) = transfer::step(sending.as_mut()).await {
                return ended.unwrap_or_else(|unsent| Ended::failed(attempt, &unsent));
            }
            if extended_at.elapsed() < timeout / EXTENSIONS_PER_TIMEOUT {
                continue;
            }
            extended_at = Instant::now();
            if !lock(&shared.tracker).policy.extend(shared.now(), attempt, timeout) {
                return Ended::timed_out(attempt);
            }
        }
    }

    /// After an error, nothing was sent.
    async fn send(self) -> Result<Ended, Status> {
        let Self { channel, address, attempt, request, expires_at, needs_proof, is_repeatable } = self;
        let (channel, link) = channel.map_err(unreached)?;
        if !is_repeatable {
            link.check_if_idle();
        }
        link.wait_for_dial(expires_at - Instant::now()).await?;
        let timeout = expires_at - Instant::now();
        if timeout.is_zero() {
            return Err(unreached("no time was left"));
        }
        let mut ended = match request {
            Request::Call { payload, stamp } if matches!(*payload, Operation::Batch(_)) => {
                let batch = ShardBatch { attempt, address, payload, stamp };
                return Ok(Box::pin(batch.send(channel, expires_at, needs_proof)).await);
            }
            request @ (Request::Open { .. } | Request::KeepAlive { .. }) => {
                Box::pin(session_end::attempt(channel, attempt, request, timeout)).await
            }
            request => rpc::attempt(channel, attempt, request, timeout).await,
        };
        // Only ShardBatch has a fallback. If another program has this address, the next one may work.
        if let End::Unsupported { detail, .. } = ended.end {
            ended.end = End::Event(match link.is_to_node().await {
                true => {
                    Event::Refused { attempt, refusal: Refusal { detail, ..Refusal::of(Reason::Invalid) } }
                }
                false => Event::Unreached { attempt, detail },
            });
        }
        Ok(ended)
    }
}
