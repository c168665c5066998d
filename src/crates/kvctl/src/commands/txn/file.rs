//! Parses the JSON file of `kvctl txn`, whose format the help of that command describes.
//!
//! Invariant: unknown fields are errors. If they were ignored, a misspelt condition would always hold.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use distribkv_base::input::text::without_mark;
use distribkv_client::wire::v1;
use distribkv_client::wire::v1::condition::{Comparison, Target};
use distribkv_client::wire::v1::operation::Operation;
use serde::Deserialize;

use crate::shared::values::{check_ttl_ms, read_ttl_ms};

/// The content of the file. Missing lists are empty.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default)]
    conditions: Vec<ConditionText>,
    #[serde(default)]
    then: Vec<OperationText>,
    #[serde(default)]
    otherwise: Vec<OperationText>,
}

/// A condition. It must have exactly one target (a version, revision or value), which [`condition`] checks.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ConditionText {
    key: Option<String>,
    key_base64: Option<String>,
    #[serde(default)]
    comparison: ComparisonText,
    version: Option<u64>,
    create_revision: Option<u64>,
    mod_revision: Option<u64>,
    value: Option<String>,
    value_base64: Option<String>,
}

#[derive(Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "snake_case")]
enum ComparisonText {
    #[default]
    Equal,
    NotEqual,
    Less,
    Greater,
}

