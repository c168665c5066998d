//! Decodes the few fields of a response that loadgen needs.
//!
//! Most responses are short, or have these fields at the beginning: their first bytes are buffered until the
//! response is complete. The other responses are parsed as they arrive, see [`FieldExtractor`].

use crate::protocol::field_extractor::{self, FieldExtractor, FieldPaths};
use crate::protocol::method::Method;
use crate::protocol::protobuf::{Field, PREFIX_BYTES, read_field};

/// Buffered bytes of a response: enough for the prefix, a response header and the next field.
const KEPT_BYTES: usize = 96;

/// The result of a successful call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The operation took effect: a write was made, a key was found or deleted, the server is serving.
    Done,
    /// The key does not exist, or the server is not serving.
    Absent,
    /// A scan returned this number of rows.
    Rows(u32),
    /// The comparison held; the write created this revision.
    Swapped(u64),
    /// The comparison failed: the key has this revision, or 0 if it does not exist.
    Conflict(u64),
    /// Not a valid response to the method.
    Malformed,
}

/// A response that is being received.
#[derive(Clone, Debug)]
pub struct ResponseReader {
    kept: [u8; KEPT_BYTES],
    len: usize,
    extractor: FieldExtractor,
}

impl Default for ResponseReader {
    fn default() -> Self {
        Self { kept: [0; KEPT_BYTES], len: 0, extractor: FieldExtractor::default() }
    }
}

impl ResponseReader {
    /// Resets the reader for the response to a call of this method.
    pub fn clear(&mut self, method: Method) {
        self.len = 0;
        if field_paths_of(method).is_some() {
            self.extractor.clear();
        }
    }

    /// Adds more bytes of the response.
    pub fn push(&mut self, method: Method, bytes: &[u8]) {
        if let Some(paths) = field_paths_of(method) {
            return self.extractor.push(paths, bytes);
        }
        if self.len < KEPT_BYTES {
            let kept = bytes.len().min(KEPT_BYTES - self.len);
            self.kept[self.len..self.len + kept].copy_from_slice(&bytes[..kept]);
        }
        self.len += bytes.len();
    }

    /// Decodes the complete response.
    pub fn read(&self, method: Method) -> Reply {
        if field_paths_of(method).is_some() {
            return from_extracted(method, self.extractor.found());
        }
        let kept = &self.kept[..self.len.min(KEPT_BYTES)];
        let Some((prefix, message)) = kept.split_first_chunk::<PREFIX_BYTES>() else {
            return Reply::Malformed;
        };
        let announced = u32::from_be_bytes([prefix[1], prefix[2], prefix[3], prefix[4]]) as usize;
        if prefix[0] != 0 || announced != self.len - PREFIX_BYTES {
            return Reply::Malformed;
        }
        from_message(method, message)
    }
}

/// Decodes an `OperationResult` of a Pipeline or a Batch.
pub fn of_result(method: Method, result: &[u8]) -> Reply {
    let number = match method {
        Method::Get => 1,
        Method::Put | Method::Cas => 2,
        Method::Append => 3,
        Method::Delete => 4,
        Method::Scan | Method::Increment | Method::Check => return Reply::Malformed,
        Method::EtcdGet | Method::EtcdPut | Method::EtcdDelete | Method::EtcdCas | Method::EtcdScan => {
            return Reply::Malformed;
        }
    };
    let message = match read_field(result) {
        Some((Field::Bytes(found, message), _)) if found == number => message,
        Some(_) | None => return Reply::Malformed,
    };
    match field_paths_of(method) {
        Some(paths) => from_extracted(method, FieldExtractor::of_message(paths, message)),
        None => from_message(method, message),
    }
}

/// The fields to extract while a response arrives, or `None` if its beginning is buffered instead.
fn field_paths_of(method: Method) -> Option<&'static FieldPaths> {
    match method {
        Method::Cas => Some(&field_extractor::PUT),
        Method::Scan => Some(&field_extractor::SCAN),
        Method::EtcdCas => Some(&field_extractor::ETCD_TXN),
        Method::EtcdScan => Some(&field_extractor::ETCD_RANGE),
        Method::Get | Method::Put | Method::Append | Method::Delete | Method::Check => None,
        Method::EtcdGet | Method::EtcdPut | Method::EtcdDelete | Method::Increment => None,
    }
}

