//! The engine of one thread: a single future that polls its connections, handles responses and starts calls.
//!
//! ```text
//! turn:  read the ready connections ─► end calls ─► start the calls that are due ─► write
//! ```
//! Turns repeat until no connection is ready. Then the engine sleeps until a socket or the alarm wakes it.
//! All calls that one turn starts on a connection leave in one write.
//!
//! Calls are kept in a table with `--in-flight` entries (see [`Call`]) and identified by their index. Each
//! entry belongs to one of the [`Clients`], whose [`transport`] carries its calls; with `--target clerk` the
//! future of each call takes the place of a connection.
//!
//! Invariants:
//! - An entry is free, backing off after a failure, or in use. An entry whose call waits for a connection is
//!   in use.
//! - Every call ends in the record: with its response, its failure or its deadline.
//! - A call that times out is cancelled on its connection before its entry is reused, so that no late event
//!   reaches the next call.
//! - The clock is read once per socket read and once per batch of new calls. A call never ends before it is
//!   sent, and is never sent before it starts.
//! - After the end of the schedule, the engine ends with the last outstanding call, which deadlines bound.

pub mod batches;
pub mod call;
pub mod clerk;
pub mod clerk_batches;
pub mod clients;
pub mod completions;
pub mod connection;
#[cfg(test)]
mod dial_tests;
pub mod links;
pub mod ready;
pub mod shared;
pub mod timer;
pub mod transport;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;

use crate::args::{Arrivals, Settings, Target, Workload};
use crate::audit::Recorder;
use crate::engine::call::{Call, Sending};
use crate::engine::clients::{CONNECTING_MAX, Clients};
use crate::engine::completions::{Completed, Completions};
use crate::engine::ready::{Ready, ReadyList};
use crate::engine::shared::{CHECK_EVERY_NS, Shared};
use crate::engine::timer::Alarm;
use crate::engine::transport::ConnectionCount;
use crate::interrupt;
use crate::protocol::message::Message;
use crate::protocol::response::Reply;
use crate::protocol::routing::Routing;
use crate::protocol::status::{ErrorKind, Failure};
use crate::report::record::{self, Record, SharedRecord};
use crate::report::usage::Meter;
use crate::workload::engine_thread::EngineThread;
use crate::workload::keys::KEY_BYTES;
use crate::workload::random::Random;
use crate::workload::schedule::{Coalescer, Due, LATE_NS, Schedule};
use crate::workload::values::value_pool;
use crate::workload::{Op, Source, size_max};

/// Turns before the engine yields, so that the runtime can poll its sockets.
const TURNS_MAX: usize = 64;
/// Failed attempts to send waiting calls, for each client, before a turn gives up on the rest.
const FAILED_SENDS_MAX: usize = 16;
/// Interval between two measurements of the thread's CPU usage.
const USAGE_EVERY_NS: u64 = 500_000_000;
/// Extra time after the timeout in which the server may respond with DEADLINE_EXCEEDED.
const GRACE_NS: u64 = 500_000_000;
/// Pause of a closed-loop entry after a failure, so that a cluster without a leader is not flooded.
const FAILURE_PAUSE_NS: u64 = 10_000_000;
/// Time limit for the initial connections of [`CONNECTING_MAX`] clients.
const CONNECT_NS_MAX: u64 = 5_000_000_000;
/// A connection that is down for this long is reported as lost.
const LOST_NS_MAX: u64 = 1_000_000_000;
/// Time limit for the outstanding calls after an interruption.
const INTERRUPTED_NS_MAX: u64 = 1_000_000_000;

