//! The messages of the gRPC API, generated from `proto/` when the crate is built.
//!
//! Only the edge, the client and the load generator use them. Lower layers have their own types, so that the
//! API can grow without changes to the state machine or the log. `bytes` fields are [`bytes::Bytes`], so that
//! a value is not copied between the socket and its command.

#![allow(missing_docs, clippy::all, clippy::pedantic)]

pub mod batch;
#[doc(hidden)]
pub mod exchange;
mod txn;

pub(crate) use txn::ttl_ms;

/// Package `distribkv.v1`: the API of distribKV.
pub mod v1 {
    tonic::include_proto!("distribkv.v1");
}

/// Package `etcdserverpb`: the main services of the etcd API.
pub mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}

/// Package `mvccpb`: keys and events of the etcd API.
pub mod mvccpb {
    tonic::include_proto!("mvccpb");
}

/// Package `authpb`: permissions of the etcd API.
pub mod authpb {
    tonic::include_proto!("authpb");
}

/// Package `v3lockpb`: locks of the etcd API.
pub mod v3lockpb {
    tonic::include_proto!("v3lockpb");
}

/// Package `v3electionpb`: elections of the etcd API.
pub mod v3electionpb {
    tonic::include_proto!("v3electionpb");
}

/// Package `grpc.health.v1`: the standard health protocol.
pub mod health {
    tonic::include_proto!("grpc.health.v1");
}

/// Package `grpc.reflection.v1`: server reflection.
pub mod reflection {
    tonic::include_proto!("grpc.reflection.v1");
}

/// Package `grpc.reflection.v1alpha`: server reflection for older tools.
pub mod reflection_alpha {
    tonic::include_proto!("grpc.reflection.v1alpha");
}

/// All files of `proto/` and their imports as a serialized `FileDescriptorSet`, for server reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
