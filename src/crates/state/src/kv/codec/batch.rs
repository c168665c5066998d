//! The encoding of batches. Only a finalized cluster has them.
//!
//! ```text
//! writes           list of changes
//! change           a write, whose tag is 1 to 4
//!                  5 │ write │ ttl_ms: list of u64                                expiring
//!                  6 │ key: blob │ amount: i64 │ ttl_ms: u64                      increment
//!                  7 │ key: blob │ ttl_ms: u64 │ if_mod_revision: option u64      set ttl
//! reads            list of queries, each a get, a txn or a ttl
//! write outcomes   blob: outcome …
//! read outcomes    blob: { the answer to such a query, or 2 │ refusal } …
//! ```
//!
//! No batch contains another one, so decoding does not recurse.

use std::hash::{Hash, Hasher};

use distribkv_base::codec::{DecodeError, Length, Reader, Sink};

use super::FORMAT;
use super::answer::{outcome_len, put_outcome, take_outcome};
use crate::body::{Body, put_tagged, unknown};
use crate::engine::table::Tuple;
use crate::kv::answer::{Applied, Refusal, WriteOutcomes};
use crate::kv::command::{Change, Write, Writes};
use crate::kv::query::{Query, QueryAnswer, ReadOutcomes, Reads};

/// The tags of the commands that begin with a list of operations.
pub(super) const BATCH: u8 = 7;
pub(super) const FREE: u8 = 9;
/// The highest mean length of outcomes that are copied.
const COPIED_BYTES_MAX: usize = 1024;

/// The number of operations of an encoded command, without decoding it.
#[must_use]
pub fn operations_in(command: &[u8]) -> usize {
    let [FORMAT, BATCH | FREE, list @ ..] = command else { return 1 };
    list.first_chunk().map_or(1, |count| u32::from_le_bytes(*count) as usize)
}

impl Body for Writes {
    fn put<S: Sink>(&self, sink: &mut S) {
        sink.list(&self.0, |sink, write| write.put(sink));
    }

    fn take(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self(Vec::take(reader)?.into()))
    }
}

impl Body for Change {
    fn put<S: Sink>(&self, sink: &mut S) {
        match self {
            Self::Write(write) => write.put(sink),
            Self::Expiring { write, ttl_ms } => {
                put_tagged(sink, 5, write);
                Body::put(ttl_ms, sink);
            }
            Self::Increment { key, amount, ttl_ms } => {
                put_tagged(sink, 6, key);
                (*amount, *ttl_ms).put(sink);
            }
            Self::SetTtl { key, ttl_ms, if_mod_revision } => {
                put_tagged(sink, 7, key);
                (*ttl_ms, *if_mod_revision).put(sink);
            }
        }
    }

    fn take(reader: &mut Reader) -> Result<Self, DecodeError> {
        if let Some(1..=4) = reader.peek() {
            return Write::take(reader).map(Self::Write);
        }
        Ok(match reader.u8()? {
            5 => Self::Expiring { write: Body::take(reader)?, ttl_ms: Body::take(reader)? },
            6 => Self::Increment { key: reader.blob()?, amount: Body::take(reader)?, ttl_ms: reader.u64()? },
            7 => Self::SetTtl {
                key: reader.blob()?,
                ttl_ms: reader.u64()?,
                if_mod_revision: Body::take(reader)?,
            },
            tag => return unknown("write", tag),
        })
    }
}

impl Body for Reads {
    fn put<S: Sink>(&self, sink: &mut S) {
        sink.list(&self.0, |sink, query| query.put(sink));
    }

    fn take(reader: &mut Reader) -> Result<Self, DecodeError> {
        let queries = reader.list(|reader| match reader.u8()? {
            1 => Ok(Query::Get { key: reader.blob()? }),
            3 => Body::take(reader).map(Query::Txn),
            5 => Ok(Query::Ttl { key: reader.blob()?, part: Body::take(reader)? }),
            tag => unknown("read of a batch", tag),
        });
        Ok(Self(queries?.into()))
    }
}

impl Body for WriteOutcomes {
    fn put<S: Sink>(&self, sink: &mut S) {
        let shared_bytes: usize = self.shared.iter().map(|(_, outcome)| outcome_len(outcome)).sum();
        sink.count(self.encoded.len() + shared_bytes);
        let mut start = 0;
        for (offset, outcome) in &self.shared {
            sink.put(&self.encoded[start..*offset]);
            put_outcome(outcome, sink);
            start = *offset;
        }
        sink.put(&self.encoded[start..]);
    }

