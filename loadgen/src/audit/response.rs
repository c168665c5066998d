//! Decodes answers of recorded operations into outcomes.
//!
//! An answer that cannot be decoded has an unknown outcome. [`etcd`](crate::protocol::etcd) documents the
//! field numbers of etcd's messages.

use distribkv_client::wire::v1;
use prost::Message as _;

use crate::audit::event::{ObservedValue, Outcome, Position, Tail};
use crate::audit::mark;
use crate::protocol::method::Method;
use crate::protocol::protobuf::{Field, read_field};
use crate::protocol::status::{ClerkError, ErrorKind, Failure};

/// The gRPC codes that mean that a request was not executed, if distribKV's own error details come with them:
/// INVALID_ARGUMENT, RESOURCE_EXHAUSTED, FAILED_PRECONDITION, UNAVAILABLE.
const NOT_EXECUTED: [u16; 4] = [3, 8, 9, 14];

/// Whether a failure guarantees that the operation was not executed and never will be. No error of etcd
/// guarantees this.
pub fn is_not_executed(method: Method, failure: Failure) -> bool {
    match failure.kind {
        ErrorKind::NoConnection | ErrorKind::Dropped => true,
        ErrorKind::Status { code, reason } => reason != 0 && NOT_EXECUTED.contains(&code) && !is_etcd(method),
        ErrorKind::Clerk(error) => error != ClerkError::CheckOutcome,
        ErrorKind::Http(_)
        | ErrorKind::Reset(_)
        | ErrorKind::ConnectionLost
        | ErrorKind::Timeout
        | ErrorKind::Malformed
        | ErrorKind::NotServing
        | ErrorKind::Unanswered
        | ErrorKind::Unwritten => false,
    }
}

fn is_etcd(method: Method) -> bool {
    match method {
        Method::EtcdGet | Method::EtcdPut | Method::EtcdDelete | Method::EtcdCas | Method::EtcdScan => true,
        Method::Get | Method::Put | Method::Append | Method::Delete | Method::Cas => false,
        Method::Scan | Method::Increment | Method::Check => false,
    }
}

/// Decodes the outcome of an operation from its answer. `salt` identifies the marks of this run.
pub fn outcome(salt: u64, method: Method, message: &[u8]) -> Outcome {
    let outcome = match method {
        Method::Get => get(salt, message),
        Method::Put | Method::Cas => put(salt, message),
        Method::Append => append(message),
        Method::Increment => increment(message),
        Method::Delete => delete(message),
        Method::EtcdGet => Etcd::read(salt, message).map(Etcd::of_range),
        Method::EtcdPut => Etcd::read(salt, message).map(Etcd::of_put),
        Method::EtcdDelete => Etcd::read(salt, message).map(Etcd::of_delete),
        Method::EtcdCas => etcd_cas(salt, message),
        Method::Scan | Method::EtcdScan | Method::Check => None,
    };
    outcome.unwrap_or(Outcome::Unknown)
}

fn position(header: Option<v1::ResponseHeader>) -> Option<Position> {
    header.map(|header| Position { shard: header.shard, revision: header.revision })
}

fn get(salt: u64, message: &[u8]) -> Option<Outcome> {
    let response = v1::GetResponse::decode(message).ok()?;
    let value = response.kv.map(|kv| observed(salt, &kv));
    Some(Outcome::Observed { at: position(response.header)?, value })
}

fn put(salt: u64, message: &[u8]) -> Option<Outcome> {
    let response = v1::PutResponse::decode(message).ok()?;
    let at = position(response.header)?;
    if response.succeeded {
        return Some(Outcome::Wrote { at, version: response.version, length: 0 });
    }
    Some(Outcome::Observed { at, value: response.previous.map(|kv| observed(salt, &kv)) })
}

fn append(message: &[u8]) -> Option<Outcome> {
    let response = v1::AppendResponse::decode(message).ok()?;
    let (version, length) = (response.version, response.length);
    response.succeeded.then_some(())?;
    Some(Outcome::Wrote { at: position(response.header)?, version, length })
}

fn increment(message: &[u8]) -> Option<Outcome> {
    let response = v1::IncrementResponse::decode(message).ok()?;
    Some(Outcome::Counted { at: position(response.header)?, sum: Some(response.value) })
}

