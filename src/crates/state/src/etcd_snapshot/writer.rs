//! Writes keys, leases, users and roles as a snapshot of etcd. It is compacted at its revision.
//!
//! etcd serves a watch from the compacted revision, so the file needs the deletes of that revision too.

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use distribkv_base::ids::Revision;
use prost::Message as _;

use super::page::Meta;
use super::roles::grants_of;
use super::schema::{self, HASH_BYTES, revision_key};
use super::tree_writer::TreeWriter;
use crate::auth::{PasswordHash, Policy};
use crate::mvcc::LeaseId;

/// The layout of a file. A writer without a plan makes one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Plan(Meta);

impl Plan {
    #[must_use]
    pub fn file_bytes(self) -> u64 {
        self.0.pages * u64::from(self.0.page_bytes) + HASH_BYTES as u64
    }
}

/// The caller adds the keys, then the leases, and then finishes the file.
pub struct SnapshotWriter {
    tree: TreeWriter,
    /// `None`: the output is discarded.
    hash: Option<Context>,
    /// The revision of the last key, and the number of keys with that revision.
    last: (Revision, u64),
    is_fenced: bool,
}

impl SnapshotWriter {
    /// With a plan, the writer must get keys, leases and a policy of the same sizes as the one that made it.
    #[must_use]
    pub fn new(plan: Option<Plan>) -> Self {
        let tree = TreeWriter::new(plan.map(|plan| plan.0).unwrap_or_default());
        Self { tree, hash: plan.map(|_| Context::new(&SHA256)), last: (Revision(0), 0), is_fenced: false }
    }

    /// Gives the file the alarm of a fenced etcd, so that its restored copy refuses writes.
    pub fn fence(&mut self) {
        self.is_fenced = true;
    }

    /// Adds an encoded `mvccpb.KeyValue`. The revisions must not fall.
    pub fn push_key(&mut self, modified: Revision, message: Bytes) {
        let key = self.next_key(modified);
        self.tree.push(key, message);
    }

    /// Adds the delete of a key, in the same order.
    pub fn push_delete(&mut self, deleted: Revision, key: &[u8]) {
        let tombstone = [&self.next_key(deleted)[..], b"t"].concat();
        let message = schema::Version { key: Bytes::copy_from_slice(key), ..Default::default() };
        self.tree.push(tombstone.into(), message.encode_to_vec().into());
    }

    fn next_key(&mut self, revision: Revision) -> Bytes {
        let sub = if self.last.0 == revision { self.last.1 } else { 0 };
        self.last = (revision, sub + 1);
        revision_key(revision, sub)
    }

    /// `etcdutl` takes the last entry for the revision of the file. The revision of a restore has no change,
    /// so it gets a delete of the empty key, which is in no watcher's range.
    pub fn end_keys(&mut self, revision: Revision) {
        if self.last.0.max(Revision(1)) < revision {
            self.push_delete(revision, b"");
        }
        self.tree.end_bucket(schema::KEYS);
    }

    /// Adds a lease. The ids must ascend as unsigned numbers.
    pub fn push_lease(&mut self, LeaseId(id): LeaseId, ttl: u64) {
        self.tree.push(
            id.to_be_bytes().to_vec().into(),
            schema::Lease { id, ttl: ttl.try_into().unwrap_or(i64::MAX) }.encode_to_vec().into(),
        );
    }

    /// Returns the layout, and the rest of the output.
    #[must_use]
    pub fn finish(mut self, revision: Revision, policy: &Policy) -> (Plan, Vec<u8>) {
        self.tree.end_bucket(schema::LEASES);
        self.write_policy(policy);
        self.write_meta(revision);
        if self.is_fenced {
            self.tree.push(schema::Alarm { kind: schema::CORRUPT }.encode_to_vec().into(), Bytes::new());
        }
        self.tree.end_bucket(schema::ALARMS);
        for name in schema::UNUSED {
            self.tree.end_bucket(name);
        }
        let plan = Plan(self.tree.finish());
        let mut rest = self.take_output(0).unwrap_or_default();
        if let Some(hash) = self.hash {
            rest.extend(hash.finish().as_ref());
        }
        (plan, rest)
    }

    /// Takes the finished bytes, if there are at least that many.
    pub fn take_output(&mut self, bytes_min: usize) -> Option<Vec<u8>> {
        let output = self.tree.output();
        let Some(hash) = &mut self.hash else {
            output.clear();
            return None;
        };
        if output.len() < bytes_min {
            return None;
        }
        let output = std::mem::take(output);
        hash.update(&output);
        Some(output)
    }

    fn write_policy(&mut self, policy: &Policy) {
        // As in a new etcd, the entry is absent while access control is off.
        if policy.is_enabled() {
            self.tree.push(schema::AUTH_ENABLED.into(), vec![1].into());
        }
        self.tree.push(schema::AUTH_REVISION.into(), policy.revision.to_be_bytes().to_vec().into());
        self.tree.end_bucket(schema::AUTH);
        for (name, user) in &policy.users {
            let message = schema::User {
                name: name.clone(),
                password: user.password.as_ref().map(PasswordHash::to_text).unwrap_or_default(),
                roles: user.roles.iter().cloned().collect(),
                options: Some(schema::UserOptions { no_password: user.password.is_none() }),
            };
            self.tree.push(name.clone().into(), message.encode_to_vec().into());
        }
        self.tree.end_bucket(schema::USERS);
        for (name, role) in &policy.roles {
            let message = schema::Role { name: name.clone(), permissions: grants_of(role) };
            self.tree.push(name.clone().into(), message.encode_to_vec().into());
        }
        self.tree.end_bucket(schema::ROLES);
    }

    /// The entries of etcd 3.6, which earlier and later versions read too. `etcdutl` replaces the position.
    fn write_meta(&mut self, revision: Revision) {
        let one = Bytes::from(1_u64.to_be_bytes().to_vec());
        self.tree.push("confState".into(), r#"{"voters":[1],"auto_leave":false}"#.into());
        self.tree.push("consistent_index".into(), one.clone());
        // A new store of etcd is not compacted, and its first revision has no key.
        if revision > Revision(1) {
            for name in schema::COMPACTIONS {
                self.tree.push(name.into(), revision_key(revision, 0));
            }
        }
        self.tree.push("storageVersion".into(), schema::STORAGE_VERSION.into());
        self.tree.push("term".into(), one);
        self.tree.end_bucket(schema::META);
    }
}
