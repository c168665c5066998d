//! gRPC on one HTTP/2 stream, for both APIs: methods, metadata, messages and statuses.

pub(crate) mod calls;
pub(crate) mod frame;
pub(crate) mod guard;
pub(crate) mod gzip;
pub(crate) mod long_calls;
pub(crate) mod message;
pub(crate) mod metadata;
pub(crate) mod method;
pub(crate) mod refusals;
pub(crate) mod reply;
pub(crate) mod requests;
pub mod status;
pub(crate) mod stream;