/// An operation: an object with a single field, whose name is the kind of operation.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum OperationText {
    Get(KeyText),
    Put(WriteText),
    Append(AppendText),
    Delete(DeleteText),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct KeyText {
    key: Option<String>,
    key_base64: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WriteText {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    #[serde(default)]
    return_previous: bool,
    #[serde(default, deserialize_with = "read_ttl_ms")]
    ttl_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AppendText {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DeleteText {
    key: Option<String>,
    key_base64: Option<String>,
    #[serde(default)]
    return_previous: bool,
}

/// Parses the content of a transaction file. An error is the text for the user.
pub fn parse(text: &[u8]) -> Result<v1::ExpiringTxnRequest, String> {
    let text = without_mark(text)?;
    let file: File = serde_json::from_slice(text).map_err(|error| format!("not a transaction: {error}"))?;
    let then_ttl_ms = file.then.iter().map(ttl_ms).collect::<Result<_, _>>()?;
    let otherwise_ttl_ms = file.otherwise.iter().map(ttl_ms).collect::<Result<_, _>>()?;
    let txn = v1::TxnRequest {
        id: None,
        conditions: file.conditions.into_iter().map(condition).collect::<Result<_, _>>()?,
        then: file.then.into_iter().map(operation).collect::<Result<_, _>>()?,
        otherwise: file.otherwise.into_iter().map(operation).collect::<Result<_, _>>()?,
    };
    Ok(v1::ExpiringTxnRequest { txn: Some(txn), then_ttl_ms, otherwise_ttl_ms })
}

/// The time to live of an operation; 0: none.
fn ttl_ms(text: &OperationText) -> Result<u64, String> {
    match text {
        OperationText::Put(WriteText { ttl_ms: Some(ttl_ms), .. }) => {
            check_ttl_ms(*ttl_ms).map_err(|fault| format!("ttl_ms: {fault}"))
        }
        _ => Ok(0),
    }
}

/// Converts a condition to its protobuf message.
fn condition(text: ConditionText) -> Result<v1::Condition, String> {
    let comparison = match text.comparison {
        ComparisonText::Equal => Comparison::Equal,
        ComparisonText::NotEqual => Comparison::NotEqual,
        ComparisonText::Less => Comparison::Less,
        ComparisonText::Greater => Comparison::Greater,
    };
    let has_value = text.value.is_some() || text.value_base64.is_some();
    let value = if has_value { Some(field("value", text.value, text.value_base64)?) } else { None };
    let mut targets = [
        text.version.map(Target::Version),
        text.create_revision.map(Target::CreateRevision),
        text.mod_revision.map(Target::ModRevision),
        value.map(Target::Value),
    ]
    .into_iter()
    .flatten();
    let (Some(target), None) = (targets.next(), targets.next()) else {
        let targets = "version, create_revision, mod_revision and value";
        return Err(format!("exactly one of {targets} in a condition is needed"));
    };
    let key = field("key", text.key, text.key_base64)?;
    Ok(v1::Condition { key, comparison: comparison.into(), target: Some(target) })
}

/// Converts an operation to its protobuf message. Within a transaction it has no request id or condition.
fn operation(text: OperationText) -> Result<v1::Operation, String> {
    let operation = match text {
        OperationText::Get(get) => {
            let key = field("key", get.key, get.key_base64)?;
            Operation::Get(v1::GetRequest { key, ..v1::GetRequest::default() })
        }
        OperationText::Put(put) => Operation::Put(v1::PutRequest {
            key: field("key", put.key, put.key_base64)?,
            value: field("value", put.value, put.value_base64)?,
            return_previous: put.return_previous,
            ..v1::PutRequest::default()
        }),
        OperationText::Append(append) => Operation::Append(v1::AppendRequest {
            key: field("key", append.key, append.key_base64)?,
            value: field("value", append.value, append.value_base64)?,
            ..v1::AppendRequest::default()
        }),
        OperationText::Delete(delete) => Operation::Delete(v1::DeleteRequest {
            key: field("key", delete.key, delete.key_base64)?,
            return_previous: delete.return_previous,
            ..v1::DeleteRequest::default()
        }),
    };
    Ok(v1::Operation { operation: Some(operation) })
}

/// Returns a key or a value from one of its two fields. It may be empty, but not missing.
fn field(name: &str, text: Option<String>, base64: Option<String>) -> Result<Bytes, String> {
    match (text, base64) {
        (Some(text), None) => Ok(text.into()),
        (None, Some(base64)) => BASE64_STANDARD
            .decode(base64)
            .map(Bytes::from)
            .map_err(|_| format!("{name}_base64 is not base64")),
        _ => Err(format!("exactly one of {name} and {name}_base64 is needed")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_every_part() {
        let request = parse(
            br#"{"conditions": [{"key": "a", "mod_revision": 7},
                                {"key_base64": "/w==", "comparison": "not_equal", "value": ""}],
                 "then": [{"put": {"key": "a", "value_base64": "AAE=", "return_previous": true, "ttl_ms": 9}},
                          {"append": {"key": "b", "value": "x"}}],
                 "otherwise": [{"get": {"key": "a"}}, {"delete": {"key": "a"}}]}"#,
        )
        .expect("a valid transaction");
        assert_eq!((request.then_ttl_ms, request.otherwise_ttl_ms), (vec![9, 0], vec![0, 0]));
        let txn = request.txn.expect("it is always set");
        let target = Some(Target::ModRevision(7));
        let first = v1::Condition { key: "a".into(), comparison: Comparison::Equal.into(), target };
        assert_eq!(txn.conditions[0], first);
        let target = Some(Target::Value(Bytes::new()));
        let key = Bytes::from_static(&[0xff]);
        assert_eq!(txn.conditions[1], v1::Condition { key, comparison: Comparison::NotEqual.into(), target });
        let value = Bytes::from_static(&[0, 1]);
        let put = v1::PutRequest { key: "a".into(), value, return_previous: true, ..Default::default() };
        assert_eq!(txn.then[0].operation, Some(Operation::Put(put)));
        assert_eq!((txn.then.len(), txn.otherwise.len()), (2, 2));
    }

    #[test]
    fn a_byte_order_mark_and_crlf_are_accepted() {
        let request = parse(b"\xef\xbb\xbf{\"then\": [\r\n  {\"get\": {\"key\": \"a\"}}\r\n]}\r\n")
            .expect("the same text");
        assert_eq!(request.txn.map(|txn| txn.then.len()), Some(1));
        let fault = parse(b"\xff\xfe{\0}\0").expect_err("UTF-16");
        assert!(fault.contains("save it as UTF-8"), "{fault}");
    }

    #[test]
    fn invalid_files_are_refused() {
        for (text, expected) in [
            ("", "not a transaction"),
            ("7", "not a transaction"),
            (r#"{"conditons": []}"#, "unknown field"),
            (r#"{"then": [{"incr": {"key": "a"}}]}"#, "unknown variant"),
            (r#"{"then": [{"get": {"key": "a", "value": "b"}}]}"#, "unknown field"),
            (r#"{"then": [{"put": {"key": "a"}}]}"#, "one of value and value_base64"),
            (r#"{"then": [{"put": {"key": "a", "value": "", "ttl_ms": 0}}]}"#, "from 1ms to 100 years"),
            (r#"{"then": [{"append": {"key": "a", "value": "", "ttl_ms": 1}}]}"#, "unknown field"),
            (r#"{"then": [{"get": {}}]}"#, "one of key and key_base64"),
            (r#"{"then": [{"get": {"key_base64": "x"}}]}"#, "key_base64 is not base64"),
            (r#"{"then": [{"get": {"key_base64": "Zg"}}]}"#, "key_base64 is not base64"),
            (r#"{"then": [{"get": {"key_base64": "Zh=="}}]}"#, "key_base64 is not base64"),
            (r#"{"conditions": [{"key": "a"}]}"#, "exactly one of version"),
            (r#"{"conditions": [{"key": "a", "version": 1, "mod_revision": 2}]}"#, "exactly one of version"),
            (r#"{"conditions": [{"key": "a", "version": -1}]}"#, "not a transaction"),
        ] {
            let fault = parse(text.as_bytes());
            assert!(fault.as_ref().is_err_and(|fault| fault.contains(expected)), "{text}: {fault:?}");
        }
    }
}
