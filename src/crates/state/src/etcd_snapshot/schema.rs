//! The buckets of etcd 3.4 to 3.7, and their values. Numbers are big-endian.
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `key` | revision u64, `_`, sub-revision u64, and `t` for a delete | [`Version`] |
//! | `meta` | `finishedCompactRev`, `scheduledCompactRev` | like the key of a revision |
//! | `lease` | id i64 | [`Lease`] |
//! | `auth` | `authEnabled`; `authRevision` | u8; u64 |
//! | `alarm` | [`Alarm`] | empty |
//! | `authUsers`, `authRoles` | name | [`User`], [`Role`] |

use bytes::Bytes;
use distribkv_base::ids::Revision;

pub(super) const KEYS: &str = "key";
pub(super) const META: &str = "meta";
pub(super) const LEASES: &str = "lease";
pub(super) const AUTH: &str = "auth";
pub(super) const USERS: &str = "authUsers";
pub(super) const ROLES: &str = "authRoles";
pub(super) const ALARMS: &str = "alarm";
/// The other buckets that etcd expects. They are written empty. A restore replaces the members.
pub(super) const UNUSED: [&str; 3] = ["cluster", "members", "members_removed"];

pub(super) const COMPACTIONS: [&str; 2] = ["finishedCompactRev", "scheduledCompactRev"];
/// The oldest value of `storageVersion`. etcd 3.6 refuses a higher one, and earlier versions ignore it.
pub(super) const STORAGE_VERSION: &str = "3.6.0";
pub(super) const AUTH_ENABLED: &str = "authEnabled";
pub(super) const AUTH_REVISION: &str = "authRevision";

/// The length of the SHA-256 at the end of a file.
pub(super) const HASH_BYTES: usize = 32;

pub(super) fn revision_key(revision: Revision, sub: u64) -> Bytes {
    [&revision.0.to_be_bytes()[..], b"_", &sub.to_be_bytes()].concat().into()
}

/// The revision of a key in the bucket `key`, and whether it marks a delete.
pub(super) fn revision_of(key: &[u8]) -> Option<(Revision, bool)> {
    let (revision, rest) = key.split_first_chunk()?;
    let mark = rest.strip_prefix(b"_")?.get(8..)?;
    matches!(mark, b"" | b"t").then(|| (Revision(u64::from_be_bytes(*revision)), mark == b"t"))
}

/// An `mvccpb.KeyValue`.
#[derive(prost::Message)]
pub(super) struct Version {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) key: Bytes,
    #[prost(int64, tag = "2")]
    pub(super) create_revision: i64,
    #[prost(int64, tag = "3")]
    pub(super) mod_revision: i64,
    #[prost(int64, tag = "4")]
    pub(super) version: i64,
    #[prost(bytes = "bytes", tag = "5")]
    pub(super) value: Bytes,
    #[prost(int64, tag = "6")]
    pub(super) lease: i64,
}

/// An `etcdserverpb.AlarmMember`.
#[derive(prost::Message)]
pub(super) struct Alarm {
    #[prost(int32, tag = "2")]
    pub(super) kind: i32,
}

/// The kind of the alarm with which a mirror fences an etcd.
pub(super) const CORRUPT: i32 = 2;

#[derive(prost::Message)]
pub(super) struct Lease {
    #[prost(int64, tag = "1")]
    pub(super) id: i64,
    #[prost(int64, tag = "2")]
    pub(super) ttl: i64,
}

#[derive(prost::Message)]
pub(super) struct User {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    /// The text form of a hash.
    #[prost(string, tag = "2")]
    pub(super) password: String,
    #[prost(string, repeated, tag = "3")]
    pub(super) roles: Vec<String>,
    #[prost(message, optional, tag = "4")]
    pub(super) options: Option<UserOptions>,
}

#[derive(prost::Message)]
pub(super) struct Role {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(message, repeated, tag = "2")]
    pub(super) permissions: Vec<Grant>,
}

#[derive(prost::Message)]
pub(super) struct UserOptions {
    #[prost(bool, tag = "1")]
    pub(super) no_password: bool,
}

/// An `authpb.Permission`.
#[derive(PartialEq, prost::Message)]
pub(super) struct Grant {
    /// 0: read, 1: write, 2: both.
    #[prost(int32, tag = "1")]
    pub(super) kind: i32,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) key: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    pub(super) end: Bytes,
}
