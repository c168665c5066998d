//! Password hashes with Argon2id. A hash takes tens of milliseconds, so it never runs on an executor.

use std::fmt;

use argon2::{Algorithm, Argon2, Params, Version};

/// The longest password.
const PASSWORD_BYTES_MAX: usize = 1024;
/// The costs are part of the stored format. Other values need a new kind of password in `codec`.
const MEMORY_KIB: u32 = 19 << 10;
const PASSES: u32 = 2;

/// A salted hash. The default matches no password, but takes as long to check as any other.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct PasswordHash {
    pub(super) salt: [u8; 16],
    pub(super) hash: [u8; 32],
}

impl PasswordHash {
    /// Hashes a password with a random salt.
    #[must_use]
    pub fn new(password: &str, salt: [u8; 16]) -> Self {
        let params = Params::new(MEMORY_KIB, PASSES, 1, None).expect("the costs are valid constants");
        let mut memory = vec![argon2::Block::default(); params.block_count()];
        let mut hash = [0; 32];
        Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
            .hash_password_into_with_memory(password.as_bytes(), &salt, &mut hash, &mut memory)
            .expect("salt, output and memory have valid sizes, and a password is below 4 GiB");
        Self { salt, hash }
    }

    /// Whether this is the hash of the password.
    #[must_use]
    pub fn matches(&self, password: &str) -> bool {
        is_same_secret(&Self::new(password, self.salt).hash, &self.hash)
    }
}

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordHash")
    }
}

/// Checks the length of a password. The error is a message for the user.
pub fn check_password(password: &str) -> Result<(), String> {
    match password.len() {
        1..=PASSWORD_BYTES_MAX => Ok(()),
        _ => Err(format!("a password must have 1 to {PASSWORD_BYTES_MAX} bytes")),
    }
}

/// Compares all bytes, so that the duration does not reveal the first difference.
#[must_use]
pub fn is_same_secret(left: &[u8], right: &[u8]) -> bool {
    let difference = left.iter().zip(right).fold(0, |bits, (left, right)| bits | (left ^ right));
    std::hint::black_box(difference) == 0 && left.len() == right.len()
}
