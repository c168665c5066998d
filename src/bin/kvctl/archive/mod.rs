//! `kvctl archive`. The crate `distribkv_archive` has the formats and the restore.
//!
//! ```text
//! run ─► for each keyspace, a writer ─► for each unbroken stretch of history, a session:
//!  │                                      follower ─► batch ─► uploader ─► events
//!  ├─► retention                          marks ──────┘
//!  └─► metrics                            snapshots ─────────────────────► snapshots
//! ```
//!
//! All of it runs on one thread. The cluster's history is the only buffer beyond a batch, so a slow archive
//! delays no write and no compaction.

mod archiver;
pub mod args;
mod batch;
mod conflict;
mod end;
mod follower;
mod list;
mod metrics;
mod received;
mod retention;
mod run;
mod session;
mod snapshots;
mod uploader;
mod verify;
mod writer;

pub use list::list;
pub use run::{Cluster, run};
pub use verify::verify;