/// Decodes the answer to a get of a counter.
pub fn counter(message: &[u8]) -> Option<Outcome> {
    let response = v1::GetResponse::decode(message).ok()?;
    let sum = response.kv.map_or(Some(0), |kv| String::from_utf8_lossy(&kv.value).parse().ok());
    Some(Outcome::Counted { at: position(response.header)?, sum })
}

fn delete(message: &[u8]) -> Option<Outcome> {
    let response = v1::DeleteResponse::decode(message).ok()?;
    let at = position(response.header)?;
    Some(if response.existed { Outcome::Deleted { at } } else { Outcome::Observed { at, value: None } })
}

fn observed(salt: u64, kv: &v1::KeyValue) -> ObservedValue {
    let of_value = value(salt, &kv.value);
    ObservedValue {
        mod_revision: kv.mod_revision,
        create_revision: kv.create_revision,
        version: kv.version,
        ..of_value
    }
}

/// The length, the checksum and the last mark of a value.
fn value(salt: u64, value: &[u8]) -> ObservedValue {
    let tail =
        |(mark, at): (u64, usize)| Tail { mark, offset: at as u32, crc: crc32fast::hash(&value[at..]) };
    let last = mark::last(salt, value).map(tail);
    ObservedValue {
        length: value.len() as u32,
        crc: crc32fast::hash(value),
        last,
        ..ObservedValue::default()
    }
}

/// The decoded fields of an etcd answer.
#[derive(Default)]
struct Etcd {
    at: Option<Position>,
    /// The value in the `kvs` of a RangeResponse.
    value: Option<ObservedValue>,
    /// The numeric field 2 of the answer itself: `deleted` or `succeeded`.
    number: u64,
}

impl Etcd {
    /// Decodes a RangeResponse, PutResponse or DeleteRangeResponse, or the first fields of a TxnResponse.
    fn read(salt: u64, mut message: &[u8]) -> Option<Self> {
        let mut found = Self::default();
        while !message.is_empty() {
            let (field, rest) = read_field(message)?;
            match field {
                Field::Bytes(1, header) => {
                    found.at = Some(Position { shard: 0, revision: number_in(header, 3)? });
                }
                Field::Bytes(2, kv) => found.value = Some(etcd_value(salt, kv)?),
                Field::Number(2, number) => found.number = number,
                Field::Bytes(..) | Field::Number(..) => {}
            }
            message = rest;
        }
        found.at.is_some().then_some(found)
    }

    fn position(&self) -> Position {
        self.at.expect("`read` returns only answers with a header")
    }

    fn of_range(self) -> Outcome {
        Outcome::Observed { at: self.position(), value: self.value }
    }

    fn of_put(self) -> Outcome {
        Outcome::Wrote { at: self.position(), version: 0, length: 0 }
    }

    fn of_delete(self) -> Outcome {
        let at = self.position();
        if self.number == 0 { Outcome::Observed { at, value: None } } else { Outcome::Deleted { at } }
    }
}

/// Decodes a TxnResponse: the success of a put, or the range with the key's current value.
fn etcd_cas(salt: u64, message: &[u8]) -> Option<Outcome> {
    let response = Etcd::read(salt, message)?;
    let at = response.position();
    if response.number != 0 {
        return Some(response.of_put());
    }
    let range = bytes_in(bytes_in(message, 3)?, 1)?;
    let value = match bytes_in(range, 2) {
        Some(kv) => Some(etcd_value(salt, kv)?),
        None => None,
    };
    Some(Outcome::Observed { at, value })
}

/// Decodes a KeyValue of etcd.
fn etcd_value(salt: u64, kv: &[u8]) -> Option<ObservedValue> {
    let of_value = value(salt, bytes_in(kv, 5).unwrap_or_default());
    let mod_revision = number_in(kv, 3)?;
    let create_revision = number_in(kv, 2)?;
    let version = number_in(kv, 4)?;
    Some(ObservedValue { mod_revision, create_revision, version, ..of_value })
}

