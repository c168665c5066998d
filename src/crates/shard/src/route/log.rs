//! The calls with which an archiver reads the log of a hashed shard, from level 3 on.
//!
//! ```text
//! request   kind u8   1 position   2 entries: holder u32 | first u64 | last u64 | offset u32
//! answer    kind u8   1 position: index u64 | term u64 | revision u64 | digest u64 | keys u64
//!                     2 entries: chunk…   3 released   4 behind
//! entry     term u64 | length u32 | data…
//! ```
//!
//! A *chunk* is a part of the encoding of consecutive entries. It may begin and end within one, because an
//! entry may be as large as a message. Committed entries are equal everywhere, so any holder can continue it.

use bytes::Bytes;
use distribkv_base::codec::Sink as _;
use distribkv_base::ids::{Index, NodeId, Revision, Term};
use distribkv_raft::Entry;

use crate::route::fields::{DecodeError, Reader, put_fields};

pub const CHUNK_BYTES_MAX: usize = 1 << 20;
const ENTRY_HEADER_BYTES: usize = 12;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogRequest {
    /// Asks the leader for its state after every acknowledged write.
    Position,
    /// Asks a holder for entries that it has applied.
    Entries(NodeId, LogRange),
}

/// The entries from `first` to `last`, without `offset` bytes of the first one's encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRange {
    pub first: Index,
    pub last: Index,
    pub offset: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogAnswer {
    Position(LogPosition),
    /// A chunk from the start of the range.
    Entries(Bytes),
    /// The holder no longer has the first entry.
    Released,
    /// It cannot provide it yet.
    Behind,
}

/// The state of a shard after an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogPosition {
    pub index: Index,
    pub term: Term,
    pub revision: Revision,
    pub digest: u64,
    pub keys: u64,
}

/// Appends the encoding of an entry.
pub fn put_entry(entry: &Entry, out: &mut Vec<u8>) {
    out.u64(entry.term.0);
    out.blob(&entry.data);
}

/// Removes the first entry of an encoding, and gives it an index. `None`: it is incomplete.
pub fn take_entry(encoded: &mut Bytes, index: Index) -> Option<Entry> {
    let (term, length) = header_of(encoded)?;
    let data = encoded.split_to(length).split_off(ENTRY_HEADER_BYTES);
    Some(Entry { index, term, data })
}

/// The term and the encoded length of the first entry, if it is complete.
#[must_use]
pub fn header_of(encoded: &[u8]) -> Option<(Term, usize)> {
    let (term, rest) = encoded.split_first_chunk()?;
    let length = ENTRY_HEADER_BYTES + u32::from_le_bytes(*rest.first_chunk()?) as usize;
    (length <= encoded.len()).then_some((Term(u64::from_le_bytes(*term)), length))
}

impl LogAnswer {
    /// The chunk that begins at an offset of the first entry.
    pub(crate) fn of_entries<'a>(entries: impl Iterator<Item = &'a Entry>, offset: u32) -> Self {
        let (mut chunk, mut skipped) = (Vec::new(), offset as usize);
        for entry in entries {
            let length = (entry.data.len() as u32).to_le_bytes();
            for part in [&entry.term.0.to_le_bytes()[..], &length, &entry.data] {
                let rest = part.get(skipped..).unwrap_or_default();
                skipped = skipped.saturating_sub(part.len());
                chunk.extend_from_slice(&rest[..rest.len().min(CHUNK_BYTES_MAX - chunk.len())]);
            }
            if chunk.len() == CHUNK_BYTES_MAX {
                break;
            }
        }
        if chunk.is_empty() { Self::Behind } else { Self::Entries(chunk.into()) }
    }

    pub(super) fn weight(&self) -> usize {
        if let Self::Entries(chunk) = self { chunk.len() } else { 0 }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Position(LogPosition { index, term, revision, digest, keys }) => {
                put_fields(1, &[index.0, term.0, revision.0, *digest, *keys], out);
            }
            Self::Entries(chunk) => {
                out.u8(2);
                out.put(chunk);
            }
            Self::Released => out.u8(3),
            Self::Behind => out.u8(4),
        }
    }

    pub(super) fn decode(mut reader: Reader) -> Result<Self, DecodeError> {
        let answer = match reader.u8()? {
            1 => Self::Position(LogPosition {
                index: Index(reader.u64()?),
                term: Term(reader.u64()?),
                revision: Revision(reader.u64()?),
                digest: reader.u64()?,
                keys: reader.u64()?,
            }),
            2 => return Ok(Self::Entries(reader.into_rest())),
            3 => Self::Released,
            4 => Self::Behind,
            kind => return Err(DecodeError::Unknown { field: "kind of log answer", value: kind.into() }),
        };
        reader.end().map(|()| answer)
    }
}

impl LogRequest {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let Self::Entries(holder, LogRange { first, last, offset }) = self else { return out.u8(1) };
        out.u8(2);
        out.u32(holder.0);
        out.u64(first.0);
        out.u64(last.0);
        out.u32(*offset);
    }

    pub(super) fn decode(mut reader: Reader) -> Result<Self, DecodeError> {
        let request = match reader.u8()? {
            1 => Self::Position,
            2 => Self::Entries(
                NodeId(reader.u32()?),
                LogRange { first: Index(reader.u64()?), last: Index(reader.u64()?), offset: reader.u32()? },
            ),
            kind => return Err(DecodeError::Unknown { field: "kind of log request", value: kind.into() }),
        };
        reader.end().map(|()| request)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        #[test]
        fn chunks_from_any_offset_give_the_entries(
            lengths in prop::collection::vec(prop_oneof![0..20_usize, 500_000..1_500_000_usize], 1..6),
        ) {
            let entry = |(index, length): (u64, &usize)| Entry {
                index: Index(index),
                term: Term(index + 7),
                data: Vec::from_iter((0..*length).map(|at| (at % 251) as u8)).into(),
            };
            let entries: Vec<_> = (0..).zip(&lengths).map(entry).collect();
            let (mut received, mut rest) = (Vec::new(), Bytes::new());
            while let LogAnswer::Entries(chunk) =
                LogAnswer::of_entries(entries[received.len()..].iter(), rest.len() as u32)
            {
                prop_assert!(chunk.len() <= CHUNK_BYTES_MAX);
                rest = [rest, chunk].concat().into();
                while let Some(entry) = take_entry(&mut rest, Index(received.len() as u64)) {
                    received.push(entry);
                }
            }
            prop_assert!(rest.is_empty() && received == entries);
        }
    }

    proptest! {
        #[test]
        fn bytes_are_rejected_or_preserved(bytes in prop::collection::vec(0..5_u8, 0..44)) {
            let reader = || Reader::new(bytes.clone().into());
            let (mut request, mut answer) = (Vec::new(), Vec::new());
            if let Ok(decoded) = LogRequest::decode(reader()) {
                decoded.encode(&mut request);
                prop_assert_eq!(&request, &bytes);
            }
            if let Ok(decoded) = LogAnswer::decode(reader()) {
                decoded.encode(&mut answer);
                prop_assert_eq!(&answer, &bytes);
            }
        }
    }
}
