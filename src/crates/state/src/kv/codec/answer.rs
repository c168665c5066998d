//! The encoding of answers and refusals for mesh and links. The digest of a session's stored answers uses it
//! too.
//!
//! ```text
//! applied   revision: u64 │ answer
//!
//! answer    1 │ succeeded: flag │ version: u64 │ previous: option kv             put
//!           2 │ succeeded: flag │ length: u64 │ version: u64                     append
//!           3 │ succeeded: flag │ existed: flag │ previous: option kv            delete
//!           4 │ succeeded: flag │ results: list                                  txn
//!           5 │ session: u64 │ ttl_ms: u64                                       session opened
//!           6 │ ttl_ms: u64                                                      kept alive
//!           7   session closed          8   expired          9   not expired
//!          10 │ write outcomes                                                   batch
//!          11 │ { 1 │ value: i64 │ version: u64   2 no integer   3 overflow }    increment
//!          12 │ flag                                                             changed
//!
//! result    1 │ kv: option                                                       get
//!           2 │ version: u64 │ previous: option kv                               put
//!           3 │ length: u64 │ version: u64                                       append
//!           4 │ existed: flag │ previous: option kv                              delete
//!
//! kv        create_revision: u64 │ mod_revision: u64 │ version: u64 │ key: blob │ value: blob
//!
//! refusal   1 session expired      2 sequence forgotten   3 sequence reused
//!           4 too many unacknowledged   5 too many answers   6 too many sessions
//!           7 │ limit: u8 │ value: u64 │ bound: u64
//!           8 │ malformed: u8
//!
//! outcome   1 │ applied
//!           2 │ refusal
//! ```
//!
//! The invariants of the [parent module](super) apply.

use distribkv_base::codec::{DecodeError, Length, Reader, Sink};

use crate::body::{Body, enum_body, put_tagged, struct_body};
use crate::kv::answer::{
    Answer, Applied, Incremented, KeyValue, LimitKind, Malformed, OperationResult, Refusal,
};

/// Encodes the outcome of a command.
pub(in crate::kv) fn put_outcome<S: Sink>(outcome: &Result<Applied, Refusal>, sink: &mut S) {
    match outcome {
        Ok(applied) => put_tagged(sink, 1, applied),
        Err(refusal) => put_tagged(sink, 2, refusal),
    }
}

/// Decodes an outcome.
pub(super) fn take_outcome(reader: &mut Reader) -> Result<Result<Applied, Refusal>, DecodeError> {
    match reader.u8()? {
        1 => Applied::take(reader).map(Ok),
        2 => Refusal::take(reader).map(Err),
        tag => Err(DecodeError::Unknown { what: "outcome", tag }),
    }
}

/// The length of an encoded outcome.
pub(in crate::kv) fn outcome_len(outcome: &Result<Applied, Refusal>) -> usize {
    let mut length = Length(0);
    put_outcome(outcome, &mut length);
    length.0
}

struct_body!(Applied { revision, answer });

enum_body!(Answer, "answer", {
    1 => Put { succeeded, version, previous },
    2 => Append { succeeded, length, version },
    3 => Delete { succeeded, existed, previous },
    4 => Txn { succeeded, results },
    5 => SessionOpened { session, ttl_ms },
    6 => KeptAlive { ttl_ms },
    7 => SessionClosed,
    8 => Expired,
    9 => NotExpired,
    10 => Batch(outcomes),
    11 => Increment(outcome),
    12 => Changed(is_changed),
});

enum_body!(Incremented, "outcome of an increment", {
    1 => Sum { value, version },
    2 => NotAnInteger,
    3 => Overflow,
});

enum_body!(OperationResult, "result of an operation", {
    1 => Get(kv),
    2 => Put { version, previous },
    3 => Append { length, version },
    4 => Delete { existed, previous },
});

struct_body!(KeyValue { create_revision, mod_revision, version, key, value });

enum_body!(Refusal, "refusal", {
    1 => SessionExpired,
    2 => SequenceForgotten,
    3 => SequenceReused,
    4 => TooManyUnacknowledged,
    5 => TooManyAnswers,
    6 => TooManySessions,
    7 => Limit { limit, value, bound },
    8 => Malformed(malformed),
});

enum_body!(LimitKind, "limit", {
    1 => KeyEmpty,
    2 => KeyBytes,
    3 => ValueBytes,
    4 => TxnConditions,
    5 => TxnOperations,
    6 => CommandBytes,
    7 => SessionTtlTooShort,
    8 => SessionTtlTooLong,
    9 => AppendedBytes,
    10 => AnswerBytes,
});

enum_body!(Malformed, "contradiction", {
    1 => SequenceZero,
    2 => AcknowledgesItself,
    3 => KeyWrittenTwice,
});
