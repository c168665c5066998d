//! The logs of the hashed shards in an archive. A restore replays them on a backup, the *base*.
//!
//! | module | content |
//! |---|---|
//! | [`name`], [`entries`] | the formats |
//! | [`objects`] | the objects of one timeline in a store |
//! | [`follower`] | copies the log of one shard |
//! | [`listing`] | what the names of a shard's objects show: chains, gaps and losses |
//! | [`point`] | finds each shard's state at a time |
//! | `expiry` | deletes what no base needs |
//!
//! Invariants:
//! - A restored shard has the digest of its *mark*, a state that the cluster had. Otherwise the restore
//!   fails.
//! - Entries that were never archived have a gap record. So any other missing entry is a lost object.
//! - A follower reports only stored entries to the cluster.

pub mod entries;
pub(crate) mod expiry;
pub mod follower;
pub mod listing;
pub mod name;
pub mod objects;
pub mod point;
