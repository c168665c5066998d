//! The headers and trailers of gRPC.
//!
//! ```text
//! request    :path /package.Service/Method, content-type application/grpc[+proto],
//!            grpc-timeout 1 to 8 digits and a unit (H M S m u n), grpc-encoding absent, identity or gzip
//! answer     :status 200, content-type application/grpc, grpc-accept-encoding identity,gzip (see `http2`)
//! trailers   grpc-status, grpc-message (percent-encoded),
//!            distribkv-error-bin (an encoded Error in base64, without padding)
//! ```
//!
//! Invariants:
//! - Values made from a status contain only visible ASCII, whatever its message contains.
//! - A failure before the first message is a single HEADERS frame (trailers-only).
//!
//! `te`, user agents and custom metadata are ignored.

use std::fmt::Write as _;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine as _};
use prost::Message as _;

use super::status::Status;
use crate::http2::{Field, RequestFields};

const METHOD_NOT_ALLOWED: u16 = 405;
const UNSUPPORTED_MEDIA_TYPE: u16 = 415;
const HEADERS_TOO_LARGE: u16 = 431;

/// The compression of a stream's messages, from its `grpc-encoding`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Encoding {
    /// No compression.
    #[default]
    Identity,
    /// Messages may be compressed with gzip. The prefix of each message has a flag for it.
    Gzip,
}

/// The fields of a failure. They are sent as trailers, or in the headers of an answer without messages.
pub(crate) fn status_fields(status: &Status) -> [Field; 3] {
    [
        Field { name: "grpc-status", value: status.code().as_str().to_owned() },
        Field { name: "grpc-message", value: percent_encode(&status.error().message) },
        Field {
            name: "distribkv-error-bin",
            value: BASE64_STANDARD_NO_PAD.encode(status.error().encode_to_vec()),
        },
    ]
}

/// The answer to a request with invalid headers.
pub(crate) enum HeaderError {
    /// An HTTP status, because the request is not gRPC.
    Http(u16),
    Grpc(Status),
}

/// Checks the headers that all methods have in common. Returns the client's timeout, if set, and the
/// compression of its messages.
pub(crate) fn check(
    fields: &RequestFields,
    list_bytes_max: u32,
) -> Result<(Option<Duration>, Encoding), HeaderError> {
    if fields.is_post == Some(true) && fields.is_grpc == Some(true) {
        return check_grpc(fields, list_bytes_max as usize).map_err(HeaderError::Grpc);
    }
    Err(HeaderError::Http(match fields.is_post {
        _ if fields.list_bytes > list_bytes_max as usize => HEADERS_TOO_LARGE,
        Some(true) => UNSUPPORTED_MEDIA_TYPE,
        _ => METHOD_NOT_ALLOWED,
    }))
}

fn check_grpc(fields: &RequestFields, list_bytes_max: usize) -> Result<(Option<Duration>, Encoding), Status> {
    if fields.list_bytes > list_bytes_max {
        let found = format_args!("{} bytes", fields.list_bytes);
        return Err(Status::limit("request metadata", found, list_bytes_max));
    }
    let encoding = match fields.encoding.as_deref() {
        None => Encoding::Identity,
        Some("gzip") => Encoding::Gzip,
        Some(other) => {
            let text = format!("grpc-encoding {other:?} is not supported: use identity or gzip");
            return Err(Status::unimplemented(text));
        }
    };
    match &fields.timeout {
        None => Ok((None, encoding)),
        Some(Ok(timeout)) => Ok((Some(*timeout), encoding)),
        Some(Err(text)) => {
            Err(Status::invalid(format!("invalid grpc-timeout {text:?}: expected 1 to 8 digits and a unit")))
        }
    }
}

/// Encodes a status message as gRPC requires it: visible ASCII except `%` is unchanged, every other byte
/// becomes `%XX`.
fn percent_encode(text: &str) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'%' | 0..=0x1F | 0x7F..=0xFF => {
                write!(encoded, "%{byte:02X}").expect("writing to a String cannot fail")
            }
            _ => encoded.push(char::from(byte)),
        }
    }
    encoded
}

#[cfg(test)]
mod tests {
    use distribkv_client::wire::v1::Reason;

    use super::*;
    use crate::grpc::status::{Code, MESSAGE_BYTES_MAX};

    #[test]
    fn percent_encoding() {
        assert_eq!(percent_encode("50 % of\n\u{e9}"), "50 %25 of%0A%C3%A9");
    }

    #[test]
    fn any_message_makes_valid_fields() {
        let text: String = (0..=255_u8).map(char::from).collect::<String>().repeat(20);
        let fields = status_fields(&Status::new(Code::Internal, Reason::Unspecified, text));
        assert!(fields.iter().all(|field| field.value.bytes().all(|byte| (b' '..0x7f).contains(&byte))));
        assert!(fields[1].value.len() <= 3 * MESSAGE_BYTES_MAX);
        assert!(fields[2].value.len() <= 2 * MESSAGE_BYTES_MAX);
    }
}
