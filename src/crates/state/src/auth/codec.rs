//! The stored form of the policy. Numbers are little-endian. Log and tables provide the checksums.
//!
//! ```text
//! policy    format u8 = 1 | revision u64 | mode u8 | secret 32 | count u32 | user … | count u32 | role …
//! user      name | generation u64 | password | count u32 | name of a role …
//! password  0 u8, or 1 u8 (Argon2id with the costs in `password`) | salt 16 | hash 32
//! role      name | count u32 | (key | end | permission u8) …
//! name, key, end   length u32 | bytes
//! ```

use std::fmt;

use bytes::{BufMut as _, Bytes};

use super::password::PasswordHash;
use super::policy::{Mode, Policy, Secret, User};
use super::role::{Permission, Role};
use crate::mvcc::KeyRange;

const FORMAT: u8 = 1;
/// The position of a value in these lists is its stored byte.
const MODES: [Mode; 3] = [Mode::Off, Mode::Enabling, Mode::On];
const PERMISSIONS: [Permission; 3] = [Permission::Read, Permission::Write, Permission::ReadWrite];

/// The bytes are not a policy in a format that this version knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnreadablePolicy;

impl fmt::Display for UnreadablePolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the stored users and roles have an unknown format; upgrade this node")
    }
}

impl Policy {
    /// The stored form.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![FORMAT];
        out.put_u64_le(self.revision);
        put_choice(&mut out, &MODES, &self.mode);
        out.put_slice(&self.secret.0);
        put_count(&mut out, self.users.len());
        for (name, user) in &self.users {
            put_bytes(&mut out, name.as_bytes());
            out.put_u64_le(user.generation);
            out.put_u8(user.password.is_some().into());
            if let Some(password) = &user.password {
                out.put_slice(&password.salt);
                out.put_slice(&password.hash);
            }
            put_count(&mut out, user.roles.len());
            user.roles.iter().for_each(|role| put_bytes(&mut out, role.as_bytes()));
        }
        put_count(&mut out, self.roles.len());
        for (name, role) in &self.roles {
            put_bytes(&mut out, name.as_bytes());
            put_count(&mut out, role.granted().len());
            for (keys, permission) in role.granted() {
                put_bytes(&mut out, &keys.key);
                put_bytes(&mut out, &keys.end);
                put_choice(&mut out, &PERMISSIONS, permission);
            }
        }
        out
    }

    /// Reads the stored form.
    pub fn decode(bytes: &[u8]) -> Result<Self, UnreadablePolicy> {
        let mut reader = Reader(bytes.strip_prefix(&[FORMAT]).ok_or(UnreadablePolicy)?);
        reader.policy().filter(|_| reader.0.is_empty()).ok_or(UnreadablePolicy)
    }
}

fn put_choice<T: PartialEq>(out: &mut Vec<u8>, choices: &[T], value: &T) {
    let (byte, _) = (0..).zip(choices).find(|(_, choice)| *choice == value).expect("the list is complete");
    out.put_u8(byte);
}

fn put_count(out: &mut Vec<u8>, count: usize) {
    out.put_u32_le(u32::try_from(count).expect("policies and requests have a few megabytes at most"));
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_count(out, bytes.len());
    out.put_slice(bytes);
}

/// The bytes that are not decoded yet.
struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    fn policy(&mut self) -> Option<Policy> {
        Some(Policy {
            revision: u64::from_le_bytes(self.array()?),
            mode: self.choice(&MODES)?,
            secret: Secret(self.array()?),
            users: self.list(|reader| Some((reader.name()?, reader.user()?)))?,
            roles: self.list(|reader| Some((reader.name()?, Role::new(reader.list(Self::grant)?))))?,
        })
    }

    fn user(&mut self) -> Option<User> {
        let generation = u64::from_le_bytes(self.array()?);
        let password = match self.choice(&[false, true])? {
            true => Some(PasswordHash { salt: self.array()?, hash: self.array()? }),
            false => None,
        };
        Some(User { generation, password, roles: self.list(Self::name)? })
    }

    fn grant(&mut self) -> Option<(KeyRange, Permission)> {
        Some((KeyRange { key: self.bytes()?, end: self.bytes()? }, self.choice(&PERMISSIONS)?))
    }

    /// Every item has at least one byte, so the input bounds the list whatever its count claims.
    fn list<T, C: FromIterator<T>>(&mut self, item: impl Fn(&mut Self) -> Option<T>) -> Option<C> {
        (0..u32::from_le_bytes(self.array()?)).map(|_| item(self)).collect()
    }

    fn choice<T: Copy>(&mut self, choices: &[T]) -> Option<T> {
        choices.get(usize::from(*self.0.split_off_first()?)).copied()
    }

    fn name(&mut self) -> Option<String> {
        String::from_utf8(self.bytes()?.into()).ok()
    }

    fn bytes(&mut self) -> Option<Bytes> {
        let length = u32::from_le_bytes(self.array()?) as usize;
        self.0.split_off(..length).map(Bytes::copy_from_slice)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.0.split_off(..N)?.try_into().ok()
    }
}
