//! One `Batch` call: collects its operations, and matches the outcomes to them by their order.
//!
//! ```text
//! 00  length (4, big-endian)   0A len Operation  ..                                   BatchRequest
//! 00  length (4, big-endian)   0A len ( 0A len OperationResult | 12 len Error )  ..   BatchResponse
//! ```
//! Invariants:
//! - The request fits into a message. So does the response, unless the stored values are larger than those of
//!   the run.
//! - Every operation gets exactly one outcome. If the call fails or its response is malformed, all operations
//!   get that failure.

use crate::protocol::http2::EventKind;
use crate::protocol::message::Message;
use crate::protocol::method::Method;
use crate::protocol::protobuf::{Field, PREFIX_BYTES, read_field};
use crate::protocol::status::{self, ErrorKind, Failure};

/// The server's limit for the operations of a Batch.
pub const OPERATIONS_MAX: usize = 1024;
/// The server's limit for a request and for a response.
const MESSAGE_BYTES_MAX: usize = 4 << 20;
/// Largest buffered response: twice the limit, so that the server may count its bytes in any way.
const RESPONSE_BYTES_MAX: usize = 2 * MESSAGE_BYTES_MAX;
/// Upper bound for the bytes of an operation or an outcome, apart from its key and its value.
const OVERHEAD_BYTES: usize = 256;

/// The encoded `OperationResult`, or the failure.
type Outcome<'a> = Result<&'a [u8], Failure>;

/// What ends the collection of a Batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchLimits {
    /// The value of `--batch-size`.
    pub operations_max: usize,
    /// The largest value of the run. The response has this much room for each value that it may return.
    pub value_bytes_max: usize,
}

/// A Batch, from its first operation to its response.
#[derive(Debug)]
pub struct Batch {
    /// HTTP/2 stream.
    pub stream: u32,
    limits: BatchLimits,
    /// The tags of the operations, in order.
    tags: Vec<u64>,
    /// The request with room for its prefix; `None` once it is sent.
    request: Option<Vec<u8>>,
    /// Upper bound for the length of the request, and for that of the response.
    reserved_bytes: usize,
    /// Operations that no longer wait for their outcome.
    abandoned: usize,
    response: Vec<u8>,
    status: Option<Result<(), Failure>>,
}

impl Batch {
    /// An empty Batch on a new stream.
    pub fn new(stream: u32, limits: BatchLimits) -> Self {
        Self {
            stream,
            limits,
            tags: Vec::new(),
            request: Some(vec![0; PREFIX_BYTES]),
            reserved_bytes: 0,
            abandoned: 0,
            response: Vec::new(),
            status: None,
        }
    }

    /// Adds an operation. Returns false if the Batch is full or sent. The first operation always fits.
    pub fn add(&mut self, tag: u64, message: &Message<'_>) -> bool {
        let Some(request) = &mut self.request else { return false };
        let value_bytes = match message.method {
            // A compare-and-swap that fails returns the current value.
            Method::Get | Method::Cas => self.limits.value_bytes_max,
            _ => message.value.len(),
        };
        let reserved_bytes = self.reserved_bytes + OVERHEAD_BYTES + message.key.len() + value_bytes;
        let is_full = self.tags.len() >= self.limits.operations_max || reserved_bytes > MESSAGE_BYTES_MAX;
        if is_full && !self.tags.is_empty() {
            return false;
        }
        self.reserved_bytes = reserved_bytes;
        self.tags.push(tag);
        message.write_operation(0x0a, request);
        true
    }

    /// Ends the collection. Returns the request with its prefix, but only once.
    pub fn take_request(&mut self) -> Option<Vec<u8>> {
        let mut request = self.request.take()?;
        let len = (request.len() - PREFIX_BYTES) as u32;
        request[1..PREFIX_BYTES].copy_from_slice(&len.to_be_bytes());
        Some(request)
    }

    /// Notes that an operation has timed out. Returns whether all have, so that the call can be cancelled.
    pub fn abandon_one(&mut self) -> bool {
        self.abandoned += 1;
        self.abandoned == self.tags.len()
    }

