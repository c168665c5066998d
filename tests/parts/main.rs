//! The parts of a node in isolation: log, state machine, formats on disk and on links, the
//! Clerk's policy, and the reports of `verify` and `tune`. Time is simulated, and files are in memory.

mod directory;
mod kv_tables;
#[allow(dead_code, reason = "the simulator's tests use the rest")]
#[path = "../sim/tests/disks/log_mem.rs"]
mod log_mem;
#[allow(dead_code, reason = "only the tests of clusters use all of it")]
#[path = "../nodes/processes/mod.rs"]
mod processes;
#[path = "../fuzz/src/targets.rs"]
mod targets;

mod archive;
mod archive_thinning;
mod archive_times;
#[cfg(debug_assertions)]
mod client_identity;
mod client_policy;
mod etcd_requests;
mod first_rows;
mod formats;
mod fuzz_corpus;
mod http2_connections;
mod inspect;
mod keyspace_accounts;
mod keyspace_catalog;
mod kv_scripts;
mod log_scripts;
mod manual;
mod released_paths;
mod start_plans;
mod tune_tables;
