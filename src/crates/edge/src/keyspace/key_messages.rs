//! The messages that carry a version of a key: that of imports and mirrors, which kvctl converts too, and
//! that of the etcd API.

use distribkv_base::ids::Revision;
use distribkv_client::wire::mvccpb;
use distribkv_client::wire::v1::import_keys_request::Key;
use distribkv_state::mvcc::{KeyValue, LeaseId};

#[must_use]
pub fn message_of(kv: KeyValue) -> Key {
    Key {
        key: kv.key,
        value: kv.value,
        create_revision: kv.create_revision.0,
        mod_revision: kv.mod_revision.0,
        version: kv.version,
        lease: kv.lease.0,
    }
}

#[must_use]
pub fn version_of(kv: Key) -> KeyValue {
    KeyValue {
        key: kv.key,
        value: kv.value,
        create_revision: Revision(kv.create_revision),
        mod_revision: Revision(kv.mod_revision),
        version: kv.version,
        lease: LeaseId(kv.lease),
    }
}

/// The etcd API has signed numbers.
pub(crate) fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

pub(crate) fn key_value(kv: KeyValue) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: kv.key,
        create_revision: signed(kv.create_revision.0),
        mod_revision: signed(kv.mod_revision.0),
        version: signed(kv.version),
        value: kv.value,
        lease: kv.lease.0,
    }
}
