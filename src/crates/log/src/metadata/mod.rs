//! The small files beside the segments, each with two copies: a lane's manifest and reach mark, and a node's
//! identity, instance and starts. `etcd_guard` holds no data, and has one copy.

pub mod etcd_guard;
pub mod features;
pub mod identity;
pub mod instance;
pub mod manifest;
pub mod two_copy_file;
pub mod reach;
pub(crate) mod reach_writer;
pub mod shard_marks;
pub mod starts;
pub(crate) mod table_changes;