    /// Handles an event of the stream. If it ends the call, passes each tag with its outcome to `sink`, and
    /// returns true.
    pub fn take(&mut self, event: EventKind<'_>, sink: &mut impl FnMut(u64, Outcome<'_>)) -> bool {
        let outcomes = match event {
            EventKind::Fields(fields) => {
                self.status = status::of_stream(fields).or(self.status);
                return false;
            }
            EventKind::Data(data) => {
                // A truncated response is malformed, because its prefix has another length.
                if self.response.len() + data.len() <= RESPONSE_BYTES_MAX {
                    self.response.extend_from_slice(data);
                }
                return false;
            }
            EventKind::End => self.outcomes(),
            EventKind::Reset(code) => Err(Failure::of(ErrorKind::Reset(code))),
            EventKind::Lost => Err(Failure::of(ErrorKind::ConnectionLost)),
        };
        for (at, tag) in self.tags.iter().enumerate() {
            match &outcomes {
                Ok(outcomes) => sink(*tag, outcomes[at]),
                Err(failure) => sink(*tag, Err(*failure)),
            }
        }
        true
    }

    /// One outcome for each operation, or the failure of the whole call.
    fn outcomes(&self) -> Result<Vec<Outcome<'_>>, Failure> {
        let malformed = Failure::of(ErrorKind::Malformed);
        self.status.ok_or(malformed)??;
        let (prefix, mut message) = self.response.split_first_chunk::<PREFIX_BYTES>().ok_or(malformed)?;
        if prefix[0] != 0 || prefix[1..] != (message.len() as u32).to_be_bytes() {
            return Err(malformed);
        }
        let mut outcomes = Vec::with_capacity(self.tags.len());
        while !message.is_empty() {
            let (field, rest) = read_field(message).ok_or(malformed)?;
            if let Field::Bytes(1, outcome) = field {
                outcomes.push(read_outcome(outcome));
            }
            message = rest;
        }
        if outcomes.len() == self.tags.len() { Ok(outcomes) } else { Err(malformed) }
    }
}

/// Decodes a `BatchOutcome`. If it has neither a result nor an error, only its operation fails.
fn read_outcome(mut outcome: &[u8]) -> Outcome<'_> {
    let malformed = Failure::of(ErrorKind::Malformed);
    while let Some((field, rest)) = read_field(outcome) {
        match field {
            Field::Bytes(1, result) => return Ok(result),
            Field::Bytes(2, error) => return Err(status::of_encoded_error(error).unwrap_or(malformed)),
            Field::Number(..) | Field::Bytes(..) => outcome = rest,
        }
    }
    Err(malformed)
}

#[cfg(test)]
mod tests {
    use distribkv_client::wire::v1;
    use prost::Message as _;

    use super::*;
    use crate::protocol::control::framed;
    use crate::protocol::http2::Fields;

    const LIMITS: BatchLimits = BatchLimits { operations_max: 3, value_bytes_max: 1 << 20 };

