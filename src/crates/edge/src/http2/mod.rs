//! The server side of HTTP/2 (RFC 9113), as far as gRPC and the pages need it.
//!
//! ```text
//!  received bytes ─► session ─► fields ─► a new stream                        connection's task
//!                      │ streams: bodies, windows, wakers                       (reads, writes)
//!                      ▼                                                              ▲
//!  output ◄─ headers · data · trailers ◄─ channel ◄────────────────────────── stream's task
//! ```
//!
//! Request headers are parsed once, when they enter the HPACK table. Later requests refer to the parsed
//! fields by their index. The headers and trailers of all successful answers are the same, and take a few
//! bytes. The connection's task and a stream's task share the state of the stream, which has a single
//! waker.
//!
//! | part of a session | content |
//! |---|---|
//! | `distribkv_base::http2` | frames and HPACK, shared with the client in loadgen |
//! | `streams`, `request_body` | the open streams; the unread bytes and the window of each request |
//! | `stream_limit` | the announced limit of concurrent streams |
//! | `receive_window` | the connection's window for requests |
//! | `output` | the output buffer, and the windows for answers |
//! | `resets` | reset streams, and the client's errors |
//!
//! Invariants:
//! - [`Session`] uses no clock and no socket: its input is bytes, its output is bytes and new streams.
//! - All input is checked before use. A protocol error of a stream resets the stream, and an error of the
//!   connection closes it, both with an error code.
//! - Everything that a client can make grow is limited in [`EdgeLimits`](crate::limits::EdgeLimits): streams,
//!   unread bodies, headers and output.
//! - Nothing is sent beyond the client's flow control windows, or on a stream after its end.
//!
//! Not supported: priorities, which are deprecated; trailers of requests, which gRPC does not use; server
//! push; HTTP/1.

mod answers;
mod channel;
mod fields;
mod output;
mod receive_window;
mod request_body;
mod resets;
mod session;
mod stream_limit;
mod streams;

pub use answers::Field;
pub use channel::{Body, Channel, Sender};
pub use fields::RequestFields;
pub(crate) use fields::{Library, parse_timeout};
pub(crate) use session::PausedSession;
pub use session::{NewStream, Session};
pub use streams::Gone;

#[cfg(test)]
mod session_tests;
