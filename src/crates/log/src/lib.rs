//! The log of a lane: one append-only log on disk for all shards of the lane, so that one write makes
//! appends of many shards durable (group commit). This module also holds the identity of the data
//! directory.
//!
//! # How an append becomes durable
//!
//! ```text
//!  shard ─ append ─► queue ─► [writer] one batch in flight ─► segment ─► index ─► completion ─► shard
//!                                │ segment full: continue in the spare
//!                             [segment maintenance] preallocates the next spare; releases the oldest segment
//! ```
//!
//! While one batch is in flight, all new appends join the next one, so batches grow when the disk is slow.
//! A batch is one `O_DIRECT | O_DSYNC` write to preallocated blocks that were written before. No other
//! durable write is faster.
//!
//! # Modules
//!
//! | module | content |
//! |---|---|
//! | `lane`, `config`, `shared`, [`error`] | a lane's handle, settings, shared parts and errors |
//! | [`mod@format`] | segments, batches, records and summaries on disk |
//! | `write` | an append from submission to completion; creating and releasing segments |
//! | [`read`] | reading durable entries, also those of a stopped node; read errors of the disk |
//! | [`recovery`] | finding the end of the log at a start; known damage |
//! | [`metadata`] | the manifest and the reach mark; the identity and the starts of a data directory |
//!
//! # Files
//!
//! ```text
//!  lane-0/manifest-a, manifest-b         the segments: their salts, and where each one ends
//!  lane-0/reach-a, reach-b               a recent durable batch
//!  lane-0/seg-0000000000000001.log       a header block, then batches, each aligned to a block
//!  lane-0/seg-0000000000000002.log
//!
//!  segment:  ├ header ┼ batch 1 ──────┼ batch 2 ┼ batch 3 (a seal) ┼ zeros, or data of an earlier use …
//!  batch:    ├ header, checksum over all ┼ record ┼ record ┼ … ┼ zeros to the end of the block
//!  record:   ├ kind, shard, index, term, length ┼ bytes ┤
//! ```
//!
//! # Why a crash is safe at any point
//!
//! - *During a batch write*: the batch fails its checksum and no later batch exists, so it is a torn tail.
//!   None of its appends was acknowledged. The write does not touch blocks that hold acknowledged data.
//! - *During a manifest change*: see [`metadata::two_copy_file`]. The change takes effect when both copies
//!   are durable, and all files that it names were durable before.
//! - *During recovery*: see [`recovery`]. It acts only on state that it has made durable, and records where
//!   the log ended. Data past a recorded end is ignored from then on, and every start continues in a new
//!   segment.
//! - *While a segment is created or released*: see `segment_maintenance`. A file is part of the log exactly
//!   while both copies of the manifest name it.
//!
//! # How damage is told from a torn tail
//!
//! Each batch records the last batch that was known to be durable when it was formed. If any later batch
//! covers an invalid position in this way, the position held acknowledged data: it is damage. When a lane
//! is idle or is closed, it writes a seal: a batch without appends that covers the last one. The reach mark
//! covers it from another file. Until one of them is written, damage to the last batch cannot be detected. An
//! unreadable block is treated as damage without such a proof, because it may have held the expected batch or
//! the one that covers it.
//!
//! A single-node cluster refuses to start on damage, reports file, offset and kind, and changes nothing. If
//! the shards have peers, recovery skips the damage: every shard that may have lost data records what it
//! still knows (`index::missing`) before the start completes. The damaged segment is kept until all shards
//! are whole again.
//!
//! Invariants:
//! - An append completes after it, and every append before it, is durable; never earlier.
//! - Recovery returns every completed append, and nothing that was replaced before it completed.
//! - Damage is never truncated, never served to a reader and never removed before it is repaired.
//! - The first failed write is final.
//!
//! A lane lives on one core and is owned by that core's driver. The log caches only a few recently read
//! batches. It knows no Raft rules, repairs nothing and never retries a failed write.

mod config;
pub mod error;
pub mod format;
mod lane;
pub mod metadata;
pub mod read;
pub mod recovery;
mod shared;
mod write;

pub use config::{LaneConfig, OnDamage};
pub use error::{
    Damage, DamageKind, Disagreement, Full, LogFailure, LogOperation, OpenError, ReadError, SettingsError,
};
pub use lane::{Append, Lane, LogStatus};
pub use metadata::identity::{
    CLUSTER_FILE, Identity, IdentityConfig, IdentityStore, LANE_DIR_PREFIX, LostDirectory, PeerDirectory,
    RecordPeerError, RecoveredAt,
};
pub use metadata::manifest::{TableRef, TableSet, table_name, table_of_name};
pub use metadata::shard_marks::{Holdings, ShardMarks};
pub use read::bad_sectors::BadSectorError;
pub use read::index::Survivor;
pub use read::scrub::{ScrubStep, SegmentScrub};
pub use recovery::damaged_segments::DamageNews;
pub use recovery::pass::Cut;
pub use recovery::{OpenOptions, RecoveredShard, Recovery};
pub use write::completions::Completed;
pub use write::position::Space;
