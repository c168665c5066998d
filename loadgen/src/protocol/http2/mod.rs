//! An HTTP/2 client (RFC 9113), limited to the needs of gRPC calls.
//!
//! ```text
//!  call ─► request headers ─► session ─► bytes out      bytes in ─► session ─► response fields ─► events
//!                             streams, windows
//! ```
//! A general HTTP/2 library needs a locked stream object, two header maps and wakers for each call, which
//! made up two thirds of a call's cost. The requests of a load are almost identical, so here the headers of a
//! request take five bytes after the first one, the fields of an answer take two table look-ups, and a stream
//! is an entry in a ring buffer.
//!
//! Invariants:
//! - This module reads no clock and no socket: bytes come in, bytes and events go out.
//! - All input from the server is validated. A protocol error ends the connection with a reason.
//! - Everything that grows has a limit: the ring buffer of streams, the pending bytes, a block of header
//!   fields.
//!
//! Not supported: pushes (refused) and priorities (ignored). A server that exceeds its flow-control
//! windows is not penalized; its data is read.

mod response_fields;
mod request_headers;
mod session;
mod streams;

pub use request_headers::RequestHeaders;
pub use response_fields::Fields;
pub use session::{Event, EventKind, Request, Session};

#[cfg(test)]
mod session_tests;
