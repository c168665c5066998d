//! The protocols between loadgen and a server: TLS, HTTP/2, gRPC, and the messages of distribKV and etcd.
//!
//! The measured calls use [`http2`] and are encoded and decoded by hand, to save CPU time. Infrequent
//! requests, such as those for the routing table, use the `h2` crate (see [`control`]).

pub mod batch;
pub mod connection;
pub mod control;
pub mod etcd;
pub mod field_extractor;
pub mod http2;
pub mod login;
pub mod members;
pub mod message;
pub mod method;
pub mod pipeline;
pub mod protobuf;
pub mod response;
pub mod routing;
pub mod status;
pub mod transport;
