//! A record of a batch: an entry, or a change of a shard's state in the log. The format is that of the
//! batch: kinds 1 to 6 are of version 1, kinds 7 and 8 are of version 2. Only a data directory of version 5
//! has kind 8.
//!
//! ```text
//!  0        1         4        8        16       24        28
//!  ├ kind 1 ┼ zeros 3 ┼ shard 4┼ index 8┼ term 8 ┼ length 4┼ bytes: length
//! ```
//!
//! | kind | index | term | bytes |
//! |---|---|---|---|
//! | 1 entry | its index | its term | its data |
//! | 2 hard state | commit index | term | the node voted for, 4 bytes, 0 for none |
//! | 3 released | the last released index | term of that entry | none |
//! | 4 standing | 0 | 0 | Raft's encoding of the standing, 24 bytes |
//! | 5 restart | the last index before the new beginning | term of that entry | none |
//! | 6 end | the last remaining index after a loss, 0 for none | term of that entry | none |
//! | 7 last | the last index of the shard's log at this point | term of that entry | none |
//! | 8 membership | 0 | 0 | Raft's encoding of the replica id and the configuration |
//!
//! Invariants:
//! - A record never extends past its batch.
//! - Reserved bytes are zero, so that a later format can use them.
//! - The decoder checks every length.
//!
//! Pure. A record has no checksum of its own, because a batch is valid only as a whole.

use bytes::Bytes;
use distribkv_base::codec::{DecodeError, FormatError, Reader};
use distribkv_base::ids::{Index, NodeId, ShardId, Term};
use distribkv_raft::{HardState, Membership, STANDING_BYTES, Standing};

use super::codec::{put_u32, put_u64};

/// Size of the fixed part of a record in bytes.
pub const RECORD_HEADER_BYTES: usize = 28;

/// Size of a hard state record.
pub const HARD_STATE_BYTES: usize = RECORD_HEADER_BYTES + 4;

/// Size of a standing record.
pub const STANDING_RECORD_BYTES: usize = RECORD_HEADER_BYTES + STANDING_BYTES;

/// Size of a restart record.
pub const RESTART_BYTES: usize = RECORD_HEADER_BYTES;

/// Size of an end record.
pub const END_BYTES: usize = RECORD_HEADER_BYTES;

/// Size of a record that names the last entry.
pub const LAST_BYTES: usize = RECORD_HEADER_BYTES;

/// Size of a released mark.
pub const RELEASED_BYTES: usize = RECORD_HEADER_BYTES;

/// Size of the largest membership record.
pub const MEMBERSHIP_BYTES_MAX: usize = RECORD_HEADER_BYTES + Membership::BYTES_MAX;

const KIND_ENTRY: u8 = 1;
const KIND_HARD_STATE: u8 = 2;
const KIND_RELEASED: u8 = 3;
const KIND_STANDING: u8 = 4;
const KIND_RESTART: u8 = 5;
const KIND_END: u8 = 6;
const KIND_LAST: u8 = 7;
const KIND_MEMBERSHIP: u8 = 8;

/// Size of the record of an entry with `data` bytes.
#[must_use]
pub fn entry_bytes(data: usize) -> usize {
    RECORD_HEADER_BYTES + data
}

/// A record. Its data is borrowed from the batch or from the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Record<'a> {
    /// An entry. It replaces all entries of its shard at its index and above.
    Entry {
        shard: ShardId,
        /// Index in the shard's log.
        index: Index,
        /// The term in which the entry was proposed.
        term: Term,
        /// The command.
        data: &'a [u8],
    },
    /// Term, vote and commit index of a shard. Replaces the previous hard state.
    HardState { shard: ShardId, state: HardState },
    /// All entries of the shard up to this index are stored elsewhere and not needed from the log.
    Released {
        shard: ShardId,
        /// The last released entry.
        index: Index,
        /// The term of that entry.
        term: Term,
    },
    /// The standing of a replica. Replaces the previous one.
    Standing { shard: ShardId, standing: Standing },
    /// The shard's log restarts after this index. All earlier entry records are dropped, including entries
    /// with a higher index.
    Restart {
        shard: ShardId,
        /// The last entry that is stored elsewhere.
        index: Index,
        /// The term of that entry.
        term: Term,
    },
    /// A part of the lane's log was lost, and the shard's remaining log ends with this entry. Later entries
    /// in earlier records are dropped.
    End {
        shard: ShardId,
        /// The last remaining entry.
        index: Index,
        /// The term of that entry.
        term: Term,
    },
    /// The shard's log ends with this entry at this point. It changes nothing, but proves the end after a
    /// hole. It is part of a summary, and precedes an append that begins with another term.
    Last {
        shard: ShardId,
        /// The last entry; 0 if there is none.
        index: Index,
        /// The term of that entry.
        term: Term,
    },
    /// An encoded [`Membership`]. Replaces the previous one. Once a shard has one, it follows each of its
    /// hard states in the same batch.
    Membership { shard: ShardId, data: &'a [u8] },
}

