//! Creates the data directory of a node from a backup. All nodes of the new cluster are created from the same
//! file. [`directory`] does the same from the data directory of a surviving node, and [`etcd`] from
//! a snapshot of etcd.
//!
//! ```text
//!   backup ─► verify all checksums ─► check the settings ─► create empty lanes
//!          ─► each shard: rewrite its files, without sessions, with higher numbers ─► manifest ─► log
//!          ─► the catalog, if the backup lists keyspaces ─► identity, last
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
//! # Why only nodes of the same restore form a cluster
//!
//! The initial state of a shard (entry, term, revision, keys, digest) depends only on the file and the
//! attempt. The random salts in file names and tables differ between nodes, which is harmless. The cluster id
//! is a hash of the settings, as always, and of the hash of the file. So a node with the same name and
//! addresses but other data, or none, belongs to another cluster and is refused.
//!
//! # Why a crash is safe at any point
//!
//! The identity is written after everything else is durable. A node does not start with a directory that has
//! lanes but no identity, and a restore refuses a directory that is not empty. After a crash, the operator
//! removes the directory and restores again.
//!
//! Invariants:
//! - Nothing is written before all checksums of the backup are verified and all its tables are decoded.
//! - A restored directory has not voted, and the other nodes must record it like any new one.
//!
//! The restore runs on its own executor, in a process that does nothing else.

pub mod directory;
pub mod error;
#[doc(hidden)]
pub mod etcd;
mod backup_part;
mod new_lane;
mod replay;
mod salvage;
pub mod report;
mod survivor;
mod survivor_catalog;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use distribkv_base::ids::{ClusterId, NodeId, ShardId};
use distribkv_env::Env;
use distribkv_log::IdentityStore;
use distribkv_shard::config::Settings;
use distribkv_shard::members::{Catalog, Keyspaces};
use distribkv_shard::route::place::{GROUP_NAMES, Layout};
use distribkv_state::engine::backup::{BackupPart, BackupReader, BackupSummary};

use crate::host::open::{fresh_identity, stable_hash};

use backup_part::OpenPart;
pub use error::RestoreError;
pub use new_lane::{AHEAD, ATTEMPTS_MAX, TERMS_AHEAD};
use new_lane::{OldPosition, create_lane};

/// The bytes that one read of the backup requests.
const READ_BYTES: usize = 1 << 20;

/// A backup file. It is read twice: first to verify it, then to restore it.
pub trait BackupFile {
    /// Reads `length` bytes at `offset`, or fewer if the file ends before.
    fn read_at(&self, offset: u64, length: usize) -> io::Result<Vec<u8>>;
}

impl BackupFile for std::fs::File {
    fn read_at(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        let mut filled = 0;
        while filled < length {
            match std::os::unix::fs::FileExt::read_at(self, &mut bytes[filled..], offset + filled as u64) {
                Ok(0) => break,
                Ok(read) => filled += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        bytes.truncate(filled);
        Ok(bytes)
    }
}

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
    let (backup, keyspaces) = check(from)?;
    let fresh = fresh_identity(settings, cores);
    if backup.header.shards != fresh.shards {
        let (backup, settings) = (backup.header.shards, fresh.shards);
        return Err(RestoreError::Shards { backup, settings });
    }
    let layout = Layout::new(fresh.nodes, fresh.shards, fresh.lanes, cores);
    let (created, mut parts) = (keyspaces.restored_groups(), BTreeMap::new());
    for (part, at) in &backup.parts {
        let BackupPart { shard, index, term, revision, .. } = *part;
        let old = OldPosition { index, term, revision }.in_keyspace(created.get(&shard).copied());
        let checked = OpenPart::open(from, part, *at, fresh.shards).and_then(|open| open.check());
        checked.and(old.check(shard)).map_err(|error| error.named(shard, &keyspaces))?;
        parts.insert(shard, (part, *at, old.ahead(attempt, &layout)));
    }
    for lane in (0..fresh.lanes).map(distribkv_base::ids::LaneId) {
        let table_of = async |shard: ShardId, dir: &Path| {
            let Some((part, at, ahead)) = parts.get(&shard) else { return Ok(None) };
            OpenPart::open(from, part, *at, fresh.shards)?.restore(env, dir, ahead.clone()).await.map(Some)
        };
        create_lane(env, settings, &layout, lane, &keyspaces, table_of).await?;
    }
    for omission in keyspaces.omissions() {
        tracing::warn!("{omission}");
    }
    let again = if attempt > 1 { format!(" attempt={attempt}") } else { String::new() };
    let text = format!("{} restored_from={}{again}", settings.cluster.origin(), backup.hash);
    let cluster = ClusterId(stable_hash(&text));
    let starts = parts.into_iter().map(|(shard, (.., ahead))| (shard, ahead.revision)).collect();
    let members = keyspaces
        .are_enabled()
        .then(|| Catalog::restored(cluster, &settings.cluster, &keyspaces, &starts).encode());
    IdentityStore::create_restored_with(
        env.clone(),
        &settings.data_dir(),
        fresh,
        cluster,
        members.as_deref(),
    )
    .await?;
    Ok(Restored { backup, cluster })
}

/// Verifies every checksum and table of a backup, as a restore does first.
///
/// # Errors
/// It cannot be read, or is damaged.
#[doc(hidden)]
pub fn verify(from: &impl BackupFile) -> Result<BackupSummary, RestoreError> {
    let (backup, keyspaces) = check(from)?;
    for (part, at) in &backup.parts {
        let checked = OpenPart::open(from, part, *at, backup.header.shards).and_then(|open| open.check());
        checked.map_err(|error| error.named(part.shard, &keyspaces))?;
    }
    Ok(backup)
}

/// Verifies a backup, except the content of its tables.
fn check(from: &impl BackupFile) -> Result<(BackupSummary, Keyspaces), RestoreError> {
    let mut reader = BackupReader::default();
    let mut offset = 0;
    loop {
        let piece = from.read_at(offset, READ_BYTES).map_err(RestoreError::Read)?;
        if piece.is_empty() {
            return reader.finish_with_list(Keyspaces::decode).map_err(RestoreError::Backup);
        }
        reader.feed(&piece).map_err(RestoreError::Backup)?;
        offset += piece.len() as u64;
    }
}

/// Describes a restored node in one line.
#[must_use]
pub fn restored_text(restored: &Restored, node: NodeId, nodes: u32) -> String {
    let Restored { backup, cluster } = restored;
    // The first group is the etcd keyspace. The entries of the system group are no keys of a client.
    let keys: u64 =
        backup.shards().chain(backup.groups().take(1)).chain(backup.keyspaces()).map(|part| part.keys).sum();
    let groups = GROUP_NAMES.into_iter().zip(backup.groups());
    let mut groups: String =
        groups.map(|(name, part)| format!("; {name} group: {} keys", part.keys)).collect();
    if let count @ 1.. = backup.keyspaces().count() {
        let keys: u64 = backup.keyspaces().map(|part| part.keys).sum();
        groups += &format!("; {count} further keyspaces: {keys} keys");
    }
    format!(
        "node {node} of {nodes} restored: cluster {:016x}, {} shards, {keys} keys, of backup {} of cluster \
         {:016x}{groups}",
        cluster.0, backup.header.shards, backup.hash, backup.header.cluster.0
    )
}
