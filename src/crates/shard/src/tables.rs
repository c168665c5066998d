//! The parts of `storage` that programs use without a runner.

pub use crate::runner_config::{NodePermits, Permits, Snapshots};
pub use crate::storage::budget::MemoryBudget;
pub use crate::storage::files::*;
pub use crate::storage::transfer::listing;
pub use crate::storage::transfer::progress::FetchProgress;
