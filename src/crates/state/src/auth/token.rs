//! Tokens. They are signed with the policy's secret and stored nowhere, so every node accepts them, also
//! after a leader change or a restart. Their use moves the expiry: see `renewals`.
//!
//! ```text
//! URL-safe base64: HMAC-SHA256 of the rest 32 | format u8 = 1 | generation u64 | expiry u64 | user
//! ```

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use super::policy::Secret;

const FORMAT: u8 = 1;
const TAG_BYTES: usize = 32;

/// The content of a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claims {
    /// The name of the user.
    pub user: String,
    /// The user's [generation](super::User::generation) at the login.
    pub generation: u64,
    /// The expiry of an unused token in milliseconds since 1970.
    pub expires_ms: u64,
}

impl Claims {
    /// Makes the token.
    #[must_use]
    pub fn sign(&self, secret: &Secret) -> String {
        let (generation, expiry) = (self.generation.to_le_bytes(), self.expires_ms.to_le_bytes());
        let signed = [&[FORMAT][..], &generation, &expiry, self.user.as_bytes()].concat();
        URL_SAFE_NO_PAD.encode([hmac::sign(&key_of(secret), &signed).as_ref(), &signed].concat())
    }

    /// Reads a token if its signature is valid. The caller checks generation and expiry.
    #[must_use]
    pub fn verify(token: &str, secret: &Secret) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(token).ok()?;
        let (tag, signed) = bytes.split_at_checked(TAG_BYTES)?;
        hmac::verify(&key_of(secret), signed, tag).ok()?;
        let (generation, rest) = signed.strip_prefix(&[FORMAT])?.split_first_chunk()?;
        let (expiry, user) = rest.split_first_chunk()?;
        Some(Self {
            user: str::from_utf8(user).ok()?.to_owned(),
            generation: u64::from_le_bytes(*generation),
            expires_ms: u64::from_le_bytes(*expiry),
        })
    }
}

/// A fast keyed hash, by which a node recognizes a password that it has checked. It is never stored or sent.
#[must_use]
pub fn password_tag(secret: &Secret, generation: u64, password: &str) -> Vec<u8> {
    // The first byte differs from every format of a token.
    let input = [&[0][..], &generation.to_le_bytes(), password.as_bytes()].concat();
    hmac::sign(&key_of(secret), &input).as_ref().to_vec()
}

/// The source of a user's [`SessionKey`](super::SessionKey). It is never stored or sent.
pub(super) fn session_tag(secret: &Secret, user: &str) -> hmac::Tag {
    // The first byte differs from that of a token and of a password.
    hmac::sign(&key_of(secret), &[&[u8::MAX][..], user.as_bytes()].concat())
}

/// The key for the tokens of a created keyspace.
pub(super) fn keyspace_secret(secret: &Secret, keyspace: u64) -> Secret {
    // The first byte differs from that of a token, a password and a session.
    let tag = hmac::sign(&key_of(secret), &[&[u8::MAX - 1][..], &keyspace.to_le_bytes()].concat());
    Secret(*tag.as_ref().first_chunk().expect("a tag has 32 bytes"))
}

fn key_of(secret: &Secret) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &secret.0)
}
