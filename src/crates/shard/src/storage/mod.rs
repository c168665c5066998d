//! The storage work of a core.

pub mod files;
pub mod transfer;
pub(crate) mod flush_schedule;
pub(crate) mod group_work;
pub(crate) mod memory;
mod merge_policy;
pub(crate) mod merges;
pub(crate) mod snapshot_requests;
pub(crate) mod space;
