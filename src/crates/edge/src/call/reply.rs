//! The answer to one stream: headers, messages and trailers in this order, or only a failure.
//!
//! ```text
//!            ┌── fail ──► HEADERS with the status, end of stream           (trailers-only)
//! Reply ─────┼── finish ► HEADERS · DATA · HEADERS with status 0           (one message)
//!            └── start ─► HEADERS ─► Answers ── send ──► DATA …
//!                                            └─ finish ► HEADERS with the status
//! ```
//!
//! Invariants:
//! - An answer larger than the client's flow control windows is sent as they open.
//! - An answer waits for its client until the call's deadline, but not longer than `stall_timeout` without
//!   progress. A client cannot keep its memory in use. Watches have a memory limit instead.
//! - A unary answer or a Scan outlasts its deadline while the client accepts it, as on a slow link.
//!   A client that no longer waits cancels the call.
//! - A slow answer ends much earlier if others wait for its memory or its turn.
//! - Nothing is sent after the trailers. A client that has gone is not an error.

use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use distribkv_env::{Env, Instant};
use futures_lite::future::or;

use crate::access::audit;
use crate::grpc::etcd_error::of_login;
use crate::grpc::{CallError, Guarded, Outlet, Status, guard};
use crate::http2::{Gone, Library, Sender};
use crate::keyspace::Store;
use crate::limits::budget::{Budget, Reservation};
use crate::limits::meter::CallMeter;
use crate::scope::Scope;
use crate::scope::counters::{CallTimer, TimerStop};

/// A client is slow if it does not accept this many bytes within the patience of its answer.
const PROGRESS_BYTES_MIN: usize = 256 << 10;
/// The patience with a keyspace that holds the memory of others. Their calls should not time out meanwhile.
pub(crate) const MEMORY_PATIENCE: Duration = Duration::from_secs(2);
pub(crate) const RIVALS_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The reason in the log.
pub(crate) const UNREAD_ANSWERS: &str = "too many unread answers: further ones are dropped";

/// Other calls that may wait for the end of an answer.
#[derive(Clone)]
struct Rivals {
    patience: Duration,
    are_waiting: Rc<dyn Fn() -> bool>,
}

/// A stream that is not answered yet.
pub(crate) struct Reply {
    stream: Outlet,
    timer: CallTimer,
}

impl Reply {
    pub(crate) fn new(stream: Outlet, timer: CallTimer) -> Self {
        let mut reply = Self { stream, timer };
        reply.restart_gateway_timer();
        reply
    }

    /// The duration of a gateway call includes neither the idle time before it nor the upload of its body.
    pub(crate) fn restart_gateway_timer(&mut self) {
        if matches!(self.stream, Outlet::Pipe(_)) {
            self.timer.restart();
        }
    }

    pub(crate) fn restart_timer(&mut self) {
        self.timer.restart();
    }

    pub(crate) fn began(&self) -> Instant {
        self.timer.began()
    }

    pub(crate) fn meter(&mut self) -> Option<&mut CallMeter> {
        self.timer.meter.as_mut()
    }

    pub(crate) fn timer_stop(&mut self) -> TimerStop {
        self.timer.stop()
    }

    /// The entry of the call in the audit log, if it has one.
    pub(crate) fn audit(&self) -> Option<Rc<audit::Entry>> {
        self.timer.audit.clone()
    }

    /// Ready when the client has cancelled the call.
    pub(crate) fn poll_gone(&mut self, context: &mut Context<'_>) -> Poll<Gone> {
        self.stream.poll_gone(context)
    }

    /// Exempts the call from the connection's limit of concurrent streams.
    pub(crate) fn mark_long_lived(&mut self) {
        if let Some(sender) = self.stream.http2() {
            sender.mark_long_lived();
        }
    }

    pub(crate) fn library(&mut self) -> Library {
        self.stream.http2().map_or(Library::Other, |sender| sender.library())
    }

    /// Answers a request that is not gRPC with an HTTP status.
    pub(crate) fn http(self, status: u16) {
        if let Outlet::Http2(sender) = self.stream {
            sender.http(status);
        }
    }

    /// Whether the client has cancelled the stream of HTTP/2.
    pub(crate) fn is_gone(&self) -> bool {
        matches!(&self.stream, Outlet::Http2(sender) if sender.is_gone())
    }

