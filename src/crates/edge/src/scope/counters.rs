//! Counts the calls of a core by method and status code, and measures their latency.
//!
//! A successful unary call reads no clock for this. It begins at the time of the connection's last read, and
//! ends with the next flush; the connection takes both times for its stages. Calls that share both times
//! enter the histogram together. A call of the JSON gateway has neither time, and reads the clock.
//!
//! Invariant: every started call is counted as handled exactly once. A call that ends without a status
//! counts as cancelled.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::LazyLock;

use distribkv_client::wire::v1;
use distribkv_client::wire::v1::operation::Operation;
use distribkv_env::metrics::{Histogram, Metric, Readings};
use distribkv_env::{Env, Instant};
use distribkv_state::kv::{Change, Query, Write};
use prost::Message as _;

use crate::access::audit;
use crate::grpc::method::is_etcd_service;
use crate::grpc::{Code, Status};
use crate::limits::meter::CallMeter;

/// The gRPC status codes by number, spelled as in the metrics of Go servers.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];
const OK: usize = 0;
const CANCELLED: usize = 1;
/// The codes in use that etcd's alert rules count as failures.
const ALERTED_CODES: [Code; 6] = [
    Code::Unknown,
    Code::DeadlineExceeded,
    Code::ResourceExhausted,
    Code::FailedPrecondition,
    Code::Internal,
    Code::Unavailable,
];

/// The kinds of operations in a Pipeline or a batch. They take the first counters.
const OPERATIONS: [&str; 9] =
    ["Get", "Put", "Append", "Delete", "Txn", "Empty", "Increment", "SetTtl", "GetTtl"];

/// The most runs that wait for their end time.
const RUNS_MAX: usize = 1024;

/// The methods of all services, by path.
static METHODS: LazyLock<BTreeMap<String, MethodLabels>> = LazyLock::new(methods);

struct MethodLabels {
    counter: CounterIndex,
    service: String,
    name: String,
    kind: &'static str,
}

fn methods() -> BTreeMap<String, MethodLabels> {
    let set = prost_types::FileDescriptorSet::decode(distribkv_client::wire::DESCRIPTORS);
    let set = set.expect("the build script encoded it");
    let mut methods = BTreeMap::new();
    for (file, service) in set.file.iter().flat_map(|file| file.service.iter().map(move |one| (file, one))) {
        for method in &service.method {
            let kind = match (method.client_streaming(), method.server_streaming()) {
                (false, false) => "unary",
                (true, false) => "client_stream",
                (false, true) => "server_stream",
                (true, true) => "bidi_stream",
            };
            let counter = CounterIndex(OPERATIONS.len() + methods.len());
            let service = format!("{}.{}", file.package(), service.name());
            let name = method.name().to_owned();
            methods.insert(format!("/{service}/{name}"), MethodLabels { counter, service, name, kind });
        }
    }
    methods
}

/// The position of the counters of a method, or of a kind of operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CounterIndex(usize);

impl CounterIndex {
    pub(crate) fn of_path(path: &str) -> Option<Self> {
        METHODS.get(path).map(|method| method.counter)
    }

    pub(crate) fn of_query(query: &Query) -> Self {
        Self(match query {
            Query::Get { .. } => 0,
            Query::Ttl { .. } => 8,
            _ => 4,
        })
    }

    pub(crate) fn of_change(change: &Change) -> Self {
        let write = match change {
            Change::Write(write) | Change::Expiring { write, .. } => write,
            Change::Increment { .. } => return Self(6),
            Change::SetTtl { .. } => return Self(7),
        };
        Self(match write {
            Write::Put { .. } => 1,
            Write::Append { .. } => 2,
            Write::Delete { .. } => 3,
            Write::Txn(_) => 4,
        })
    }

    pub(crate) fn of_operation(operation: Option<&v1::Operation>) -> Self {
        Self(match operation.and_then(|operation| operation.operation.as_ref()) {
            Some(Operation::Get(_)) => 0,
            Some(Operation::Put(_)) => 1,
            Some(Operation::Append(_)) => 2,
            Some(Operation::Delete(_)) => 3,
            Some(Operation::Txn(_)) => 4,
            None => 5,
        })
    }
}

