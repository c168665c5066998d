//! Compares the etcd API of distribKV with that of a real etcd.
//!
//! `cargo test` replays recorded [`transcripts`] and needs no etcd. Recording them and the [`differential`]
//! test start the etcd server that `ETCD_BIN` names. `tests/clients/run --install-only` builds etcd 3.7:
//!
//! ```text
//! export ETCD_BIN=target/clients/bin/etcd
//! cargo test --test nodes conformance::transcripts::record -- --ignored
//! OPERATIONS=100000 cargo test --test nodes conformance::differential -- --ignored --nocapture
//! ```

mod call;
mod differential;
mod generator;
mod normalize;
mod schema;
mod servers;
mod transcripts;
