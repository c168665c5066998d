//! The table entry for one call in flight: the operation and the state of its response.
//!
//! ```text
//!  Idle ──► Waiting ──► Sent ──► Idle
//!     (no connection yet)
//! ```
//! Invariants: an entry holds one call at a time. Every call has a unique tag, so that a late response to a
//! call that was given up is not taken for a response to the next one.

use crate::protocol::http2::EventKind;
use crate::protocol::message::Message;
use crate::protocol::method::Method;
use crate::protocol::response::{self, Reply, ResponseReader};
use crate::protocol::status::{self, ErrorKind, Failure};
use crate::workload::Op;

/// Bits of a tag that hold the index of the entry; the higher ones count its calls.
const INDEX_BITS: u32 = 16;
/// HTTP status of every valid gRPC response.
const HTTP_OK: u16 = 200;

/// An entry of the call table.
#[derive(Debug)]
pub struct Call {
    phase: Phase,
    /// The operation; while idle that of the last call.
    pub op: Op,
    /// Index of its shard in the routing table.
    pub shard: usize,
    /// Start time, from which latency counts.
    pub start_ns: u64,
    /// Whether all entries were in use at the scheduled time.
    pub had_no_place: bool,
    /// When the first call of the operation was handed to a connection.
    first_sent_ns: Option<u64>,
    /// When the call times out.
    pub deadline_ns: u64,
    tag: u64,
    response: ResponseReader,
    /// The complete response, if the audit needs it; for a unary call with its prefix.
    kept: Option<Vec<u8>>,
    /// HTTP status, once received.
    http: Option<u16>,
    /// gRPC status, once received.
    status: Option<Result<(), Failure>>,
}

#[derive(Debug)]
enum Phase {
    Idle,
    Waiting,
    Sent(Route),
}

/// The connection and stream that carry a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    /// Index of the connection.
    pub link: u32,
    /// HTTP/2 stream; calls of a Pipeline share one. For a Batch it is the token of its stream, and for
    /// the Clerk the index of the call.
    pub stream: u32,
}

/// An operation to be sent.
#[derive(Clone, Copy, Debug)]
pub struct Sending<'a> {
    /// The request.
    pub message: Message<'a>,
    /// Tag of the call.
    pub tag: u64,
    /// Index of the call.
    pub index: u32,
}

impl Call {
    /// An idle entry with this index.
    pub fn new(index: u32) -> Self {
        assert!(index < 1 << INDEX_BITS, "index {index} does not fit into a tag");
        Self {
            phase: Phase::Idle,
            op: Op::of(Method::Check, 0, 0),
            shard: 0,
            start_ns: 0,
            had_no_place: false,
            first_sent_ns: None,
            deadline_ns: 0,
            tag: u64::from(index),
            response: ResponseReader::default(),
            kept: None,
            http: None,
            status: None,
        }
    }

    /// The index that a tag contains.
    pub fn index_of(tag: u64) -> u32 {
        (tag & ((1 << INDEX_BITS) - 1)) as u32
    }

    /// The tag of the current call.
    pub fn tag(&self) -> u64 {
        self.tag
    }

    /// Starts a call, which then waits for a connection.
    pub fn begin(&mut self, op: Op, shard: usize, start_ns: u64, deadline_ns: u64) {
        assert!(self.is_idle(), "the entry still holds a call");
        (self.op, self.shard, self.start_ns, self.deadline_ns) = (op, shard, start_ns, deadline_ns);
        self.first_sent_ns = None;
        self.wait();
    }

    /// Starts the next call of the same operation. Latency and service time keep counting from
    /// the first call.
    pub fn follow(&mut self, op: Op, deadline_ns: u64) {
        assert!(self.is_idle(), "the entry still holds a call");
        (self.op, self.deadline_ns) = (op, deadline_ns);
        self.wait();
    }

    fn wait(&mut self) {
        self.tag = self.tag.wrapping_add(1 << INDEX_BITS);
        self.phase = Phase::Waiting;
    }

    /// When the operation was first handed to a connection, or its start time before that.
    pub fn sent_ns(&self) -> u64 {
        self.first_sent_ns.unwrap_or(self.start_ns)
    }

    /// Whether a call of the operation was handed to a connection.
    pub fn was_sent(&self) -> bool {
        self.first_sent_ns.is_some()
    }

    /// Marks the call as sent at `now_ns` on this stream.
    pub fn sent(&mut self, route: Route, now_ns: u64) {
        assert!(self.is_waiting(), "the call was already sent");
        self.first_sent_ns.get_or_insert(now_ns);
        self.response.clear(self.op.method);
        (self.http, self.status) = (None, None);
        self.phase = Phase::Sent(route);
    }

    /// Makes the entry keep the complete response.
    pub fn keep(&mut self) {
        self.kept = Some(Vec::new());
    }

    /// Whether the complete response is kept.
    pub fn is_kept(&self) -> bool {
        self.kept.is_some()
    }

    /// The buffer for the complete response, if it is kept.
    pub fn kept_mut(&mut self) -> Option<&mut Vec<u8>> {
        self.kept.as_mut()
    }

    /// Takes the complete response, if it was kept: a message, with its prefix if the call was unary.
    pub fn take_kept(&mut self) -> Option<Vec<u8>> {
        self.kept.take()
    }

    /// Frees the entry, whatever state it is in.
    pub fn end(&mut self) {
        self.phase = Phase::Idle;
    }

    /// Whether the entry is free.
    pub fn is_idle(&self) -> bool {
        matches!(self.phase, Phase::Idle)
    }

    /// Whether the call has not been sent yet.
    pub fn is_waiting(&self) -> bool {
        matches!(self.phase, Phase::Waiting)
    }

