//! Writing, opening, caching and reading tables. This module knows no replica, and decides nothing.
//!
//! A table is an immutable file: a run or a value file. [`engine`](distribkv_state::engine) defines both.
//!
//! ```text
//!   write: frozen memtable, runs or value files ─► merge ─► files ─► manifest
//!   read:  key ─► index ─► block ─► verified ─► cache ─► id ─► value ─► verified ─► cache
//! ```

pub mod cache;
pub(crate) mod cache_fill;
mod clock_map;
pub(crate) mod file;
pub(crate) mod group_files;
mod heads;
pub mod load;
pub(crate) mod pace;
pub(crate) mod read_ahead;
pub mod sink;
pub(crate) mod view_files;
pub(crate) mod write;

pub use file::{
    OpenTable, SharedTable, TableFile, TableReadError, footer_checksum, is_disk_full, open_table,
};
pub use group_files::{GroupFiles, OpenSnapshot, ValueFile};
pub use write::membership_of;
