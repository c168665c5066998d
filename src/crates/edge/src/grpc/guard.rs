//! Waits for a step of a call, but not longer than the client does.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::{Context, Poll};

use distribkv_env::{Env, Instant};

use super::status::Status;
use crate::http2::Gone;

/// The result of [`guard`].
pub(crate) enum Guarded<T> {
    /// The work is complete.
    Done(T),
    /// The deadline passed first.
    TimedOut,
    /// The client cancelled the call first.
    Gone,
}

impl<T, Error: Into<CallError>> Guarded<Result<T, Error>> {
    /// The result of the work, or the reason why the call ends without one.
    pub(crate) fn flatten(self) -> Result<T, CallError> {
        match self {
            Self::Done(result) => result.map_err(Into::into),
            Self::TimedOut => Err(Status::deadline_exceeded().into()),
            Self::Gone => Err(CallError::Gone),
        }
    }
}

/// Why a call ends before its request is read, or its answer is sent completely.
#[derive(Debug)]
pub(crate) enum CallError {
    /// The client cancelled the call, or the connection is lost.
    Gone,
    /// The client gets this status: it sent an invalid request, it was too slow, or the work failed.
    Failed(Status),
}

impl From<Status> for CallError {
    fn from(status: Status) -> Self {
        Self::Failed(status)
    }
}

impl From<Gone> for CallError {
    fn from(_: Gone) -> Self {
        Self::Gone
    }
}

/// Runs work until it is complete, the client cancels the call, or the deadline passes. Unfinished work is
/// dropped. Pass large futures pinned: this function would otherwise store them twice, as its argument and
/// as the pinned future, and every task is copied into its allocation.
pub(crate) async fn guard<E: Env, T>(
    env: &E,
    deadline: Option<Instant>,
    mut poll_gone: impl FnMut(&mut Context<'_>) -> Poll<Gone>,
    work: impl Future<Output = T>,
) -> Guarded<T> {
    let mut work = pin!(work);
    let mut timer = pin!(None);
    poll_fn(|context| {
        if let Poll::Ready(done) = work.as_mut().poll(context) {
            return Poll::Ready(Guarded::Done(done));
        }
        if poll_gone(context).is_ready() {
            return Poll::Ready(Guarded::Gone);
        }
        // Most work completes in the first or second poll, so the timer is only created when it is needed.
        if let Some(deadline) = deadline
            && timer.is_none()
        {
            timer.set(Some(env.sleep(deadline.since(env.now()))));
        }
        match timer.as_mut().as_pin_mut() {
            Some(timer) => timer.poll(context).map(|()| Guarded::TimedOut),
            None => Poll::Pending,
        }
    })
    .await
}
