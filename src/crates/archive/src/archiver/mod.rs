//! The archiver: a client that copies a cluster to an archive until it is stopped.
//!
//! ```text
//! writers ─► for each keyspace, a writer ─► for each unbroken stretch of history, a session:
//!  │                                          follower ─► batch ─► uploader ─► events
//!  ├─► heartbeat ─► markers                   marks ──────┘           └──────► records
//!  ├─► expiry                                 snapshots ─────────────────────► snapshots
//!  └─► metrics, report                        native, only for etcd ─────────► backups ◄─ thinner
//!                                            log, only for etcd ────────────► entries
//! ```
//!
//! All of it runs on one thread, in a `LocalSet`. The cluster's history and its logs are the only buffers
//! beyond a batch, so a slow archive delays no write and no compaction.

mod batch;
pub mod clock;
mod conflict;
mod end;
mod expiry;
mod follower;
mod header;
mod heartbeat;
mod log;
mod log_progress;
mod metrics;
mod native;
mod pause;
mod records;
mod report;
mod session;
mod settings;
mod shared;
mod snapshots;
mod thinner;
mod uploader;
mod writer;
mod writers;

pub use metrics::Metrics;
pub use report::reported_url;
pub use shared::Config;
pub use writers::Writers;
