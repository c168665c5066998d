//! The edge on its own, with stock gRPC clients and with a client that sends single frames and bytes.

mod h2_client;
mod hpack;
mod raw;
#[allow(dead_code, reason = "the tests of nodes use the rest")]
#[path = "../nodes/processes/skip.rs"]
mod skip;
mod support;
#[allow(dead_code, reason = "the tests of nodes use the rest")]
#[path = "../nodes/processes/wait.rs"]
mod wait;

mod calls;
mod connections;
mod closing;
mod etcd_streams;
mod floods;
mod headers;
mod http1;
mod http2;
mod messages;
mod runtime;
mod stalls;
mod stream_limit;
mod windows;
mod wire;
