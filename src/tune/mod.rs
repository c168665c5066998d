//! Checks whether a host suits a node: takes facts and measurements, and returns findings and settings.
//!
//! ```text
//! facts: Host ─────────────┬─► findings ──► table, warnings at the start, exit code
//! measured: Disk, Pace ────┴─► advice ────► explanation, profile file
//! ```
//!
//! Invariants:
//! - The same facts give the same text. This module is pure; the binary `kvserver` gathers the facts and
//!   measures.
//! - A finding is *needed* if a node does not start without it, or cannot keep its guarantees. Any other
//!   improvement is *better*. Facts that the host does not report do not count as failures.
//! - Every setting of a profile comes with its reason.
//!
//! Nothing is changed on the host. Each finding explains how an operator can change it.

pub mod facts;
pub mod disk;
pub mod pace;
mod assessment;
pub mod finding;
mod checks;
mod memory;
mod open_files;
pub mod advice;
pub mod page;

pub use advice::{Choice, advise};
pub use checks::{LOCKED_BYTES_PER_CORE, findings, matters_at_start};
pub use disk::{Cell, Disk};
pub use facts::Host;
pub use finding::{Finding, Measured, State};
pub use memory::memory_bytes_max;
pub use open_files::OpenFiles;
pub use pace::Pace;