    /// The stream that carries the call.
    pub fn route(&self) -> Option<Route> {
        match self.phase {
            Phase::Sent(route) => Some(route),
            Phase::Idle | Phase::Waiting => None,
        }
    }

    /// Handles an event on the call's own stream. Returns the result once the call has ended.
    pub fn take(&mut self, event: EventKind<'_>) -> Option<Result<Reply, Failure>> {
        assert!(self.route().is_some(), "event for a call that was not sent");
        match event {
            EventKind::Fields(fields) => {
                self.http = fields.http_status.or(self.http);
                self.status = status::of_fields(fields).or(self.status);
                None
            }
            EventKind::Data(data) => {
                self.response.push(self.op.method, data);
                if let Some(kept) = &mut self.kept {
                    kept.extend_from_slice(data);
                }
                None
            }
            EventKind::End => Some(self.outcome()),
            EventKind::Reset(code) => Some(Err(Failure::of(ErrorKind::Reset(code)))),
            EventKind::Lost => Some(Err(Failure::of(ErrorKind::ConnectionLost))),
        }
    }

    /// The result of a complete response.
    fn outcome(&self) -> Result<Reply, Failure> {
        match self.http {
            Some(HTTP_OK) => {}
            Some(http) => return Err(Failure::of(ErrorKind::Http(http))),
            None => return Err(Failure::of(ErrorKind::Malformed)),
        }
        self.status.unwrap_or(Err(Failure::of(ErrorKind::Malformed)))?;
        self.check_reply(self.response.read(self.op.method))
    }

    /// The result of an operation of a Pipeline or a Batch.
    pub fn outcome_of_result(&mut self, result: &[u8]) -> Result<Reply, Failure> {
        if let Some(kept) = &mut self.kept {
            kept.extend_from_slice(result);
        }
        self.check_reply(response::of_result(self.op.method, result))
    }

    fn check_reply(&self, reply: Reply) -> Result<Reply, Failure> {
        match (reply, self.op.method) {
            (Reply::Malformed, _) => Err(Failure::of(ErrorKind::Malformed)),
            (Reply::Absent, Method::Check) => Err(Failure::of(ErrorKind::NotServing)),
            (Reply::Done | Reply::Absent | Reply::Rows(_) | Reply::Swapped(_) | Reply::Conflict(_), _) => {
                Ok(reply)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::http2::Fields;

    fn outcome(events: Vec<EventKind<'_>>) -> Result<Reply, Failure> {
        let mut call = Call::new(3);
        call.begin(Op::of(Method::Put, 0, 0), 0, 0, 0);
        call.sent(Route { link: 0, stream: 1 }, 0);
        let outcome = events.into_iter().filter_map(|event| call.take(event)).next();
        outcome.expect("the events end the call")
    }

    fn fields(http_status: Option<u16>, grpc_status: Option<u16>) -> Fields {
        Fields { http_status, grpc_status, detail: None }
    }

    #[test]
    fn service_time_counts_from_the_first_call_of_an_operation() {
        let (mut call, read) = (Call::new(3), Op::of(Method::Get, 0, 0));
        call.begin(read, 0, 5, 100);
        assert_eq!(call.sent_ns(), 5);
        call.sent(Route { link: 0, stream: 1 }, 7);
        call.end();
        call.follow(Op { method: Method::Put, ..read }, 200);
        call.sent(Route { link: 0, stream: 3 }, 50);
        assert_eq!((call.start_ns, call.sent_ns(), call.deadline_ns), (5, 7, 200));
        call.end();
        call.begin(read, 0, 60, 300);
        assert_eq!(call.sent_ns(), 60);
    }

    #[test]
    fn results_of_responses() {
        let (head, good, bad) = (fields(Some(200), None), fields(None, Some(0)), fields(None, Some(14)));
        let (whole, refused) = (fields(Some(200), Some(14)), fields(Some(503), None));
        let message = || EventKind::Data(b"\0\0\0\0\0");
        assert_eq!(
            outcome(vec![EventKind::Fields(&head), message(), EventKind::Fields(&good), EventKind::End]),
            Ok(Reply::Done)
        );
        let failure = |events| outcome(events).expect_err("a failure").kind;
        let status = ErrorKind::Status { code: 14, reason: 0 };
        assert_eq!(failure(vec![EventKind::Fields(&head), EventKind::Fields(&bad), EventKind::End]), status);
        assert_eq!(failure(vec![EventKind::Fields(&whole), EventKind::End]), status);
        assert_eq!(failure(vec![EventKind::Fields(&refused), EventKind::End]), ErrorKind::Http(503));
        for events in [
            vec![EventKind::Fields(&head), message(), EventKind::End],
            vec![EventKind::Fields(&head), EventKind::Fields(&good), EventKind::End],
            vec![message(), EventKind::Fields(&good), EventKind::End],
        ] {
            assert_eq!(failure(events), ErrorKind::Malformed);
        }
        assert_eq!(failure(vec![EventKind::Fields(&head), EventKind::Reset(2)]), ErrorKind::Reset(2));
        assert_eq!(failure(vec![EventKind::Lost]), ErrorKind::ConnectionLost);
    }

    #[test]
    fn every_call_has_a_unique_tag() {
        let mut call = Call::new(3);
        let mut tags = vec![call.tag()];
        for _ in 0..3 {
            call.begin(Op::of(Method::Put, 0, 0), 0, 0, 0);
            assert!(!tags.contains(&call.tag()));
            assert_eq!(Call::index_of(call.tag()), 3);
            tags.push(call.tag());
            call.end();
        }
    }
}
