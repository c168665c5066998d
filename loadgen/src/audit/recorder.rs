//! Records the operations of one thread on sampled keys, and hands them over to the checker.
//!
//! An operation on another key costs one hash of its key, a sampled operation about a microsecond. Without
//! `--audit` there is no recorder.

use std::sync::Arc;
use std::sync::mpsc::{SyncSender, TrySendError};

use crate::args::{Settings, Target};
use crate::audit::event::{Event, Handover, KeyName, NEVER_NS, Outcome, Piece, Request};
use crate::audit::mark::{self, MARK_BYTES, mark_of};
use crate::audit::response;
use crate::engine::shared::Shared;
use crate::protocol::method::Method;
use crate::protocol::protobuf::{Field, PREFIX_BYTES, read_field};
use crate::protocol::status::Failure;
use crate::workload::Op;
use crate::workload::engine_thread::EngineThread;

/// Operations that all recorders together keep for a busy checker. With more, the engines wait for it.
const BACKLOG_MAX: usize = 1 << 18;

/// Records the operations of a thread. Owned by the thread's engine.
pub struct Recorder {
    shared: Arc<Shared>,
    thread: EngineThread,
    /// Whether an answer is an `OperationResult`, instead of a message with its prefix.
    has_results: bool,
    /// Operations in flight, by the index of their call.
    in_flight: Vec<Option<InFlight>>,
    /// Number of marks used so far.
    marks_used: u64,
    next: Handover,
    checker: SyncSender<Handover>,
    /// Total time that the engine has waited for the checker.
    delayed_ns: u64,
    /// Buffer for the value with its mark.
    value: Vec<u8>,
}

struct InFlight {
    key: KeyName,
    method: Method,
    request: Request,
    /// `None`: it waits for a connection.
    sent_ns: Option<u64>,
}

impl InFlight {
    /// The operation without an answer, if it was sent.
    fn event(&self) -> Option<Event> {
        let (key, request) = (self.key.clone(), self.request);
        Some(Event { key, request, sent_ns: self.sent_ns?, ended_ns: NEVER_NS, outcome: Outcome::Unknown })
    }
}

impl Recorder {
    /// Creates the recorder of a thread with at most `calls_max` operations in flight. Returns `None` without
    /// `--audit`.
    pub fn new(
        settings: &Settings,
        thread: EngineThread,
        calls_max: u32,
        shared: &Arc<Shared>,
    ) -> Option<Self> {
        settings.audit.then(|| Self {
            shared: Arc::clone(shared),
            thread,
            has_results: matches!(settings.target, Target::Pipeline | Target::Batch | Target::Clerk),
            in_flight: (0..calls_max).map(|_| None).collect(),
            marks_used: 0,
            next: Handover::default(),
            checker: shared.collector.register(),
            delayed_ns: 0,
            value: Vec::new(),
        })
    }

    /// Starts an operation in call `call`. Returns whether it is recorded; if so, the caller must keep its
    /// complete answer.
    pub fn begin(&mut self, call: u32, op: &Op, key: &[u8]) -> bool {
        self.next.started += 1;
        if !self.shared.collector.is_sampled(key) {
            return false;
        }
        let Some(request) = request_of(op, mark_of(self.thread.number, self.marks_used)) else {
            return false;
        };
        self.marks_used += 1;
        let in_flight = InFlight { key: key.into(), method: op.method, request, sent_ns: None };
        let before = self.in_flight[call as usize].replace(in_flight);
        assert!(before.is_none(), "call {call} already has an operation in flight");
        true
    }

    /// Called before an operation is sent. Returns the value to send instead of `value`, with its mark.
    pub fn sending(&mut self, call: u32, value: &[u8]) -> &[u8] {
        self.value.clear();
        let Some(in_flight) = &mut self.in_flight[call as usize] else { return &self.value };
        if let Request::Put(piece) | Request::Append(piece) | Request::Cas(piece, _) = &mut in_flight.request
        {
            assert!(value.len() >= MARK_BYTES, "value of {} bytes is too short for a mark", value.len());
            mark::write(self.shared.collector.salt, piece.mark, &mut self.value);
            self.value.extend_from_slice(&value[MARK_BYTES..]);
            piece.crc = crc32fast::hash(&self.value);
        }
        in_flight.sent_ns = Some(self.shared.now_ns());
        &self.value
    }

    /// Undoes [`Self::sending`], because no connection took the call.
    pub fn not_sent(&mut self, call: u32) {
        if let Some(in_flight) = &mut self.in_flight[call as usize] {
            in_flight.sent_ns = None;
        }
    }

    /// Records the end of an operation: its complete answer, or its failure.
    pub fn end(&mut self, call: u32, answer: Result<&[u8], Failure>, ended_ns: u64) {
        let in_flight = self.in_flight[call as usize].take();
        let Some(InFlight { key, method, request, sent_ns: Some(sent_ns) }) = in_flight else { return };
        let outcome = match answer {
            Ok(kept) => {
                let message = self.message_in(kept).unwrap_or_default();
                response::outcome(self.shared.collector.salt, method, message)
            }
            Err(failure) if response::is_not_executed(method, failure) => Outcome::NotExecuted,
            Err(_) => Outcome::Unknown,
        };
        let ended_ns = if outcome == Outcome::Unknown { NEVER_NS } else { ended_ns };
        self.next.ended.push(Event { key, request, sent_ns, ended_ns, outcome });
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

    /// Passes the recorded operations to the checker, or keeps them if it is busy. Must be called
    /// periodically, also by an idle engine. Blocks only if the backlog is full.
    pub fn hand_over(&mut self) {
        let handover = self.take_handover();
        // The channel closes only if the checker panics, which the end of the audit reports.
        let Err(TrySendError::Full(handover)) = self.checker.try_send(handover) else { return };
        if handover.ended.len() < BACKLOG_MAX / self.thread.threads {
            self.next = handover;
            return;
        }
        let blocked_ns = handover.at_ns;
        let _ = self.checker.send(handover);
        self.delayed_ns += self.shared.now_ns() - blocked_ns;
    }

    /// Hands over the last operations, when none is in flight.
    pub fn finish(mut self) {
        self.shared.collector.note_delay(self.delayed_ns);
        let handover = self.take_handover();
        let _ = self.checker.send(handover);
    }

    fn take_handover(&mut self) -> Handover {
        let in_flight = self.in_flight.iter().flatten().filter_map(InFlight::event).collect();
        Handover { at_ns: self.shared.now_ns(), in_flight, ..std::mem::take(&mut self.next) }
    }
}

/// The request of an operation, without the checksum of its value. `None`: its method is not audited.
pub fn request_of(op: &Op, mark: u64) -> Option<Request> {
    let piece = Piece { mark, size: op.size, crc: 0 };
    Some(match op.method {
        Method::Put | Method::EtcdPut => Request::Put(piece),
        Method::Increment => Request::Increment,
        Method::Append => Request::Append(piece),
        Method::Delete | Method::EtcdDelete => Request::Delete,
        Method::Cas | Method::EtcdCas => Request::Cas(piece, op.number),
        Method::Get | Method::EtcdGet => Request::Get,
        Method::Scan | Method::EtcdScan | Method::Check => return None,
    })
}