/// Why data with a valid checksum is not a record: it was written in another format, or by a bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The batch ends within a record, or continues after the last one.
    #[error("a record does not end within its batch")]
    Length,
    #[error("unknown record kind {0}")]
    Kind(u8),
    #[error("invalid field in a record")]
    Field,
}

impl FormatError for RecordError {
    fn from_reader(_: DecodeError) -> Self {
        Self::Length
    }
}

impl<'a> Record<'a> {
    /// The shard that the record belongs to.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        match *self {
            Self::Entry { shard, .. }
            | Self::HardState { shard, .. }
            | Self::Released { shard, .. }
            | Self::Standing { shard, .. }
            | Self::Restart { shard, .. }
            | Self::Last { shard, .. }
            | Self::Membership { shard, .. }
            | Self::End { shard, .. } => shard,
        }
    }

    /// Encoded size in bytes.
    #[must_use]
    pub fn encoded_bytes(&self) -> usize {
        match self {
            Self::Entry { data, .. } | Self::Membership { data, .. } => entry_bytes(data.len()),
            Self::HardState { .. } => HARD_STATE_BYTES,
            Self::Released { .. } => RELEASED_BYTES,
            Self::Standing { .. } => STANDING_RECORD_BYTES,
            Self::Restart { .. } => RESTART_BYTES,
            Self::End { .. } => END_BYTES,
            Self::Last { .. } => LAST_BYTES,
        }
    }

    /// Encodes the record at offset `at` and returns the offset after it. Panics if there is less space
    /// than [`Record::encoded_bytes`].
    pub fn encode(&self, out: &mut [u8], at: usize) -> usize {
        let end = at + self.encoded_bytes();
        assert!(end <= out.len(), "a record ends at byte {end} of a buffer of {} bytes", out.len());
        let (vote, known): ([u8; 4], [u8; STANDING_BYTES]);
        let (kind, shard, index, term, data) = match *self {
            Self::Entry { shard, index, term, data } => (KIND_ENTRY, shard, index, term, data),
            Self::HardState { shard, state } => {
                vote = state.vote.map_or(0, |node| node.0).to_le_bytes();
                (KIND_HARD_STATE, shard, state.commit, state.term, &vote[..])
            }
            Self::Released { shard, index, term } => (KIND_RELEASED, shard, index, term, &[][..]),
            Self::Standing { shard, standing } => {
                known = standing.encode();
                (KIND_STANDING, shard, Index(0), Term(0), &known[..])
            }
            Self::Restart { shard, index, term } => (KIND_RESTART, shard, index, term, &[][..]),
            Self::End { shard, index, term } => (KIND_END, shard, index, term, &[][..]),
            Self::Last { shard, index, term } => (KIND_LAST, shard, index, term, &[][..]),
            Self::Membership { shard, data } => (KIND_MEMBERSHIP, shard, Index(0), Term(0), data),
        };
        let length =
            u32::try_from(data.len()).expect("a record is smaller than its batch, which is below 2^32 bytes");
        out[at..at + 4].copy_from_slice(&[kind, 0, 0, 0]);
        put_u32(out, at + 4, shard.0);
        put_u64(out, at + 8, index.0);
        put_u64(out, at + 16, term.0);
        put_u32(out, at + 24, length);
        out[at + RECORD_HEADER_BYTES..end].copy_from_slice(data);
        end
    }

    /// Decodes the next record.
    pub fn decode(reader: &mut Reader<&'a [u8], RecordError>) -> Result<Self, RecordError> {
        let [kind, zeros @ ..] = reader.u32()?.to_le_bytes();
        let shard = ShardId(reader.u32()?);
        let index = Index(reader.u64()?);
        let term = Term(reader.u64()?);
        let data = reader.blob()?;
        if zeros != [0; 3] {
            return Err(RecordError::Field);
        }
        match kind {
            KIND_ENTRY if index == Index(0) || term == Term(0) => Err(RecordError::Field),
            KIND_ENTRY => Ok(Self::Entry { shard, index, term, data }),
            KIND_HARD_STATE => {
                let vote = <[u8; 4]>::try_from(data).map_err(|_| RecordError::Field)?;
                let vote = Some(NodeId(u32::from_le_bytes(vote))).filter(|node| *node != NodeId(0));
                Ok(Self::HardState { shard, state: HardState { term, vote, commit: index } })
            }
            KIND_RELEASED if data.is_empty() => Ok(Self::Released { shard, index, term }),
            KIND_STANDING if index == Index(0) && term == Term(0) => {
                let bytes = <&[u8; STANDING_BYTES]>::try_from(data).map_err(|_| RecordError::Field)?;
                let standing = Standing::decode(bytes).map_err(|_| RecordError::Field)?;
                Ok(Self::Standing { shard, standing })
            }
            KIND_RESTART if data.is_empty() && index > Index(0) && term > Term(0) => {
                Ok(Self::Restart { shard, index, term })
            }
            KIND_END if data.is_empty() => Ok(Self::End { shard, index, term }),
            KIND_LAST if data.is_empty() => Ok(Self::Last { shard, index, term }),
            KIND_MEMBERSHIP if index == Index(0) && term == Term(0) && is_membership(data) => {
                Ok(Self::Membership { shard, data })
            }
            KIND_RELEASED..=KIND_MEMBERSHIP => Err(RecordError::Field),
            other => Err(RecordError::Kind(other)),
        }
    }
}

