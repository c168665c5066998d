//! The header fields of answers. Only three are used: the HTTP status, the gRPC status and distribKV's error
//! details.

use std::rc::Rc;

use distribkv_base::http2::hpack::decoder::HeaderFields;

/// The used fields of a block.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fields {
    /// `:status`. Headers have it, trailers do not.
    pub http_status: Option<u16>,
    /// `grpc-status`, if it is a number.
    pub grpc_status: Option<u16>,
    /// The encoded value of `distribkv-error-bin`.
    pub detail: Option<Rc<[u8]>>,
}

#[derive(Clone, Copy, Debug)]
pub enum Name {
    HttpStatus,
    GrpcStatus,
    Detail,
    Other,
}

#[derive(Debug)]
pub enum ParsedField {
    HttpStatus(u16),
    GrpcStatus(u16),
    Detail(Rc<[u8]>),
    Ignored,
}

impl HeaderFields for Fields {
    type Name = Name;
    type Field = ParsedField;

    fn name(text: &[u8]) -> Name {
        match text {
            b":status" => Name::HttpStatus,
            b"grpc-status" => Name::GrpcStatus,
            b"distribkv-error-bin" => Name::Detail,
            _ => Name::Other,
        }
    }

    /// An invalid status is ignored. The answer then counts as malformed, because it has none.
    fn parse(name: Name, value: &[u8]) -> ParsedField {
        let status = || std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
        match name {
            Name::HttpStatus => status().map_or(ParsedField::Ignored, ParsedField::HttpStatus),
            Name::GrpcStatus => status().map_or(ParsedField::Ignored, ParsedField::GrpcStatus),
            Name::Detail => ParsedField::Detail(value.into()),
            Name::Other => ParsedField::Ignored,
        }
    }

    fn add(&mut self, field: &ParsedField, _bytes: usize) {
        match field {
            ParsedField::HttpStatus(status) => self.http_status = Some(*status),
            ParsedField::GrpcStatus(status) => self.grpc_status = Some(*status),
            ParsedField::Detail(detail) => self.detail = Some(Rc::clone(detail)),
            ParsedField::Ignored => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use distribkv_base::http2::hpack::decoder::Decoder;

    #[test]
    fn trailers_by_name_and_by_index() {
        let mut decoder = Decoder::new(4096);
        let mut block = vec![0x40, 11];
        block.extend(b"grpc-status\x0214\x40\x13distribkv-error-bin\x03abc");
        let want = Fields { http_status: None, grpc_status: Some(14), detail: Some(b"abc"[..].into()) };
        assert_eq!(decoder.decode(&block), Ok(want.clone()));
        assert_eq!(decoder.decode(&[0xbe, 0xbf]), Ok(want));
        let other = Fields { grpc_status: Some(0), ..Fields::default() };
        assert_eq!(decoder.decode(&[0x0f, 63 - 15, 1, b'0']), Ok(other));
        let status = Fields { http_status: Some(404), ..Fields::default() };
        assert_eq!(decoder.decode(&[0x8d]), Ok(status));
    }
}
