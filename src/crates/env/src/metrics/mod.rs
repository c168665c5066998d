//! The metrics of a node: their names, their values at one moment, and the formats that they are served in.
//!
//! ```text
//! plain counters of      ─► Readings ─┬─► Readings of the node ─┬─► text: /metrics
//! core 0, core 1, …         of a core ┘   (`host::monitor`)     └─► summary: the status page of any node
//! ```
//!
//! Invariants:
//! - Requests only increment counters of their own core. Names, labels and sums exist only during a scrape.
//! - No label value comes from a client, and the number of series does not depend on that of the shards.
//! - A counter never decreases while the process runs.

mod catalog;
mod etcd;
mod health;
mod histogram;
pub mod keyspaces;
mod readings;
pub mod summary;
pub mod text;

pub use catalog::{Kind, Metric};
pub use health::Problem;
pub use histogram::Histogram;
pub use readings::{Readings, Totals};
