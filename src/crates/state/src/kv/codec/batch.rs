//! The encoding of batches. Only a finalized cluster has them.
//!
//! ```text
//! writes           list of writes
//! reads            list of queries, each a get or a txn
//! write outcomes   blob: outcome …
//! read outcomes    list of { 1 │ kv: option   2 │ refusal   3 │ succeeded: flag │ list of option kv }
//! ```
//!
//! No batch contains another one, so decoding does not recurse.

use distribkv_base::codec::{DecodeError, Reader, Sink};

use super::FORMAT;
use super::answer::take_outcome;
use crate::body::{Body, put_tagged, struct_body, unknown};
use crate::kv::answer::{Applied, Refusal};
use crate::kv::batch::{ReadOutcomes, Reads, WriteOutcomes, Writes};
use crate::kv::query::{Query, QueryAnswer};

/// The tag of the command.
pub(super) const BATCH: u8 = 7;

/// The number of operations of an encoded command, without decoding it.
#[must_use]
pub fn operations_in(command: &[u8]) -> usize {
    let count = command.strip_prefix(&[FORMAT, BATCH]).and_then(<[u8]>::first_chunk);
    count.map_or(1, |count| u32::from_le_bytes(*count) as usize)
}

impl Body for Writes {
    fn put<S: Sink>(&self, sink: &mut S) {
        sink.list(&self.0, |sink, write| write.put(sink));
    }

    fn take(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self(Vec::take(reader)?.into()))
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
            tag => unknown("read of a batch", tag),
        });
        Ok(Self(queries?.into()))
    }
}

struct_body!(WriteOutcomes { 0 });

impl WriteOutcomes {
    /// The outcomes in the order of their writes.
    pub fn decode(self) -> Result<Vec<Result<Applied, Refusal>>, DecodeError> {
        let mut outcomes = Vec::new();
        let mut reader = Reader::new(self.0);
        while reader.remaining() > 0 {
            outcomes.push(take_outcome(&mut reader)?);
        }
        Ok(outcomes)
    }
}

impl Body for ReadOutcomes {
    fn put<S: Sink>(&self, sink: &mut S) {
        sink.list(&self.0, |sink, outcome| match outcome {
            Ok(answer) => answer.put(sink),
            Err(refusal) => put_tagged(sink, 2, refusal),
        });
    }

    fn take(reader: &mut Reader) -> Result<Self, DecodeError> {
        let outcomes = reader.list(|reader| match reader.u8()? {
            1 => Ok(Ok(QueryAnswer::Get(Body::take(reader)?))),
            2 => Ok(Err(Refusal::take(reader)?)),
            3 => Ok(Ok(QueryAnswer::Txn { succeeded: reader.flag()?, results: Body::take(reader)? })),
            tag => unknown("outcome of a read", tag),
        });
        outcomes.map(Self)
    }
}