    fn message(method: Method, value: &[u8]) -> Message<'_> {
        Message { method, key: b"key", value, number: 0 }
    }

    /// The outcomes of a Batch of two operations, with this response and this gRPC status.
    fn outcomes(response: &[u8], grpc_status: Option<u16>) -> Vec<(u64, Result<Vec<u8>, ErrorKind>)> {
        let mut batch = Batch::new(1, LIMITS);
        for tag in [7, 8] {
            assert!(batch.add(tag, &message(Method::Get, b"")));
        }
        let mut found = Vec::new();
        let mut sink = |tag, outcome: Outcome<'_>| {
            found.push((tag, outcome.map(<[u8]>::to_vec).map_err(|failure| failure.kind)));
        };
        for piece in response.chunks(3) {
            assert!(!batch.take(EventKind::Data(piece), &mut sink));
        }
        assert!(!batch.take(EventKind::Fields(&Fields { grpc_status, ..Fields::default() }), &mut sink));
        assert!(batch.take(EventKind::End, &mut sink));
        found
    }

    fn response(outcomes: Vec<Option<v1::batch_outcome::Outcome>>) -> Vec<u8> {
        let outcomes =
            outcomes.into_iter().map(|outcome| v1::BatchOutcome { outcome, too_long: false }).collect();
        framed(&v1::BatchResponse { outcomes }).to_vec()
    }

    #[test]
    fn requests_are_encoded_like_prost() {
        use v1::operation::Operation;
        let mut batch = Batch::new(1, LIMITS);
        assert!(batch.add(1, &message(Method::Get, b"")));
        assert!(batch.add(2, &message(Method::Put, &[7; 300])));
        let get = v1::GetRequest { key: "key".into(), ..Default::default() };
        let put = v1::PutRequest { key: "key".into(), value: vec![7; 300].into(), ..Default::default() };
        let operations = [Operation::Get(get), Operation::Put(put)];
        let operations = operations.map(|operation| v1::Operation { operation: Some(operation) }).to_vec();
        assert_eq!(
            batch.take_request(),
            Some(framed(&v1::BatchRequest { operations, unordered: false }).to_vec())
        );
        assert_eq!(batch.take_request(), None);
        assert!(!batch.add(3, &message(Method::Get, b"")), "it is sent");
    }

    #[test]
    fn a_batch_is_limited_by_its_count_its_request_and_its_response() {
        let accepted = |message: Message<'_>, operations_max| {
            let mut batch = Batch::new(1, BatchLimits { operations_max, ..LIMITS });
            (0..2000).take_while(|tag| batch.add(*tag, &message)).count()
        };
        assert_eq!(accepted(message(Method::Put, b"small"), 100), 100);
        assert_eq!(accepted(message(Method::Put, &vec![0; 1 << 20]), 100), 3);
        assert_eq!(accepted(message(Method::Get, b""), 100), 3);
        assert_eq!(accepted(message(Method::Delete, b""), OPERATIONS_MAX), OPERATIONS_MAX);
    }

    #[test]
    fn each_operation_gets_its_own_outcome() {
        use v1::batch_outcome::Outcome::{Error, Result};
        let result = v1::operation_result::Result::Get(v1::GetResponse::default());
        let result = v1::OperationResult { result: Some(result) };
        let error = v1::Error { code: 14, reason: 2, ..Default::default() };
        let mixed = response(vec![Some(Error(error)), Some(Result(result.clone()))]);
        let (refused, found) = (Err(ErrorKind::Status { code: 14, reason: 2 }), Ok(result.encode_to_vec()));
        assert_eq!(outcomes(&mixed, Some(0)), [(7, refused), (8, found.clone())]);
        let empty = response(vec![Some(Result(result)), None]);
        assert_eq!(outcomes(&empty, Some(0)), [(7, found), (8, Err(ErrorKind::Malformed))]);
    }

    #[test]
    fn a_failed_call_fails_all_operations() {
        let both = |kind| [(7, Err(kind)), (8, Err(kind))];
        assert_eq!(outcomes(b"", Some(12)), both(ErrorKind::Status { code: 12, reason: 0 }));
        let result = Some(v1::batch_outcome::Outcome::Result(v1::OperationResult::default()));
        let of_count = |count| response(vec![result.clone(); count]);
        assert_eq!(outcomes(&of_count(2), None), both(ErrorKind::Malformed));
        for bytes in [vec![], of_count(1), of_count(3), of_count(2)[..9].to_vec(), of_count(2).repeat(2)] {
            assert_eq!(outcomes(&bytes, Some(0)), both(ErrorKind::Malformed), "{bytes:?}");
        }
    }

    #[test]
    fn a_call_is_cancelled_only_if_no_operation_waits() {
        let mut batch = Batch::new(1, LIMITS);
        for tag in [7, 8] {
            assert!(batch.add(tag, &message(Method::Get, b"")));
        }
        assert_eq!([batch.abandon_one(), batch.abandon_one()], [false, true]);
    }
}