/// What has become of an item of an Exchange.
#[derive(Clone, Copy)]
pub(crate) enum ItemOutcome {
    Served,
    /// A limit of the stream or of its connection has kept it from running.
    Refused,
    Withheld,
}

/// The start of a call or operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Begun {
    pub(crate) counter: CounterIndex,
    pub(crate) at: Instant,
}

#[derive(Clone, Default)]
struct Counts {
    started: u64,
    handled: [u64; CODES.len()],
    /// The durations of the successes.
    latency: Histogram,
    failure_latency: Histogram,
}

impl Counts {
    fn add_latency(&self, metric: Metric, labels: &[&str], readings: &mut Readings) {
        readings.add_histogram(metric, labels, &self.latency);
        readings.add_histogram(metric, labels, &self.failure_latency);
    }

    fn ended(&self) -> u64 {
        self.handled.iter().sum()
    }

    /// Adds the metrics that etcd has for a method of its API.
    fn add_etcd_names(&self, method: &MethodLabels, readings: &mut Readings) {
        let kind = if method.kind == "unary" { "unary" } else { "stream" };
        readings.add(Metric::EtcdClientRequests, &["unknown", kind], self.started);
        match method.name.as_str() {
            "Defragment" => {
                readings.add_histogram(Metric::EtcdDefragmentSeconds, &[], &self.latency);
                readings.add(Metric::EtcdDefragmenting, &[], (self.started > self.ended()).into());
            }
            "Snapshot" => readings.add_histogram(Metric::EtcdSnapshotSeconds, &[], &self.latency),
            "Hash" => readings.add_histogram(Metric::EtcdHashSeconds, &[], &self.latency),
            "HashKV" => readings.add_histogram(Metric::EtcdHashKvSeconds, &[], &self.latency),
            "MemberPromote" => readings.add(Metric::EtcdPromotions, &[], self.handled[OK]),
            name @ ("Range" | "Put" | "DeleteRange" | "Txn" | "Compact" | "LeaseGrant" | "LeaseRevoke") => {
                let name = if name == "Compact" { "Compaction" } else { name };
                for (success, latency) in [("true", &self.latency), ("false", &self.failure_latency)] {
                    if latency.count() > 0 {
                        readings.add_histogram(Metric::EtcdRequestSeconds, &[success, name], latency);
                    }
                }
            }
            _ => {}
        }
    }

    /// OK, and the other codes that have occurred.
    fn by_code(&self) -> impl Iterator<Item = (&'static str, u64)> {
        CODES.into_iter().zip(self.handled).filter(|(code, count)| *code == CODES[OK] || *count > 0)
    }
}

/// Consecutive successes with the same start.
struct Run {
    begun: Begun,
    count: u64,
}

/// The counters of one core.
pub(crate) struct CallCounters {
    clock: Box<dyn Fn() -> Instant>,
    received_at: Cell<Instant>,
    counters: RefCell<Vec<Counts>>,
    runs: RefCell<Vec<Run>>,
    rejected: Cell<u64>,
    /// By [`ItemOutcome`].
    items: [Cell<u64>; 3],
    events: Cell<u64>,
    /// Those of the keyspace `etcd`.
    default_events: Cell<u64>,
    received_bytes: Cell<u64>,
}

impl CallCounters {
    pub(crate) fn of_env(env: impl Env) -> Rc<Self> {
        Self::new(move || env.now())
    }

    pub(crate) fn new(clock: impl Fn() -> Instant + 'static) -> Rc<Self> {
        Rc::new(Self {
            clock: Box::new(clock),
            received_at: Cell::default(),
            counters: RefCell::new(vec![Counts::default(); OPERATIONS.len() + METHODS.len()]),
            runs: RefCell::default(),
            rejected: Cell::new(0),
            items: Default::default(),
            events: Cell::new(0),
            default_events: Cell::new(0),
            received_bytes: Cell::new(0),
        })
    }

    /// Sets the start time of the next calls.
    pub(crate) fn note_read(&self, now: Instant) {
        self.received_at.set(now);
    }

    pub(crate) fn start(self: &Rc<Self>, counter: CounterIndex) -> CallTimer {
        self.counters.borrow_mut()[counter.0].started += 1;
        let begun = Begun { counter, at: self.received_at.get() };
        CallTimer { counters: Some(Rc::clone(self)), begun, audit: None, meter: None, stop: None }
    }

