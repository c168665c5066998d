//! The stored form of the policy. Numbers are little-endian. Log and tables provide the checksums.
//!
//! ```text
//! policy    format u8 = 1 | revision u64 | mode u8 | secret 32 | accounts
//!           or the same with format 2, and then: count u32, not 0 | tenant …
//! head      a policy, or: format u8 = 3 | count u32 | (id of a keyspace u64 | revision u64) … | policy
//! tenant    id of the keyspace u64 | part
//! part      revision u64 | accounts
//! accounts  count u32 | user … | count u32 | role …
//! user      name | generation u64 | password | count u32 | name of a role …
//! password  0 u8, or 1 u8 (Argon2id with the costs in `password`) | salt 16 | hash 32,
//!           or 2 u8 (bcrypt) | cost u8 | salt 16 | hash 32
//! role      name | count u32 | (key | end | permission u8) …
//! name, key, end   length u32 | bytes
//! ```

use bytes::Bytes;
use distribkv_base::codec::{self, DecodeError, FormatError, Sink as _};

use super::password::{BCRYPT_COSTS, PasswordHash};
use super::policy::{Mode, Policy, Secret, Tenant, User};
use super::role::{Permission, Role};
use crate::mvcc::KeyRange;

const FORMAT: u8 = 1;
const FORMAT_WITH_TENANTS: u8 = 2;
/// The position of a value in these lists is its stored byte.
const MODES: [Mode; 3] = [Mode::Off, Mode::Enabling, Mode::On];
const PERMISSIONS: [Permission; 3] = [Permission::Read, Permission::Write, Permission::ReadWrite];

/// The bytes are not a policy in a format that this version knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the stored users and roles have an unknown format; upgrade this node")]
pub struct UnreadablePolicy;

impl FormatError for UnreadablePolicy {
    fn from_reader(_: DecodeError) -> Self {
        Self
    }
}

pub(super) type Reader<'a> = codec::Reader<&'a [u8], UnreadablePolicy>;

impl Policy {
    /// The whole policy as one value.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        self.encode_with(|_| true)
    }

    /// The size without the separate parts.
    pub(super) fn inline_bytes(&self) -> usize {
        self.encode_with(|tenant| tenant.part.is_none()).len()
    }

    pub(super) fn encode_with(&self, includes: fn(&Tenant) -> bool) -> Vec<u8> {
        let tenants: Vec<_> = self.tenants.iter().filter(|(_, tenant)| includes(tenant)).collect();
        let mut out = vec![if tenants.is_empty() { FORMAT } else { FORMAT_WITH_TENANTS }];
        out.u64(self.revision);
        put_choice(&mut out, &MODES, &self.mode);
        out.put(&self.secret.0);
        self.put_accounts(&mut out);
        if !tenants.is_empty() {
            out.count(tenants.len());
        }
        for (id, tenant) in tenants {
            out.u64(*id);
            out.put(&tenant.encoded);
        }
        out
    }

    fn put_accounts(&self, out: &mut Vec<u8>) {
        out.count(self.users.len());
        for (name, user) in &self.users {
            out.blob(name.as_bytes());
            out.u64(user.generation);
            out.u8(user.password.as_ref().map_or(0, |password| 1 + u8::from(password.is_portable())));
            if let Some(password) = &user.password {
                if let Some(cost) = password.bcrypt_cost {
                    out.u8(cost);
                }
                out.put(&password.salt);
                out.put(&password.hash);
            }
            out.count(user.roles.len());
            for role in &user.roles {
                out.blob(role.as_bytes());
            }
        }
        out.count(self.roles.len());
        for (name, role) in &self.roles {
            out.blob(name.as_bytes());
            out.count(role.grants().len());
            for (keys, permission) in role.grants() {
                out.blob(&keys.key);
                out.blob(&keys.end);
                put_choice(out, &PERMISSIONS, permission);
            }
        }
    }

    /// Reads the stored form.
    pub fn decode(bytes: &[u8]) -> Result<Self, UnreadablePolicy> {
        let reader = &mut Reader::new(bytes);
        let format = reader.u8()?;
        let revision = reader.u64()?;
        let mode = choice(reader, &MODES)?;
        let secret = Secret(array(reader)?);
        let mut policy = Self { revision, mode, secret, ..accounts(reader)? };
        if format != FORMAT {
            let tenants = reader.list(|reader| Ok((reader.u64()?, Tenant::from(part(reader)?))))?;
            if format != FORMAT_WITH_TENANTS || tenants.is_empty() {
                return Err(UnreadablePolicy);
            }
            policy.tenants.extend(tenants);
        }
        reader.end().map(|()| policy)
    }
}

