//! The parts of HTTP/2 (RFC 9113) that client and server share: frames, and header compression (HPACK, RFC
//! 7541).
//!
//! ```text
//!  received bytes ─► reader ─► frames ─► hpack::decoder ─► the fields that a side uses
//!  bytes to send  ◄─ frame  ◄─────────── hpack::encoder
//! ```
//!
//! The server side is in the edge, the client side in loadgen. Both support only gRPC. A general library
//! spends time on header maps, a locked stream object and wakers for each call, which took a quarter of a
//! node's time for a Put.
//!
//! This module reads no clock and no socket, and does not interpret header fields.

pub mod error;
pub mod frame;
pub mod hpack;
pub mod reader;
