//! `kvctl export` and `kvctl import`: keys and values as the JSON lines of `kvctl scan --output json`.

pub mod args;
pub mod export;
pub mod fault;
pub mod import;
mod lines;
mod target;
pub mod times;
