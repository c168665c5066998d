//! The storage engine of both state machines: changes in memtables, over a stack of sorted runs for keys, and
//! value files for large values.
//!
//! ```text
//!  writes ─► memtable ─ freeze ─► flush ─┬─► newest run ─► merges ─► … ─► full run ─► live ──┐
//!                                        └─► value file ─► collection ◄──────────────────────┘
//!  reads  ─► memtables, then runs from newest to oldest, then the value by its id
//! ```
//!
//! | module | content |
//! |---|---|
//! | `layers`, `pins` | the memtables and runs of a state; earlier ones that readers still need |
//! | `memtable` | the sorted changes since the last flush |
//! | [`table`], `run`, `counts`, `deadlines`, [`values`] | the format of all files; runs; value files |
//! | `block_source`, `held`, `cursor` | the cached blocks that a driver provides; reading several runs |
//! | `heads` | the tuples of a run without their values, which spare writes the read of a block |
//! | `frozen`, `merge`, `run_merge` | the input of a merge, its steps, and its loop |
//! | `prefetch` | loading memory into the CPU's cache for several keys at a time |
//! | `sums`, `digest` | the totals of a state, and the hash that replicas compare |
//! | [`backup`] | the backup format: the files of all shards in one file |
//!
//! The keys of large objects are a small part of the data, so runs are merged whole. Values are written once,
//! and again only when their file is mostly dead.
//!
//! The engine is pure, and knows neither state machine. Each of them gives the meaning to its entries, by the
//! traits `FrozenContent` and `Merger`. Outcomes and digests never depend on the layout or on the cache.

pub mod backup;
mod block_source;
pub(crate) mod counts;
pub(crate) mod cursor;
pub(crate) mod deadlines;
pub(crate) mod digest;
mod frozen;
pub(crate) mod heads;
pub(crate) mod held;
pub(crate) mod layers;
pub(crate) mod memtable;
mod merge;
pub(crate) mod pins;
pub(crate) mod run;
pub(crate) mod run_merge;
pub(crate) mod prefetch;
mod step;
pub(crate) mod sums;
pub mod table;
pub mod values;

#[cfg(test)]
mod backup_tests;
#[cfg(test)]
pub(crate) mod test_files;

pub(crate) use block_source::Released;
pub use block_source::{BlockSource, NoBlocks};
pub use deadlines::NEVER;
pub(crate) use frozen::FrozenContent;
pub use frozen::{Frozen, RestoredAt, Retired};
pub use heads::{RunHeads, SharedHeads};
pub use merge::{FileChunk, Merge};
pub use pins::Pin;
pub use run::{RUNS_MAX, Run};
pub use step::{MergeError, MergeStep};
pub use sums::Sums;
