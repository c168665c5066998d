//! The few tests on three real nodes that a plain `cargo test` runs. `tests/nodes` has all others.

#[allow(dead_code, reason = "the tests of nodes use the rest")]
#[path = "../nodes/processes/mod.rs"]
mod processes;

mod audit;
mod tutorial;
