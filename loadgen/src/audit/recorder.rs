//! Records the operations of one thread on sampled keys.
//!
//! An operation on another key costs one hash of its key, a sampled operation about a microsecond. Without
//! `--audit` there is no recorder.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::args::{Settings, Target};
use crate::audit::collector::{sampling_hash, sampling_hash_max};
use crate::audit::event::{Event, NEVER_NS, Outcome, Piece, Request};
use crate::audit::mark::{self, MARK_BYTES, mark_of};
use crate::audit::{EVENTS_MAX, response};
use crate::engine::shared::Shared;
use crate::protocol::method::Method;
use crate::protocol::protobuf::{Field, PREFIX_BYTES, read_field};
use crate::protocol::status::Failure;
use crate::workload::Op;
use crate::workload::engine_thread::EngineThread;

/// Records the operations of a thread. Owned by the thread's engine.
pub struct Recorder {
    shared: Arc<Shared>,
    thread: usize,
    /// Whether an answer is an `OperationResult`, instead of a message with its prefix.
    has_results: bool,
    /// A key is sampled if its hash is not above this.
    hash_max: u64,
    keys: BTreeMap<Box<[u8]>, u32>,
    /// Operations in flight, by the index of their call.
    in_flight: Vec<Option<InFlight>>,
    in_flight_count: usize,
    /// All started operations, recorded or not. A read-modify-write counts as two.
    started: u64,
    /// Number of marks used so far.
    marks_used: u64,
    events: Vec<Event>,
    events_max: usize,
    /// Buffer for the value with its mark.
    value: Vec<u8>,
}

struct InFlight {
    key: u32,
    method: Method,
    mark: u64,
    size: u32,
    /// CRC-32 of the last sent value.
    crc: u32,
    expected: u64,
    sent_ns: u64,
}

impl Recorder {
    /// Creates the recorder of thread `(index, number of threads)` with at most `calls_max` operations in
    /// flight. Returns `None` without `--audit`.
    pub fn new(
        settings: &Settings,
        thread: EngineThread,
        calls_max: u32,
        shared: &Arc<Shared>,
    ) -> Option<Self> {
        let hash_max = sampling_hash_max(settings)?;
        Some(Self {
            shared: Arc::clone(shared),
            thread: thread.number,
            has_results: matches!(settings.target, Target::Pipeline | Target::Batch | Target::Clerk),
            hash_max,
            keys: BTreeMap::new(),
            in_flight: (0..calls_max).map(|_| None).collect(),
            in_flight_count: 0,
            started: 0,
            marks_used: 0,
            events: Vec::new(),
            events_max: EVENTS_MAX / thread.threads,
            value: Vec::new(),
        })
    }

    /// Starts an operation in call `call`. Returns whether it is recorded; if so, the caller must keep its
    /// complete answer.
    pub fn begin(&mut self, call: u32, op: &Op, key: &[u8]) -> bool {
        self.started += 1;
        let collector = &self.shared.collector;
        if !is_audited(op.method)
            || sampling_hash(collector.salt, key) > self.hash_max
            || collector.is_stopped()
        {
            return false;
        }
        if self.events.len() + self.in_flight_count >= self.events_max {
            collector.stop_recording(self.shared.now_ns());
            return false;
        }
        let next = self.keys.len() as u32;
        let key = match self.keys.get(key) {
            Some(key) => *key,
            None => *self.keys.entry(key.into()).or_insert(next),
        };
        let mark = mark_of(self.thread, self.marks_used);
        self.marks_used += 1;
        let in_flight = InFlight {
            key,
            method: op.method,
            mark,
            size: op.size,
            crc: 0,
            expected: op.number,
            sent_ns: self.shared.now_ns(),
        };
        let before = self.in_flight[call as usize].replace(in_flight);
        assert!(before.is_none(), "call {call} already has an operation in flight");
        self.in_flight_count += 1;
        true
    }

