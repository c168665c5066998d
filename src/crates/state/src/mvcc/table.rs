//! The trailer of a [run](crate::engine::Run) of the keyspace. Its blocks have
//! [internal entries](super::entries), of which the current ones are [counted](crate::engine::counts).
//!
//! ```text
//! trailer  format: u8, 129 or if closed 132 │ base: option of u64 │ ledger │ counts
//!          or 133 │ closed: flag │ the record of a mirror │ base │ ledger │ counts
//! ```
//!
//! `base` is set only by earlier versions. It is the salt of the full run below their only other one.

use bytes::Bytes;
use distribkv_base::codec::{DecodeError, Reader, Sink};
use distribkv_base::ids::ShardId;

use super::ledger::Ledger;
use super::mirror::Mirror;
use crate::body::Body;
use crate::engine::Run;
use crate::engine::counts::Counts;
use crate::engine::run::{Below, invalid_trailer, split_trailer};
use crate::engine::table::{TableError, TableIndex};

/// The format of the trailer. It differs from that of sessions, so neither is taken for the other.
const FORMAT: u8 = 129;
const FORMAT_IF_CLOSED: u8 = 132;
const FORMAT_WITH_MIRROR: u8 = 133;

pub(super) fn encode_trailer(ledger: &Ledger, counts: &Counts) -> Bytes {
    let mut out = Vec::new();
    if let Some(mirror) = &ledger.mirror {
        out.u8(FORMAT_WITH_MIRROR);
        out.flag(ledger.is_closed);
        mirror.put(&mut out);
    } else {
        out.u8(if ledger.is_closed { FORMAT_IF_CLOSED } else { FORMAT });
    }
    out.option(None, |out, salt| out.u64(*salt));
    ledger.encode(&mut out);
    counts.encode(&mut out);
    out.into()
}

/// Decodes the start of a trailer: its base and its ledger.
fn decode_ledger(reader: &mut Reader) -> Result<(Option<u64>, Ledger), DecodeError> {
    let (is_closed, mirror) = match reader.u8()? {
        FORMAT => (false, None),
        FORMAT_IF_CLOSED => (true, None),
        FORMAT_WITH_MIRROR => (reader.flag()?, Some(Box::new(Mirror::take(reader)?))),
        tag => return Err(DecodeError::Unknown { what: "format of a keyspace table", tag }),
    };
    Ok((reader.option(Reader::u64)?, Ledger { is_closed, mirror, ..Ledger::decode(reader)? }))
}

/// Verifies the pages of a trailer, and returns its ledger.
pub(super) fn ledger_of(index: &TableIndex, pages: &Bytes) -> Result<Ledger, TableError> {
    let mut reader = Reader::new(split_trailer(index, pages)?.1);
    Ok(decode_ledger(&mut reader).map_err(|error| invalid_trailer(index, error))?.1)
}

/// Verifies the pages of a trailer, and returns the run with the ledger that it stores.
pub(super) fn open(shard: ShardId, index: TableIndex, pages: &Bytes) -> Result<(Run, Ledger), TableError> {
    let (mut run, trailer) = Run::open(shard, index, pages)?;
    let mut reader = Reader::new(trailer);
    let invalid = |error| invalid_trailer(&run.index, error);
    let (base, ledger) = decode_ledger(&mut reader).map_err(invalid)?;
    run.facts.below = base.map_or(run.facts.below, Below::Salt);
    run.facts.counts = Counts::decode(&mut reader, !run.is_full()).map_err(invalid)?;
    reader.end().map_err(invalid)?;
    run.facts.state = ledger.sums();
    let meta = run.index.meta();
    run.check("the revision", ledger.revision.0, meta.revision.0)?;
    run.check("the digest", ledger.digest(), meta.digest)?;
    if run.is_full() {
        run.check("the number of entries", ledger.sums().keys, meta.sums.keys)?;
        run.check("the digest of the entries", ledger.sums().digest, meta.sums.digest)?;
        run.check("the number of keys", ledger.keys, run.facts.counts.total().cast_unsigned())?;
    }
    Ok((run, ledger))
}