/// The engine of one thread. Only its record, the routing table and the stop signal are shared with other
/// threads.
pub struct Engine {
    shared: Arc<Shared>,
    record: SharedRecord,
    ready: Arc<ReadyList>,
    alarm: Alarm,
    clients: Clients,
    routing_version: u64,
    calls: Vec<Call>,
    /// Entries whose call failed, with the end of their pause, in order.
    backing_off: VecDeque<(u64, u32)>,
    /// Entries whose call waits for a connection with a free stream.
    waiting: VecDeque<u32>,
    source: Source,
    coalescer: Coalescer,
    values: Bytes,
    timeout_ns: u64,
    /// Time after which a call counts as timed out.
    call_time_max_ns: u64,
    /// Time limit for writing one key of a load.
    key_ns_max: u64,
    sweep_ns: u64,
    /// The client with which the dials of the next sweep begin.
    next_redial: usize,
    /// Calls that were sent late and are not in the record yet.
    late: LateCalls,
    /// Operations that have ended, measured or not.
    operations: u64,
    /// CPU usage in the measured window.
    meter: Meter,
    /// CPU usage since the last measurement, and the time of the next one.
    recent: Meter,
    recent_until_ns: u64,
    /// Records operations for the audit, if there is one.
    recorder: Option<Recorder>,
    /// Reused buffers for the ready connections and the completed calls.
    ready_links: Vec<Ready>,
    ended: Vec<Completed>,
}

/// Calls that were sent more than [`LATE_NS`] after their scheduled time.
#[derive(Clone, Copy, Debug, Default)]
struct LateCalls {
    /// All of them, measured or not.
    all: u64,
    measured: u64,
    /// Measured, and all entries of the client were in use at the scheduled time.
    measured_no_place: u64,
    /// Measured, and no connection had a free stream once the call had an entry.
    measured_no_stream: u64,
}

impl Engine {
    /// Creates the engine of thread `(number, threads)`. Must be called inside the runtime that polls it.
    pub fn new(
        settings: &Settings,
        thread: EngineThread,
        shared: Arc<Shared>,
        record: SharedRecord,
    ) -> io::Result<Self> {
        let ready = Arc::new(ReadyList::default());
        // The operations of a Pipeline carry no deadline that the server could enforce.
        let grace_ns = if settings.target == Target::Pipeline { 0 } else { GRACE_NS };
        let (routing, routing_version) = match shared.routing_after(0) {
            Some((routing, version)) => (Routing::clone(&routing), version),
            None => (Routing::any_of(&settings.endpoints), 0),
        };
        let clients = Clients::new(settings, thread, &routing, &ready)?;
        let in_flight = clients.free_count() as u32;
        let random = Random::of(settings.seed, thread.number);
        Ok(Self {
            alarm: Alarm::new()?,
            clients,
            routing_version,
            calls: (0..in_flight).map(Call::new).collect(),
            backing_off: VecDeque::with_capacity(in_flight as usize),
            waiting: VecDeque::with_capacity(in_flight as usize),
            source: Source::new(settings, random.clone(), thread),
            coalescer: Coalescer::new(nanos(settings.gather)),
            values: value_pool(size_max(settings), random),
            timeout_ns: nanos(settings.timeout),
            call_time_max_ns: nanos(settings.timeout) + grace_ns,
            key_ns_max: nanos(settings.key_time_max),
            sweep_ns: 0,
            next_redial: 0,
            late: LateCalls::default(),
            operations: 0,
            meter: Meter::default(),
            recent: Meter::default(),
            recent_until_ns: 0,
            recorder: Recorder::new(settings, thread, in_flight, &shared),
            ready_links: Vec::new(),
            ended: Vec::with_capacity(in_flight as usize),
            shared,
            record,
            ready,
        })
    }

    /// Number of connections that are up, and of all connections.
    pub fn links_up(&self) -> ConnectionCount {
        self.clients.up()
    }

