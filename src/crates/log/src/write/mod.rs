//! The way of an append to the disk: queue, group commit, and the segments that it is written to.

pub(crate) mod active_segment;
pub(crate) mod completions;
pub(crate) mod group_commit;
pub(crate) mod position;
pub(crate) mod preallocation;
pub(crate) mod queue;
pub(crate) mod segment_maintenance;
pub(crate) mod segments;
pub(crate) mod tails;
pub(crate) mod writer;
