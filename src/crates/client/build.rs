//! Compiles `proto/` to the messages and client stubs of `src/crates/client/src/wire`. The compiler is a Rust
//! crate, so `protoc` is not needed.

use std::path::PathBuf;

use prost::Message as _;

const PROTOS: [&str; 12] = [
    "distribkv/v1/kv.proto",
    "etcd/auth.proto",
    "etcd/cluster.proto",
    "etcd/election.proto",
    "etcd/kv.proto",
    "etcd/lease.proto",
    "etcd/lock.proto",
    "etcd/maintenance.proto",
    "etcd/watch.proto",
    "grpc/health/v1/health.proto",
    "grpc/reflection/v1/reflection.proto",
    "grpc/reflection/v1alpha/reflection.proto",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let descriptors = protox::compile(PROTOS, ["proto"])?;
    // The folder has pages too, and the well-known types have no file.
    let sources = descriptors.file.iter().map(|file| PathBuf::from("proto").join(file.name()));
    for source in sources.filter(|source| source.exists()) {
        println!("cargo:rerun-if-changed={}", source.display());
    }
    let out = PathBuf::from(std::env::var_os("OUT_DIR").ok_or("cargo sets OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    tonic_prost_build::configure()
        .build_server(false)
        .build_transport(true)
        .bytes(".")
        .compile_fds(descriptors)?;
    Ok(())
}
