//! A streaming protobuf parser that extracts a few fields of a long response without buffering it. It counts
//! the rows of a scan and finds the revisions in the response to a compare-and-swap, which follow a value.
//!
//! ```text
//! prefix ─► message ─► field ─┬─ number: compared with the wanted paths
//!    ▲                        ├─ nested message: its fields are next
//!    └── end of message ──────┴─ anything else: skipped
//! ```
//! A path identifies a nested field by one byte per level: field 4 inside field 3 has the path 03 04.
//!
//! Invariants: memory use does not depend on the response. A message ends exactly where its last field does;
//! otherwise the response is malformed, and the parser stays in that state.

use crate::protocol::protobuf::{PREFIX_BYTES, read_varint};

/// Deepest nesting of messages; a path has one byte per level.
const DEPTH_MAX: usize = 5;
/// Longest tag with the number after it.
const HEAD_BYTES_MAX: usize = 20;
/// Largest accepted message.
const MESSAGE_BYTES_MAX: u32 = 1 << 30;

/// Paths of the fields to extract; 0 if there is no such field.
#[derive(Debug)]
pub struct FieldPaths {
    /// Nested messages to descend into.
    pub nested: &'static [u32],
    /// The field that occurs once per row.
    pub row: u32,
    /// Whether the comparison held.
    pub succeeded: u32,
    /// The revision that the command created or was served at.
    pub new_revision: u32,
    /// The current revision of the key.
    pub current_revision: u32,
}

/// A `distribkv.v1.PutResponse`.
pub const PUT: FieldPaths = FieldPaths {
    nested: &[0x01, 0x03],
    row: 0,
    succeeded: 0x02,
    new_revision: 0x0104,
    current_revision: 0x0304,
};
/// A stream of `distribkv.v1.ScanResponse`.
pub const SCAN: FieldPaths =
    FieldPaths { nested: &[], row: 0x01, succeeded: 0, new_revision: 0, current_revision: 0 };
/// An `etcdserverpb.TxnResponse` with a put, or with a range of one key.
pub const ETCD_TXN: FieldPaths = FieldPaths {
    nested: &[0x01, 0x03, 0x0301, 0x03_0102],
    row: 0,
    succeeded: 0x02,
    new_revision: 0x0103,
    current_revision: 0x0301_0203,
};
/// An `etcdserverpb.RangeResponse`.
pub const ETCD_RANGE: FieldPaths =
    FieldPaths { nested: &[], row: 0x02, succeeded: 0, new_revision: 0, current_revision: 0 };

/// The extracted values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Extracted {
    /// Complete messages.
    pub messages: u32,
    /// See [`FieldPaths::row`].
    pub rows: u32,
    /// See [`FieldPaths::succeeded`].
    pub succeeded: bool,
    /// See [`FieldPaths::new_revision`].
    pub new_revision: u64,
    /// See [`FieldPaths::current_revision`]; 0 if the key does not exist.
    pub current_revision: u64,
}

/// A part of a response, for callers that need more than [`Extracted`].
#[derive(Clone, Copy, Debug)]
pub enum Piece<'a> {
    /// The start of a field: its path, and its number or length.
    Field(u32, u64),
    /// Some bytes of the field with this path, which is not a nested message.
    Content(u32, &'a [u8]),
}

/// Parser state for one response.
#[derive(Clone, Debug, Default)]
pub struct FieldExtractor {
    /// The enclosing messages, outermost first.
    open: [OpenMessage; DEPTH_MAX],
    depth: usize,
    /// Buffered bytes of a prefix, or of a field's tag and number.
    head: [u8; HEAD_BYTES_MAX],
    head_len: usize,
    /// Remaining bytes of a skipped field.
    skip: usize,
    skipped_path: u32,
    malformed: bool,
    found: Extracted,
}

#[derive(Clone, Copy, Debug, Default)]
struct OpenMessage {
    path: u32,
    remaining: usize,
}

/// The tag of a field and the number after it.
#[derive(Clone, Copy)]
struct FieldHead {
    tag: u64,
    number: u64,
    /// The encoded length of both.
    len: usize,
}

impl FieldHead {
    fn read(bytes: &[u8]) -> Option<Self> {
        let (tag, rest) = read_varint(bytes)?;
        let (number, rest) = read_varint(rest)?;
        Some(Self { tag, number, len: bytes.len() - rest.len() })
    }
}

