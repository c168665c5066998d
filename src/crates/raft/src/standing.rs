//! The standing of a replica: what it may do after a loss of durable data, and its record on disk.
//!
//! | standing          | votes                      | acknowledges | counts in quorum | campaigns |
//! | ----------------- | -------------------------- | ------------ | ---------------- | --------- |
//! | Whole             | yes                        | yes          | yes              | yes       |
//! | Damaged           | yes                        | yes          | yes              | no        |
//! | Forgetful, untold | no                         | no           | no               | no        |
//! | Forgetful, told   | in terms newer than `told` | yes          | no               | no        |
//!
//! A damaged replica lost entries, but still knows its term, its vote and its last entry. A forgetful replica
//! may have lost any of them: it first asks its peers for their terms. `recovering` has the exact rules and
//! explains them.
//!
//! ```text
//!  Whole ── some entries lost ─────────────► Damaged ── log as up-to-date as before ───────────────► Whole
//!    └───── votes may be lost, or wiped ───► untold ── enough peers reported ──► told ── caught up ──► Whole
//! ```
//!
//! A standing is persisted like the hard state and in the same order. A standing other than `Whole` is
//! durable before the replica replies to any peer.
//!
//! ```text
//!  0       1         8                  16                 24
//!  ├ kind 1┼ zeros 7 ┼ first u64        ┼ second u64       ┤   little-endian
//!
//!  kind                 first        second
//!  1 whole              0            0
//!  2 damaged            last index   last term
//!  3 forgetful, untold  episode      0
//!  4 forgetful, told    episode      told
//! ```
//!
//! Invariants: each standing has exactly one encoding. The record has no checksum of its own, because the
//! batch that contains it has one.
//!
//! Out of scope: the transitions between standings; see `recovering`.

use std::fmt;

use distribkv_base::ids::{Index, Term};

use crate::codec::DecodeError;

/// The size of a standing's record.
pub const STANDING_BYTES: usize = 24;

const WHOLE: u8 = 1;
const DAMAGED: u8 = 2;
const UNTOLD: u8 = 3;
const TOLD: u8 = 4;

/// What a replica may do after a loss of durable data. See the module documentation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Standing {
    /// Nothing is lost.
    #[default]
    Whole,
    /// Entries are lost, but the hard state and the last entry are known, because they follow the damaged
    /// part of the log.
    Damaged {
        /// The index of the last entry that the log held.
        last_index: Index,
        /// The term of that entry.
        last_term: Term,
    },
    /// Any votes and acknowledged entries may be lost. This includes a node whose data directory was wiped.
    Forgetful {
        /// A random number other than 0, drawn when the loss was found. It identifies replies to this
        /// recovery.
        episode: u64,
        /// The highest term that the peers reported, once enough of them have replied.
        told: Option<Term>,
    },
}

impl fmt::Display for Standing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Whole => f.write_str("whole"),
            Self::Damaged { last_index, last_term } => {
                write!(f, "damaged (the log reached entry {last_index} of term {last_term})")
            }
            Self::Forgetful { told: None, .. } => f.write_str("forgetful (asking the peers for their terms)"),
            Self::Forgetful { told: Some(term), .. } => {
                write!(f, "forgetful (not counted up to term {term})")
            }
        }
    }
}

impl Standing {
    /// The standing after a further loss of entries, if the hard state and the last entry are known. A
    /// damaged replica keeps the more up-to-date of its two last entries. A forgetful replica that took part
    /// again may have voted and acknowledged entries since, so it starts over as if it was wiped, with a new
    /// episode.
    #[must_use]
    pub fn after_damage(self, last_index: Index, last_term: Term, episode: u64) -> Self {
        assert!(episode != 0, "episode 0 is reserved");
        let (last_term, last_index) = match self {
            Self::Whole => (last_term, last_index),
            Self::Damaged { last_index: index, last_term: term } => {
                (term, index).max((last_term, last_index))
            }
            Self::Forgetful { .. } => return Self::Forgetful { episode, told: None },
        };
        Self::Damaged { last_index, last_term }
    }

    /// Encodes the record.
    #[must_use]
    pub fn encode(&self) -> [u8; STANDING_BYTES] {
        let (kind, first, second) = match *self {
            Self::Whole => (WHOLE, 0, 0),
            Self::Damaged { last_index, last_term } => (DAMAGED, last_index.0, last_term.0),
            Self::Forgetful { episode, told: None } => (UNTOLD, episode, 0),
            Self::Forgetful { episode, told: Some(told) } => (TOLD, episode, told.0),
        };
        let mut bytes = [0; STANDING_BYTES];
        bytes[0] = kind;
        bytes[8..16].copy_from_slice(&u64::to_le_bytes(first));
        bytes[16..].copy_from_slice(&u64::to_le_bytes(second));
        bytes
    }

    /// Decodes a record.
    ///
    /// # Errors
    /// The bytes are not a valid standing.
    pub fn decode(bytes: &[u8; STANDING_BYTES]) -> Result<Self, DecodeError> {
        let [kind, zeros @ .., a, b, c, d, e, f, g, h] = bytes;
        let second = u64::from_le_bytes([*a, *b, *c, *d, *e, *f, *g, *h]);
        let [zeros @ .., a, b, c, d, e, f, g, h] = zeros;
        let first = u64::from_le_bytes([*a, *b, *c, *d, *e, *f, *g, *h]);
        if zeros != &[0; 7] {
            return Err(DecodeError::ReservedSet);
        }
        match *kind {
            WHOLE if first == 0 && second == 0 => Ok(Self::Whole),
            DAMAGED => Ok(Self::Damaged { last_index: Index(first), last_term: Term(second) }),
            UNTOLD if second == 0 => Ok(Self::Forgetful { episode: first, told: None }),
            TOLD => Ok(Self::Forgetful { episode: first, told: Some(Term(second)) }),
            WHOLE | UNTOLD => Err(DecodeError::ReservedSet),
            unknown => Err(DecodeError::KindUnknown(unknown)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standings_round_trip_and_invalid_records_are_rejected() {
        let episode = 0x0123_4567_89ab_cdef;
        let standings = [
            Standing::Whole,
            Standing::Damaged { last_index: Index(7), last_term: Term(3) },
            Standing::Forgetful { episode, told: None },
            Standing::Forgetful { episode, told: Some(Term(9)) },
        ];
        for standing in standings {
            let bytes = standing.encode();
            assert_eq!(Standing::decode(&bytes), Ok(standing));
            for place in 0..STANDING_BYTES {
                let mut other = bytes;
                other[place] ^= 0x40;
                if let Ok(decoded) = Standing::decode(&other) {
                    assert_eq!(decoded.encode(), other, "byte {place} of {standing:?}");
                    assert_ne!(decoded, standing);
                }
            }
        }
        assert_eq!(Standing::decode(&[0; STANDING_BYTES]), Err(DecodeError::KindUnknown(0)));
        let mut reserved = Standing::Whole.encode();
        reserved[7] = 1;
        assert_eq!(Standing::decode(&reserved), Err(DecodeError::ReservedSet));
    }
}
