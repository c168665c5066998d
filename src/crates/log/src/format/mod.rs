//! The formats of the segments: a segment holds batches, and a batch holds records. All of it is pure.

pub mod batch;
pub(crate) mod codec;
pub mod record;
pub mod segment;
pub(crate) mod summary;
