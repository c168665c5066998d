//! The operations and the outcomes of a ShardBatch, as bytes.
//!
//! Each caller encodes its own operation and decodes its own outcome. So their keys and values are read while
//! they are in that thread's cache, and a batch in flight has no allocation for each operation.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use prost::encoding::{self, DecodeContext, WireType};

use crate::error::{Cause, Error, FailedAttempt};
use crate::operation::{Operation, Reply};
use crate::policy::error_of;
use crate::status::{self, Verdict};
use crate::wire::batch::SHARD_BYTES_MAX;
use crate::wire::v1;

/// The fields of [`v1::ShardOperation`] and [`v1::ShardOutcome`].
const GET: u32 = 1;
const PUT: u32 = 2;
const APPEND: u32 = 3;
const DELETE: u32 = 4;
const TXN: u32 = 5;
const ERROR: u32 = 6;
const REVISION: u32 = 7;
const EXPIRING_PUT: u32 = 8;
const EXPIRING_TXN: u32 = 9;
const INCREMENT: u32 = 10;
const SET_TTL: u32 = 11;
const GET_TTL: u32 = 12;

/// A [`v1::ShardBatchRequest`] without its id.
#[derive(Clone, Debug, Default)]
pub struct Operations {
    pub(crate) bytes: Vec<u8>,
    pub(crate) first_key: Option<Bytes>,
    /// The field of each operation's result.
    tags: Vec<u32>,
}

impl Operations {
    pub(crate) fn push(&mut self, operation: &Operation) {
        if self.tags.is_empty() {
            self.first_key = operation.key().cloned();
        }
        match operation {
            Operation::Get(request) => self.put(GET, request),
            Operation::Put(request) => self.put(PUT, request),
            Operation::Append(request) => self.put(APPEND, request),
            Operation::Delete(request) => self.put(DELETE, request),
            Operation::Txn(request) => self.put(TXN, request),
            Operation::ExpiringPut(request) => self.put(EXPIRING_PUT, request),
            Operation::ExpiringTxn(request) => self.put(EXPIRING_TXN, request),
            Operation::Increment(request) => self.put(INCREMENT, request),
            Operation::SetTtl(request) => self.put(SET_TTL, request),
            Operation::GetTtl(request) => self.put(GET_TTL, request),
            other => unreachable!("{other:?} cannot be part of a batch"),
        }
    }

    fn put(&mut self, tag: u32, request: &impl Message) {
        let (out, length) = (&mut self.bytes, encoding::message::encoded_len(tag, request));
        let needed = out.len() + 1 + prost::length_delimiter_len(length) + length;
        if needed > out.capacity() {
            // Doubling would copy each byte once more.
            out.reserve_exact((16 * needed).min(SHARD_BYTES_MAX).max(needed) - out.len());
        }
        encoding::encode_key(1, WireType::LengthDelimited, out);
        encoding::encode_varint(length as u64, out);
        encoding::message::encode(tag, request, out);
        self.tags.push(match tag {
            EXPIRING_PUT => PUT,
            EXPIRING_TXN => TXN,
            same => same,
        });
    }

    pub(crate) fn decode(&self) -> Vec<Operation> {
        use v1::shard_operation::Operation as Wire;
        let request = v1::ShardBatchRequest::decode(&self.bytes[..]).expect("a batch has no nested Txn");
        let operations = request.operations.into_iter().filter_map(|it| it.operation);
        let operations = operations.map(|operation| match operation {
            Wire::Get(request) => Operation::Get(request),
            Wire::Put(request) => Operation::Put(request),
            Wire::Append(request) => Operation::Append(request),
            Wire::Delete(request) => Operation::Delete(request),
            Wire::Txn(request) => Operation::Txn(request),
            Wire::ExpiringPut(request) => Operation::ExpiringPut(request),
            Wire::ExpiringTxn(request) => Operation::ExpiringTxn(request.into()),
            Wire::Increment(request) => Operation::Increment(request),
            Wire::SetTtl(request) => Operation::SetTtl(request),
            Wire::GetTtl(request) => Operation::GetTtl(request),
        });
        operations.collect()
    }
}

impl From<&[Operation]> for Operations {
    fn from(members: &[Operation]) -> Self {
        let mut operations = Self::default();
        for member in members {
            operations.push(member);
        }
        operations
    }
}

/// A [`v1::ShardBatchResponse`]: the outcomes of the first operations. The others were not executed.
#[derive(Debug)]
pub struct Outcomes {
    pub(crate) bytes: Bytes,
    pub(crate) header: Option<v1::ResponseHeader>,
    address: Arc<str>,
    outcomes: Vec<Outcome>,
}

#[derive(Debug, Default)]
struct Outcome {
    tag: u32,
    /// The place of its result in the answer.
    range: Range<usize>,
    revision: u64,
}

