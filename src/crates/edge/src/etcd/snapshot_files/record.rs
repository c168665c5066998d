//! A key of an export while it is sorted. A large value stays in its value file.
//!
//! ```text
//! record  0 │ message    1 │ reference │ message without its value    2 │ deleted key
//! ```

use bytes::{Buf as _, Bytes};
use distribkv_client::wire::mvccpb;
use distribkv_state::mvcc::{KeyValue, REFERENCE_BYTES, ValueRef};
use prost::Message as _;

use crate::keyspace::key_messages::key_value;

pub(crate) enum Record {
    /// An encoded `mvccpb.KeyValue`.
    Whole(Bytes),
    Separate(ValueRef, mvccpb::KeyValue),
    /// A key that the revision of the export has deleted.
    Deleted(Bytes),
}

impl Record {
    pub(crate) fn encode_key(kv: KeyValue, reference: Option<ValueRef>) -> Vec<u8> {
        let message = key_value(kv);
        let mut out =
            Vec::with_capacity(1 + reference.map_or(0, |_| REFERENCE_BYTES) + message.encoded_len());
        out.push(reference.is_some().into());
        if let Some(reference) = reference {
            reference.put(&mut out);
        }
        message.encode_raw(&mut out);
        out
    }

    pub(crate) fn encode_deleted(key: &[u8]) -> Vec<u8> {
        [&[2], key].concat()
    }

    /// Decodes a record that this process has encoded.
    pub(crate) fn decode(mut bytes: Bytes) -> Self {
        match bytes.get_u8() {
            0 => Self::Whole(bytes),
            1 => {
                let reference = ValueRef::decode(&bytes.split_to(REFERENCE_BYTES));
                Self::Separate(reference, mvccpb::KeyValue::decode(bytes).expect("the sorter has checksums"))
            }
            _ => Self::Deleted(bytes),
        }
    }

    pub(crate) fn reference(&self) -> Option<ValueRef> {
        if let Self::Separate(reference, _) = self { Some(*reference) } else { None }
    }
}
