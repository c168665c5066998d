//! The table files of shards: writing, opening, caching, reading, serving and fetching them.
//!
//! A table is an immutable file: a run or a value file. [`engine`](distribkv_state::engine) defines both. The
//! tables of a shard that the manifest names are its snapshot.
//!
//! ```text
//!   write: frozen memtable, runs or value files ─► merge ─► files ─► manifest
//!   read:  key ─► index ─► block ─► verified ─► cache ─► id ─► value ─► verified ─► cache
//!   serve: verified parts ─► link ─► another node: fetch ─► files ─► verified ─► manifest
//! ```
//!
//! This module does not know replicas, and makes no decisions about them. Its callers in
//! [`shard`](crate) decide when a table is written, fetched or installed, run the work in tasks of
//! their own, and handle the results.
//!
//! All types stay on the core that created them. Only the counters of [`Permits`] and of the [`MemoryBudget`]
//! are shared between cores.

pub mod cache;
pub(crate) mod cache_fill;
mod clock_map;
mod config;
pub(crate) mod fetch;
pub(crate) mod file;
mod group_files;
pub(crate) mod join_pace;
pub mod listing;
pub mod load;
mod memory;
pub(crate) mod pace;
mod permits;
mod progress;
mod read_ahead;
pub(crate) mod server;
pub mod sink;
pub(crate) mod view_files;
pub(crate) mod write;

pub use config::Snapshots;
pub use file::{OpenTable, TableFile, TableReadError, open_table};
pub use file::{SharedTable, footer_checksum, is_disk_full};
pub use group_files::{GroupFiles, OpenSnapshot, ValueFile};
pub use memory::MemoryBudget;
pub(crate) use permits::Permit;
pub use permits::{NodePermits, Permits};
pub use progress::FetchProgress;
pub(crate) use progress::SharedProgress;
pub use write::membership_of;