    /// Called before an operation is sent. Returns the value to send instead of `value`, with its mark.
    pub fn sending(&mut self, call: u32, value: &[u8]) -> &[u8] {
        self.value.clear();
        let Some(in_flight) = &mut self.in_flight[call as usize] else { return &self.value };
        if !value.is_empty() && writes(in_flight.method) {
            assert!(value.len() >= MARK_BYTES, "value of {} bytes is too short for a mark", value.len());
            mark::write(self.shared.collector.salt, in_flight.mark, &mut self.value);
            self.value.extend_from_slice(&value[MARK_BYTES..]);
            in_flight.crc = crc32fast::hash(&self.value);
        }
        in_flight.sent_ns = self.shared.now_ns();
        &self.value
    }

    /// Records the end of an operation: its complete answer, or its failure.
    pub fn end(&mut self, call: u32, answer: Result<&[u8], Failure>, ended_ns: u64) {
        let Some(in_flight) = self.in_flight[call as usize].take() else { return };
        self.in_flight_count -= 1;
        let piece = Piece { mark: in_flight.mark, size: in_flight.size, crc: in_flight.crc };
        let request = match in_flight.method {
            Method::Put | Method::EtcdPut => Request::Put(piece),
            Method::Increment => Request::Increment,
            Method::Append => Request::Append(piece),
            Method::Delete | Method::EtcdDelete => Request::Delete,
            Method::Cas | Method::EtcdCas => Request::Cas(piece, in_flight.expected),
            Method::Get | Method::EtcdGet => Request::Get,
            Method::Scan | Method::EtcdScan | Method::Check => return,
        };
        let outcome = match answer {
            Ok(kept) => {
                let message = self.message_in(kept).unwrap_or_default();
                response::outcome(self.shared.collector.salt, in_flight.method, message)
            }
            Err(failure) if response::is_not_executed(in_flight.method, failure) => Outcome::NotExecuted,
            Err(_) => Outcome::Unknown,
        };
        let ended_ns = if outcome == Outcome::Unknown { NEVER_NS } else { ended_ns };
        // A failed read carries no information.
        if request != Request::Get || !matches!(outcome, Outcome::Unknown | Outcome::NotExecuted) {
            self.events.push(Event {
                key: in_flight.key,
                request,
                sent_ns: in_flight.sent_ns,
                ended_ns,
                outcome,
            });
        }
    }

    /// Returns the message of an answer: the bytes after the gRPC prefix, or those inside an
    /// `OperationResult`.
    fn message_in<'a>(&self, kept: &'a [u8]) -> Option<&'a [u8]> {
        match (self.has_results, read_field(kept)) {
            (true, Some((Field::Bytes(_, message), _))) => Some(message),
            (true, Some((Field::Number(..), _)) | None) => None,
            (false, _) => kept.get(PREFIX_BYTES..),
        }
    }

    /// Adds the recorded operations to the shared history.
    pub fn finish(&mut self) {
        let keys = std::mem::take(&mut self.keys);
        let events = std::mem::take(&mut self.events);
        self.shared.collector.add(keys, events, self.started);
    }
}

/// Whether operations of this method are recorded.
fn is_audited(method: Method) -> bool {
    match method {
        Method::Get | Method::Put | Method::Append | Method::Delete | Method::Cas | Method::Increment => true,
        Method::EtcdGet | Method::EtcdPut | Method::EtcdDelete | Method::EtcdCas => true,
        Method::Scan | Method::EtcdScan | Method::Check => false,
    }
}

/// Whether the method writes a value.
fn writes(method: Method) -> bool {
    match method {
        Method::Put | Method::Append | Method::Cas | Method::EtcdPut | Method::EtcdCas => true,
        Method::Get | Method::Delete | Method::Increment | Method::EtcdGet | Method::EtcdDelete => false,
        Method::Scan | Method::EtcdScan | Method::Check => false,
    }
}
