//! The encoding of the outcomes of commands.
//!
//! ```text
//! outcome  0 refusal: tag: u8 │ number: u64   1 result   2 done   3 alarm: option of u64
//! result   0 range: revision: u64 │ list of version │ more: flag │ count: u64
//!          1 put: revision: u64 │ option of version
//!          2 delete: revision: u64 │ deleted: u64 │ list of version
//!          3 txn: succeeded: flag │ list of result
//! version  key: blob │ value: blob │ create revision, mod revision, version: u64 │ lease: i64
//! ```

use bytes::Bytes;
use distribkv_base::codec::{DecodeError, Reader, Sink};
use distribkv_base::ids::Revision;

use super::parts::{FORMAT, deeper};
use crate::body::{Body, decode, put_tagged, struct_body, unknown};
use crate::mvcc::answer::{Answer, OpResult, Ranged, Refusal, TxnResult};

/// Appends the encoded outcome of a command to `out`.
///
/// # Panics
/// If it is an answer that only queries have.
pub fn encode_outcome(outcome: &Result<Answer, Refusal>, out: &mut Vec<u8>) {
    out.u8(FORMAT);
    match outcome {
        Err(refusal) => {
            out.u8(0);
            put_refusal(out, *refusal);
        }
        Ok(Answer::Op(result)) => {
            out.u8(1);
            put_result(out, result);
        }
        Ok(Answer::Done) => out.u8(2),
        Ok(Answer::Alarm(alarm)) => put_tagged(out, 3, alarm),
        Ok(
            Answer::Events(_)
            | Answer::LeaseKeys(_)
            | Answer::Leases(_)
            | Answer::Grants(_)
            | Answer::Stored(_)
            | Answer::Values(_)
            | Answer::Mirror(_)
            | Answer::Hash { .. }
            | Answer::Summary { .. },
        ) => panic!("the answer to a query is sent to another node"),
    }
}

/// Decodes the outcome of a command, which must fill `bytes`. Keys and values are slices of `bytes`.
pub fn decode_outcome(bytes: Bytes) -> Result<Result<Answer, Refusal>, DecodeError> {
    decode(bytes, FORMAT, |reader| match reader.u8()? {
        0 => take_refusal(reader).map(Err),
        1 => Ok(Ok(Answer::Op(take_result(reader, 0)?))),
        2 => Ok(Ok(Answer::Done)),
        3 => Ok(Ok(Answer::Alarm(Body::take(reader)?))),
        tag => unknown("outcome", tag),
    })
}

fn put_result(out: &mut Vec<u8>, result: &OpResult) {
    match result {
        OpResult::Range(ranged) => put_tagged(out, 0, ranged),
        OpResult::Put { revision, previous } => {
            put_tagged(out, 1, revision);
            previous.put(out);
        }
        OpResult::DeleteRange { revision, deleted, previous } => {
            put_tagged(out, 2, revision);
            out.u64(*deleted);
            previous.put(out);
        }
        OpResult::Txn(txn) => {
            out.u8(3);
            out.flag(txn.succeeded);
            out.list(&txn.results, put_result);
        }
    }
}

fn take_result(reader: &mut Reader, depth: u8) -> Result<OpResult, DecodeError> {
    Ok(match reader.u8()? {
        0 => OpResult::Range(Ranged::take(reader)?),
        1 => OpResult::Put { revision: Revision(reader.u64()?), previous: Body::take(reader)? },
        2 => OpResult::DeleteRange {
            revision: Revision(reader.u64()?),
            deleted: reader.u64()?,
            previous: Body::take(reader)?,
        },
        3 => {
            let depth = deeper(depth)?;
            let succeeded = reader.flag()?;
            OpResult::Txn(TxnResult { succeeded, results: reader.list(|reader| take_result(reader, depth))? })
        }
        tag => return unknown("result", tag),
    })
}

struct_body!(Ranged { revision, kvs, has_more, count });

fn put_refusal(out: &mut Vec<u8>, refusal: Refusal) {
    let (tag, number) = match refusal {
        Refusal::EmptyKey => (0, 0),
        Refusal::DuplicateKey => (1, 0),
        Refusal::TooManyOps => (2, 0),
        Refusal::KeyTooLong => (3, 0),
        Refusal::KeyNotFound => (4, 0),
        Refusal::LeaseNotFound => (5, 0),
        Refusal::LeaseExists => (6, 0),
        Refusal::Compacted { compacted } => (7, compacted.0),
        Refusal::FutureRevision => (8, 0),
        Refusal::NoSpace => (9, 0),
        Refusal::AnswerTooLarge { bytes } => (10, bytes),
        Refusal::ChangeTooLarge => (11, 0),
        Refusal::LeaseFull => (12, 0),
        Refusal::TooMany => (13, 0),
        Refusal::TooMuchWork => (14, 0),
        Refusal::NotPermitted => (15, 0),
        Refusal::Closed => (16, 0),
        Refusal::Mirror => (17, 0),
        Refusal::Mismatch { revision } => (18, revision.0),
    };
    out.u8(tag);
    out.u64(number);
}

fn take_refusal(reader: &mut Reader) -> Result<Refusal, DecodeError> {
    Ok(match (reader.u8()?, reader.u64()?) {
        (0, 0) => Refusal::EmptyKey,
        (1, 0) => Refusal::DuplicateKey,
        (2, 0) => Refusal::TooManyOps,
        (3, 0) => Refusal::KeyTooLong,
        (4, 0) => Refusal::KeyNotFound,
        (5, 0) => Refusal::LeaseNotFound,
        (6, 0) => Refusal::LeaseExists,
        (7, compacted) => Refusal::Compacted { compacted: Revision(compacted) },
        (8, 0) => Refusal::FutureRevision,
        (9, 0) => Refusal::NoSpace,
        (10, bytes) => Refusal::AnswerTooLarge { bytes },
        (11, 0) => Refusal::ChangeTooLarge,
        (12, 0) => Refusal::LeaseFull,
        (13, 0) => Refusal::TooMany,
        (14, 0) => Refusal::TooMuchWork,
        (15, 0) => Refusal::NotPermitted,
        (16, 0) => Refusal::Closed,
        (17, 0) => Refusal::Mirror,
        (18, revision) => Refusal::Mismatch { revision: Revision(revision) },
        (tag, _) => return unknown("refusal", tag),
    })
}
