//! Request routing: the table of groups, and the messages between cores and nodes.
//!
//! - [`groups`] lists all Raft groups.
//! - [`call`] defines the requests that an edge sends to a shard, and their answers.
//!   [`etcd`] defines those of the etcd keyspace.
//! - [`parcel`] wraps them, and Raft messages, for the way between cores and nodes. [`codec`] is the wire
//!   format. [`sign`] has the signs of life, [`export`] the parcels of backups, [`wait`] those of the waits
//!   for keys, and [`log`] the calls of archivers.
//! - [`outbox`] holds a limited number of outgoing parcels per destination.
//! - [`window`] detects duplicate calls.
//!
//! The module is pure: it has no I/O and no clock. It makes no decisions either: leaders, retries and the
//! meaning of outcomes are up to the runner.

pub mod groups;
#[doc(hidden)]
pub mod sign;
#[doc(hidden)]
pub mod export;
#[doc(hidden)]
pub mod wait;
#[doc(hidden)]
pub mod log;
pub mod call;
pub mod etcd;
/// The released path of [`etcd`].
pub use etcd as ordered;
pub mod parcel;
mod fields;
pub mod codec;
pub mod outbox;
pub mod window;
/// The released paths of these modules.
#[doc(hidden)]
pub use distribkv_cluster::{hint, place};

#[cfg(test)]
mod codec_tests;