fn is_membership(data: &[u8]) -> bool {
    data.len() <= Membership::BYTES_MAX && Membership::decode(Bytes::copy_from_slice(data)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples() -> Vec<Record<'static>> {
        let state = HardState { term: Term(7), vote: Some(NodeId(2)), commit: Index(9) };
        vec![
            Record::Entry { shard: ShardId(3), index: Index(1), term: Term(1), data: b"" },
            Record::Entry { shard: ShardId(3), index: Index(u64::MAX), term: Term(u64::MAX), data: b"value" },
            Record::HardState { shard: ShardId(0), state },
            Record::HardState { shard: ShardId(u32::MAX), state: HardState { vote: None, ..state } },
            Record::Released { shard: ShardId(1), index: Index(5), term: Term(2) },
            Record::Standing { shard: ShardId(1), standing: Standing::Whole },
            Record::Standing {
                shard: ShardId(1),
                standing: Standing::Forgetful { episode: 9, told: Some(Term(4)) },
            },
            Record::Restart { shard: ShardId(1), index: Index(5), term: Term(2) },
            Record::End { shard: ShardId(1), index: Index(5), term: Term(2) },
            Record::End { shard: ShardId(1), index: Index(0), term: Term(0) },
            Record::Last { shard: ShardId(1), index: Index(5), term: Term(2) },
        ]
    }

    #[test]
    fn a_record_round_trips() {
        for record in samples() {
            let mut bytes = vec![0xFF; record.encoded_bytes()];
            assert_eq!(record.encode(&mut bytes, 0), bytes.len());
            assert_eq!(Record::decode(&mut Reader::new(&bytes[..])), Ok(record));
        }
    }

    #[test]
    fn truncated_records_are_rejected() {
        for record in samples() {
            let mut bytes = vec![0; record.encoded_bytes()];
            record.encode(&mut bytes, 0);
            for len in 0..bytes.len() {
                assert_eq!(
                    Record::decode(&mut Reader::new(&bytes[..len])),
                    Err(RecordError::Length),
                    "{record:?}"
                );
            }
        }
    }

    #[test]
    fn reserved_bytes_and_unknown_kinds_are_rejected() {
        let mut bytes = vec![0; RELEASED_BYTES];
        Record::Released { shard: ShardId(1), index: Index(5), term: Term(2) }.encode(&mut bytes, 0);
        bytes[2] = 1;
        assert_eq!(Record::decode(&mut Reader::new(&bytes[..])), Err(RecordError::Field));
        bytes[2] = 0;
        bytes[0] = 9;
        assert_eq!(Record::decode(&mut Reader::new(&bytes[..])), Err(RecordError::Kind(9)));
    }
}
