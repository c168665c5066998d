//! Archives: snapshots of keyspaces, the events between them, the settings and the native keys, in S3 or a
//! directory. `kvctl archive run` writes them as a client, so serving nodes know nothing of their formats.
//!
//! | module | content |
//! |---|---|
//! | [`store`], [`upload`], [`encryption`] | reads and writes objects, through `s3` or `directory` |
//! | [`time`], [`name`], [`events`], [`record`], [`marker`], [`retention`] | the formats |
//! | [`timeline`], [`cluster_objects`] | what a listing can restore, and what has expired |
//! | [`native_backups`], [`thinning`] | the backups of the native keys, and which of them stay |
//! | [`log`] | the entries of their shards since a backup |
//! | [`native_age`] | when the next of either is overdue |
//! | [`history`] | the times of a timeline |
//! | [`point`], [`cluster`] | finds the objects of a target: for one keyspace, or for all |
//! | [`pin`] | selects the same objects on another host |
//! | [`replay`] | applies events to a snapshot |
//! | [`source`] | reads a backup, a snapshot or an archive for a restore |
//! | [`ambiguity`] | a URL that names both an object and an archive |
//! | [`follow`] | receives the whole revisions of a keyspace, also for mirrors |
//! | [`stage`], [`mirroring`] | whether a keyspace is a mirror; its loads and switches |
//! | [`archiver`], [`snapshot_upload`] | copies a cluster to a store |
//!
//! Invariants:
//! - A restore gives exactly the keys of one revision, or fails with the cause.
//! - It never crosses a gap, a damaged object or two timelines.
//! - Objects are immutable, and are the only state of a writer. Those of several writers may overlap.

pub mod ambiguity;
pub mod archiver;
mod backend;
pub mod cluster;
pub mod cluster_objects;
mod directory;
pub mod encryption;
mod error;
pub mod events;
mod fault;
pub mod follow;
pub mod history;
mod key_file;
pub mod log;
pub mod marker;
pub mod mirroring;
pub mod name;
pub mod native_age;
pub mod native_backups;
pub mod pin;
pub mod point;
pub mod progress;
pub mod record;
pub mod replay;
pub mod retention;
mod s3;
mod sealed;
pub mod snapshot_upload;
pub mod source;
pub mod stage;
pub mod store;
pub mod thinning;
pub mod time;
pub mod timeline;
pub mod upload;

pub use error::{ArchiveError, Damage, NoPoint};
pub use fault::Fault;