    /// Counts a stream that belongs to no method. Its timer records nothing.
    pub(crate) fn reject(&self) -> CallTimer {
        self.rejected.set(self.rejected.get() + 1);
        let begun = Begun { counter: CounterIndex(0), at: Instant(0) };
        CallTimer { counters: None, begun, audit: None, meter: None, stop: None }
    }

    pub(crate) fn add_item(&self, outcome: ItemOutcome) {
        self.items[outcome as usize].update(|count| count + 1);
    }

    /// Counts bytes that were read from a gRPC connection.
    pub(crate) fn add_received(&self, bytes: usize) {
        self.received_bytes.set(self.received_bytes.get() + bytes as u64);
    }

    /// Counts events that are sent to a watcher.
    pub(crate) fn add_events(&self, count: usize, is_of_default: bool) {
        if is_of_default {
            self.default_events.update(|events| events + count as u64);
        }
        self.events.set(self.events.get() + count as u64);
    }

    /// Counts a success, which ends at the next [`Self::settle`].
    pub(crate) fn succeed(&self, begun: Begun) {
        let mut runs = self.runs.borrow_mut();
        match runs.last_mut() {
            Some(run) if run.begun == begun => run.count += 1,
            _ => runs.push(Run { begun, count: 1 }),
        }
        if runs.len() >= RUNS_MAX {
            drop(runs);
            self.settle_now();
        }
    }

    /// Counts a failure with this status code, which ends now.
    pub(crate) fn fail(&self, begun: Begun, code: Code) {
        self.end(begun, code as usize, None);
    }

    fn end(&self, begun: Begun, code: usize, stopped: Option<Instant>) {
        let counts = &mut self.counters.borrow_mut()[begun.counter.0];
        counts.handled[code] += 1;
        let latency = if code == OK { &mut counts.latency } else { &mut counts.failure_latency };
        latency.record(stopped.unwrap_or_else(&self.clock).since(begun.at), 1);
    }

    /// Records the successes since the last time as ended at `now`.
    pub(crate) fn settle(&self, now: Instant) {
        let mut counters = self.counters.borrow_mut();
        for Run { begun, count } in self.runs.borrow_mut().drain(..) {
            let counts = &mut counters[begun.counter.0];
            counts.handled[OK] += count;
            counts.latency.record(now.since(begun.at), count);
        }
    }

    /// The same for a caller without the time. Reads the clock only if there are successes.
    pub(crate) fn settle_now(&self) {
        if !self.runs.borrow().is_empty() {
            self.settle((self.clock)());
        }
    }

    /// Adds the counters to a scrape. Histograms of unused methods are left out.
    pub(crate) fn measure(&self, readings: &mut Readings) {
        self.settle_now();
        readings.add(Metric::CallsRejected, &[], self.rejected.get());
        for (outcome, count) in ["served", "refused", "withheld"].into_iter().zip(&self.items) {
            readings.add(Metric::ExchangeItems, &[outcome], count.get());
        }
        readings.add(Metric::WatchEvents, &[], self.events.get());
        readings.add(Metric::EtcdEvents, &[], self.default_events.get());
        readings.add(Metric::EtcdClientReceivedBytes, &[], self.received_bytes.get());
        let counters = self.counters.borrow();
        for (name, counts) in OPERATIONS.into_iter().zip(counters.iter()) {
            for (code, count) in counts.by_code() {
                readings.add(Metric::Operations, &[code, name], count);
            }
            if counts.ended() > 0 {
                counts.add_latency(Metric::OperationSeconds, &[name], readings);
            }
        }
        for method @ MethodLabels { counter, service, name, kind } in METHODS.values() {
            let counts = &counters[counter.0];
            readings.add(Metric::CallsStarted, &[name, service, kind], counts.started);
            for (code, count) in counts.by_code() {
                readings.add(Metric::CallsHandled, &[code, name, service, kind], count);
            }
            // A rate misses the first value of a new series.
            if is_etcd_service(service) {
                for code in ALERTED_CODES {
                    readings.add(Metric::CallsHandled, &[CODES[code as usize], name, service, kind], 0);
                }
            }
            if counts.started > 0 || service == "etcdserverpb.KV" {
                counts.add_latency(Metric::CallSeconds, &[name, service, kind], readings);
            }
            if is_etcd_service(service) {
                counts.add_etcd_names(method, readings);
            }
        }
    }
}

