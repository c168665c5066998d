//! Fuzzes snapshots of etcd.
#![no_main]

#[path = "../src/etcd_snapshot.rs"]
mod etcd_snapshot;

libfuzzer_sys::fuzz_target!(|data: &[u8]| etcd_snapshot::run(data));
