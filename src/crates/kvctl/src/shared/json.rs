//! Keys and values as JSON.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use distribkv_client::wire::{mvccpb, v1};
use distribkv_state::mvcc::LeaseId;
use serde_json::{Map, Value};

/// Adds bytes to an object: as text if they are valid UTF-8, otherwise as base64, with `_base64` appended to
/// the name.
pub fn put_bytes(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => object.insert(name.to_owned(), text.into()),
        Err(_) => object.insert(format!("{name}_base64"), BASE64_STANDARD.encode(bytes).into()),
    };
}

/// An object with only a key.
pub fn json_of_key(key: &[u8]) -> Map<String, Value> {
    let mut object = Map::new();
    put_bytes(&mut object, "key", key);
    object
}

/// A key with its value, revisions and version.
pub fn json_of_kv(kv: &v1::KeyValue) -> Value {
    let mut object = json_of_key(&kv.key);
    put_bytes(&mut object, "value", &kv.value);
    object.insert("create_revision".into(), kv.create_revision.into());
    object.insert("mod_revision".into(), kv.mod_revision.into());
    object.insert("version".into(), kv.version.into());
    object.into()
}

/// A key with its revisions and version, for `scan --keys-only`.
pub fn json_of_kv_without_value(kv: &v1::KeyValue) -> Value {
    let mut value = json_of_kv(kv);
    if let Some(object) = value.as_object_mut() {
        object.remove("value");
    }
    value
}

/// The object of a native key, with the lease in hexadecimal, as etcdctl accepts it. Many JSON parsers would
/// round a number of 64 bits.
pub fn json_of_etcd_kv(kv: &mvccpb::KeyValue, json_of_native: fn(&v1::KeyValue) -> Value) -> Value {
    let mut object = json_of_native(&native_kv(kv));
    object["lease"] = (kv.lease != 0).then(|| format!("{:x}", LeaseId(kv.lease))).into();
    object
}

pub fn native_kv(kv: &mvccpb::KeyValue) -> v1::KeyValue {
    v1::KeyValue {
        key: kv.key.clone(),
        value: kv.value.clone(),
        create_revision: kv.create_revision.unsigned_abs(),
        mod_revision: kv.mod_revision.unsigned_abs(),
        version: kv.version.unsigned_abs(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn bytes_in_json_are_text_or_base64() {
        assert_eq!(Value::from(json_of_key(b"k")), json!({"key": "k"}));
        assert_eq!(Value::from(json_of_key(b"\xff")), json!({"key_base64": "/w=="}));
    }
}