/// A numeric field of a message; 0 if it is absent, `None` if the message cannot be decoded.
fn number_in(mut message: &[u8], wanted: u64) -> Option<u64> {
    let mut found = 0;
    while !message.is_empty() {
        let (field, rest) = read_field(message)?;
        if let Field::Number(number, value) = field
            && number == wanted
        {
            found = value;
        }
        message = rest;
    }
    Some(found)
}

/// A field of type bytes, string or message; `None` if it is absent.
pub fn bytes_in(mut message: &[u8], wanted: u64) -> Option<&[u8]> {
    while !message.is_empty() {
        let (field, rest) = read_field(message)?;
        if let Field::Bytes(number, bytes) = field
            && number == wanted
        {
            return Some(bytes);
        }
        message = rest;
    }
    None
}

/// The value in the answer to a read.
pub fn value_in(method: Method, message: &[u8]) -> Option<&[u8]> {
    let value_field = if is_etcd(method) { 5 } else { 2 };
    bytes_in(bytes_in(message, 2)?, value_field)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SALT: u64 = 0x0102_0304_0506_0708;

    fn header() -> Option<v1::ResponseHeader> {
        Some(v1::ResponseHeader { shard: 3, revision: 9, ..Default::default() })
    }

    fn at(shard: u32, revision: u64) -> Position {
        Position { shard, revision }
    }

    #[test]
    fn distribkv_answers_are_decoded() {
        let mut bytes = b"old".to_vec();
        mark::write(SALT, 77, &mut bytes);
        let kv = v1::KeyValue {
            value: bytes.clone().into(),
            create_revision: 5,
            mod_revision: 8,
            version: 2,
            ..Default::default()
        };
        let last = Some(Tail { mark: 77, offset: 3, crc: crc32fast::hash(&bytes[3..]) });
        let crc = crc32fast::hash(&bytes);
        let value =
            Some(ObservedValue { mod_revision: 8, create_revision: 5, version: 2, length: 19, crc, last });
        let outcome = |method, message: Vec<u8>| outcome(SALT, method, &message);
        let found = v1::GetResponse { header: header(), kv: Some(kv.clone()) }.encode_to_vec();
        assert_eq!(value_in(Method::Get, &found), Some(&bytes[..]));
        assert_eq!(outcome(Method::Get, found), Outcome::Observed { at: at(3, 9), value });
        let missing = v1::GetResponse { header: header(), kv: None };
        assert_eq!(
            outcome(Method::Get, missing.encode_to_vec()),
            Outcome::Observed { at: at(3, 9), value: None }
        );
        let put = v1::PutResponse { header: header(), succeeded: true, previous: None, version: 4 };
        let wrote = Outcome::Wrote { at: at(3, 9), version: 4, length: 0 };
        assert_eq!(outcome(Method::Put, put.encode_to_vec()), wrote);
        let conflict = v1::PutResponse { header: header(), previous: Some(kv), ..Default::default() };
        assert_eq!(outcome(Method::Cas, conflict.encode_to_vec()), Outcome::Observed { at: at(3, 9), value });
        let append = v1::AppendResponse { header: header(), succeeded: true, length: 70, version: 5 };
        let wrote = Outcome::Wrote { at: at(3, 9), version: 5, length: 70 };
        assert_eq!(outcome(Method::Append, append.encode_to_vec()), wrote);
        let delete =
            |existed| v1::DeleteResponse { header: header(), succeeded: true, existed, previous: None };
        assert_eq!(outcome(Method::Delete, delete(true).encode_to_vec()), Outcome::Deleted { at: at(3, 9) });
        let nothing = Outcome::Observed { at: at(3, 9), value: None };
        assert_eq!(outcome(Method::Delete, delete(false).encode_to_vec()), nothing);
        assert_eq!(outcome(Method::Get, b"\xff".to_vec()), Outcome::Unknown);
        assert_eq!(outcome(Method::Put, vec![]), Outcome::Unknown);
    }

    #[test]
    fn sums_are_decoded() {
        let counted = |sum| Outcome::Counted { at: at(3, 9), sum };
        let incremented = v1::IncrementResponse { header: header(), value: 7, version: 2 };
        assert_eq!(outcome(SALT, Method::Increment, &incremented.encode_to_vec()), counted(Some(7)));
        for (value, sum) in [(Some("12"), Some(12)), (Some("x"), None), (None, Some(0))] {
            let kv = value.map(|value| v1::KeyValue { value: value.into(), ..Default::default() });
            let got = v1::GetResponse { header: header(), kv };
            assert_eq!(counter(&got.encode_to_vec()), Some(counted(sum)));
        }
    }

    #[test]
    fn etcd_answers_are_decoded() {
        let header = b"\x0a\x04\x08\x01\x18\x4d";
        let kv = b"\x0a\x01k\x10\x05\x18\xac\x02\x20\x02\x2a\x03abc";
        let len = kv.len() as u8;
        let range = [&header[..], &[0x12, len], kv, b"\x20\x01"].concat();
        let crc = crc32fast::hash(b"abc");
        let value = Some(ObservedValue {
            mod_revision: 300,
            create_revision: 5,
            version: 2,
            length: 3,
            crc,
            last: None,
        });
        let outcome = |method, message: &[u8]| outcome(SALT, method, message);
        assert_eq!(outcome(Method::EtcdGet, &range), Outcome::Observed { at: at(0, 77), value });
        assert_eq!(value_in(Method::EtcdGet, &range), Some(&b"abc"[..]));
        assert_eq!(outcome(Method::EtcdGet, header), Outcome::Observed { at: at(0, 77), value: None });
        assert_eq!(outcome(Method::EtcdPut, header), Outcome::Wrote { at: at(0, 77), version: 0, length: 0 });
        let deleted = [&header[..], b"\x10\x01"].concat();
        assert_eq!(outcome(Method::EtcdDelete, &deleted), Outcome::Deleted { at: at(0, 77) });
        assert_eq!(outcome(Method::EtcdDelete, header), Outcome::Observed { at: at(0, 77), value: None });
        let swapped = [&header[..], b"\x10\x01\x1a\x02\x12\x00"].concat();
        assert_eq!(
            outcome(Method::EtcdCas, &swapped),
            Outcome::Wrote { at: at(0, 77), version: 0, length: 0 }
        );
        let conflict = [&header[..], &[0x1a, len + 4, 0x0a, len + 2, 0x12, len], kv].concat();
        assert_eq!(outcome(Method::EtcdCas, &conflict), Outcome::Observed { at: at(0, 77), value });
        let missing = [&header[..], b"\x1a\x02\x0a\x00"].concat();
        assert_eq!(outcome(Method::EtcdCas, &missing), Outcome::Observed { at: at(0, 77), value: None });
        assert_eq!(outcome(Method::EtcdPut, b""), Outcome::Unknown);
    }

    #[test]
    fn only_errors_of_distribkv_guarantee_that_nothing_was_executed() {
        let status = |code, reason| Failure::of(ErrorKind::Status { code, reason });
        assert!(is_not_executed(Method::Put, status(14, v1::Reason::NoLeader as i32)));
        assert!(is_not_executed(Method::Append, status(9, v1::Reason::Limit as i32)));
        assert!(!is_not_executed(Method::Put, status(14, 0)));
        assert!(!is_not_executed(Method::Put, status(2, v1::Reason::OutcomeUnknown as i32)));
        assert!(!is_not_executed(Method::EtcdPut, status(14, 1)));
        assert!(is_not_executed(Method::EtcdPut, Failure::of(ErrorKind::NoConnection)));
        assert!(!is_not_executed(Method::Put, Failure::of(ErrorKind::Timeout)));
    }

    #[test]
    fn errors_of_the_clerk_keep_their_guarantee() {
        use distribkv_client::{Cause, Error, FailedAttempt};
        let last = FailedAttempt { address: "a:1".into(), cause: Cause::Unreached, detail: String::new() };
        for error in [
            Error::TryAgain { last: None },
            Error::SlowDown { last: None },
            Error::FreeSpace { last: last.clone() },
            Error::ChangeRequest { last },
            Error::CheckOutcome { last: None },
            Error::Reconnect,
        ] {
            let failure = Failure::of(ErrorKind::Clerk(ClerkError::of(&error)));
            assert_eq!(is_not_executed(Method::Put, failure), error.is_not_executed(), "{error}");
        }
    }
}
