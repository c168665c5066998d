//! The state machines of distribKV and their storage engine. All of it is pure: no clock, no randomness, no
//! files. The same entries produce the same state on every replica.
//!
//! ```text
//!  etcd_snapshot (the keys and users of a keyspace, in etcd's format)
//!  machine (either of the two)      auth (users and roles, stored in a kv group)
//!  kv (hashed shards)      mvcc (the etcd keyspace)      these two never import each other
//!  engine (memtables, tables, merges, digests, backups)
//! ```
//!
//! This crate is internal to distribKV, and may change in any release.

pub mod auth;
mod body;
mod config;
pub mod engine;
pub mod etcd_snapshot;
pub mod expiring;
pub mod kv;
mod limits;
pub mod machine;
pub mod mvcc;

use config::Config;
