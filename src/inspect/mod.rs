//! Inspects the data directory of a stopped node: whether it is intact, and what it contains.
//!
//! ```text
//!             ┌─ identity ─┐   ┌─ manifest ─► segments ─► batches ─► entries of each shard ─┐
//!  directory ─┤            ├─ lane                                                          ├─► findings,
//!             └────────────┘   └─────────────► tables ──► blocks ──► keys ──────────────────┘   or facts
//! ```
//!
//! [`verify()`] reports problems, [`dump`](mod@dump) the contents. Both use the codecs of the formats and the
//! [segment scan](distribkv_log::recovery::scan) of recovery, and read through [`Files`], which cannot write.
//!
//! Damage and torn tails are distinguished by the rules of [`distribkv_log`]. The only difference is that a
//! start stops or repairs something at the first problem, while this module continues and reports all of
//! them.
//!
//! Invariants:
//! - Nothing is written, created, removed or truncated. Files are opened read-only.
//! - Arbitrary contents lead to a finding, never to a panic.
//! - The memory for a file is limited to a window, a block of a table, or a table's index, filter and
//!   sessions.
//! - Findings and facts are reported in the order of the directory, so that the same contents give the same
//!   output.
//!
//! This module repairs nothing. The caller has to ensure that the node is stopped.

pub mod files;
pub mod finding;
pub(crate) mod founding;
mod groups;
mod instance;
mod lane;
mod members;
pub(crate) mod two_copy_file;
mod segment;
mod starts;
mod table;
mod values;
pub mod verify;
pub mod dump;

pub use dump::{Fact, Selection, dump};
pub use files::{DirFiles, Files};
pub use finding::{BatchFault, Finding, Problem, Proof, Severity, What};
pub use groups::group_named;
pub use verify::{Counts, Report, verify};
