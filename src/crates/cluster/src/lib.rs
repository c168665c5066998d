//! The rules of a cluster: its members, the holders of its shards, and the settings of its nodes.
//!
//! This crate knows no replica. The crate `shard` runs the replicas by these rules, and `edge` serves the
//! calls that change them.
//!
//! | module | content |
//! |---|---|
//! | [`admission`] | which nodes may join and vote; the finalization of an upgrade |
//! | [`members`] | the catalog and its changes: members, keyspaces and placement |
//! | [`place`] | the lanes and cores of a node's groups (pure) |
//! | [`hint`] | the short messages that save wake-ups and announce a node's level (pure) |
//! | [`config`] | the settings of a node |

pub mod admission;
pub mod config;
pub mod hint;
pub mod members;
pub mod place;
