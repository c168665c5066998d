//! Binds sessions to their user, without storing an owner.
//!
//! A shard numbers its sessions predictably. So each user sees the ids encrypted with a key of its own. The
//! id of another user, or a guess, decrypts to a random one of 2^48 ids, which the shard reports as expired.
//!
//! The cipher is a Feistel network over SipHash-2-4. The bits that name the shard stay readable. All nodes
//! must compute the same ids, so the cipher is part of the wire format.

use std::hash::Hasher as _;

use distribkv_base::ids::SessionId;

use super::policy::{Policy, Secret};
use super::token::session_tag;
use crate::kv::{SESSION_INDEX_BITS, SessionEpoch};

const ROUNDS: u8 = 10;
const HALF_BITS: u32 = SESSION_INDEX_BITS / 2;
const HALF_MASK: u64 = (1 << HALF_BITS) - 1;

impl SessionEpoch {
    /// The epoch of a policy. `None`: access control was never on.
    #[must_use]
    pub fn of(policy: &Policy) -> Option<Self> {
        if !policy.was_ever_enabled() {
            return None;
        }
        // `auth enable` replaces the secret, and `auth disable` keeps it. No user has the empty name.
        let SessionKey(hash) = SessionKey::of(&policy.secret, "");
        Some(Self { id: hash as u64 ^ u64::from(policy.is_enabled()), revision: policy.revision })
    }
}

/// The key for the session ids of one user. A new password does not change it.
#[derive(Clone, Copy)]
pub struct SessionKey(u128);

impl SessionKey {
    /// Derives the key of a user.
    #[must_use]
    pub fn of(secret: &Secret, user: &str) -> Self {
        let tag = session_tag(secret, user);
        Self(u128::from_le_bytes(*tag.as_ref().first_chunk().expect("a tag has 32 bytes")))
    }

    /// Converts the shard's id to the user's.
    #[must_use]
    pub fn encrypt(self, session: SessionId) -> SessionId {
        SessionId((0..ROUNDS).fold(session.0, |id, round| self.round(id, round)))
    }

    /// Converts the user's id to the shard's.
    #[must_use]
    pub fn decrypt(self, session: SessionId) -> SessionId {
        SessionId((0..ROUNDS).rev().fold(session.0, |id, round| self.round(id, round)))
    }

    /// Changes one half by a hash of all other bits, so a round is its own inverse.
    #[allow(deprecated, reason = "the suggested DefaultHasher has no key, and its algorithm may change")]
    fn round(self, id: u64, round: u8) -> u64 {
        let half = HALF_MASK << (u32::from(round % 2) * HALF_BITS);
        let mut hasher = std::hash::SipHasher::new_with_keys(self.0 as u64, (self.0 >> 64) as u64);
        hasher.write(&(id & !half).to_le_bytes());
        hasher.write_u8(round);
        id ^ (hasher.finish() & half)
    }
}
