//! The table files of shards: writing, opening, caching, reading, serving and fetching them.
//!
//! A table is an immutable file with the state of one shard at one index;
//! [`kv::table`](distribkv_state::engine::table) defines the format. A large etcd keyspace also has a
//! *recent* table, with the changes since its *full* one. Only full tables are served and fetched.
//!
//! ```text
//!   write: frozen memtable + table below ─► merge ─► file ─► manifest
//!   read:  key ─► index ─► block ─► verified ─► cache
//!   serve: verified parts ─► link ─► another node: fetch ─► file ─► verified ─► manifest
//! ```
//!
//! This module does not know replicas, and makes no decisions about them. Its callers in
//! [`shard`](crate) decide when a table is written, fetched or installed, run the work in tasks of
//! their own, and handle the results.
//!
//! All types stay on the core that created them. Only the counters of [`Permits`] are shared between cores.

pub mod cache;
pub(crate) mod cache_fill;
mod config;
pub(crate) mod fetch;
pub(crate) mod file;
pub(crate) mod load;
mod permits;
mod progress;
mod read_ahead;
pub(crate) mod server;
pub(crate) mod write;

pub use config::Snapshots;
pub use file::{OpenTable, TableFile, TableReadError, open_table};
pub use file::{SharedTable, footer_checksum, is_disk_full};
pub(crate) use permits::Permit;
pub use permits::{NodePermits, Permits};
pub use progress::FetchProgress;
pub(crate) use progress::SharedProgress;
pub use write::membership_of;