    /// Fails the call with a single HEADERS frame. Logs the failure if a limit of this node is its cause.
    pub(crate) fn fail<E: Env, S: Store>(mut self, scope: &Scope<E, S>, status: &Status) {
        let is_login = self.timer.audit.as_ref().is_some_and(|entry| entry.is_login());
        let replacement = if is_login { of_login(status) } else { None };
        let status = replacement.as_ref().unwrap_or(status);
        self.timer.end(Some(status));
        scope.log_if_overloaded(status);
        self.stream.fail(status);
    }

    /// Like [`Self::fail`], but a client that is gone gets nothing.
    pub(crate) fn abort<E: Env, S: Store>(self, scope: &Scope<E, S>, error: CallError) {
        if let CallError::Failed(status) = error {
            self.fail(scope, &status);
        }
    }

    /// Like [`Self::fail`], and logs a reason that the status cannot name.
    pub(crate) fn refuse<E: Env, S: Store>(
        mut self,
        scope: &Scope<E, S>,
        status: &Status,
        reason: &'static str,
    ) {
        self.timer.end(Some(status));
        scope.log_refusal(reason);
        self.stream.fail(status);
    }

    /// Sends a successful answer of one message. If the message exceeds the client's windows, only the
    /// headers are sent, and the rest is returned.
    #[must_use]
    pub(crate) fn finish(mut self, frame: &Bytes) -> Option<BlockedReply> {
        // The call has had its effect, even if the answer does not reach the client.
        self.timer.end_audit(None);
        match self.stream.answer(frame) {
            Ok(false) => Some(BlockedReply { stream: self.stream, timer: self.timer }),
            Ok(true) => {
                self.timer.add_sent(frame.len());
                match self.stream {
                    Outlet::Http2(_) => self.timer.succeed(),
                    Outlet::Pipe(_) => self.timer.end(None),
                }
                None
            }
            Err(Gone) => None,
        }
    }

    /// Starts an answer with any number of messages. The client has to accept them by the deadline, if
    /// there is one.
    pub(crate) fn start<E: Env, S: Store>(
        mut self,
        scope: &Scope<E, S>,
        deadline: Option<Instant>,
    ) -> Result<Answers<E>, Gone> {
        self.stream.http2().map(Sender::head).transpose()?;
        Ok(Answers::new(self.stream, self.timer, scope, deadline))
    }
}

/// A started answer whose single message exceeds the client's windows.
pub(crate) struct BlockedReply {
    stream: Outlet,
    timer: CallTimer,
}

impl BlockedReply {
    /// Reserves the message. Thousands of admitted calls may each have an answer that is larger than their
    /// reservation. So without memory the caller drops the reply, which resets its stream.
    pub(crate) fn reserve<E: Env, S: Store>(
        &self,
        scope: &Scope<E, S>,
        budget: &Budget,
        frame: &Bytes,
    ) -> Option<Reservation> {
        let reserved = budget.try_reserve_unread(frame.len());
        if reserved.is_none() {
            scope.log_refusal(UNREAD_ANSWERS);
        }
        reserved
    }

    /// Sends the message as the client's windows open, and then the trailers. The caller holds its
    /// reservation.
    pub(crate) async fn send<E: Env, S: Store>(self, scope: &Scope<E, S>, deadline: Instant, frame: Bytes) {
        let mut answers = Answers::new(self.stream, self.timer, scope, Some(deadline));
        answers.outlast_deadline(scope);
        if answers.send(frame).await.is_ok() {
            answers.finish(Ok(()));
        }
    }
}

/// A stream whose headers are sent.
pub(crate) struct Answers<E: Env> {
    stream: Outlet,
    timer: CallTimer,
    env: E,
    deadline: Option<Instant>,
    /// The least time until the deadline after the client has accepted bytes.
    grace: Option<Duration>,
    stall_timeout: Duration,
    rivals: Option<Rivals>,
}

impl<E: Env> Answers<E> {
    /// The headers have to be sent already.
    fn new<S: Store>(
        stream: Outlet,
        timer: CallTimer,
        scope: &Scope<E, S>,
        deadline: Option<Instant>,
    ) -> Self {
        let (env, stall_timeout) = (scope.env().clone(), scope.limits().stall_timeout);
        let mut answers = Self { stream, timer, env, deadline, grace: None, stall_timeout, rivals: None };
        if let Some(tenant) = scope.tenant() {
            let (pool, keyspace) = (scope.memory().answers.clone(), tenant.id);
            answers.give_way(MEMORY_PATIENCE, move || pool.is_in_the_way(keyspace));
        }
        answers
    }

    /// Lets progress postpone the deadline. A frozen client holds memory no longer than one that sets none.
    pub(crate) fn outlast_deadline<S: Store>(&mut self, scope: &Scope<E, S>) {
        self.grace = Some(scope.limits().deadline_default);
    }

