//! The permissions that the requests of both APIs need.
//!
//! Invariants:
//! - A check depends only on the request, never on the stored keys. Both branches of a transaction count.
//! - A condition on a key needs the permission to read it, and so does a write that can return its value.
//! - A range is permitted if the user's roles together cover all of it.

use std::fmt;

use bytes::Bytes;

use super::policy::{Policy, ROOT, User};
use super::role::{Action, Role};
use crate::kv;
use crate::mvcc::{self, End, KeyRange, KeySet};

/// The smallest key of both APIs.
const FIRST_KEY: &[u8] = &[0];
/// The bytes of a key that a message shows.
const SHOWN_BYTES_MAX: usize = 100;

/// A missing permission. It is displayed as the rest of a sentence that starts with the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Denied {
    /// The request needs the role `root`.
    NotRoot,
    /// The request needs this action on at least one key.
    NoKeys(Action),
    /// The request needs this action on the key, which is the first one without permission.
    Key(Action, Bytes),
}

impl fmt::Display for Denied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = |action: &Action| if *action == Action::Read { "read" } else { "write" };
        match self {
            Self::NotRoot => f.write_str("does not have the role root"),
            Self::NoKeys(action) => write!(f, "may not {} any key", verb(action)),
            Self::Key(action, key) => {
                let shown = key[..key.len().min(SHOWN_BYTES_MAX)].escape_ascii();
                write!(f, "may not {} key \"{shown}\"", verb(action))
            }
        }
    }
}

/// The permissions of one user. Each check returns the first missing one.
#[derive(Clone, Copy)]
pub struct Rights<'a> {
    policy: &'a Policy,
    name: &'a str,
    user: &'a User,
    is_root: bool,
}

impl<'a> Rights<'a> {
    /// `None` if the user does not exist.
    #[must_use]
    pub fn of(policy: &'a Policy, name: &'a str) -> Option<Self> {
        let user = policy.users.get(name)?;
        Some(Self { policy, name, user, is_root: user.roles.contains(ROOT) })
    }

