//! Unary calls to a shard, which the connection's task serves itself.
//!
//! Such a call has one request message and one answer. The request has usually arrived completely with its
//! headers. It is then checked and sent to the shard, and the call waits here for the answer. A separate
//! task would cost more than the rest of the edge's work for the call. A call gets its own task only if it
//! has to wait for the client: for the rest of its message, or for room to send a long answer (see
//! `stream`). Session.Open gets one too, because its answer depends on the caller.
//!
//! Invariant: at most [`WAITING_MAX`] calls wait here, because each turn of the connection's task polls all
//! of them.

use std::pin::Pin;
use std::task::{Context, Poll};

use distribkv_env::{Env, Instant};
use distribkv_shard::route::call::Answered;

use super::activity::ActiveStream;
use super::stream::{self, Opened};
use crate::access::Caller;
use crate::call::{Reply, UNREAD_ANSWERS};
use crate::grpc::{Method, ShardCall, Status, Unary};
use crate::keyspace::Store;
use crate::limits::budget::{Budget, Reservation};
use crate::native::{self, Answer, PendingCall, Retry};
use crate::scope::Scope;

/// The most calls that wait here. Further ones get their own tasks.
const WAITING_MAX: usize = 256;

/// The calls of one connection that wait for an answer of their shard.
pub(crate) struct Calls<E: Env, S: Store> {
    waiting: Vec<Waiting<E, S>>,
}

struct Waiting<E: Env, S: Store> {
    call: ShardCall,
    pending: PendingCall<S>,
    reply: Reply,
    caller: Caller,
    deadline: Instant,
    active: ActiveStream<E>,
    /// The bytes of the request, which are in flight until it is answered.
    _reserved: Reservation,
}

impl<E: Env, S: Store> Default for Calls<E, S> {
    fn default() -> Self {
        Self { waiting: Vec::new() }
    }
}

impl<E: Env, S: Store> Calls<E, S> {
    /// Sends a call to its shard if its request is complete. Returns the stream if it needs a task of its
    /// own. Only [`Self::poll`] checks for the answer.
    pub(crate) fn begin(
        &mut self,
        scope: &Scope<E, S>,
        budget: &Budget,
        opened: Opened,
        active: ActiveStream<E>,
        context: &mut Context<'_>,
    ) -> Option<(Opened, ActiveStream<E>)> {
        let Opened::Admitted(mut accepted) = opened else { return Some((opened, active)) };
        let call = match accepted.method {
            Method::Unary(Unary::Shard(call))
                if self.waiting.len() < WAITING_MAX && !matches!(call, ShardCall::SessionOpen) =>
            {
                call
            }
            _ => return Some((Opened::Admitted(accepted), active)),
        };
        let message = match accepted.messages.poll_single(context) {
            Poll::Ready(Ok(message)) => message,
            Poll::Ready(Err(error)) => {
                accepted.reply.abort(scope, error);
                return None;
            }
            Poll::Pending => return Some((Opened::Admitted(accepted), active)),
        };
        let deadline = scope.deadline(accepted.deadline);
        match native::send_to_shard(scope, budget, &accepted.caller, call, message, deadline) {
            Ok((pending, _reserved)) => {
                let (reply, caller) = (accepted.reply, accepted.caller);
                self.waiting.push(Waiting { call, pending, reply, caller, deadline, active, _reserved });
            }
            Err(status) => accepted.reply.fail(scope, &status),
        }
        None
    }

    /// Sends the available answers, and drops the calls whose clients have cancelled them. `has_gone`:
    /// there are such calls.
    pub(crate) fn poll(
        &mut self,
        scope: &Scope<E, S>,
        budget: &Budget,
        has_gone: bool,
        context: &mut Context<'_>,
    ) {
        let mut index = 0;
        while let Some(waiting) = self.waiting.get_mut(index) {
            if let Poll::Ready(outcome) = Pin::new(&mut waiting.pending.answer).poll(context) {
                self.waiting.swap_remove(index).answer(scope, budget, outcome);
            } else if has_gone && waiting.reply.is_gone() {
                self.waiting.swap_remove(index);
            } else {
                index += 1;
            }
        }
    }
}

impl<E: Env, S: Store> Waiting<E, S> {
    fn answer(self, scope: &Scope<E, S>, budget: &Budget, outcome: Result<Answered, Status>) {
        let Self { call, pending, reply, caller, deadline, active, .. } = self;
        let frame = match native::answer(scope, budget, call, outcome) {
            Ok(Answer::Frame(frame)) => frame,
            Ok(Answer::NoRoom(bytes)) => {
                let Some(task) = scope.try_start_task(budget, &caller) else {
                    return reply.fail(scope, &Status::too_many_bytes_in_flight());
                };
                let retry = Retry { call, read: pending.read, bytes, deadline };
                let (scope, budget) = (scope.clone(), budget.clone());
                scope.env().clone().spawn(async move {
                    stream::retry(&scope, &budget, retry, reply).await;
                    drop((active, task));
                });
                return;
            }
            Err(status) => return reply.fail(scope, &status),
        };
        let Some(blocked) = reply.finish(&frame) else { return };
        let Some(task) = scope.try_start_task(budget, &caller) else {
            return scope.log_refusal(UNREAD_ANSWERS);
        };
        // Reserved here, because other answers may be sent before the first turn of the task.
        if let Some(reserved) = blocked.reserve(scope, budget, &frame) {
            let scope = scope.clone();
            scope.env().clone().spawn(async move {
                blocked.send(&scope, deadline, frame).await;
                drop((reserved, active, task));
            });
        }
    }
}
