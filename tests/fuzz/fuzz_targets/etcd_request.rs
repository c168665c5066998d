//! Fuzzes the requests of the etcd API.
#![no_main]

#[path = "../src/etcd_request.rs"]
mod etcd_request;

libfuzzer_sys::fuzz_target!(|data: &[u8]| etcd_request::run(data));