/// The reply that the extracted fields stand for.
fn from_extracted(method: Method, found: Option<field_extractor::Extracted>) -> Reply {
    match (found, method) {
        (Some(found), Method::Scan | Method::EtcdScan) => Reply::Rows(found.rows),
        (Some(found), _) if found.messages != 1 => Reply::Malformed,
        (Some(found), _) if found.succeeded => Reply::Swapped(found.new_revision),
        (Some(found), _) => Reply::Conflict(found.current_revision),
        (None, _) => Reply::Malformed,
    }
}

/// Decodes a message whose beginning was buffered.
fn from_message(method: Method, message: &[u8]) -> Reply {
    match method {
        Method::Put | Method::Append | Method::Increment | Method::EtcdPut => Reply::Done,
        // `kv` of a `GetResponse`, `kvs` of a `RangeResponse`.
        Method::Get | Method::EtcdGet => holds_bytes(message),
        // `existed` of a `DeleteResponse`, `deleted` of a `DeleteRangeResponse`.
        Method::Delete => holds_number(message, 3),
        Method::EtcdDelete => holds_number(message, 2),
        Method::Check if message == [0x08, 0x01] => Reply::Done,
        Method::Check => Reply::Absent,
        Method::Cas | Method::Scan | Method::EtcdCas | Method::EtcdScan => Reply::Malformed,
    }
}

/// Returns [`Reply::Done`] if the message has field 2, which holds bytes.
fn holds_bytes(mut message: &[u8]) -> Reply {
    while !message.is_empty() {
        // The content of the field may be missing, because only the beginning is buffered.
        if message[0] == 0x12 {
            return Reply::Done;
        }
        let Some((_, rest)) = read_field(message) else { return Reply::Malformed };
        message = rest;
    }
    Reply::Absent
}

/// Returns [`Reply::Done`] if the message has the number `wanted` with a value other than 0.
fn holds_number(mut message: &[u8], wanted: u64) -> Reply {
    let mut reply = Reply::Absent;
    while !message.is_empty() {
        let Some((field, rest)) = read_field(message) else { return Reply::Malformed };
        match field {
            Field::Number(number, value) if number == wanted && value != 0 => reply = Reply::Done,
            Field::Number(..) | Field::Bytes(..) => {}
        }
        message = rest;
    }
    reply
}

#[cfg(test)]
mod tests {
    use distribkv_client::wire::{health, v1};
    use prost::Message as _;

    use super::*;

    fn framed(body: &[u8]) -> Vec<u8> {
        [&[0][..], &(body.len() as u32).to_be_bytes(), body].concat()
    }

    fn encoded(message: &impl prost::Message) -> Vec<u8> {
        framed(&message.encode_to_vec())
    }

    fn read(method: Method, bytes: &[u8]) -> Reply {
        let mut reader = ResponseReader::default();
        reader.push(method, b"\0\0\0\0\x09an earlier response");
        reader.clear(method);
        for part in bytes.chunks(7) {
            reader.push(method, part);
        }
        reader.read(method)
    }

    fn header() -> Option<v1::ResponseHeader> {
        Some(v1::ResponseHeader {
            cluster_id: u64::MAX,
            node_id: u32::MAX,
            shard: u32::MAX,
            revision: u64::MAX,
            term: u64::MAX,
        })
    }

    #[test]
    fn gets_puts_and_checks() {
        let header = header();
        let missing = v1::GetResponse { header, kv: None };
        assert_eq!(read(Method::Get, &encoded(&missing)), Reply::Absent);
        for len in [0, 10, 100_000] {
            let kv = Some(v1::KeyValue { value: vec![1; len].into(), ..Default::default() });
            assert_eq!(
                read(Method::Get, &encoded(&v1::GetResponse { header, kv })),
                Reply::Done,
                "{len} bytes"
            );
        }
        assert_eq!(read(Method::Put, &encoded(&v1::PutResponse::default())), Reply::Done);
        assert_eq!(read(Method::Check, &encoded(&health::HealthCheckResponse { status: 1 })), Reply::Done);
        assert_eq!(read(Method::Check, &encoded(&health::HealthCheckResponse { status: 2 })), Reply::Absent);
    }