impl Outcomes {
    /// Finds the outcomes. `None`: the answer is malformed, or does not match the operations.
    pub(super) fn parse(bytes: Bytes, operations: &Operations, address: Arc<str>) -> Option<Self> {
        let (mut outcomes, mut header) = (Vec::with_capacity(operations.tags.len()), None);
        visit_fields(&bytes, 0..bytes.len(), |tag, field| {
            match (tag, field) {
                (1, Field::Bytes(range)) => {
                    let outcome = Outcome::parse(&bytes, range)?;
                    let wanted = operations.tags.get(outcomes.len())?;
                    if outcome.tag != *wanted {
                        outcome.refusal(&bytes, &address)?;
                    }
                    outcomes.push(outcome);
                }
                (2, Field::Bytes(range)) => header = Some(Message::decode(&bytes[range]).ok()?),
                _ => {}
            }
            Some(())
        })?;
        (!outcomes.is_empty()).then_some(Self { bytes, header, address, outcomes })
    }

    /// At least one.
    #[must_use]
    pub fn count(&self) -> usize {
        self.outcomes.len()
    }

    /// Decodes the outcome at a position.
    ///
    /// # Errors
    /// The operation was refused, or its result is malformed.
    pub fn decode(&self, at: usize) -> Result<Reply, Error> {
        let outcome = &self.outcomes[at];
        if let Some(refusal) = outcome.refusal(&self.bytes, &self.address) {
            return Err(refusal);
        }
        let header = self.header.map(|header| v1::ResponseHeader { revision: outcome.revision, ..header });
        let bytes = self.bytes.slice(outcome.range.clone());
        let reply = match outcome.tag {
            GET => Message::decode(bytes).map(|it| Reply::Get(v1::GetResponse { header, ..it })),
            PUT => Message::decode(bytes).map(|it| Reply::Put(v1::PutResponse { header, ..it })),
            APPEND => Message::decode(bytes).map(|it| Reply::Append(v1::AppendResponse { header, ..it })),
            DELETE => Message::decode(bytes).map(|it| Reply::Delete(v1::DeleteResponse { header, ..it })),
            INCREMENT => {
                Message::decode(bytes).map(|it| Reply::Increment(v1::IncrementResponse { header, ..it }))
            }
            SET_TTL => Message::decode(bytes).map(|it| Reply::SetTtl(v1::SetTtlResponse { header, ..it })),
            GET_TTL => Message::decode(bytes).map(|it| Reply::GetTtl(v1::GetTtlResponse { header, ..it })),
            _ => Message::decode(bytes).map(|it| Reply::Txn(v1::TxnResponse { header, ..it })),
        };
        reply.map_err(|error| {
            let (address, detail) = (Arc::clone(&self.address), error.to_string());
            let last = Some(FailedAttempt { address, cause: Cause::Unanswered, detail });
            if let GET | GET_TTL = outcome.tag {
                Error::TryAgain { last }
            } else {
                Error::CheckOutcome { last }
            }
        })
    }
}

impl Outcome {
    fn parse(answer: &[u8], range: Range<usize>) -> Option<Self> {
        let mut outcome = Self::default();
        visit_fields(answer, range, |tag, field| {
            match (tag, field) {
                (GET..=ERROR | INCREMENT..=GET_TTL, Field::Bytes(range)) => {
                    (outcome.tag, outcome.range) = (tag, range)
                }
                (REVISION, Field::Number(revision)) => outcome.revision = revision,
                _ => {}
            }
            Some(())
        })?;
        Some(outcome)
    }

    fn refusal(&self, answer: &[u8], address: &Arc<str>) -> Option<Error> {
        if self.tag != ERROR {
            return None;
        }
        let error = v1::Error::decode(&answer[self.range.clone()]).ok()?;
        let Verdict::Refused(refusal) = status::judge_error(error.code, "", &error) else { return None };
        let (address, cause) = (Arc::clone(address), Cause::Refused(refusal.reason));
        Some(error_of(Some(FailedAttempt { address, cause, detail: refusal.detail })))
    }
}

enum Field {
    Number(u64),
    Bytes(Range<usize>),
}

/// Visits the fields of the message in a range of the answer. `None`: it is malformed.
fn visit_fields(
    answer: &[u8],
    range: Range<usize>,
    mut visit: impl FnMut(u32, Field) -> Option<()>,
) -> Option<()> {
    let mut rest = &answer[range.clone()];
    while !rest.is_empty() {
        match encoding::decode_key(&mut rest).ok()? {
            (tag, WireType::Varint) => visit(tag, Field::Number(encoding::decode_varint(&mut rest).ok()?))?,
            (tag, WireType::LengthDelimited) => {
                let length = usize::try_from(encoding::decode_varint(&mut rest).ok()?).ok()?;
                let start = range.end - rest.len();
                rest = rest.get(length..)?;
                visit(tag, Field::Bytes(start..start + length))?;
            }
            (tag, other) => encoding::skip_field(other, tag, &mut rest, DecodeContext::default()).ok()?,
        }
    }
    Some(())
}
