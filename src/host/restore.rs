//! Creates the data directory of a node from a backup, a snapshot of etcd or an archive. All nodes of the new
//! cluster are created from the same source. [`directory`] does the same from the data directory of a
//! surviving node.
//!
//! ```text
//!   backup ─► verify all checksums ─► check the settings ─► create empty lanes
//!          ─► each shard: rewrite its files, without sessions, with higher numbers ─► manifest ─► log
//!          ─► the catalog, if it has keyspaces or rows ─► identity, last
//! ```
//!
//! # Why clients never see numbers go back
//!
//! After its backup, the old cluster may have issued revisions and log indexes that the backup does not
//! contain. The new cluster starts [`AHEAD`] entries and revisions and [`TERMS_AHEAD`] terms further, more
//! than any cluster uses between two backups. If a backup is restored again after clients have used
//! the first restored cluster, the operator passes a higher attempt: each adds the same distance again and
//! results in another cluster id. The sessions of the old cluster are closed, because their answers may be
//! newer than the backup. A session id contains the index of its entry, so the new cluster never reuses an id
//! that the old one issued after the backup.
//!
//! The etcd keyspace keeps its keys and leases, and is compacted at its new revision: a watcher that
//! resumes learns that it has to read again. A backup of format 1 leaves both additional groups empty.
//! Created keyspaces are restored in the same way. They keep their ids, and so their users.
//!
//! With another number of shards, a key's new shard may have had any old one's numbers. So all new shards
//! start ahead of the highest. The ids of the other groups follow the shards, so they move as well.
//!
//! # Why only nodes of the same restore form a cluster
//!
//! The initial state of a shard (entry, term, revision, keys, digest) depends only on the file, the attempt
//! and the elapsed time that the operator gives. No clock is read. The random salts in file names and tables
//! differ between nodes, which is harmless. The cluster id is a hash of the settings, as always, and of those
//! inputs. So a node with the same name and addresses but other data, or none, belongs to another cluster and
//! is refused.
//!
//! With [placement](distribkv_cluster::members::placement::FirstRows), a node writes only the shards of its
//! rows. The rows enter the id too, so nodes that were given other zones refuse each other.
//!
//! # Why a crash is safe at any point
//!
//! The identity is written after everything else is durable. A node does not start with a directory that has
//! lanes but no identity, and a restore refuses a directory that is not empty. After a crash, the operator
//! removes the directory and restores again.
//!
//! Invariants:
//! - Nothing is written before all checksums of the backup are verified and the needed tables are decoded.
//! - A restored directory has not voted, and the other nodes must record it like any new one.
//!
//! The restore runs on its own executor, in a process that does nothing else.

pub mod directory;
pub mod error;
#[doc(hidden)]
pub mod etcd;
#[doc(hidden)]
pub mod guards;
mod import;
mod new_lane;
mod plan;
#[doc(hidden)]
pub mod progress;
mod redistribute;
mod replay;
mod replay_files;
mod salvage;
pub mod report;
mod survivor;
mod survivor_catalog;
mod survivor_shards;

use distribkv_archive::source::backup::Backup;
use distribkv_base::ids::{ClusterId, NodeId};
use distribkv_cluster::config::Settings;
use distribkv_cluster::place::GROUP_NAMES;
use distribkv_env::Env;
use distribkv_state::engine::backup::BackupSummary;

pub use distribkv_archive::source::BackupFile;
pub use error::RestoreError;
#[doc(hidden)]
pub use new_lane::holds;
pub use new_lane::{AHEAD, ATTEMPTS_MAX, TERMS_AHEAD};
#[doc(hidden)]
pub use plan::Plan;
use progress::WorkCounter;
#[doc(hidden)]
pub use replay::replay_limits;

/// The result of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restored {
    /// The content of the backup.
    pub backup: BackupSummary,
    /// The id of the new cluster.
    pub cluster: ClusterId,
}

/// Creates the data directory of a node from a backup. The directory must be empty, and no other process may
/// use it.
///
/// # Errors
/// See [`RestoreError`]. A node does not start with an incomplete directory.
pub async fn restore<E: Env>(
    env: &E,
    settings: &Settings,
    cores: u32,
    from: &impl BackupFile,
    attempt: u64,
) -> Result<Restored, RestoreError> {
    let backup = Backup::verify(from, &mut |_| {})?;
    let plan = Plan::of_backup(&backup, from, settings, attempt, false)?;
    plan.write(env, cores, &drop, &WorkCounter::new(&drop)).await?;
    Ok(Restored { cluster: plan.cluster(), backup: backup.summary.clone() })
}

/// Verifies every checksum and table of a backup, as a restore does first.
///
/// # Errors
/// It cannot be read, or is damaged.
#[doc(hidden)]
pub fn verify(from: &impl BackupFile) -> Result<BackupSummary, RestoreError> {
    Ok(Backup::verify(from, &mut |_| {})?.summary)
}

/// Describes a restored node in one line.
#[must_use]
pub fn restored_text(restored: &Restored, node: NodeId, nodes: u32) -> String {
    restored_text_with(restored, node, nodes, restored.backup.header.shards)
}

/// Like [`restored_text`], for a node with this number of shards.
#[doc(hidden)]
#[must_use]
pub fn restored_text_with(restored: &Restored, node: NodeId, nodes: u32, shards: u32) -> String {
    let Restored { backup, cluster } = restored;
    // The first group is the etcd keyspace. The entries of the system group are no keys of a client.
    let keys: u64 =
        backup.shards().chain(backup.groups().take(1)).chain(backup.keyspaces()).map(|part| part.keys).sum();
    let groups = GROUP_NAMES.into_iter().zip(backup.groups());
    let mut groups: String =
        groups.map(|(name, part)| format!("; {name} group: {} keys", part.keys)).collect();
    if let count @ 1.. = backup.keyspaces().filter(|part| !part.is_omitted()).count() {
        let keys: u64 = backup.keyspaces().map(|part| part.keys).sum();
        groups += &format!("; {count} further keyspaces: {keys} keys");
    }
    format!(
        "node {node} of {nodes} restored: cluster {:016x}, {shards} shards, {keys} keys, of backup {} of \
         cluster {:016x}{groups}",
        cluster.0, backup.hash, backup.header.cluster.0
    )
}