    #[test]
    fn deletes_compare_and_swaps_and_scans() {
        let header = header();
        let delete = |existed| v1::DeleteResponse { header, succeeded: true, existed, previous: None };
        assert_eq!(read(Method::Delete, &encoded(&delete(true))), Reply::Done);
        assert_eq!(read(Method::Delete, &encoded(&delete(false))), Reply::Absent);
        let swapped = v1::PutResponse { header, succeeded: true, ..Default::default() };
        assert_eq!(read(Method::Cas, &encoded(&swapped)), Reply::Swapped(u64::MAX));
        let previous =
            Some(v1::KeyValue { value: vec![1; 500].into(), mod_revision: 9, ..Default::default() });
        let conflict = v1::PutResponse { header, previous, ..Default::default() };
        assert_eq!(read(Method::Cas, &encoded(&conflict)), Reply::Conflict(9));
        assert_eq!(read(Method::Cas, b""), Reply::Malformed);
        let page = v1::ScanResponse { kvs: vec![v1::KeyValue::default(); 3], headers: vec![] };
        assert_eq!(read(Method::Scan, &encoded(&page).repeat(2)), Reply::Rows(6));
        assert_eq!(read(Method::Scan, b""), Reply::Rows(0));
    }

    #[test]
    fn etcd_responses() {
        let header = b"\x0a\x06\x08\x01\x10\x02\x18\x4d";
        let kv = b"\x0a\x01k\x10\x05\x18\xac\x02\x20\x02\x2a\x03abc";
        let (len, range_len) = (kv.len() as u8, kv.len() as u8 + 2);
        let range = [&header[..], &[0x12, len], kv, b"\x20\x01"].concat();
        assert_eq!(read(Method::EtcdGet, &framed(&range)), Reply::Done);
        assert_eq!(read(Method::EtcdGet, &framed(header)), Reply::Absent);
        assert_eq!(read(Method::EtcdScan, &framed(&[&range[..], &[0x12, len], kv].concat())), Reply::Rows(2));
        assert_eq!(read(Method::EtcdPut, &framed(header)), Reply::Done);
        assert_eq!(read(Method::EtcdDelete, &framed(&[&header[..], b"\x10\x01"].concat())), Reply::Done);
        assert_eq!(read(Method::EtcdDelete, &framed(header)), Reply::Absent);
        let swapped = [&header[..], b"\x10\x01\x1a\x02\x12\x00"].concat();
        assert_eq!(read(Method::EtcdCas, &framed(&swapped)), Reply::Swapped(77));
        let conflict = [&header[..], &[0x1a, range_len + 2, 0x0a, range_len, 0x12, len], kv].concat();
        assert_eq!(read(Method::EtcdCas, &framed(&conflict)), Reply::Conflict(300));
        let missing = [&header[..], b"\x1a\x02\x0a\x00"].concat();
        assert_eq!(read(Method::EtcdCas, &framed(&missing)), Reply::Conflict(0));
    }

    #[test]
    fn results_of_a_pipeline() {
        use v1::operation_result::Result as Of;
        let result = |of| v1::OperationResult { result: Some(of) }.encode_to_vec();
        let put =
            result(Of::Put(v1::PutResponse { header: header(), succeeded: true, ..Default::default() }));
        assert_eq!(of_result(Method::Put, &put), Reply::Done);
        assert_eq!(of_result(Method::Cas, &put), Reply::Swapped(u64::MAX));
        // A response to another operation.
        assert_eq!(of_result(Method::Get, &put), Reply::Malformed);
        let conflict = result(Of::Put(v1::PutResponse { header: header(), ..Default::default() }));
        assert_eq!(of_result(Method::Cas, &conflict), Reply::Conflict(0));
        let gone = result(Of::Delete(v1::DeleteResponse { existed: false, ..Default::default() }));
        assert_eq!(of_result(Method::Delete, &gone), Reply::Absent);
        assert_eq!(of_result(Method::Put, b""), Reply::Malformed);
    }

    #[test]
    fn malformed_responses() {
        assert_eq!(read(Method::Put, b""), Reply::Malformed);
        assert_eq!(read(Method::Put, b"\0\0\0\0\x02a"), Reply::Malformed);
        assert_eq!(read(Method::Put, b"\x01\0\0\0\0"), Reply::Malformed);
        assert_eq!(read(Method::Get, b"\0\0\0\0\x02\x0a\x09"), Reply::Malformed);
        assert_eq!(read(Method::Get, b"\0\0\0\0\x02\x09\x01"), Reply::Malformed);
        assert_eq!(read(Method::Delete, b"\0\0\0\0\x02\x0a\x09"), Reply::Malformed);
    }
}
