//! Archives: snapshots of etcd keyspaces and the watch events between them, in S3 or a directory.
//! `kvctl archive run` writes them as a client, so serving nodes know nothing of them.
//!
//! | module | content |
//! |---|---|
//! | [`store`], [`upload`], [`encryption`] | reads and writes objects, through `s3` or `directory` |
//! | [`time`], [`name`], [`events`] | the formats |
//! | [`timeline`] | what a listing can restore, and what has expired |
//! | [`point`] | finds the revision and the snapshot for a target |
//! | [`replay`] | applies events to a snapshot |
//! | [`source`] | reads a backup, a snapshot or an archive for a restore |
//!
//! Invariants:
//! - A restore gives exactly the keys of one revision, or fails with the cause.
//! - It never crosses a gap, a damaged object or two timelines.
//! - Objects are immutable, and are the only state of a writer. Those of several writers may overlap.

mod backend;
mod directory;
pub mod encryption;
pub mod archiver;
pub mod cluster;
pub mod cluster_objects;
mod error;
pub mod events;
mod fault;
pub mod history;
pub mod marker;
pub mod name;
pub mod point;
pub mod record;
pub mod replay;
pub mod retention;
mod sealed;
pub mod snapshot_upload;
mod s3;
pub mod source;
pub mod store;
pub mod time;
pub mod timeline;
pub mod upload;

pub use error::{ArchiveError, Damage};
pub use fault::Fault;
