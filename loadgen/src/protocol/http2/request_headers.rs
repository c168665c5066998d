//! Encodes the headers of requests. All requests of a connection differ only in their path. Each header field
//! is therefore sent as text once, enters the server's dynamic table, and takes one byte from then on.
//!
//! ```text
//! 83 86                                               :method POST, :scheme http
//! :authority  :path  content-type  te  [grpc-timeout]   at first 41 .. / 44 .. / 5F .. / 40 ..,
//!                                                       then 80 | index
//! ```
//! Invariants:
//! - Pseudo-header fields come first, as the protocol requires.
//! - All fields of a connection fit into the server's dynamic table. No field is ever evicted, so the order
//!   of insertion determines its index. If the fields do not fit, or if the server asks for a smaller table
//!   than the default, all fields are sent as text and the table stays empty.
//! - Only the first token of a run enters the table. Later ones are sent as text.

use std::rc::Rc;

use distribkv_base::http2::hpack::DYNAMIC;
use distribkv_base::http2::hpack::encoder::{Encoder, Entered, HeaderField};

use crate::protocol::login::Tokens;

/// Indexes of the fields that every request has, before its path and after it.
const BEFORE_PATH: [usize; 1] = [0];
/// See [`BEFORE_PATH`].
const AFTER_PATH: [usize; 2] = [1, 2];
/// Index of `grpc-timeout`; the paths follow it.
const TIMEOUT: usize = 3;
/// Maximum number of fields, so that every table index fits into one byte.
const FIELDS_MAX: usize = 32;

const _: () = assert!(DYNAMIC + FIELDS_MAX < 127, "an index of the table is one byte");

/// The kind of a request's stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamKind {
    /// A single call, with a `grpc-timeout`.
    Call,
    /// A stream without a timeout. It lasts as long as the connection.
    LongLived,
}

#[derive(Debug)]
struct Field {
    /// Index of the name in HPACK's static table; 0: not in it.
    index: usize,
    name: &'static str,
    value: String,
}

impl Field {
    fn as_header(&self) -> HeaderField<'_> {
        HeaderField { index: self.index, name: self.name, value: &self.value }
    }
}

/// The header fields of all requests to one address.
#[derive(Debug)]
pub struct RequestHeaders {
    fields: Vec<Field>,
    /// If set, the last field is the first token.
    tokens: Option<Tokens>,
}

impl RequestHeaders {
    /// Creates the fields for requests to `authority` with any of `paths`. `timeout` is in gRPC's format.
    pub fn new(authority: &str, timeout: &str, paths: &[&'static str]) -> Self {
        let mut fields = vec![
            Field { index: 1, name: ":authority", value: authority.to_owned() },
            Field { index: 31, name: "content-type", value: "application/grpc".to_owned() },
            Field { index: 0, name: "te", value: "trailers".to_owned() },
            Field { index: 0, name: "grpc-timeout", value: timeout.to_owned() },
        ];
        assert_eq!(fields[TIMEOUT].name, "grpc-timeout");
        fields.extend(paths.iter().map(|path| Field { index: 4, name: ":path", value: (*path).to_owned() }));
        assert!(fields.len() <= FIELDS_MAX, "{} fields", fields.len());
        Self { fields, tokens: None }
    }

    /// Adds the field `token`, if there is a token.
    pub fn with_tokens(mut self, mut tokens: Tokens) -> Self {
        let first = tokens.borrow_and_update().clone();
        if let Some(first) = first {
            self.fields.push(Field { index: 0, name: "token", value: first.to_string() });
            self.tokens = Some(tokens);
        }
        self
    }
}

/// Encodes the request headers of one connection.
#[derive(Debug)]
pub struct HeaderEncoder {
    headers: Rc<RequestHeaders>,
    hpack: Encoder,
    /// The dynamic-table entry of each field.
    table_entries: Vec<Entered>,
}

impl HeaderEncoder {
    /// Creates the encoder of a new connection.
    pub fn new(headers: Rc<RequestHeaders>) -> Self {
        let hpack = Encoder::new(headers.fields.iter().map(Field::as_header));
        Self { hpack, table_entries: vec![None; headers.fields.len()], headers }
    }

    /// Sets the size of the server's dynamic table.
    pub fn limit_table(&mut self, bytes_max: usize) {
        self.hpack.limit_table(bytes_max);
    }