    fn take(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { encoded: reader.blob()?, shared: Vec::new() })
    }
}

impl WriteOutcomes {
    /// The outcomes in the order of their writes.
    pub fn decode(self) -> Result<Vec<Result<Applied, Refusal>>, DecodeError> {
        let mut outcomes = Vec::new();
        let (length, mut reader) = (self.encoded.len(), Reader::new(self.encoded));
        for (offset, shared) in self.shared {
            while reader.remaining() > length - offset {
                outcomes.push(take_outcome(&mut reader)?);
            }
            outcomes.push(shared);
        }
        while reader.remaining() > 0 {
            outcomes.push(take_outcome(&mut reader)?);
        }
        Ok(outcomes)
    }
}

impl Body for ReadOutcomes {
    fn put<S: Sink>(&self, sink: &mut S) {
        match self {
            Self::Encoded(bytes) => sink.blob(bytes),
            Self::Shared(outcomes) => {
                let mut length = Length(0);
                put_reads(outcomes, &mut length);
                sink.count(length.0);
                put_reads(outcomes, sink);
            }
        }
    }

    fn take(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.blob().map(Self::Encoded)
    }
}

/// Makes all forms of the same outcomes equal.
macro_rules! compare_by_encoding {
    ($type:ty) => {
        impl PartialEq for $type {
            fn eq(&self, other: &Self) -> bool {
                encoding_of(self) == encoding_of(other)
            }
        }

        impl Hash for $type {
            fn hash<H: Hasher>(&self, hasher: &mut H) {
                encoding_of(self).hash(hasher);
            }
        }
    };
}

compare_by_encoding!(WriteOutcomes);
compare_by_encoding!(ReadOutcomes);

fn encoding_of(outcomes: &impl Body) -> Vec<u8> {
    let mut out = Vec::new();
    outcomes.put(&mut out);
    out
}

fn put_reads(outcomes: &[Result<QueryAnswer, Refusal>], sink: &mut impl Sink) {
    for outcome in outcomes {
        match outcome {
            Ok(answer) => answer.put(sink),
            Err(refusal) => put_tagged(sink, 2, refusal),
        }
    }
}

impl ReadOutcomes {
    /// The outcomes of Gets that have found these tuples. `None`: a value is not in its tuple, or they are
    /// long.
    pub(in crate::kv) fn of_tuples(tuples: &[Option<Tuple<'_>>]) -> Option<Self> {
        let mut length = Length(0);
        put_tuples(tuples, &mut length).filter(|()| length.0 <= tuples.len() * COPIED_BYTES_MAX)?;
        let mut out = Vec::with_capacity(length.0);
        put_tuples(tuples, &mut out).map(|()| Self::Encoded(out.into()))
    }

    /// Decodes the outcomes in the order of their reads.
    pub fn visit(self, mut visit: impl FnMut(Result<QueryAnswer, Refusal>)) -> Result<(), DecodeError> {
        let reader: &mut Reader = match self {
            Self::Encoded(bytes) => &mut Reader::new(bytes),
            Self::Shared(outcomes) => {
                for outcome in outcomes {
                    visit(outcome);
                }
                return Ok(());
            }
        };
        while reader.remaining() > 0 {
            visit(match reader.u8()? {
                1 => Ok(QueryAnswer::Get(Body::take(reader)?)),
                2 => Err(Refusal::take(reader)?),
                3 => Ok(QueryAnswer::Txn { succeeded: reader.flag()?, results: Body::take(reader)? }),
                5 => Ok(QueryAnswer::Ttl { kv: Body::take(reader)?, ttl_ms: Body::take(reader)? }),
                tag => return unknown("outcome of a read", tag),
            });
        }
        Ok(())
    }
}

fn put_tuples(tuples: &[Option<Tuple<'_>>], sink: &mut impl Sink) -> Option<()> {
    for tuple in tuples {
        sink.put(&[1, u8::from(tuple.is_some())]);
        if let Some(tuple) = tuple {
            sink.u64(tuple.create_revision.0);
            sink.u64(tuple.mod_revision.0);
            sink.u64(tuple.version);
            sink.blob(tuple.key);
            sink.blob(tuple.value.inline()?);
        }
    }
    Some(())
}
