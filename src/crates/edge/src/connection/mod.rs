//! The connections of a core, from their listener to their end.
//!
//! | module | content |
//! |---|---|
//! | `edge` | [`Edge`], which owns the state of this layer |
//! | [`accept`], `handshakes`, `keyspace_ports` | listeners; new connections; ports of keyspaces |
//! | `negotiation`, `protocol`, `refusal` | TLS and the first bytes; the answer to a refused client |
//! | `tenants` | the keyspace that a connection gets |
//! | `slots`, `admission` | the counts of connections; admitting or refusing one of HTTP/2 |
//! | [`moves`], `affinity` | how and when a connection moves to another core |
//! | `http1`, `http1_wire`, `web_streams` | the requests that are not gRPC, in HTTP/1 and HTTP/2 |
//! | [`transport`], `buffered`, `input_buffers`, `graceful_close` | the socket, its buffers and its end |
//!
//! This file has the task of an HTTP/2 connection: socket, timers and shutdown. Between two calls it can
//! pause, so that the connection moves.
//!
//! ```text
//! handshake ─► serving ──1──► shutdown ──2──► graceful close ──3──► closed
//!     │           ├───────────4──────────────────▲                    ▲
//!     └───────────┴───────────5───────────────────────────────────────┘
//!
//!  1  idle timeout, or the core shuts down    4  protocol error of the client
//!  2  the client has confirmed the shutdown   5  handshake or keepalive timeout, or the connection is lost
//!     and no stream is left; or the core's
//!     shutdown deadline
//!  3  the client has closed, or timeout
//! ```
//!
//! Invariants:
//! - Each turn of the task writes the output of all streams with one flush.
//! - A connection ends at the core's shutdown deadline at the latest. A silent connection ends at the
//!   keepalive timeout after its ping.
//! - The connection is not read while its output buffer is too full.
//!
//! `dispatch` serves the calls, and `web_streams` the other requests.

pub mod accept;
mod admission;
mod buffered;
mod edge;
mod slots;
mod graceful_close;
mod handshakes;
mod input_buffers;
#[doc(hidden)]
pub mod moves;
mod affinity;
pub mod transport;
mod negotiation;
mod protocol;
mod refusal;
mod tenants;
mod keyspace_ports;
mod web_streams;
mod http1;
mod http1_wire;

use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use distribkv_base::http2::frame::Code;
use distribkv_base::ids::ShardId;
use distribkv_env::stages::Stage;
use distribkv_env::{Env, Instant};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::access::Callers;
use crate::dispatch::activity::{ActiveStream, Activity, shared_due};
use crate::dispatch::calls::Calls;
use crate::dispatch::stream::{self, Incoming, MethodCache, Rejection};
use crate::grpc::{Inlet, Outlet, Status};
use crate::http2::{Channel, NewStream, PausedSession, Session};
use crate::keyspace::Store;
use crate::limits::backlog;
use crate::limits::budget::Budget;
use crate::scope::Scope;
use crate::scope::drain::{Drain, DrainBegun};
use affinity::Affinity;
use buffered::{Buffered, ReadOutcome};
pub use edge::Edge;
use graceful_close::close_gracefully;
use web_streams::{WebStreams, is_web};

/// The buffer for discarded input during a graceful close.
const DISCARD_BYTES: usize = 8 << 10;
/// With more connections on a core, those without streams release a large output buffer at once.
const WARM_CONNECTIONS_MAX: usize = 256;
/// Reads before the executor's other tasks run.
const READS_PER_TURN_MAX: usize = 4;
/// Turns with that many reads before the connection waits for a poll for IO. An executor polls less often
/// while a task is runnable, so a flood of refused requests would delay the log and all other sockets.
const FULL_TURNS_MAX: usize = 4;

/// A connection between two calls, without its socket.
struct Paused {
    session: PausedSession,
    /// The received bytes that the session has not seen.
    input: Vec<u8>,
    /// The shard that the connection has named.
    shard: Option<ShardId>,
}

