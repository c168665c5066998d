//! Reports a session as ended only after the log of its shard has ended it.
//!
//! `auth enable` and `auth disable` change the meaning of session ids, and so begin a new
//! [epoch](SessionEpoch). The shard then finds no session for an old id, although it still has that session,
//! and would apply a write that a node has accepted before. So the shard has to enter the epoch first, which
//! ends its sessions. Only the first such command of an epoch has an effect.
//!
//! Invariants, from [`Level::ORDERED_SESSION_ENDS`] on:
//! - SESSION_EXPIRED is answered only after the shard has entered the node's epoch, or a later one.
//! - The shard enters the epoch before it opens a session. So an unknown id ends no session of this epoch.
//! - A client gets the id of an epoch that had not ended when the shard opened the session. So each later
//!   epoch ends that session.
//!
//! The epoch of a session from before the finalization is unknown, so a shard's first epoch ends it too.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::task::{Context, Poll, ready};

use distribkv_base::ids::{SessionId, ShardId};
use distribkv_base::level::Level;
use distribkv_base::planted::PlantedBug;
use distribkv_env::{Env, Instant};
use distribkv_shard::route::call::{Answered, Failure, FailureKind, Request};
use distribkv_state::kv::{Command, Refusal, SessionEpoch};

use super::features::has_level;
use crate::access::{AccessError, Caller, Freshness};
use crate::keyspace::{PipelineOrder, Store};
use crate::scope::{Scope, wait_for_policy};

type Outcome = Result<Answered, Failure>;

const ENDED: FailureKind = FailureKind::Refused(Refusal::SessionExpired);

fn is_open(request: &Request) -> bool {
    matches!(request, Request::Command(Command::OpenSession { .. }))
}

/// Whether a request needs [`call`].
#[inline]
pub(super) fn depends_on_epoch<E: Env, S: Store>(scope: &Scope<E, S>, request: &Request) -> bool {
    scope.access().node().was_ever_on()
        && (is_open(request) || matches!(request, Request::Command(it) if it.session().is_some()))
}

/// Sends a checked request to its shard.
pub(super) async fn call<E: Env, S: Store>(
    scope: &Scope<E, S>,
    shard: ShardId,
    request: Request,
    deadline: Instant,
) -> Outcome {
    let store = scope.store();
    if is_open(&request) && depends_on_epoch(scope, &request) {
        // A Clerk relies on the feature as soon as any node reports it, and this node may have missed it.
        let known = Box::pin(has_level(scope, Level::ORDERED_SESSION_ENDS, deadline)).await;
        known.ok_or(Failure::of(FailureKind::NoLeader))?;
        if let Some(enter) = enter_epoch(scope) {
            store.call(shard, enter, deadline).await.map_err(not_executed)?;
        }
    }
    let outcome = store.call(shard, request, deadline).await;
    match needed_before(scope, &outcome) {
        Some(enter) => ended_after(store.call(shard, enter, deadline).await),
        None => outcome,
    }
}

/// Converts the id of a session that its shard has just opened.
pub(super) async fn bind<E: Env, S: Store>(
    scope: &Scope<E, S>,
    caller: &Caller,
    session: &mut SessionId,
    deadline: Instant,
) -> Result<(), AccessError> {
    // The Open may have been delayed until the shard had entered an epoch that this node has missed.
    wait_for_policy(scope, Freshness::Confirmed, deadline).await?;
    scope.access().bind_session(caller, session)
}

/// The request that moves a shard to the node's epoch, if the cluster has epochs.
fn enter_epoch<E: Env, S: Store>(scope: &Scope<E, S>) -> Option<Request> {
    if scope.store().level() < Level::ORDERED_SESSION_ENDS {
        return None;
    }
    let epoch = SessionEpoch::of(&scope.access().node().policy()?.policy)?;
    Some(Request::Command(Command::EnterEpoch(epoch)))
}

/// The request that the shard must apply before a client gets this outcome.
fn needed_before<E: Env, S: Store>(scope: &Scope<E, S>, outcome: &Outcome) -> Option<Request> {
    if scope.access().node().planted().is(PlantedBug::SessionEndedEarly) {
        return None;
    }
    if outcome.as_ref().is_err_and(|failure| failure.kind == ENDED) { enter_epoch(scope) } else { None }
}

/// The client's outcome, given the outcome of that request.
fn ended_after(entered: Outcome) -> Outcome {
    Err(entered.map_or_else(not_executed, |_| Failure::of(ENDED)))
}

/// The client's own request was not executed, even if the shard may still enter the epoch.
fn not_executed(failure: Failure) -> Failure {
    match failure.kind {
        FailureKind::DeadlineExceeded | FailureKind::OutcomeUnknown => Failure::of(FailureKind::NoLeader),
        _ => failure,
    }
}

/// A stream of the store that treats its writes like [`call`].
pub(super) struct Stream<E: Env, S: Store> {
    scope: Scope<E, S>,
    inner: S::Pipeline,
    /// The unanswered requests that depend on the epoch, by their numbers.
    steps: RefCell<BTreeMap<u64, Step>>,
}

enum Step {
    Writing { shard: ShardId, deadline: Instant },
    Entering,
}

impl<E: Env, S: Store> Stream<E, S> {
    pub(super) fn new(scope: &Scope<E, S>) -> Self {
        Self { scope: scope.clone(), inner: scope.store().pipeline(), steps: RefCell::default() }
    }

    fn follow(&self, number: u64, shard: ShardId, request: &Request, deadline: Instant) {
        if depends_on_epoch(&self.scope, request) {
            self.steps.borrow_mut().insert(number, Step::Writing { shard, deadline });
        }
    }
}

impl<E: Env, S: Store> PipelineOrder for Stream<E, S> {
    fn submit(&self, number: u64, shard: ShardId, request: Request, deadline: Instant) {
        self.follow(number, shard, &request, deadline);
        self.inner.submit(number, shard, request, deadline);
    }

    fn submit_unordered(&self, number: u64, shard: ShardId, request: Request, deadline: Instant) {
        self.follow(number, shard, &request, deadline);
        self.inner.submit_unordered(number, shard, request, deadline);
    }

    fn poll_answer(&self, context: &mut Context<'_>) -> Poll<(u64, Outcome)> {
        let mut steps = self.steps.borrow_mut();
        loop {
            let (number, outcome) = ready!(self.inner.poll_answer(context));
            let Some(step) = steps.remove(&number) else { return Poll::Ready((number, outcome)) };
            let Step::Writing { shard, deadline } = step else {
                return Poll::Ready((number, ended_after(outcome)));
            };
            let Some(enter) = needed_before(&self.scope, &outcome) else {
                return Poll::Ready((number, outcome));
            };
            steps.insert(number, Step::Entering);
            self.inner.submit_unordered(number, shard, enter, deadline);
        }
    }
}
