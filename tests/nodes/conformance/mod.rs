//! Compares the etcd API of distribKV with that of a real etcd.
//!
//! `cargo test` replays recorded [`transcripts`] and needs no etcd. Recording them and the [`differential`]
//! test start the etcd server that `ETCD_BIN` names:
//!
//! ```text
//! ETCD_BIN=etcd cargo test --test nodes conformance::transcripts::record -- --ignored
//! ETCD_BIN=etcd OPERATIONS=100000 cargo test --test nodes conformance::differential -- --ignored --nocapture
//! ```

mod call;
mod differential;
mod generator;
mod normalize;
mod schema;
mod servers;
mod transcripts;
