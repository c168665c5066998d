//! gRPC on one HTTP/2 stream, for both APIs: methods, metadata, messages and statuses.
//!
//! | module | content |
//! |---|---|
//! | `stream`, `metadata`, `method` | checks the headers of a new stream and finds its method |
//! | `calls` | unary calls to a shard, served by the connection's task; other streams have their own |
//! | `long_calls`, `refusals` | streams and waiting calls; clients that are refused because of a limit |
//! | `uploads` | large etcd requests wait for memory, by flow control |
//! | `ends` | the transport of a call: HTTP/2, or a pipe to the JSON gateway |
//! | `guard` | ends a wait at the deadline of a call, or when its client cancels it |
//! | `frame`, `gzip`, `message`, `reply` | received messages; answers |
//! | [`status`] | the statuses of failed calls |
//! | `requests` | decoding and encoding without a connection, for fuzz tests and benches |

pub(crate) mod ends;
pub(crate) mod frame;
pub(crate) mod guard;
pub(crate) mod gzip;
pub(crate) mod message;
pub(crate) mod metadata;
pub(crate) mod method;
pub mod status;
pub(crate) mod etcd_error;
pub(crate) mod etcd_method;