impl FieldExtractor {
    /// Whether the bytes so far cannot be the start of a response.
    pub fn is_malformed(&self) -> bool {
        self.malformed
    }

    /// Resets the parser for the next response.
    pub fn clear(&mut self) {
        (self.depth, self.head_len, self.skip, self.malformed) = (0, 0, 0, false);
        self.found = Extracted::default();
    }

    /// Parses more bytes, which are messages with their prefixes.
    pub fn push(&mut self, paths: &FieldPaths, bytes: &[u8]) {
        self.visit(paths, bytes, &mut |_| {});
    }

    /// Like [`Self::push`], and passes every field to `visitor` without copying it.
    pub fn visit(&mut self, paths: &FieldPaths, mut bytes: &[u8], visitor: &mut impl FnMut(Piece<'_>)) {
        while !bytes.is_empty() && !self.malformed {
            if self.skip > 0 {
                let skipped = self.skip.min(bytes.len());
                self.skip -= skipped;
                visitor(Piece::Content(self.skipped_path, &bytes[..skipped]));
                bytes = &bytes[skipped..];
                continue;
            }
            let may_start_field = self.depth > 0 && self.head_len == 0;
            if let Some(head) = may_start_field.then(|| FieldHead::read(bytes)).flatten() {
                bytes = &bytes[head.len..];
                self.take_field(paths, head, visitor);
                continue;
            }
            self.head[self.head_len] = bytes[0];
            self.head_len += 1;
            bytes = &bytes[1..];
            if self.depth == 0 { self.take_prefix() } else { self.take_head(paths, visitor) }
        }
    }

    /// Extracts the fields of a complete message without a prefix. Returns `None` if it is malformed.
    pub fn of_message(paths: &FieldPaths, message: &[u8]) -> Option<Extracted> {
        let mut extractor = Self::default();
        extractor.open(0, message.len());
        extractor.push(paths, message);
        extractor.found()
    }

    /// The extracted values; `None` if the response is malformed or ends within a message.
    pub fn found(&self) -> Option<Extracted> {
        let is_whole = self.depth == 0 && self.head_len == 0 && self.skip == 0 && !self.malformed;
        is_whole.then_some(self.found)
    }

    /// Starts a message once its prefix is complete.
    fn take_prefix(&mut self) {
        if self.head_len < PREFIX_BYTES {
            return;
        }
        let [flag, a, b, c, d, ..] = self.head;
        let len = u32::from_be_bytes([a, b, c, d]);
        self.head_len = 0;
        if flag != 0 || len > MESSAGE_BYTES_MAX {
            self.malformed = true;
            return;
        }
        self.open(0, len as usize);
    }

    /// Handles a field once its tag and number are complete.
    fn take_head(&mut self, paths: &FieldPaths, visitor: &mut impl FnMut(Piece<'_>)) {
        let Some(head) = FieldHead::read(&self.head[..self.head_len]) else {
            self.malformed = self.head_len == HEAD_BYTES_MAX;
            return;
        };
        self.head_len = 0;
        self.take_field(paths, head, visitor);
    }

    fn take_field(&mut self, paths: &FieldPaths, head: FieldHead, visitor: &mut impl FnMut(Piece<'_>)) {
        let FieldHead { tag, number, len: head_len } = head;
        let held = match tag & 7 {
            0 => Some(0),
            2 => usize::try_from(number).ok(),
            _ => None,
        };
        let outer = &mut self.open[self.depth - 1];
        let remaining = held.and_then(|held| outer.remaining.checked_sub(held)?.checked_sub(head_len));
        // Field numbers from 255 on share the byte 255, which no wanted path contains.
        let path = outer.path << 8 | u32::try_from(tag >> 3).unwrap_or(0xff).min(0xff);
        let (Some(held), Some(remaining)) = (held, remaining) else {
            self.malformed = true;
            return;
        };
        outer.remaining = remaining;
        self.store(paths, path, number);
        visitor(Piece::Field(path, number));
        if tag & 7 == 2 && self.depth < DEPTH_MAX && paths.nested.contains(&path) {
            self.open(path, held);
        } else {
            (self.skip, self.skipped_path) = (held, path);
            self.close();
        }
    }

    fn store(&mut self, paths: &FieldPaths, path: u32, number: u64) {
        if path == paths.row {
            self.found.rows += 1;
        } else if path == paths.succeeded {
            self.found.succeeded = number != 0;
        } else if path == paths.new_revision {
            self.found.new_revision = number;
        } else if path == paths.current_revision {
            self.found.current_revision = number;
        }
    }

    fn open(&mut self, path: u32, remaining: usize) {
        self.open[self.depth] = OpenMessage { path, remaining };
        self.depth += 1;
        self.close();
    }

    /// Leaves the messages that have no remaining bytes.
    fn close(&mut self) {
        while self.depth > 0 && self.open[self.depth - 1].remaining == 0 {
            self.depth -= 1;
            self.found.messages += u32::from(self.depth == 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use distribkv_client::wire::v1;
    use prost::Message as _;

    use super::*;

    fn framed(messages: &[impl prost::Message]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for message in messages {
            let body = message.encode_to_vec();
            bytes.push(0);
            bytes.extend((body.len() as u32).to_be_bytes());
            bytes.extend(body);
        }
        bytes
    }

    fn extract(paths: &FieldPaths, bytes: &[u8], size: usize) -> Option<Extracted> {
        let mut extractor = FieldExtractor::default();
        // State of an earlier response is discarded.
        extractor.push(paths, b"\0\0\0");
        extractor.clear();
        bytes.chunks(size).for_each(|part| extractor.push(paths, part));
        extractor.found()
    }

    fn header(revision: u64) -> Option<v1::ResponseHeader> {
        Some(v1::ResponseHeader { cluster_id: u64::MAX, node_id: 1, shard: 7, revision, term: 4 })
    }

    fn kv(len: usize) -> v1::KeyValue {
        v1::KeyValue {
            key: vec![b'k'; 16].into(),
            value: vec![0x18; len].into(),
            create_revision: 5,
            mod_revision: 300,
            version: 2,
        }
    }

    #[test]
    fn rows_are_counted_whatever_the_chunk_size() {
        let page =
            |rows| v1::ScanResponse { kvs: vec![kv(300); rows], headers: vec![header(9).expect("one")] };
        let bytes = framed(&[page(3), page(0), v1::ScanResponse::default(), page(97)]);
        for size in [1, 2, 7, 1000, bytes.len()] {
            let found = extract(&SCAN, &bytes, size).expect("whole messages");
            assert_eq!((found.rows, found.messages), (100, 4), "in pieces of {size} bytes");
        }
        assert_eq!(extract(&SCAN, b"", 1).map(|found| found.rows), Some(0));
    }

    #[test]
    fn revisions_of_a_compare_and_swap() {
        let good = v1::PutResponse { header: header(1 << 40), succeeded: true, previous: None, version: 3 };
        let found = Extracted { messages: 1, succeeded: true, new_revision: 1 << 40, ..Extracted::default() };
        assert_eq!(extract(&PUT, &framed(std::slice::from_ref(&good)), 3), Some(found));
        assert_eq!(FieldExtractor::of_message(&PUT, &good.encode_to_vec()), Some(found));
        for len in [0, 10, 100_000] {
            let conflict =
                v1::PutResponse { header: header(77), succeeded: false, previous: Some(kv(len)), version: 3 };
            let found =
                Extracted { messages: 1, new_revision: 77, current_revision: 300, ..Extracted::default() };
            assert_eq!(extract(&PUT, &framed(&[conflict]), 1000), Some(found), "{len} bytes");
        }
        let missing = v1::PutResponse { header: header(77), ..Default::default() };
        let found = Extracted { messages: 1, new_revision: 77, ..Extracted::default() };
        assert_eq!(extract(&PUT, &framed(&[missing]), 1), Some(found));
    }

    #[test]
    fn malformed_responses() {
        let cases: [&[u8]; 8] = [
            b"\x01\0\0\0\0",
            b"\0\x7f\0\0\0",
            b"\0\0\0\0",
            b"\0\0\0\0\x02\x0a",
            b"\0\0\0\0\x02\x0a\x05",
            b"\0\0\0\0\x02\x09\x01",
            b"\0\0\0\0\x07\x0a\x05abcd",
            &[&b"\0\0\0\0\x20"[..], &[0xff; 21]].concat(),
        ];
        for bytes in cases {
            assert_eq!(extract(&PUT, bytes, bytes.len()), None, "{}", bytes.escape_ascii());
        }
        // A nested message must not be larger than its parent.
        assert_eq!(extract(&PUT, b"\0\0\0\0\x04\x0a\x02\x20\x80", 9), None);
    }
}
