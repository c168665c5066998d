//! Encodes the headers and trailers of answers. They are the same for all successful answers: three fields
//! that enter the client's HPACK table, and take one byte each afterwards.
//!
//! ```text
//!  headers   88 (:status 200)   content-type application/grpc   grpc-accept-encoding identity,gzip
//!  trailers  grpc-status 0
//! ```
//!
//! Invariants:
//! - No other field enters the client's table, so each index follows from the order of entry.
//! - If the client limits its table to less than the default size, the table is emptied once, and all
//!   fields are sent as literals.

use distribkv_base::http2::hpack::encoder::{Encoder, Entered, HeaderField};

/// `:status 200`, as an index into the static table.
const STATUS_200: u8 = 0x88;
/// The index of `:status` in the static table.
const STATUS: usize = 8;
/// The fields that enter the dynamic table.
const CONTENT_TYPE: HeaderField<'static> =
    HeaderField { index: 31, name: "content-type", value: "application/grpc" };
const ACCEPT_ENCODING: HeaderField<'static> =
    HeaderField { index: 0, name: "grpc-accept-encoding", value: "identity,gzip" };
const STATUS_OK: HeaderField<'static> = HeaderField { index: 0, name: "grpc-status", value: "0" };

/// A field of a failed answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Field {
    /// The name in lowercase.
    pub name: &'static str,
    /// The value, which contains only visible ASCII.
    pub value: String,
}

/// Encodes the fields of one connection's answers.
#[derive(Debug)]
pub(super) struct FieldWriter {
    encoder: Encoder,
    content_type: Entered,
    accept_encoding: Entered,
    status_ok: Entered,
}

impl Default for FieldWriter {
    fn default() -> Self {
        let encoder = Encoder::new([CONTENT_TYPE, ACCEPT_ENCODING, STATUS_OK]);
        Self { encoder, content_type: None, accept_encoding: None, status_ok: None }
    }
}

impl FieldWriter {
    /// Applies the client's limit for its table, in bytes.
    pub(super) fn limit_table(&mut self, bytes_max: usize) {
        self.encoder.limit_table(bytes_max);
    }

    /// Writes the headers of an answer.
    pub(super) fn head(&mut self, out: &mut Vec<u8>) {
        self.encoder.begin(out);
        out.push(STATUS_200);
        self.encoder.encode_indexed(CONTENT_TYPE, &mut self.content_type, out);
        self.encoder.encode_indexed(ACCEPT_ENCODING, &mut self.accept_encoding, out);
    }

    /// Writes the trailers of a successful answer.
    pub(super) fn ok(&mut self, out: &mut Vec<u8>) {
        self.encoder.begin(out);
        self.encoder.encode_indexed(STATUS_OK, &mut self.status_ok, out);
    }

    /// Writes the trailers of a failed answer.
    pub(super) fn trailers(&mut self, fields: &[Field], out: &mut Vec<u8>) {
        self.encoder.begin(out);
        encode_literals(fields, out);
    }

    /// Writes the headers of a failure without messages.
    pub(super) fn failure(&mut self, fields: &[Field], out: &mut Vec<u8>) {
        self.head(out);
        encode_literals(fields, out);
    }

    /// Writes the headers of a response that is not gRPC. The first field is `:status`.
    pub(super) fn response(&mut self, fields: &[(&str, &str)], out: &mut Vec<u8>) {
        self.encoder.begin(out);
        for (name, value) in fields {
            Encoder::encode_literal(HeaderField { index: 0, name: &name.to_ascii_lowercase(), value }, out);
        }
    }

    /// Writes the headers of an answer that is only an HTTP status.
    pub(super) fn http(&mut self, status: u16, out: &mut Vec<u8>) {
        self.encoder.begin(out);
        Encoder::encode_literal(
            HeaderField { index: STATUS, name: ":status", value: &status.to_string() },
            out,
        );
    }
}

fn encode_literals(fields: &[Field], out: &mut Vec<u8>) {
    for Field { name, value } in fields {
        Encoder::encode_literal(HeaderField { index: 0, name, value }, out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
        let mut out = Vec::new();
        write(&mut out);
        out
    }

    #[test]
    fn repeated_fields_take_one_byte() {
        let mut writer = FieldWriter::default();
        let first = encoded(|out| writer.head(out));
        assert_eq!(first, b"\x88\x5f\x10application/grpc\x40\x14grpc-accept-encoding\x0didentity,gzip");
        assert_eq!(encoded(|out| writer.head(out)), [0x88, 0xbf, 0xbe]);
        assert_eq!(encoded(|out| writer.ok(out)), b"\x40\x0bgrpc-status\x010");
        assert_eq!(encoded(|out| writer.ok(out)), [0xbe]);
        assert_eq!(encoded(|out| writer.head(out)), [0x88, 0xc0, 0xbf]);
        let fields = [Field { name: "grpc-status", value: "5".to_owned() }];
        assert_eq!(encoded(|out| writer.trailers(&fields, out)), b"\x00\x0bgrpc-status\x015");
        assert_eq!(encoded(|out| writer.failure(&fields, out)), b"\x88\xc0\xbf\x00\x0bgrpc-status\x015");
        assert_eq!(encoded(|out| writer.http(415, out)), b"\x08\x03415");
    }

    #[test]
    fn a_smaller_table_is_not_used() {
        let mut writer = FieldWriter::default();
        writer.ok(&mut Vec::new());
        writer.limit_table(4095);
        assert_eq!(encoded(|out| writer.ok(out)), b"\x20\x00\x0bgrpc-status\x010");
        writer.limit_table(0);
        assert_eq!(encoded(|out| writer.ok(out)), b"\x00\x0bgrpc-status\x010");
        writer.limit_table(65_536);
        assert_eq!(encoded(|out| writer.ok(out)), b"\x00\x0bgrpc-status\x010");
    }
}