    /// Appends the headers of a request without the token. They do not enter the server's table.
    pub fn write_anonymous(&mut self, path: &str, out: &mut Vec<u8>) {
        self.hpack.begin(out);
        out.extend_from_slice(&[0x83, 0x86]);
        Encoder::encode_literal(HeaderField { index: 4, name: ":path", value: path }, out);
        for at in BEFORE_PATH.into_iter().chain(AFTER_PATH) {
            Encoder::encode_literal(self.headers.fields[at].as_header(), out);
        }
    }

    /// Appends the headers of a request for `paths[path]` to `out`.
    pub fn write(&mut self, path: usize, kind: StreamKind, out: &mut Vec<u8>) {
        self.hpack.begin(out);
        out.extend_from_slice(&[0x83, 0x86]);
        let timeout = match kind {
            StreamKind::Call => Some(TIMEOUT),
            StreamKind::LongLived => None,
        };
        for at in BEFORE_PATH.into_iter().chain([TIMEOUT + 1 + path]).chain(AFTER_PATH).chain(timeout) {
            let field = self.headers.fields[at].as_header();
            self.hpack.encode_indexed(field, &mut self.table_entries[at], out);
        }
        let Some(tokens) = &self.headers.tokens else { return };
        let last = self.headers.fields.len() - 1;
        let first = self.headers.fields[last].as_header();
        if !matches!(tokens.has_changed(), Ok(true)) {
            self.hpack.encode_indexed(first, &mut self.table_entries[last], out);
        } else if let Some(value) = tokens.borrow().as_deref() {
            Encoder::encode_literal(HeaderField { value, ..first }, out);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn writer(authority: &str) -> HeaderEncoder {
        HeaderEncoder::new(Rc::new(RequestHeaders::new(authority, "5S", &["/a/B", "/c/D"])))
    }

    fn written(writer: &mut HeaderEncoder, path: usize, kind: StreamKind) -> Vec<u8> {
        let mut out = Vec::new();
        writer.write(path, kind, &mut out);
        out
    }

    #[test]
    fn a_renewed_token_replaces_the_indexed_one() {
        let (login, tokens) = tokio::sync::watch::channel(Some("old".into()));
        let headers = RequestHeaders::new("h:1", "5S", &["/a/B"]).with_tokens(tokens);
        let mut encoder = HeaderEncoder::new(Rc::new(headers));
        let mut next = || {
            let mut out = Vec::new();
            encoder.write(0, StreamKind::Call, &mut out);
            out
        };
        assert!(next().ends_with(b"\x40\x05token\x03old") && next().ends_with(&[0xbe]));
        login.send_replace(Some("new".into()));
        assert!(next().ends_with(b"\xbf\x00\x05token\x03new"));
    }

    #[test]
    fn repeated_fields_are_sent_as_indexes() {
        let mut writer = writer("h:1");
        let first = written(&mut writer, 0, StreamKind::Call);
        assert!(first.starts_with(b"\x83\x86\x41\x03h:1\x44\x04/a/B\x5f\x10application/grpc\x40\x02te"));
        assert!(first.ends_with(b"\x08trailers\x40\x0cgrpc-timeout\x025S"));
        assert_eq!(written(&mut writer, 0, StreamKind::Call), [0x83, 0x86, 0xc2, 0xc1, 0xc0, 0xbf, 0xbe]);
        let other = written(&mut writer, 1, StreamKind::LongLived);
        assert_eq!(other, *b"\x83\x86\xc2\x44\x04/c/D\xc1\xc0");
        assert_eq!(written(&mut writer, 0, StreamKind::Call), [0x83, 0x86, 0xc3, 0xc2, 0xc1, 0xc0, 0xbf]);
    }

    #[test]
    fn a_smaller_table_stays_empty() {
        let mut writer = writer("h:1");
        written(&mut writer, 0, StreamKind::Call);
        writer.limit_table(0);
        let whole = written(&mut writer, 0, StreamKind::Call);
        assert_eq!(&whole[..8], b"\x20\x83\x86\x01\x03h:1");
        assert_eq!(written(&mut writer, 0, StreamKind::Call), whole[1..]);
    }

    #[test]
    fn fields_that_exceed_the_table_do_not_enter() {
        let mut writer = writer(&"h".repeat(5000));
        let whole = written(&mut writer, 0, StreamKind::Call);
        assert_eq!(whole[..6], [0x83, 0x86, 0x01, 0x7f, 0x89, 0x26]);
        assert_eq!(written(&mut writer, 0, StreamKind::Call), whole);
    }
}