    /// The name of the user.
    #[must_use]
    pub fn name(self) -> &'a str {
        self.name
    }

    /// The user's entry in the policy.
    #[must_use]
    pub fn user(self) -> &'a User {
        self.user
    }

    /// The policy that grants these permissions.
    #[must_use]
    pub fn policy(self) -> &'a Policy {
        self.policy
    }

    fn roles(self) -> impl Iterator<Item = &'a Role> {
        self.user.roles.iter().filter_map(|name| self.policy.roles.get(name))
    }

    /// Checks for the role `root`.
    pub fn root(self) -> Result<(), Denied> {
        if self.is_root { Ok(()) } else { Err(Denied::NotRoot) }
    }

    /// Checks that an action is permitted on at least one key.
    pub fn any_key(self, action: Action) -> Result<(), Denied> {
        let is_permitted = self.is_root || self.roles().any(|role| !role.keys(action).spans().is_empty());
        if is_permitted { Ok(()) } else { Err(Denied::NoKeys(action)) }
    }

    /// The keys on which an action is permitted. `None`: all.
    pub fn keys(self, action: Action) -> Option<KeySet> {
        self.range(action, &KeyRange::all()).err()?;
        let mut keys = KeySet::default();
        for (start, end) in self.roles().flat_map(|role| role.keys(action).spans()) {
            keys.insert_span(start.clone(), end.clone());
        }
        Some(keys)
    }

    /// Checks an action on one key.
    pub fn key(self, action: Action, key: &[u8]) -> Result<(), Denied> {
        let key = key.max(FIRST_KEY);
        let is_permitted = self.is_root || self.roles().any(|role| role.keys(action).contains(key));
        if is_permitted { Ok(()) } else { Err(Denied::Key(action, Bytes::copy_from_slice(key))) }
    }

    /// Checks an action on a range. An empty range counts as its start.
    pub fn range(self, action: Action, keys: &KeyRange) -> Result<(), Denied> {
        match keys.end.is_empty() {
            true => self.key(action, &keys.key),
            false => self.span(action, &keys.key, &End::of(keys)),
        }
    }

    /// Checks a native Scan. An empty `end` means no end.
    pub fn scan(self, start: &[u8], end: &Bytes) -> Result<(), Denied> {
        let end = if end.is_empty() { End::Unbounded } else { End::Before(end.clone()) };
        self.span(Action::Read, start, &end)
    }

    fn span(self, action: Action, start: &[u8], end: &End) -> Result<(), Denied> {
        if self.is_root {
            return Ok(());
        }
        // Each round moves to the end of another span.
        let mut next = start.max(FIRST_KEY);
        loop {
            match self.roles().filter_map(|role| role.keys(action).span_end(next)).max() {
                None => return Err(Denied::Key(action, Bytes::copy_from_slice(next))),
                Some(End::Before(reached)) if end.is_above(reached) => next = reached,
                Some(_) => return Ok(()),
            }
        }
    }

    fn write(self, key: &[u8], also_reads: bool) -> Result<(), Denied> {
        self.key(Action::Write, key)?;
        if also_reads { self.key(Action::Read, key) } else { Ok(()) }
    }

    /// Checks a read of the native API.
    pub fn native_query(self, query: &kv::Query) -> Result<(), Denied> {
        match query {
            kv::Query::Get { key } | kv::Query::Ttl { key, .. } => self.key(Action::Read, key),
            kv::Query::Batch(reads) => reads.0.iter().try_for_each(|query| self.native_query(query)),
            kv::Query::Scan { start, end, .. } => self.scan(start, end),
            kv::Query::Txn(kv::ReadTxn { conditions, then, otherwise }) => {
                let compared = conditions.iter().map(|condition| &condition.key);
                compared.chain(then).chain(otherwise).try_for_each(|key| self.key(Action::Read, key))
            }
        }
    }

    /// Checks a command of the native API.
    pub fn native_command(self, command: &kv::Command) -> Result<(), Denied> {
        match command {
            kv::Command::Write { write, .. } => self.native_write(write),
            kv::Command::Batch { writes, .. } => {
                writes.0.iter().try_for_each(|change| self.native_change(change))
            }
            kv::Command::OpenSession { .. }
            | kv::Command::KeepAlive { .. }
            | kv::Command::CloseSession { .. } => self.any_key(Action::Write),
            kv::Command::Expire { .. }
            | kv::Command::EnterEpoch(_)
            | kv::Command::Advance { .. }
            | kv::Command::Free { .. } => self.root(),
        }
    }

    fn native_change(self, change: &kv::Change) -> Result<(), Denied> {
        match change {
            kv::Change::Write(write) | kv::Change::Expiring { write, .. } => self.native_write(write),
            kv::Change::Increment { key, .. } => self.write(key, true),
            kv::Change::SetTtl { key, if_mod_revision, .. } => self.write(key, if_mod_revision.is_some()),
        }
    }

    fn native_write(self, write: &kv::Write) -> Result<(), Denied> {
        match write {
            kv::Write::Put { key, if_mod_revision, return_previous, .. }
            | kv::Write::Delete { key, if_mod_revision, return_previous } => {
                self.write(key, if_mod_revision.is_some() || *return_previous == kv::Previous::Return)
            }
            kv::Write::Append { key, if_mod_revision, .. } => self.write(key, if_mod_revision.is_some()),
            kv::Write::Txn(kv::Txn { conditions, then, otherwise }) => {
                for condition in conditions.iter() {
                    self.key(Action::Read, &condition.key)?;
                }
                then.iter().chain(otherwise).try_for_each(|operation| self.native_operation(operation))
            }
        }
    }

    fn native_operation(self, operation: &kv::Operation) -> Result<(), Denied> {
        match operation {
            kv::Operation::Get { key } => self.key(Action::Read, key),
            kv::Operation::Append { key, .. } => self.key(Action::Write, key),
            kv::Operation::Put { key, return_previous, .. }
            | kv::Operation::Delete { key, return_previous } => {
                self.write(key, *return_previous == kv::Previous::Return)
            }
        }
    }

    /// Checks a Range or a read-only Txn of the etcd keyspace. Any other query needs the role `root`.
    pub fn query(self, query: &mvcc::Query) -> Result<(), Denied> {
        match query {
            mvcc::Query::Range { range, .. } => self.range(Action::Read, &range.keys),
            mvcc::Query::Txn { txn, .. } => self.txn(txn),
            _ => self.root(),
        }
    }

    /// Checks a command of the etcd keyspace. The caller checks the keys that are attached to its leases.
    pub fn command(self, command: &mvcc::Command) -> Result<(), Denied> {
        match command {
            mvcc::Command::Put(put) => self.write(&put.key, put.wants_previous),
            mvcc::Command::DeleteRange(delete) => self.delete_range(delete),
            mvcc::Command::Txn(txn) => self.txn(txn),
            mvcc::Command::Grant { .. } | mvcc::Command::Revoke { .. } => self.any_key(Action::Write),
            mvcc::Command::Compact { .. } | mvcc::Command::Advance { .. } => {
                self.range(Action::Write, &KeyRange::all())
            }
            mvcc::Command::Alarm { .. } | mvcc::Command::Import(_) | mvcc::Command::Close => self.root(),
            mvcc::Command::Mirror(_) => self.root(),
            mvcc::Command::Limited(_) => self.command(command.inner()),
        }
    }

    fn delete_range(self, delete: &mvcc::DeleteRange) -> Result<(), Denied> {
        self.range(Action::Write, &delete.keys)?;
        if delete.wants_previous { self.range(Action::Read, &delete.keys) } else { Ok(()) }
    }

    /// Checks a transaction of the etcd keyspace, with all nested ones.
    pub fn txn(self, txn: &mvcc::Txn) -> Result<(), Denied> {
        for compare in &txn.compares {
            self.range(Action::Read, &compare.keys)?;
        }
        txn.then.iter().chain(&txn.otherwise).try_for_each(|op| match op {
            mvcc::Op::Range(range) => self.range(Action::Read, &range.keys),
            mvcc::Op::Put(put) => self.write(&put.key, put.wants_previous),
            mvcc::Op::DeleteRange(delete) => self.delete_range(delete),
            mvcc::Op::Txn(nested) => self.txn(nested),
        })
    }
}
