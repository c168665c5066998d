//! Backpressure for large etcd requests, whose clients do not retry a refused call.
//!
//! A client interleaves the frames of its calls, so half-received requests could take all bytes in flight.
//! The connection's window cannot prevent that, because the client chooses the stream that uses it. So a
//! large request needs a permit for its whole length. If one has to wait, the connection announces a tiny
//! initial window for streams, and enlarges only the windows of streams that do not wait.
//!
//! Invariants:
//! - A waiting request is still read, so it never holds the connection's window. Its bytes count as in
//!   flight, and it is refused if they exceed that limit.
//! - An admitted request does not wait for memory again, so requests cannot deadlock.
//! - A complete request never waits: its memory is already in use.
//! - A stalled request loses its permit, and continues without one.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use distribkv_env::{Env, Instant};

use super::messages::Messages;
use crate::grpc::{CallError, Guarded, RawMessage, guard};
use crate::keyspace::Store;
use crate::limits::budget::{Budget, UploadPermit};
use crate::scope::Scope;

/// Messages up to this length need no permit.
const SMALL_BYTES_MAX: usize = 1 << 10;
/// A request is stalled if fewer bytes arrive in one [`PROGRESS_INTERVAL`].
const PROGRESS_BYTES_MIN: usize = 16 << 10;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Receives the only message of a call. `None`: the deadline has passed. The wait for a permit does not count
/// towards the default deadline.
pub(crate) async fn receive<E: Env, S: Store>(
    scope: &Scope<E, S>,
    budget: &Budget,
    messages: &mut Messages,
    deadline: Option<Instant>,
) -> Option<Result<RawMessage, CallError>> {
    messages.set_waiting(true);
    let begun = poll_fn(|context| match messages.poll_single(context) {
        Poll::Pending if messages.missing_bytes() > 0 => Poll::Ready(None),
        polled => polled.map(Some),
    });
    let Some(mut received) = within(scope.env(), scope.deadline(deadline), begun).await? else {
        return Box::pin(receive_rest(scope, budget, messages, deadline)).await;
    };
    if let Ok(message) = &mut received
        && message.bytes.len() > SMALL_BYTES_MAX
    {
        message.reserved.keep_permit(try_admit(budget, messages, message.bytes.len()));
    }
    Some(received)
}

/// Takes a permit if one is free, and adapts the initial window of the connection's streams.
fn try_admit(budget: &Budget, messages: &mut Messages, length: usize) -> Option<UploadPermit> {
    let permit = budget.try_admit_upload(length);
    if permit.is_none() {
        messages.set_throttled(true);
    } else if budget.is_lightly_used() {
        messages.set_throttled(false);
    }
    permit
}

/// Receives a message whose prefix has arrived.
async fn receive_rest<E: Env, S: Store>(
    scope: &Scope<E, S>,
    budget: &Budget,
    messages: &mut Messages,
    deadline: Option<Instant>,
) -> Option<Result<RawMessage, CallError>> {
    let (env, length) = (scope.env(), messages.announced_bytes());
    let is_large = length > SMALL_BYTES_MAX;
    let mut permit = if is_large { try_admit(budget, messages, length) } else { None };
    if is_large && permit.is_none() {
        let mut admitted = pin!(budget.admit_upload(length));
        let waiting = poll_fn(|context| {
            if let Poll::Ready(admitted) = admitted.as_mut().poll(context) {
                permit = Some(admitted);
                return Poll::Ready(None);
            }
            // Another call may have ended the throttling while this one moved to the core's queue.
            messages.set_throttled(true);
            messages.poll_single(context).map(Some)
        });
        let due = deadline.unwrap_or_else(|| env.now() + scope.limits().deadline_max);
        if let Some(received) = within(env, due, waiting).await? {
            return Some(received);
        }
    }
    messages.set_waiting(false);
    let due = scope.deadline(deadline);
    while env.now() < due {
        let missing = messages.missing_bytes();
        let check = due.min(env.now() + PROGRESS_INTERVAL);
        if let Some(mut received) = within(env, check, messages.single()).await {
            if let Ok(message) = &mut received {
                message.reserved.keep_permit(permit);
            }
            return Some(received);
        }
        if missing < messages.missing_bytes() + PROGRESS_BYTES_MIN {
            permit = None;
        }
    }
    None
}

/// Reads until a deadline. A read notices by itself that the client has cancelled the call.
async fn within<T>(env: &impl Env, due: Instant, reading: impl Future<Output = T>) -> Option<T> {
    match guard(env, Some(due), |_| Poll::Pending, reading).await {
        Guarded::Done(read) => Some(read),
        Guarded::TimedOut | Guarded::Gone => None,
    }
}
