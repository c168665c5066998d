//! Divides a large policy into a *head* and *parts*. A part has the users and roles of one keyspace.
//!
//! A policy stays one value until its tenants outgrow that.
//!
//! Invariants:
//! - A part is written or deleted in one transaction with the head, and never returns into the head.
//! - So a part that is read after a head is at least as new. If it is newer, that head is outdated, and no
//!   change that is based on it can be stored.

use std::collections::BTreeMap;

use bytes::Bytes;
use distribkv_base::codec::Sink as _;

use super::codec::{Reader, UnreadablePolicy};
use super::policy::{POLICY_KEY, Policy, Tenant, Tenants};

const FORMAT_WITH_PARTS: u8 = 3;
/// The parts that one call reads or deletes: at most 1 MB.
pub const PARTS_PER_CALL_MAX: usize = 16;

/// The key of a part in the system group.
#[must_use]
pub fn part_key(keyspace: u64) -> Bytes {
    format!("auth/accounts/{keyspace}").into()
}

/// A policy whose parts are being read.
#[derive(Debug)]
pub struct Head {
    policy: Policy,
    /// The revision of each missing part, by the id of its keyspace.
    missing: BTreeMap<u64, u64>,
}

impl Head {
    /// Reads a head or a whole policy.
    pub fn decode(bytes: &[u8]) -> Result<Self, UnreadablePolicy> {
        let Some(rest) = bytes.strip_prefix(&[FORMAT_WITH_PARTS]) else {
            return Ok(Self { policy: Policy::decode(bytes)?, missing: BTreeMap::new() });
        };
        let mut reader = Reader::new(rest);
        let missing = reader.list(|reader| Ok((reader.u64()?, reader.u64()?)))?.into_iter().collect();
        Ok(Self { policy: Policy::decode(reader.into_rest())?, missing })
    }

    /// The keyspaces whose parts to read next. `None`: the policy is complete.
    #[must_use]
    pub fn wanted(&self) -> Option<Vec<u64>> {
        (!self.missing.is_empty()).then(|| self.missing.keys().copied().take(PARTS_PER_CALL_MAX).collect())
    }

    /// Adds a wanted part. It is empty if the keyspace was deleted after the head was read.
    pub fn add(&mut self, keyspace: u64, bytes: &[u8]) -> Result<(), UnreadablePolicy> {
        let revision = self.missing.remove(&keyspace).ok_or(UnreadablePolicy)?;
        if !bytes.is_empty() {
            self.policy.tenants.insert(keyspace, Tenant { part: Some(revision), ..Tenant::decode(bytes)? });
        }
        Ok(())
    }

    /// Takes the unchanged parts from a cache, adds its own to it, and drops the deleted ones from it.
    pub fn exchange(&mut self, cache: &mut Tenants) {
        cache.retain(|id, cached| {
            let is_newer = cached.part > Some(self.policy.revision);
            is_newer || self.missing.contains_key(id) || self.policy.tenants.contains_key(id)
        });
        for (id, cached) in cache.iter() {
            if self.missing.get(id) == cached.part.as_ref() {
                self.missing.remove(id);
                self.policy.tenants.insert(*id, cached.clone());
            }
        }
        for (id, own) in self.policy.tenants.iter() {
            if own.part > cache.get(id).and_then(|cached| cached.part) {
                cache.insert(*id, own.clone());
            }
        }
    }

    /// Whether access control is on. No part has a say in that.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.policy.is_enabled()
    }

    /// # Panics
    /// A part is still wanted.
    #[must_use]
    pub fn finish(self) -> Policy {
        assert!(self.missing.is_empty(), "{} parts are missing", self.missing.len());
        self.policy
    }
}

#[doc(hidden)]
impl Policy {
    #[must_use]
    pub fn encode_head(&self) -> Vec<u8> {
        let (parts, mut out) = (self.parts(), Vec::new());
        if !parts.is_empty() {
            out.u8(FORMAT_WITH_PARTS);
            out.count(parts.len());
        }
        for (id, revision) in parts {
            out.u64(id);
            out.u64(revision);
        }
        out.put(&self.encode_with(|tenant| tenant.part.is_none()));
        out
    }

    /// The values that turn a stored policy into this one. `None` deletes the key.
    #[must_use]
    pub fn writes_after(&self, stored: &Self) -> Vec<(Bytes, Option<Bytes>)> {
        let (old, new) = (stored.parts(), self.parts());
        let mut writes = vec![(POLICY_KEY, Some(self.encode_head().into()))];
        for id in new.keys().filter(|id| old.get(id) != new.get(id)) {
            writes.push((part_key(*id), Some(self.tenants[id].encoded.clone())));
        }
        writes.extend(old.keys().filter(|id| !new.contains_key(id)).map(|id| (part_key(*id), None)));
        writes
    }

    /// The revision of each part, by the id of its keyspace.
    pub(super) fn parts(&self) -> BTreeMap<u64, u64> {
        self.tenants.iter().filter_map(|(id, tenant)| Some((*id, tenant.part?))).collect()
    }

    /// Replaces the users, roles and their revision in one keyspace. The policy has its new revision already.
    pub(super) fn put_tenant(&mut self, keyspace: u64, accounts: Self) {
        let part = self.tenants.get(&keyspace).and_then(|old| old.part).and(Some(self.revision));
        self.tenants.insert(keyspace, Tenant { part, ..accounts.into() });
    }
}