/// Serves a new or a paused connection until it ends. Returns it if its affinity asks for a move.
async fn serve<IO, E, S>(
    edge: &Edge<E, S>,
    io: IO,
    web: Rc<WebStreams>,
    affinity: Affinity,
    paused: Option<Box<Paused>>,
) -> Option<(IO, Box<Paused>)>
where
    IO: AsyncRead + AsyncWrite + Unpin + 'static,
    E: Env,
    S: Store,
{
    let mut driver = Driver::new(edge.clone(), io, web, affinity, paused);
    let end = poll_fn(|context| driver.poll(context)).await;
    if matches!(end, End::Paused) {
        return Some(driver.pause());
    }
    // The remaining streams and their reservations are dropped here.
    let io = driver.into_io();
    // No flush follows the last answers of a lost connection.
    edge.scope().counters().settle_now();
    if matches!(end, End::Complete) {
        close_gracefully(edge.scope(), io, vec![0; DISCARD_BYTES].into()).await;
    }
    None
}

/// How a connection ended.
enum End {
    /// All output is written to the socket. The client may not have received it yet.
    Complete,
    /// The client is gone or does not respond.
    Lost,
    /// It has no stream, and continues on another core.
    Paused,
}

enum Keepalive {
    /// The next check is at this time.
    Idle(Instant),
    /// A ping was sent. The connection has to show activity by this time.
    PingSent(Instant),
}

/// The state of the connection's task.
struct Driver<IO, E: Env, S: Store> {
    edge: Edge<E, S>,
    /// That of `edge`.
    scope: Scope<E, S>,
    callers: Callers,
    web: Rc<WebStreams>,
    /// The connection ends after its first requests.
    is_brief: bool,
    transport: Buffered<IO>,
    channel: Channel,
    /// New streams that are not started yet. Empty between turns.
    new_streams: Vec<NewStream>,
    calls: Calls<E, S>,
    budget: Budget,
    activity: Rc<Activity<E>>,
    backlog: backlog::Backlog,
    keepalive: Keepalive,
    timer: Pin<Box<dyn Future<Output = ()>>>,
    methods: MethodCache,
    /// Waits for the shutdown of the core. `None` once it has begun.
    drain_begun: Option<DrainBegun>,
    /// The deadline for the client's preface and SETTINGS.
    handshake_due: Instant,
    /// The deadline for the client to confirm the GOAWAY of an idle connection.
    final_go_away_due: Option<Instant>,
    /// The shutdown deadline of the core, or the end of a brief connection.
    drain_deadline: Option<Instant>,
    affinity: Affinity,
    /// Until this time, the connection holds its input back, so that its streams end and it can move.
    moves_by: Option<Instant>,
    /// The turns that have used all their reads since the last wait for IO, and that wait.
    full_turns: usize,
    io_wait: Option<Pin<Box<dyn Future<Output = ()>>>>,
}

