//! A run: a table with the changes of one group between two log indexes.
//!
//! The runs of a group form a stack. The oldest is *full*: it has the whole state at its index, and no
//! tombstones. For each key, the newest run that has it decides. The totals in a footer are those of the
//! file's own entries; index, revision and digest are those of the whole state.
//!
//! The sessions section, or *trailer*, has the rest of the state in the encoding of its state machine. Unless
//! the run is full and has all its values inline, this comes first:
//!
//! ```text
//! 130: u8 │ 1 + index of the run below, or 0: u64 │ length of the separate values: u64 │
//! totals of the state: keys, bytes, digest, each a u64
//! ```
//!
//! If the state has had keys that expire, the prefix is always there. It begins with 131, and ends with the
//! [`Deadlines`].
//!
//! A merged run has the index of its newest input, so merges do not invalidate the runs above them.

use std::rc::Rc;

use bytes::Bytes;
use distribkv_base::codec::{DecodeError, Reader, Sink};
use distribkv_base::ids::{Index, ShardId};

use super::counts::Counts;
use super::deadlines::Deadlines;
use super::sums::Sums;
use super::table::{Footer, Part, TableError, TableErrorKind, TableIndex};

/// The most runs of a group.
pub const RUNS_MAX: usize = 32;
/// The first byte of a trailer with a prefix.
const PREFIX_FORMAT: u8 = 130;
const PREFIX_WITH_DEADLINES: u8 = 131;
/// The approximate space of an entry in a file beside its key and its inline value.
const ENTRY_BYTES: u64 = 48;

/// An open run.
pub struct Run {
    pub(crate) index: Rc<TableIndex>,
    pub(crate) facts: RunFacts,
}

/// What a trailer says about its run.
#[derive(Default)]
pub(crate) struct RunFacts {
    pub(crate) below: Below,
    pub(crate) referenced_bytes: u64,
    /// The totals of the state at the run's index.
    pub(crate) state: Sums,
    pub(crate) counts: Counts,
    pub(crate) deadlines: Deadlines,
}

/// Identifies the run below another one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Below {
    #[default]
    Nothing,
    Index(Index),
    /// The form of earlier versions, which had two runs at most.
    Salt(u64),
}

impl RunFacts {
    /// The start of the trailer.
    pub(crate) fn prefix(&self) -> Vec<u8> {
        let below = if let Below::Index(index) = self.below { index.0 + 1 } else { 0 };
        let has_deadlines = self.deadlines != Deadlines::default();
        if below == 0 && self.referenced_bytes == 0 && !has_deadlines {
            return Vec::new();
        }
        let (mut out, Sums { keys, bytes, digest }) = (vec![PREFIX_FORMAT], self.state);
        for number in [below, self.referenced_bytes, keys, bytes, digest] {
            out.u64(number);
        }
        if has_deadlines {
            out[0] = PREFIX_WITH_DEADLINES;
            self.deadlines.encode(&mut out);
        }
        out
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let format = reader.u8()?;
        let below = reader.u64()?;
        let referenced_bytes = reader.u64()?;
        let state = Sums { keys: reader.u64()?, bytes: reader.u64()?, digest: reader.u64()? };
        let below = below.checked_sub(1).map_or(Below::Nothing, |index| Below::Index(Index(index)));
        let deadlines =
            if format == PREFIX_FORMAT { Deadlines::default() } else { Deadlines::decode(reader)? };
        Ok(Self { below, referenced_bytes, state, deadlines, counts: Counts::default() })
    }
}

impl Run {
    /// Verifies the pages of a trailer. Returns the run with the state machine's part of the trailer.
    #[doc(hidden)]
    pub fn open(shard: ShardId, index: TableIndex, pages: &Bytes) -> Result<(Self, Bytes), TableError> {
        let (facts, rest) = split_trailer(&index, pages)?;
        let run = Self { index: Rc::new(index), facts };
        let footer = run.index.footer();
        run.check("the shard", shard.0.into(), footer.header.shard.0.into())?;
        footer.require(!footer.is_packed(), "the presence of a filter")?;
        Ok((run, rest))
    }

    #[must_use]
    pub fn index(&self) -> &Rc<TableIndex> {
        &self.index
    }

    /// Whether it needs no older run.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.facts.below == Below::Nothing
    }

    /// The totals of the state at its index, which a full merge up to this run would keep.
    #[must_use]
    pub fn state_sums(&self) -> Sums {
        self.facts.state
    }

    /// The total length of its keys and inline values.
    #[must_use]
    pub fn inline_bytes(&self) -> u64 {
        self.index.meta().sums.bytes.saturating_sub(self.facts.referenced_bytes)
    }

    /// The approximate size of its entries in the file. Unlike the file's length it has no fixed part.
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        self.inline_bytes().saturating_add(self.index.meta().sums.keys.saturating_mul(ENTRY_BYTES))
    }

    /// The approximate memory use.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.index.memory_bytes() + self.facts.counts.memory_bytes() + self.facts.deadlines.memory_bytes()
    }

    /// Fails unless it belongs directly above this run.
    pub(crate) fn check_below(&self, below: Option<&Self>) -> Result<(), TableError> {
        self.check("the presence of an older run", (!self.is_full()).into(), below.is_some().into())?;
        match (self.facts.below, below.map(|below| &below.index)) {
            (Below::Index(index), Some(below)) => {
                self.check("the index of the older run", index.0, below.meta().applied.0)
            }
            (Below::Salt(salt), Some(below)) => self.check("the salt of the older run", salt, below.salt()),
            _ => Ok(()),
        }
    }

    pub(crate) fn check(&self, what: &'static str, wanted: u64, found: u64) -> Result<(), TableError> {
        if wanted == found {
            return Ok(());
        }
        let offset = Footer::offset(self.index.footer().file_length);
        Err(Part::Footer.wrong(offset, TableErrorKind::Mismatch { what, wanted, found }))
    }
}

/// Verifies the pages of a trailer, and splits it into its prefix and the state machine's part.
pub(crate) fn split_trailer(index: &TableIndex, pages: &Bytes) -> Result<(RunFacts, Bytes), TableError> {
    let trailer = index.verify_sessions(pages)?;
    if !matches!(trailer.first(), Some(&(PREFIX_FORMAT | PREFIX_WITH_DEADLINES))) {
        return Ok((RunFacts { state: index.meta().sums, ..RunFacts::default() }, trailer));
    }
    let mut reader = Reader::new(trailer);
    let facts = RunFacts::decode(&mut reader).map_err(|error| invalid_trailer(index, error))?;
    Ok((facts, reader.into_rest()))
}

/// The error for a trailer that cannot be decoded.
pub(crate) fn invalid_trailer(index: &TableIndex, error: DecodeError) -> TableError {
    Part::Sessions.wrong(index.footer().sessions.offset, TableErrorKind::Body(error))
}
