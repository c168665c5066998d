//! The gRPC protocol of both APIs: methods, metadata, messages and statuses. It calls no service.
//!
//! | module | content |
//! |---|---|
//! | `method`, `etcd_method`, `metadata` | the tables of methods; headers and trailers |
//! | `ends` | the transport of a call: HTTP/2, or a pipe to the JSON gateway |
//! | `guard` | ends a wait at the deadline of a call, or when its client cancels it |
//! | `frame`, `gzip`, `message` | the framing, compression and decoding of messages |
//! | [`status`], `etcd_error`, `table_status` | the statuses of failed calls |

pub(crate) mod ends;
pub(crate) mod frame;
pub(crate) mod guard;
pub(crate) mod gzip;
pub(crate) mod message;
pub(crate) mod metadata;
pub(crate) mod method;
pub mod status;
pub(crate) mod table_status;
pub(crate) mod etcd_error;
pub(crate) mod etcd_method;