    /// Connects. Ready when every connection is up or has failed once.
    pub fn poll_connect(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let count = self.clients.count();
        let groups = if interrupt::has_arrived() { 1 } else { count.div_ceil(CONNECTING_MAX) };
        for _ in 0..TURNS_MAX {
            let now_ns = self.shared.now_ns();
            self.poll_links(now_ns);
            for client in self.clients.admit() {
                self.dial_due(client, now_ns);
            }
            self.clients.flush();
            if self.clients.first_unsettled().is_none() || now_ns > CONNECT_NS_MAX * groups as u64 {
                return Poll::Ready(Ok(()));
            }
            if self.ready.sleep(context) {
                return self.sleep(now_ns + CHECK_EVERY_NS, context);
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }

    /// Sets the schedules for [`Engine::poll_run`], from `start_ns` on.
    pub fn begin(&mut self, settings: &Settings, start_ns: u64) {
        self.clients.begin(|position| schedule_of(settings, position, start_ns));
    }

    /// Runs the schedule. Ready when it is over and every call has ended.
    pub fn poll_run(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        for _ in 0..TURNS_MAX {
            let now_ns = self.turn();
            if self.is_over(now_ns) {
                self.sweep(now_ns);
                self.end_meter(now_ns);
                record::lock(&self.record).total.lost = self.clients.count_lost(now_ns) as u64;
                if let Some(recorder) = self.recorder.take() {
                    recorder.finish();
                }
                return Poll::Ready(Ok(()));
            }
            if self.ready.sleep(context) {
                return self.sleep(self.wake_ns(now_ns), context);
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }

    /// Releases what the clients hold in the cluster, after [`Engine::poll_run`].
    pub async fn close(&mut self) {
        let is_interrupted = self.shared.stopped_ns().is_some();
        let limit_ns = if is_interrupted { INTERRUPTED_NS_MAX } else { self.call_time_max_ns };
        // Sessions that stay open expire.
        let _ = tokio::time::timeout(Duration::from_nanos(limit_ns), self.clients.close()).await;
    }

    /// Sets the alarm and returns `Pending`.
    fn sleep(&mut self, wake_ns: u64, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.alarm.set(wake_ns, self.shared.now_ns(), context) {
            Ok(()) => Poll::Pending,
            Err(error) => Poll::Ready(Err(error)),
        }
    }

    /// Does everything that is possible now. Returns the time at which the turn began.
    fn turn(&mut self) -> u64 {
        let now_ns = self.shared.now_ns();
        if now_ns >= self.sweep_ns {
            self.sweep(now_ns);
            if let Some(recorder) = &mut self.recorder {
                recorder.hand_over();
            }
        }
        self.poll_links(now_ns);
        self.retry_waiting(now_ns);
        while let Some(&(until_ns, index)) = self.backing_off.front()
            && until_ns <= now_ns
        {
            self.backing_off.pop_front();
            self.clients.release(index, now_ns);
        }
        self.start_due();
        self.clients.flush();
        now_ns
    }

    /// Whether there is nothing left to start and no call outstanding.
    fn is_over(&self, now_ns: u64) -> bool {
        let is_idle = self.clients.free_count() + self.backing_off.len() == self.calls.len();
        is_idle && (self.source.is_exhausted() || self.clients.is_over(now_ns))
    }

    /// The latest time at which the engine has to wake up.
    fn wake_ns(&self, now_ns: u64) -> u64 {
        let backoff_end_ns = self.backing_off.front().map_or(u64::MAX, |(until_ns, _)| *until_ns);
        let due_ns = match self.clients.due(now_ns) {
            Some(Due::At(at_ns)) => self.coalescer.wake_ns(at_ns),
            // All entries are in use: the end of a call wakes the engine. A closed loop with a free entry has
            // already started a call.
            None | Some(Due::Now(_) | Due::Over) => u64::MAX,
        };
        self.sweep_ns.min(backoff_end_ns).min(due_ns)
    }

    /// Reads from the ready connections.
    fn poll_links(&mut self, now_ns: u64) {
        self.ready.take(&mut self.ready_links);
        while let Some(Ready { client, number }) = self.ready_links.pop() {
            let (calls, ended, entries) =
                (&mut self.calls[..], &mut self.ended, self.clients.entries(client));
            let mut completions = Completions { calls, entries, ended, shared: &self.shared, now_ns };
            self.clients.transport(client).poll(number, &mut completions);
        }
        self.finish_ended();
    }

    /// Dials the connections of a client whose backoff is over. Returns whether there was one.
    fn dial_due(&mut self, client: usize, now_ns: u64) -> bool {
        let (calls, ended, entries) = (&mut self.calls[..], &mut self.ended, self.clients.entries(client));
        let mut completions = Completions { calls, entries, ended, shared: &self.shared, now_ns };
        self.clients.transport(client).poll_due(&mut completions)
    }

    /// Dials for at most [`CONNECTING_MAX`] clients. The next call continues behind them.
    fn redial(&mut self, now_ns: u64) {
        let mut dialled = 0;
        for _ in 0..self.clients.count() {
            dialled += usize::from(self.dial_due(self.next_redial, now_ns));
            self.next_redial = (self.next_redial + 1) % self.clients.count();
            if dialled == CONNECTING_MAX {
                return;
            }
        }
    }

    /// Records the calls that the connections have completed.
    fn finish_ended(&mut self) {
        if self.ended.is_empty() {
            return;
        }
        let record = Arc::clone(&self.record);
        let mut record = record::lock(&record);
        let mut ended = std::mem::take(&mut self.ended);
        for Completed { index, outcome, at_ns } in ended.drain(..) {
            self.finish(index, outcome, at_ns, &mut record);
        }
        self.ended = ended;
    }

    /// Records a call that has ended and releases its entry.
    fn finish(&mut self, index: u32, outcome: Result<Reply, Failure>, now_ns: u64, record: &mut Record) {
        let call = &mut self.calls[index as usize];
        call.end();
        let op = call.op;
        if let (Some(recorder), Some(kept)) = (&mut self.recorder, call.take_kept()) {
            recorder.end(index, outcome.map(|_| &kept[..]), now_ns);
        }
        if let Some(next) = self.source.ended(&op, &outcome) {
            return self.continue_operation(index, next, now_ns);
        }
        let call = &self.calls[index as usize];
        self.operations += 1;
        let (start_ns, sent_ns) = (call.start_ns, call.sent_ns());
        assert!(now_ns >= sent_ns && sent_ns >= start_ns, "{start_ns}, sent {sent_ns}, ended {now_ns}");
        let (latency_ns, service_ns) = (now_ns - start_ns, now_ns - sent_ns);
        let measured = self.clients.measures(start_ns);
        match outcome {
            Ok(reply) => {
                record.interval.succeed(latency_ns, service_ns);
                record.total.finished += u64::from(self.clients.measures(now_ns));
                if measured {
                    record.total.succeed(call.op.row(), latency_ns, service_ns);
                    record.total.not_found += u64::from(reply == Reply::Absent);
                    record.total.outcomes.count(reply);
                } else {
                    record.warmup.succeed(latency_ns, service_ns);
                }
                self.clients.release(index, now_ns);
            }
            Err(failure) => {
                record.interval.fail(failure.kind, 1);
                if measured {
                    record.total.fail(failure.kind, 1, latency_ns);
                }
                self.handle_failure(index, failure, now_ns, record);
                if self.clients.is_open() {
                    self.clients.release(index, now_ns);
                } else {
                    self.backing_off.push_back((now_ns + FAILURE_PAUSE_NS, index));
                }
            }
        }
    }

    /// Starts the next call of an operation with several calls in the same entry. It gets a deadline of its
    /// own; latency and service time keep counting from the first call.
    fn continue_operation(&mut self, index: u32, op: Op, now_ns: u64) {
        let call = &mut self.calls[index as usize];
        call.follow(op, now_ns + self.call_time_max_ns);
        self.record_for_audit(index);
        if !self.send(index, now_ns) {
            self.waiting.push_back(index);
        }
    }

    /// Updates routing after a failure. If a load failed to write a key, retries it or gives up.
    fn handle_failure(&mut self, index: u32, failure: Failure, now_ns: u64, record: &mut Record) {
        let call = &self.calls[index as usize];
        if failure.leader != 0 {
            self.clients.transport_of_entry(index).hint(call.shard, failure.leader);
        }
        if failure.needs_routing_refresh() {
            self.shared.refresh.notify_one();
        }
        if self.source.is_load() {
            if now_ns < call.op.first_ns + self.key_ns_max {
                self.source.retry(call.op);
            } else {
                record.total.fail(ErrorKind::Unwritten, 1, now_ns - call.op.first_ns);
                // The load has failed. The other keys would each take the full time limit too.
                self.shared.stop();
            }
        }
    }

    /// Starts the calls that are due, as long as there are free entries. All of them count as sent at the
    /// same time, so that a call's latency includes the time spent on sending those before it.
    fn start_due(&mut self) {
        if self.clients.free_count() == 0 {
            return;
        }
        let now_ns = self.shared.now_ns();
        while let Some(Due::Now(start_ns)) = self.clients.due(now_ns) {
            let Some(op) = self.source.next(now_ns) else { return };
            let Some(index) = self.clients.acquire() else { return };
            self.coalescer.started(now_ns);
            let transport = self.clients.transport_of_entry(index);
            let shard = transport.shard_of(self.source.key(&op, &mut [0; KEY_BYTES]));
            let deadline_ns = now_ns + self.call_time_max_ns;
            self.calls[index as usize].begin(op, shard, start_ns, deadline_ns);
            self.calls[index as usize].had_no_place = self.clients.was_full_since(index, start_ns);
            self.record_for_audit(index);
            if self.send(index, now_ns) {
                self.count_late(index, now_ns, false);
            } else {
                self.waiting.push_back(index);
            }
        }
    }

    /// Counts an open-loop call that was sent late, with the cause: no free entry, no free stream, or a delay
    /// in this thread.
    fn count_late(&mut self, index: u32, now_ns: u64, has_waited: bool) {
        let call = &self.calls[index as usize];
        let (start_ns, had_no_place) = (call.start_ns, call.had_no_place);
        if now_ns - start_ns <= LATE_NS || !self.clients.is_open() {
            return;
        }
        self.late.all += 1;
        if self.clients.measures(start_ns) {
            self.late.measured += 1;
            self.late.measured_no_place += u64::from(had_no_place);
            self.late.measured_no_stream += u64::from(has_waited && !had_no_place);
        }
    }

    /// Sends waiting calls, before any new ones. A call that cannot be sent moves to the end of the queue, so
    /// that a saturated node does not delay the calls to others. After [`FAILED_SENDS_MAX`] failures for
    /// each client the turn stops trying, because probably no node has capacity.
    fn retry_waiting(&mut self, now_ns: u64) {
        let mut failed_sends = 0;
        for _ in 0..self.waiting.len() {
            let Some(index) = self.waiting.pop_front() else { return };
            let call = &self.calls[index as usize];
            if !call.is_waiting() {
                continue;
            }
            let is_first = !call.was_sent();
            if self.send(index, now_ns) {
                // Only the first call of an operation has a scheduled time.
                if is_first {
                    self.count_late(index, now_ns, true);
                }
            } else {
                self.waiting.push_back(index);
                failed_sends += 1;
                if failed_sends == FAILED_SENDS_MAX * self.clients.count() {
                    return;
                }
            }
        }
    }

    /// Tells the audit about a new call, if there is an audit and the key is in its sample.
    fn record_for_audit(&mut self, index: u32) {
        let Some(recorder) = &mut self.recorder else { return };
        let (call, mut key_buffer) = (&mut self.calls[index as usize], [0; KEY_BYTES]);
        if recorder.begin(index, &call.op, self.source.key(&call.op, &mut key_buffer)) {
            call.keep();
        }
    }

    /// Sends a call. Returns false if no connection can take it now.
    fn send(&mut self, index: u32, now_ns: u64) -> bool {
        let offset = self.source.value_offset();
        let call = &mut self.calls[index as usize];
        let (op, mut key_buffer) = (call.op, [0; KEY_BYTES]);
        let mut value = &self.values[offset..offset + op.size as usize];
        if let Some(recorder) = self.recorder.as_mut()
            && call.is_kept()
        {
            value = recorder.sending(index, value);
        }
        let key = self.source.key(&op, &mut key_buffer);
        let message = Message { method: op.method, key, value, number: op.number };
        let transport = self.clients.transport_of_entry(index);
        match transport.send(call.shard, &Sending { message, tag: call.tag(), index }) {
            Some(route) => {
                call.sent(route, now_ns);
                true
            }
            None => {
                if let Some(recorder) = &mut self.recorder {
                    recorder.not_sent(index);
                }
                false
            }
        }
    }

    /// Periodic work: dials, deadlines, CPU usage, new routing tables, interruption.
    fn sweep(&mut self, now_ns: u64) {
        self.sweep_ns = now_ns + CHECK_EVERY_NS;
        self.redial(now_ns);
        self.finish_ended();
        if self.clients.measures(now_ns) {
            self.meter.begin(now_ns, self.operations);
        } else {
            self.end_meter(now_ns);
        }
        if let Some((routing, version)) = self.shared.routing_after(self.routing_version) {
            self.clients.set_routing(&routing);
            self.routing_version = version;
        }
        let mut give_up = None;
        let mut expired_ns = now_ns.saturating_sub(self.timeout_ns);
        if let Some(stop_ns) = self.shared.stopped_ns() {
            self.clients.end_at(stop_ns);
            if now_ns > stop_ns + INTERRUPTED_NS_MAX {
                give_up = Some(ErrorKind::Unanswered);
                expired_ns = now_ns;
            }
        }
        let record = Arc::clone(&self.record);
        let mut record = record::lock(&record);
        let source = &mut self.source;
        let dropped = self.clients.drop_due_before(expired_ns, || source.skip());
        record.total.fail(ErrorKind::Dropped, dropped, now_ns - expired_ns);
        record.interval.fail(ErrorKind::Dropped, dropped);
        record.total.lost = self.clients.count_lost(now_ns.saturating_sub(LOST_NS_MAX)) as u64;
        let late = std::mem::take(&mut self.late);
        record.interval.late += late.all;
        record.total.late += late.measured;
        record.total.late_no_place += late.measured_no_place;
        record.total.late_no_stream += late.measured_no_stream;
        if now_ns >= self.recent_until_ns {
            self.recent_until_ns = now_ns + USAGE_EVERY_NS;
            record.interval.usage = self.recent.end(now_ns, self.operations).unwrap_or_default();
            self.recent.begin(now_ns, self.operations);
        }
        self.end_overdue(now_ns, give_up, &mut record);
    }

    /// Ends the calls whose deadline has passed; with `give_up`, ends all calls with that error.
    fn end_overdue(&mut self, now_ns: u64, give_up: Option<ErrorKind>, record: &mut Record) {
        for index in 0..self.calls.len() {
            let call = &self.calls[index];
            if call.is_idle() || (give_up.is_none() && now_ns < call.deadline_ns) {
                continue;
            }
            let overdue = match call.route() {
                None => ErrorKind::NoConnection,
                Some(route) => {
                    self.clients.transport_of_entry(index as u32).cancel(route);
                    ErrorKind::Timeout
                }
            };
            let failure = Failure::of(give_up.unwrap_or(overdue));
            self.finish(index as u32, Err(failure), now_ns, record);
        }
        self.waiting.retain(|index| self.calls[*index as usize].is_waiting());
    }

    /// Records the CPU usage of the measured window when the window has just ended.
    fn end_meter(&mut self, now_ns: u64) {
        if let Some(usage) = self.meter.end(now_ns, self.operations) {
            record::lock(&self.record).total.usage.push(usage);
        }
    }
}

/// The schedule of the client at this position, from `start_ns` on.
fn schedule_of(settings: &Settings, position: EngineThread, start_ns: u64) -> Schedule {
    let measure_from_ns = start_ns + nanos(settings.warmup);
    let end_ns = measure_from_ns + nanos(settings.duration);
    if settings.workload == Workload::Load {
        return Schedule::closed(start_ns, u64::MAX);
    }
    match settings.rate {
        Some(rate) if settings.arrivals == Arrivals::Poisson => {
            Schedule::poisson(rate, settings.seed, position, start_ns, measure_from_ns, end_ns)
        }
        Some(rate) => Schedule::open(rate, position, start_ns, measure_from_ns, end_ns),
        None => Schedule::closed(measure_from_ns, end_ns),
    }
}

/// A duration in nanoseconds. The command line limits durations to a week.
fn nanos(span: Duration) -> u64 {
    u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)
}