impl From<Policy> for Tenant {
    fn from(accounts: Policy) -> Self {
        let mut out = Vec::new();
        out.u64(accounts.revision);
        accounts.put_accounts(&mut out);
        Self { encoded: out.into_boxed_slice().into(), part: None }
    }
}

impl Tenant {
    pub(super) fn decode(bytes: &[u8]) -> Result<Self, UnreadablePolicy> {
        let reader = &mut Reader::new(bytes);
        let accounts = part(reader)?;
        reader.end().map(|()| accounts.into())
    }

    /// The stored form.
    pub fn encoded(&self) -> &Bytes {
        &self.encoded
    }

    pub(super) fn accounts(&self) -> Policy {
        part(&mut Reader::new(&self.encoded[..])).expect("it was encoded here")
    }

    /// The users with the wanted names, without their roles. It allocates nothing for the others.
    pub(super) fn users(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<(String, User)> {
        let read = || {
            let (reader, mut found) = (&mut Reader::new(&self.encoded[..]), Vec::new());
            let _revision = reader.u64()?;
            for _ in 0..reader.u32()? {
                let name = str::from_utf8(reader.blob()?).map_err(|_| UnreadablePolicy)?;
                let user = User { generation: reader.u64()?, password: password(reader)?, roles: [].into() };
                for _ in 0..reader.u32()? {
                    reader.blob()?;
                }
                if is_wanted(name) {
                    found.push((name.to_owned(), user));
                }
            }
            Ok::<_, UnreadablePolicy>(found)
        };
        read().expect("it was encoded here")
    }
}

fn part(reader: &mut Reader<'_>) -> Result<Policy, UnreadablePolicy> {
    Ok(Policy { revision: reader.u64()?, ..accounts(reader)? })
}

fn accounts(reader: &mut Reader<'_>) -> Result<Policy, UnreadablePolicy> {
    let users = reader.list(|reader| Ok((name(reader)?, user(reader)?)))?.into_iter().collect();
    let roles = reader.list(|reader| Ok((name(reader)?, role(reader)?)))?.into_iter().collect();
    Ok(Policy { users, roles, ..Policy::default() })
}

fn put_choice<T: PartialEq>(out: &mut Vec<u8>, choices: &[T], value: &T) {
    let (byte, _) = (0..).zip(choices).find(|(_, choice)| *choice == value).expect("the list is complete");
    out.u8(byte);
}

fn user(reader: &mut Reader<'_>) -> Result<User, UnreadablePolicy> {
    Ok(User {
        generation: reader.u64()?,
        password: password(reader)?,
        roles: reader.list(name)?.into_iter().collect(),
    })
}

fn password(reader: &mut Reader<'_>) -> Result<Option<PasswordHash>, UnreadablePolicy> {
    let bcrypt_cost = match reader.u8()? {
        0 => return Ok(None),
        1 => None,
        2 => Some(Some(reader.u8()?).filter(|cost| BCRYPT_COSTS.contains(cost)).ok_or(UnreadablePolicy)?),
        _ => return Err(UnreadablePolicy),
    };
    Ok(Some(PasswordHash { salt: array(reader)?, hash: array(reader)?, bcrypt_cost }))
}

fn role(reader: &mut Reader<'_>) -> Result<Role, UnreadablePolicy> {
    let granted = reader.list(|reader| {
        let key = Bytes::copy_from_slice(reader.blob()?);
        let end = Bytes::copy_from_slice(reader.blob()?);
        Ok((KeyRange { key, end }, choice(reader, &PERMISSIONS)?))
    })?;
    Ok(Role::new(granted.into_iter().collect()))
}

fn choice<T: Copy>(reader: &mut Reader<'_>, choices: &[T]) -> Result<T, UnreadablePolicy> {
    choices.get(usize::from(reader.u8()?)).copied().ok_or(UnreadablePolicy)
}

fn name(reader: &mut Reader<'_>) -> Result<String, UnreadablePolicy> {
    String::from_utf8(reader.blob()?.into()).map_err(|_| UnreadablePolicy)
}

fn array<const N: usize>(reader: &mut Reader<'_>) -> Result<[u8; N], UnreadablePolicy> {
    reader.take(N)?.try_into().map_err(|_| UnreadablePolicy)
}
