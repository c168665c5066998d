//! Password hashes. A hash takes tens of milliseconds, so it never runs on an executor.
//!
//! etcd verifies only bcrypt, so that is the hash of a password that has to work after a move to etcd.
//! bcrypt reads only 72 bytes, so a longer password gets Argon2id.

use std::fmt;

use argon2::{Algorithm, Argon2, Params, Version};
use base64::engine::general_purpose::{GeneralPurpose, NO_PAD};
use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine as _};

/// The longest password.
const PASSWORD_BYTES_MAX: usize = 1024;
/// The costs are part of the stored format. Other values need a new kind of password in `codec`.
const MEMORY_KIB: u32 = 19 << 10;
const PASSES: u32 = 2;
/// The start of the text form of such a hash.
const ARGON2_PREFIX: &str = "$argon2id$v=19$m=19456,t=2,p=1$";

/// The cost of new bcrypt hashes: etcd's default.
const BCRYPT_COST: u8 = 10;
/// The costs that bcrypt defines.
pub(super) const BCRYPT_COSTS: std::ops::RangeInclusive<u8> = 4..=31;
const BCRYPT_PASSWORD_BYTES_MAX: usize = 72;
const BCRYPT_HASH_BYTES: usize = 23;
const BCRYPT_BASE64: GeneralPurpose = GeneralPurpose::new(&base64::alphabet::BCRYPT, NO_PAD);
const BCRYPT_SALT_CHARS: usize = 22;

/// A salted hash. The default matches no password.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct PasswordHash {
    pub(super) salt: [u8; 16],
    /// That of bcrypt ends with zeros.
    pub(super) hash: [u8; 32],
    /// `None`: it is Argon2id.
    pub(super) bcrypt_cost: Option<u8>,
}

impl PasswordHash {
    /// Hashes a password with Argon2id and a random salt.
    #[must_use]
    pub fn new(password: &str, salt: [u8; 16]) -> Self {
        let params = Params::new(MEMORY_KIB, PASSES, 1, None).expect("the costs are valid constants");
        let mut memory = vec![argon2::Block::default(); params.block_count()];
        let mut hash = [0; 32];
        Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
            .hash_password_into_with_memory(password.as_bytes(), &salt, &mut hash, &mut memory)
            .expect("salt, output and memory have valid sizes, and a password is below 4 GiB");
        Self { salt, hash, bcrypt_cost: None }
    }

    /// Like [`Self::new`], with a hash that etcd can verify if the password allows it. bcrypt appends a zero
    /// byte to a shorter password, and would also accept a longer one that starts with all 72 bytes.
    #[doc(hidden)]
    #[must_use]
    pub fn portable(password: &str, salt: [u8; 16]) -> Self {
        match password.len() < BCRYPT_PASSWORD_BYTES_MAX && !password.contains('\0') {
            true => Self::bcrypt(password, salt, BCRYPT_COST),
            false => Self::new(password, salt),
        }
    }

    fn bcrypt(password: &str, salt: [u8; 16], cost: u8) -> Self {
        let input: Vec<u8> = password.bytes().chain([0]).take(BCRYPT_PASSWORD_BYTES_MAX).collect();
        let mut hash = [0; 32];
        hash[..BCRYPT_HASH_BYTES]
            .copy_from_slice(&bcrypt::bcrypt(cost.into(), salt, &input)[..BCRYPT_HASH_BYTES]);
        Self { salt, hash, bcrypt_cost: Some(cost) }
    }

    /// Whether this is the hash of the password.
    #[must_use]
    pub fn matches(&self, password: &str) -> bool {
        let found = match self.bcrypt_cost {
            Some(cost) => Self::bcrypt(password, self.salt, cost),
            None => Self::new(password, self.salt),
        };
        is_same_secret(&found.hash, &self.hash)
    }

    /// A hash that matches no password, but takes as long to check as this one.
    #[doc(hidden)]
    #[must_use]
    pub fn decoy(&self) -> Self {
        Self { bcrypt_cost: self.bcrypt_cost, ..Self::default() }
    }

    /// Whether etcd can verify it.
    #[doc(hidden)]
    #[must_use]
    pub fn is_portable(&self) -> bool {
        self.bcrypt_cost.is_some()
    }

    /// The usual text form, as etcd stores it.
    #[doc(hidden)]
    #[must_use]
    pub fn to_text(&self) -> String {
        let Some(cost) = self.bcrypt_cost else {
            let base64 = |bytes: &[u8]| BASE64_STANDARD_NO_PAD.encode(bytes);
            return format!("{ARGON2_PREFIX}{}${}", base64(&self.salt), base64(&self.hash));
        };
        let base64 = |bytes: &[u8]| BCRYPT_BASE64.encode(bytes);
        format!("$2a${cost:02}${}{}", base64(&self.salt), base64(&self.hash[..BCRYPT_HASH_BYTES]))
    }

    /// Reads the text form.
    #[doc(hidden)]
    #[must_use]
    pub fn of_text(text: &str) -> Option<Self> {
        if let Some((salt, hash)) = text.strip_prefix(ARGON2_PREFIX).and_then(|rest| rest.split_once('$')) {
            let decode = |text| BASE64_STANDARD_NO_PAD.decode(text).ok();
            let salt = decode(salt)?.try_into().ok()?;
            let hash = decode(hash)?.try_into().ok()?;
            return Some(Self { salt, hash, bcrypt_cost: None });
        }
        let (cost, rest) =
            ["$2a$", "$2b$", "$2y$"].iter().find_map(|it| text.strip_prefix(it))?.split_once('$')?;
        let cost = cost.parse().ok().filter(|cost| BCRYPT_COSTS.contains(cost))?;
        let (salt, hash) = rest.split_at_checked(BCRYPT_SALT_CHARS)?;
        let mut hash = BCRYPT_BASE64.decode(hash).ok().filter(|hash| hash.len() == BCRYPT_HASH_BYTES)?;
        hash.resize(32, 0);
        let salt = BCRYPT_BASE64.decode(salt).ok()?.try_into().ok()?;
        Some(Self { salt, hash: hash.try_into().ok()?, bcrypt_cost: Some(cost) })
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
