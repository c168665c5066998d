//! The message in which imports and mirrors carry a version of a key. The node and kvctl both convert it.

use distribkv_base::ids::Revision;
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
