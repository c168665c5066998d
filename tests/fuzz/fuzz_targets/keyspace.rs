//! Fuzzes the codecs and the state machine of the etcd keyspace. See `targets`.
#![no_main]

#[allow(dead_code, reason = "each target uses its own part of this")]
#[path = "../../sim/tests/disks/log_mem.rs"]
mod log_mem;
#[allow(dead_code, reason = "each target uses its own part of this")]
#[path = "../src/targets.rs"]
mod targets;

libfuzzer_sys::fuzz_target!(|data: &[u8]| targets::keyspace::run(data));