    /// Ends the answer if its client is slow while others wait.
    pub(crate) fn give_way(&mut self, patience: Duration, are_waiting: impl Fn() -> bool + 'static) {
        self.rivals = Some(Rivals { patience, are_waiting: Rc::new(are_waiting) });
    }

    /// Whether the client uses gRPC's C library.
    pub(crate) fn is_for_c_client(&mut self) -> bool {
        self.stream.http2().is_some_and(|sender| sender.is_c_client())
    }

    /// Hides the end of a half-closed Watch stream from jetcd, whose watcher has moved to another stream. It
    /// would close that watcher after most errors, duplicate it after others, and report its end after OK.
    pub(crate) fn hide_end_from_jetcd(&mut self) {
        if let Some(sender) = self.stream.http2()
            && sender.library() == Library::Java
        {
            sender.park();
        }
    }

    /// Lets the client stall for any time. The caller has to limit the memory of its unsent messages.
    pub(crate) fn disable_stall_timeout(&mut self) {
        self.stall_timeout = Duration::from_secs(u32::MAX.into());
        self.rivals = None;
    }

    /// Sends messages, which include their prefixes, as the client's windows open.
    pub(crate) async fn send(&mut self, mut frames: Bytes) -> Result<(), CallError> {
        self.timer.add_sent(frames.len());
        let Some(Rivals { patience, are_waiting }) = self.rivals.clone() else {
            return self.send_all(frames).await;
        };
        let env = self.env.clone();
        while !frames.is_empty() {
            let displaced = async {
                env.sleep(patience).await;
                while !are_waiting() {
                    env.sleep(RIVALS_CHECK_INTERVAL).await;
                }
                Err(Status::displaced().into())
            };
            let part = frames.split_to(frames.len().min(PROGRESS_BYTES_MIN));
            Box::pin(or(self.send_all(part), displaced)).await?;
        }
        Ok(())
    }

    async fn send_all(&mut self, mut frames: Bytes) -> Result<(), CallError> {
        while !frames.is_empty() {
            let capacity = self.wait_for_capacity(frames.len()).await?;
            self.stream.data(frames.split_to(capacity.min(frames.len())))?;
            if let (Some(deadline), Some(grace)) = (self.deadline, self.grace) {
                self.deadline = Some(deadline.max(self.env.now() + grace));
            }
        }
        Ok(())
    }

    /// Waits until some bytes can be sent. The stall timeout restarts while this stream is queued behind
    /// others that make progress.
    async fn wait_for_capacity(&mut self, requested: usize) -> Result<usize, CallError> {
        loop {
            let before = self.stream.http2().map_or(0, |sender| sender.connection_progress());
            let stalled = self.env.now() + self.stall_timeout;
            let due = self.deadline.map_or(stalled, |deadline| deadline.min(stalled));
            let capacity = poll_fn(|context| self.stream.poll_capacity(requested, context));
            match guard(&self.env, Some(due), |_| Poll::Pending, capacity).await {
                Guarded::Done(Ok(capacity)) => return Ok(capacity),
                Guarded::Done(Err(Gone)) | Guarded::Gone => return Err(CallError::Gone),
                Guarded::TimedOut if due < stalled => {
                    return Err(CallError::Failed(Status::deadline_exceeded()));
                }
                Guarded::TimedOut
                    if self.stream.http2().is_some_and(|sender| {
                        sender.is_queued() && sender.connection_progress() > before
                    }) => {}
                Guarded::TimedOut => return Err(CallError::Failed(Status::stalled(self.stall_timeout))),
            }
        }
    }

    /// Ready when the client has cancelled the call.
    pub(crate) fn poll_gone(&mut self, context: &mut Context<'_>) -> Poll<Gone> {
        self.stream.poll_gone(context)
    }

    /// Runs work that enforces its own deadline, unless the client cancels the call first.
    pub(crate) async fn unless_gone<T>(
        &mut self,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, CallError> {
        guard(&self.env, None, |context| self.stream.poll_gone(context), Box::pin(work)).await.flatten()
    }

    /// Sends the trailers, unless the client is gone.
    pub(crate) fn end(self, outcome: Result<(), CallError>) {
        match outcome {
            Ok(()) => self.finish(Ok(())),
            Err(CallError::Failed(status)) => self.finish(Err(status)),
            Err(CallError::Gone) => {}
        }
    }

    /// Sends the trailers.
    pub(crate) fn finish(mut self, outcome: Result<(), Status>) {
        self.timer.end(outcome.as_ref().err());
        self.stream.trailers(outcome);
    }
}