/// A call in progress. Only its first end counts.
pub(crate) struct CallTimer {
    counters: Option<Rc<CallCounters>>,
    begun: Begun,
    /// Ends with the call.
    pub(crate) audit: Option<Rc<audit::Entry>>,
    /// Only the call of a created keyspace has one.
    pub(crate) meter: Option<CallMeter>,
    stop: Option<TimerStop>,
}

/// The time at which a call began to wait for another client. Its recorded duration ends there.
pub(crate) type TimerStop = Rc<Cell<Option<Instant>>>;

impl CallTimer {
    /// Moves the start to now.
    pub(crate) fn restart(&mut self) {
        if let Some(counters) = &self.counters {
            self.begun.at = (counters.clock)();
        }
    }

    pub(crate) fn began(&self) -> Instant {
        self.begun.at
    }

    /// Counts bytes of the answer.
    pub(crate) fn add_sent(&mut self, bytes: usize) {
        if let Some(meter) = &mut self.meter {
            meter.add_sent(bytes);
        }
    }

    pub(crate) fn stop(&mut self) -> TimerStop {
        Rc::clone(self.stop.get_or_insert_default())
    }

    fn stopped_at(&self) -> Option<Instant> {
        self.stop.as_ref()?.get()
    }

    pub(crate) fn end_audit(&self, failure: Option<&Status>) {
        if let Some(audit) = &self.audit {
            audit.end(failure);
        }
    }

    fn note_success(&mut self) {
        if let Some(meter) = &mut self.meter {
            meter.has_succeeded = true;
        }
    }

    /// Ends a call whose whole answer is in the output buffer of its connection.
    pub(crate) fn succeed(&mut self) {
        self.note_success();
        if self.stop.is_some() {
            self.end(None);
        } else if let Some(counters) = self.counters.take() {
            counters.succeed(self.begun);
        }
    }

    /// Ends any other call, with its failure if it has one.
    pub(crate) fn end(&mut self, failure: Option<&Status>) {
        self.end_audit(failure);
        if failure.is_none() {
            self.note_success();
        }
        if let Some(counters) = self.counters.take() {
            counters.end(self.begun, failure.map_or(OK, |status| status.code() as usize), self.stopped_at());
            if let Some(meter) = &self.meter
                && failure.is_some_and(|status| status.error().reason() == v1::Reason::Overloaded)
            {
                meter.keyspace.work.borrow_mut().refused_calls += 1;
            }
        }
    }
}

impl Drop for CallTimer {
    fn drop(&mut self) {
        if let Some(counters) = &self.counters {
            counters.end(self.begun, CANCELLED, self.stopped_at());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn put() -> CounterIndex {
        CounterIndex::of_path("/distribkv.v1.KV/Put").expect("the method exists")
    }

    #[test]
    fn successes_take_their_times_from_the_connection() {
        let counters = CallCounters::new(|| panic!("the clock was read"));
        counters.note_read(Instant(100));
        (0..5000).for_each(|_| counters.start(put()).succeed());
        counters.settle(Instant(350));
        let mut expected = Histogram::default();
        expected.record(Duration::from_micros(250), 5000);
        assert_eq!(counters.counters.borrow()[put().0].latency, expected);
    }

    #[test]
    fn every_call_ends_once_and_runs_are_bounded() {
        let counters = CallCounters::new(|| Instant(9000));
        for at in 0..3000 {
            counters.note_read(Instant(at));
            counters.start(put()).succeed();
            assert!(counters.runs.borrow().len() < RUNS_MAX);
        }
        counters.start(put()).end(Some(&Status::deadline_exceeded()));
        drop(counters.start(put()));
        let mut readings = Readings::default();
        counters.measure(&mut readings);
        let handled = |code| readings.get(Metric::CallsHandled, &[code, "Put", "distribkv.v1.KV", "unary"]);
        assert_eq!(["OK", "DeadlineExceeded", "Canceled"].map(handled), [Some(3000), Some(1), Some(1)]);
        assert_eq!(readings.total(Metric::CallsStarted), readings.total(Metric::CallsHandled));
    }
}
