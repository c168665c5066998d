//! A table of the keyspace. It has the [format](crate::engine::table) of all tables, with
//! [internal entries](super::entries) in its blocks and a trailer in place of the sessions.
//!
//! A *full* table has the whole state. A *recent* table has the changes since a full one, its *base*, and
//! may contain tombstones. The totals in a footer are those of the file's own entries.
//!
//! ```text
//! trailer  format: u8, 129 │ salt of the base: option of u64 │ ledger │
//!          current entries: u64 │ starts: list of u64 │ deltas: blob
//! ```
//!
//! `starts` has, for each block with current entries, the number of entries before it. `deltas` is empty in
//! a full table. In a recent one it has an i8 for each current entry: 1 if it adds a key to the base, 0 if it
//! replaces one, −1 if it removes one. So the number of keys below a bound takes one block of each table.

use std::rc::Rc;

use bytes::Bytes;
use distribkv_base::codec::{DecodeError, Reader, Sink};
use distribkv_base::ids::ShardId;

use super::ledger::Ledger;
use crate::engine::table::{Footer, Part, TableError, TableErrorKind, TableIndex};

/// The format of the trailer. It differs from that of sessions, so neither is taken for the other.
const FORMAT: u8 = 129;
/// The deltas between two running sums.
const STRIDE: usize = if cfg!(test) { 4 } else { 1024 };

/// An open table.
pub(super) struct Table {
    pub(super) index: Rc<TableIndex>,
    pub(super) counts: Counts,
}

/// The numbers of keys in the parts of a table.
#[derive(Default)]
pub(super) struct Counts {
    /// The salt of the base, if this is a recent table.
    pub(super) base: Option<u64>,
    entries: u64,
    starts: Vec<u64>,
    deltas: Vec<u8>,
    /// The sum of the deltas up to the end of each stride.
    sums: Vec<i64>,
}

impl Counts {
    pub(super) fn new(base: Option<u64>) -> Self {
        Self { base, ..Self::default() }
    }

    /// Adds the next current entry, which is in the block with this number.
    pub(super) fn push(&mut self, block: u64, delta: i8) {
        if block == self.starts.len() as u64 {
            self.starts.push(self.entries);
        }
        self.entries += 1;
        if self.base.is_some() {
            self.push_delta(delta.cast_unsigned());
        }
    }

    fn push_delta(&mut self, delta: u8) {
        self.deltas.push(delta);
        if self.deltas.len().is_multiple_of(STRIDE) {
            let stride = sum(&self.deltas[self.deltas.len() - STRIDE..]);
            self.sums.push(self.sums.last().unwrap_or(&0) + stride);
        }
    }

    /// The number of a block's first entry; `None` if the block has no current entries.
    pub(super) fn start_of(&self, block: usize) -> Option<u64> {
        self.starts.get(block).copied()
    }

    /// The delta of the entry with this number in a recent table.
    pub(super) fn delta(&self, entry: usize) -> i8 {
        self.deltas.get(entry).map_or(0, |delta| delta.cast_signed())
    }

    /// The number of keys that the entries before this number add.
    pub(super) fn before(&self, entry: u64) -> i64 {
        if self.base.is_none() {
            return entry.min(self.entries).cast_signed();
        }
        let end = entry.min(self.deltas.len() as u64) as usize;
        let strides = end / STRIDE;
        self.sums[..strides].last().unwrap_or(&0) + sum(&self.deltas[strides * STRIDE..end])
    }

    /// Encodes the trailer.
    pub(super) fn trailer(&self, ledger: &Ledger) -> Vec<u8> {
        let mut out = vec![FORMAT];
        out.option(self.base.as_ref(), |out, salt| out.u64(*salt));
        ledger.encode(&mut out);
        out.u64(self.entries);
        out.list(&self.starts, |out, start| out.u64(*start));
        out.blob(&self.deltas);
        out
    }
}

fn sum(deltas: &[u8]) -> i64 {
    deltas.iter().map(|delta| i64::from(delta.cast_signed())).sum()
}

fn decode_trailer(bytes: Bytes) -> Result<(Counts, Ledger), DecodeError> {
    let mut reader = Reader::new(bytes);
    let tag = reader.u8()?;
    if tag != FORMAT {
        return Err(DecodeError::Unknown { what: "format of a keyspace table", tag });
    }
    let mut counts = Counts::new(reader.option(Reader::u64)?);
    let ledger = Ledger::decode(&mut reader)?;
    (counts.entries, counts.starts) = (reader.u64()?, reader.list(Reader::u64)?);
    reader.blob()?.iter().for_each(|delta| counts.push_delta(*delta));
    reader.end()?;
    Ok((counts, ledger))
}

impl Table {
    /// Verifies the pages of the trailer, and returns the table with the ledger that it stores.
    pub(super) fn open(
        shard: ShardId,
        index: TableIndex,
        pages: &Bytes,
    ) -> Result<(Self, Ledger), TableError> {
        let offset = index.footer().sessions.offset;
        let of_body = |error| Part::Sessions.wrong(offset, TableErrorKind::Body(error));
        let (counts, ledger) = decode_trailer(index.verify_sessions(pages)?).map_err(of_body)?;
        let table = Self { index: Rc::new(index), counts };
        let meta = table.index.meta();
        table.check("the shard", shard.0.into(), table.index.footer().header.shard.0.into())?;
        table.check("the revision", ledger.revision.0, meta.revision.0)?;
        table.check("the digest", ledger.digest(), meta.digest)?;
        if table.counts.base.is_none() {
            table.check("the number of entries", ledger.sums().keys, meta.sums.keys)?;
            table.check("the digest of the entries", ledger.sums().digest, meta.sums.digest)?;
            table.check("the number of keys", ledger.keys, table.counts.entries)?;
        }
        Ok((table, ledger))
    }

    /// Fails unless the table has this base.
    pub(super) fn check_base(&self, base: Option<u64>) -> Result<(), TableError> {
        self.check("the presence of a base table", base.is_some().into(), self.counts.base.is_some().into())?;
        self.check("the salt of the base table", base.unwrap_or(0), self.counts.base.unwrap_or(0))
    }

    fn check(&self, what: &'static str, wanted: u64, found: u64) -> Result<(), TableError> {
        if wanted == found {
            return Ok(());
        }
        let offset = Footer::offset(self.index.footer().file_length);
        Err(Part::Footer.wrong(offset, TableErrorKind::Mismatch { what, wanted, found }))
    }
}