impl<IO, E, S> Driver<IO, E, S>
where
    IO: AsyncRead + AsyncWrite + Unpin + 'static,
    E: Env,
    S: Store,
{
    fn new(
        edge: Edge<E, S>,
        io: IO,
        web: Rc<WebStreams>,
        affinity: Affinity,
        paused: Option<Box<Paused>>,
    ) -> Self {
        let scope = edge.scope().clone();
        let limits = *scope.limits();
        let now = scope.env().now();
        let drain: &Drain = scope.closing();
        let budget = scope.served().budget.connection(limits.connection_bytes_max);
        let mut transport = Buffered::new(io);
        let mut session = if let Some(paused) = paused {
            transport.input = edge.input_buffers().take(&limits);
            transport.received = paused.input.len();
            transport.input[..paused.input.len()].copy_from_slice(&paused.input);
            paused.session.resume(budget.clone())
        } else {
            Session::new(limits, budget.clone())
        };
        // With full initial windows, a few calls fill the connection's window before the server can throttle
        // them. Such connections may together send a quarter of the core's bytes in flight.
        let others = (edge.connections() + edge.moves().guests()).saturating_sub(1);
        if others * limits.connection_window_bytes as usize >= limits.core_bytes_max / 4 {
            session.reduce_initial_window();
        }
        let is_brief = web.is_brief(&edge);
        Self {
            transport,
            channel: Channel::new(session),
            new_streams: Vec::new(),
            calls: Calls::default(),
            budget,
            activity: Activity::new(scope.env().clone(), now),
            backlog: backlog::Backlog::new(Rc::clone(&scope.served().backlog)),
            keepalive: Keepalive::Idle(shared_due(now, limits.keepalive_interval)),
            timer: Box::pin(scope.env().sleep(limits.handshake_timeout.min(limits.keepalive_interval))),
            methods: MethodCache::default(),
            drain_begun: Some(drain.begun()),
            handshake_due: now + limits.handshake_timeout,
            final_go_away_due: None,
            drain_deadline: is_brief.then(|| now + 2 * limits.http_timeout),
            callers: Callers::new(web.client().clone()),
            web,
            affinity,
            moves_by: None,
            full_turns: 0,
            io_wait: None,
            is_brief,
            edge,
            scope,
        }
    }

    fn into_io(self) -> IO {
        self.transport.io
    }

    fn pause(self) -> (IO, Box<Paused>) {
        let Buffered { io, input, received, .. } = self.transport;
        let session =
            self.channel.into_session().expect("`is_idle` has checked that no stream has it").pause();
        (io, Box::new(Paused { session, input: input[..received].to_vec(), shard: self.affinity.shard() }))
    }

    /// Whether nothing of a call is left on this core.
    fn is_idle(&self) -> bool {
        let has_streams = self.activity.idle_since().is_none() || self.channel.is_shared();
        !has_streams && !self.transport.is_full && self.channel.session().can_pause()
    }

    /// Runs one turn. Ready when the connection has ended.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<End> {
        if self.io_wait.as_mut().is_some_and(|wait| wait.as_mut().poll(context).is_pending()) {
            return Poll::Pending;
        }
        self.io_wait = None;
        self.channel.set_awake();
        self.channel.session().begin_turn();
        self.poll_drain(context);
        if self.transport.input.is_empty() {
            self.transport.input = self.edge.input_buffers().take(self.scope.limits());
        }
        let unread = self.channel.session().unread_bytes();
        let polled = match self.poll_io(context) {
            Poll::Ready(end) => Poll::Ready(end),
            Poll::Pending if !self.admits_backlog(unread, context) => Poll::Ready(End::Lost),
            Poll::Pending => self.poll_timers(context),
        };
        match polled {
            Poll::Ready(End::Paused) => {}
            Poll::Ready(_) => self.channel.session().disconnect(),
            Poll::Pending => self.channel.set_asleep(context.waker()),
        }
        self.release_buffers();
        polled
    }

    /// Counts the unsent output, and the input that was unread before this turn and still is.
    fn admits_backlog(&mut self, unread_before: usize, context: &Context<'_>) -> bool {
        if self.scope.tenant().is_none() {
            return true;
        }
        let session = self.channel.session();
        let unread = session.unread_bytes();
        if unread > unread_before.max(backlog::GUARANTEED_BYTES) {
            // New input counts in the next turn, after the streams have run.
            context.waker().wake_by_ref();
        }
        let bytes = unread.min(unread_before) + backlog::weight_of_output(session.output().len());
        let fits = self.backlog.resize(bytes, self.scope.limits().core_bytes_max / 4, context.waker());
        if !fits {
            self.scope.log_refusal("too many clients of a keyspace do not read: closing their connections");
        }
        fits
    }

    fn release_buffers(&mut self) {
        if self.transport.received == 0 {
            self.edge.input_buffers().release(std::mem::take(&mut self.transport.input));
        }
        if self.edge.connections() > WARM_CONNECTIONS_MAX && self.activity.idle_since().is_some() {
            self.channel.session().release_memory();
        }
    }

    /// Reads requests, starts their streams, and writes answers. Ready when the connection is finished or
    /// lost.
    fn poll_io(&mut self, context: &mut Context<'_>) -> Poll<End> {
        for _ in 0..READS_PER_TURN_MAX {
            let read = self.poll_requests(context);
            // Answers are collected before the flush, so that all of this turn share one write to the socket.
            let has_gone = self.channel.session().has_gone();
            self.calls.poll(&self.scope, &self.budget, has_gone, context);
            match self.poll_flush(context) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Err(_)) => return Poll::Ready(End::Lost),
                Poll::Ready(Ok(())) if self.channel.session().is_finished() => {
                    return Poll::Ready(End::Complete);
                }
                Poll::Ready(Ok(())) => {}
            }
            if self.moves_by.is_some() {
                return if self.is_idle() { Poll::Ready(End::Paused) } else { Poll::Pending };
            }
            match read {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Err(_) | Ok(ReadOutcome::End)) => return Poll::Ready(End::Lost),
                // Input that was paused may be read now that the output is written and the streams' tasks
                // have run.
                Poll::Ready(Ok(ReadOutcome::Data | ReadOutcome::Paused)) => {}
            }
        }
        // The socket may have more input, but the other connections and the shards of this core run first.
        self.full_turns = (self.full_turns + 1) % FULL_TURNS_MAX;
        if self.full_turns == 0 {
            self.io_wait = Some(Box::pin(self.scope.env().poll_io()));
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }

    /// Writes the output of the streams, and records the time if there is new output.
    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut session = self.channel.session();
        let (all, before) = (session.output().len(), self.transport.written);
        if all == before {
            return self.transport.poll_flush(&mut session, context);
        }
        let began = self.scope.env().now();
        self.scope.counters().settle(began);
        let flushed = self.transport.poll_flush(&mut session, context);
        let taken = if session.output().is_empty() { all } else { self.transport.written } - before;
        let took = self.scope.env().now().since(began);
        self.scope.store().stages().add(Stage::Send, took, taken as u64);
        flushed
    }

    /// Reads once, and starts the stream of each new request.
    fn poll_requests(&mut self, context: &mut Context<'_>) -> Poll<io::Result<ReadOutcome>> {
        if self.moves_by.is_some() {
            return Poll::Ready(Ok(ReadOutcome::Paused));
        }
        // Frames that were not accepted in an earlier turn.
        self.transport.receive(&self.scope, &mut self.channel.session(), &mut self.new_streams);
        let is_readable = self.channel.session().is_readable();
        let read = match is_readable {
            true => self.transport.poll_read(context),
            false => Poll::Ready(Ok(ReadOutcome::Paused)),
        };
        if matches!(read, Poll::Ready(Ok(ReadOutcome::Data))) && self.begin_move() {
            return read;
        }
        let mut session = self.channel.session();
        self.transport.receive(&self.scope, &mut session, &mut self.new_streams);
        for _ in 0..session.take_refused() {
            self.scope.log_refusal("a client exceeds the announced limit of concurrent calls");
        }
        drop(session);
        let mut new_streams = std::mem::take(&mut self.new_streams);
        let has_new = !new_streams.is_empty();
        for stream in new_streams.drain(..) {
            self.start_stream(stream, context);
        }
        self.new_streams = new_streams;
        if has_new && self.is_brief {
            self.channel.session().start_shutdown();
        }
        if has_new && self.channel.session().is_at_stream_limit() {
            self.scope
                .refusals()
                .log_full_connection(self.scope.limits().streams_max, self.scope.env().now());
        }
        read
    }

    /// Returns whether the connection should move now, and holds its input back if so.
    fn begin_move(&mut self) -> bool {
        let may_move = !matches!(self.affinity, Affinity::Fixed | Affinity::Home)
            && self.new_streams.is_empty()
            && self.channel.session().can_pause_soon();
        if may_move {
            let is_idle = self.is_idle();
            self.moves_by = self.affinity.moves_by(self.scope.env(), is_idle);
        }
        if self.moves_by.is_some() {
            self.set_timer(self.scope.env().now());
        }
        self.moves_by.is_some()
    }

    /// Starts a stream, either as a call of this task or as a separate task.
    fn start_stream(&mut self, NewStream { id, fields }: NewStream, context: &mut Context<'_>) {
        let active = self.activity.begin_stream();
        if is_web(&self.scope, &fields) {
            let (edge, budget, web) = (self.edge.clone(), self.budget.clone(), Rc::clone(&self.web));
            let ends = self.channel.stream(id);
            let Some(task) = self.scope.try_start_task(&budget, &self.callers.of(None)) else {
                // An answer could wait for the client's window, so the stream is reset.
                return self.scope.log_if_overloaded(&Status::too_many_bytes_in_flight());
            };
            return self.scope.env().spawn(async move {
                // A client that is gone needs no further answer.
                let _ = web.serve(&edge, &budget, fields, ends).await;
                drop((active, task));
            });
        }
        let ((body, sender), caller) = (self.channel.stream(id), self.callers.of(fields.token.as_ref()));
        let incoming =
            Incoming { headers: &fields, caller, body: Inlet::Http2(body), sender: Outlet::Http2(sender) };
        if let Some(reason) = self.web.grpc_refusal(&self.edge) {
            return self.reject_stream(Rejection::unserved(&self.scope, incoming, &reason), active, context);
        }
        let accepted = match stream::accept(&self.scope, &self.budget, &mut self.methods, incoming) {
            Ok(accepted) => accepted,
            Err(rejection) => return self.reject_stream(rejection, active, context),
        };
        if accepted.is_for_etcd() {
            self.affinity.count_etcd_call();
        } else if let (Some(shard), stream::Opened::Admitted(_)) = (fields.shard, &accepted)
            && shard.0 < self.scope.store().identity().shards
            && self.scope.tenant().is_none()
        {
            self.affinity.bind(shard, self.scope.store().is_core_of(shard));
        }
        let Some((accepted, active)) = self.calls.begin(&self.scope, &self.budget, accepted, active, context)
        else {
            return;
        };
        let Some((accepted, task)) = accepted.with_task(&self.scope, &self.budget) else { return };
        let (dispatcher, budget) = (self.edge.dispatcher(), self.budget.clone());
        // The future is created inside the task: moving one future into another doubles its size.
        self.scope.env().spawn(async move {
            stream::serve(&dispatcher, &budget, accepted, Some(task)).await;
            drop(active);
        });
    }

    /// Answers a rejected stream after the client has ended its request.
    fn reject_stream(
        &mut self,
        mut rejection: Box<Rejection>,
        active: ActiveStream<E>,
        context: &mut Context<'_>,
    ) {
        if rejection.poll_end(context).is_ready() {
            return rejection.answer(&self.scope);
        }
        let scope = self.scope.clone();
        let Some(task) = scope.try_start_task(&self.budget, &self.callers.of(None)) else {
            return rejection.answer(&scope);
        };
        self.scope.env().spawn(async move {
            rejection.wait_for_end(scope.env()).await;
            rejection.answer(&scope);
            drop((active, task));
        });
    }

    fn poll_drain(&mut self, context: &mut Context<'_>) {
        let Some(begun) = &mut self.drain_begun else { return };
        let Poll::Ready(deadline) = Pin::new(begun).poll(context) else { return };
        self.drain_begun = None;
        self.drain_deadline = Some(deadline);
        let mut session = self.channel.session();
        // Open streams may finish until the deadline. Before the client's SETTINGS there are none.
        match session.has_client_settings() {
            true => session.start_shutdown(),
            false => session.terminate(Code::NoError),
        }
        drop(session);
        self.set_timer(self.scope.env().now());
    }

    /// Handles expired timers. Ready when the connection has to be closed.
    fn poll_timers(&mut self, context: &mut Context<'_>) -> Poll<End> {
        while self.timer.as_mut().poll(context).is_ready() {
            let now = self.scope.env().now();
            let has_client_settings = self.channel.session().has_client_settings();
            if self.drain_deadline.is_some_and(|drain_deadline| drain_deadline <= now) {
                let mut session = self.channel.session();
                session.terminate(Code::NoError);
                let is_flushed =
                    matches!(self.transport.poll_flush(&mut session, context), Poll::Ready(Ok(())));
                return Poll::Ready(if is_flushed { End::Complete } else { End::Lost });
            }
            if (!has_client_settings && self.handshake_due <= now) || !self.keep_alive(now) {
                return Poll::Ready(End::Lost);
            }
            self.close_if_idle(now);
            self.moves_by.take_if(|due| *due <= now);
            self.set_timer(now);
            // New output is written in the next turn.
            context.waker().wake_by_ref();
        }
        Poll::Pending
    }

    /// Sends a ping if the connection was silent for too long. Returns false if it is dead. Any activity
    /// counts, not only the answer to the ping: the answer may be queued behind much data of the client,
    /// and the ping behind much output.
    fn keep_alive(&mut self, now: Instant) -> bool {
        let limits = *self.scope.limits();
        let mut session = self.channel.session();
        match self.keepalive {
            Keepalive::Idle(due) | Keepalive::PingSent(due) if now < due => return true,
            Keepalive::Idle(_) | Keepalive::PingSent(_) => session.release_memory(),
        }
        match self.keepalive {
            Keepalive::Idle(_) | Keepalive::PingSent(_) if std::mem::take(&mut self.transport.was_active) => {
                self.keepalive = Keepalive::Idle(shared_due(now, limits.keepalive_interval));
            }
            Keepalive::PingSent(_) => return false,
            Keepalive::Idle(_) if !session.has_client_settings() => {}
            Keepalive::Idle(_) => {
                session.send_keepalive_ping();
                self.keepalive = Keepalive::PingSent(shared_due(now, limits.keepalive_timeout));
            }
        }
        true
    }

    /// Sends GOAWAY to a client that had no stream for too long. Calls that the client starts before it
    /// receives the GOAWAY are served. Once it has confirmed it, or had enough time to do so, new streams
    /// are ignored.
    fn close_if_idle(&mut self, now: Instant) {
        let mut session = self.channel.session();
        if self.final_go_away_due.is_some_and(|due| due <= now) {
            self.final_go_away_due = None;
            session.finish_shutdown();
        } else if self.idle_due().is_some_and(|due| due <= now)
            && session.has_client_settings()
            && !session.is_shutting_down()
        {
            session.start_shutdown();
            self.final_go_away_due = Some(now + self.scope.limits().handshake_timeout);
        }
    }

    /// The time when the idle timeout of a connection without streams expires.
    fn idle_due(&self) -> Option<Instant> {
        self.activity.idle_since().map(|since| since + self.scope.limits().idle_timeout)
    }

    /// Sets the timer to the next event.
    fn set_timer(&mut self, now: Instant) {
        let session = self.channel.session();
        let keepalive_due = match self.keepalive {
            Keepalive::Idle(_) if !session.has_client_settings() => self.handshake_due,
            Keepalive::Idle(due) | Keepalive::PingSent(due) => due,
        };
        // A connection with streams is checked again when it could have been idle for long enough.
        let idle_due = self.idle_due().unwrap_or(now + self.scope.limits().idle_timeout);
        let idle_due = (session.has_client_settings() && !session.is_shutting_down()).then_some(idle_due);
        let dues = [self.drain_deadline, self.final_go_away_due, idle_due, self.moves_by];
        let due = dues.into_iter().flatten().fold(keepalive_due, Instant::min);
        drop(session);
        let wait = due.since(now).max(Duration::from_millis(1));
        self.timer = Box::pin(self.scope.env().sleep(wait));
    }
}
