//! The storage engine of both state machines: changes in memtables, over immutable tables on disk.
//!
//! ```text
//!  writes ─► memtable ─ freeze ─► Frozen ─┬─► Merge ─► next table
//!  reads  ─► memtables, then blocks ◄─ table ─┘
//! ```
//!
//! | module | content |
//! |---|---|
//! | `memtable` | the sorted changes since the last table |
//! | [`table`], `block_source` | the table format; the cached blocks that a driver provides |
//! | `frozen`, `merge` | freezing a state, and merging it into the next table |
//! | `sums`, `digest` | the totals of a state, and the hash that replicas compare |
//! | [`backup`] | the backup format: the tables of all shards in one file |
//!
//! The engine is pure, and knows neither state machine. Each of them gives the meaning to its entries, and
//! produces the content of a table by the traits `FrozenContent` and `Merger`.

pub mod backup;
mod block_source;
pub(crate) mod digest;
mod frozen;
pub(crate) mod memtable;
mod merge;
pub(crate) mod sums;
pub mod table;

#[cfg(test)]
mod backup_tests;

pub use block_source::{BlockSource, NoBlocks};
pub(crate) use frozen::FrozenContent;
pub use frozen::{Frozen, RestoredAt, Retired};
pub(crate) use merge::Merger;
pub use merge::{Merge, MergeError, MergeStep};
pub use sums::Sums;
