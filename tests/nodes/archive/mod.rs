//! Archives in a directory or a mock of S3. `tests/clients` has the tests with a real server.

mod accounts;
mod ambiguity;
pub mod clocks;
pub mod encryption;
mod losses;
mod native_drill;
mod native_keys;
pub mod native_log;
mod printed_flags;
mod requests;
mod restores;
pub mod s3_mock;
pub mod site;
mod source;
mod source_kinds;
mod status;
mod stores;
mod upgrade;
mod whole_cluster;
mod writer;
