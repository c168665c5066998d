//! Downloads a point of an archive: one keyspace, or the whole cluster.
//!
//! The keyspaces of a cluster are replayed one after another, and only their live keys are kept, in one
//! temporary file. So three files are open at most, and only one keyspace has its keys in memory.
//!
//! Invariants:
//! - The result depends only on the point, so all hosts get the same.
//! - Of the users in the cluster's record and those in a snapshot, the newer ones are restored. An archiver
//!   of version 0.2 adds snapshots, but no records.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use aws_lc_rs::digest::{Context, SHA256};
use distribkv_base::ids::{Revision, ShardId};
use distribkv_base::planted::Planted;
use distribkv_cluster::members::Keyspaces;
use distribkv_state::auth::{Mode, Policy, ROOT};
use distribkv_state::etcd_snapshot::Contents;
use distribkv_state::mvcc::LeaseId;

use super::backup::Backup;
use super::error::SourceError;
use super::filter::PartFilter;
use super::keys::{Packed, Snapshot};
use super::replayed::LogReplay;
use super::{JoinedFile, NewShards, spool};
use crate::cluster::{ClusterPoint, NativeBackup, Record};
use crate::error::{ArchiveError, Damage};
use crate::log::objects::StoredLog;
use crate::log::point::LogPoint;
use crate::point::Point;
use crate::replay::fetch;
use crate::store::{OnProgress, Store};
use crate::time::Time;

/// The newest revision of an archive is rounded up to a multiple of this. So all nodes get the same state,
/// even if the archive grows between their restores.
const FLOOR_STEP: u64 = 1 << 32;

/// A verified cluster at one point.
pub struct ArchivedCluster {
    pub time: Time,
    /// The created keyspaces, with the groups that they have in the new cluster.
    pub keyspaces: Keyspaces,
    /// The keys of `etcd` and of those keyspaces.
    pub groups: BTreeMap<ShardId, ArchivedKeyspace>,
    /// The file with their values.
    pub values: File,
    pub policy: Policy,
    pub native: Option<NativeKeys>,
    /// Covers all that the nodes of one restore must agree on.
    pub hash: [u8; 32],
}

pub struct ArchivedKeyspace {
    pub name: String,
    pub revision: Revision,
    /// Above all revisions that the archive has of this name.
    pub floor: Revision,
    pub is_fenced: bool,
    leases: BTreeMap<LeaseId, u64>,
    keys: Packed,
}

/// It has as many shards as the new cluster, unless it has no keys or they are redistributed.
pub struct NativeKeys {
    pub file: JoinedFile,
    /// Its parts have the replayed entries.
    pub backup: Backup,
    /// The start of the backup.
    pub time: Time,
    pub log: Option<LogPoint>,
}

impl ArchivedKeyspace {
    #[must_use]
    pub fn key_count(&self) -> u64 {
        self.keys.count
    }

    #[must_use]
    pub fn lease_count(&self) -> usize {
        self.leases.len()
    }

    /// Finds its keys in [`ArchivedCluster::values`].
    pub fn contents(&self, values: &File) -> io::Result<Contents> {
        let mut contents = Contents::without_keys(self.floor, self.leases.clone());
        contents.is_fenced = self.is_fenced;
        self.keys.add_to(&mut contents, values).map(|()| contents)
    }
}

impl ArchivedCluster {
    pub(super) async fn fetch(
        store: &Store,
        point: &ClusterPoint,
        record: &Record,
        shards: &NewShards,
        spool_dir: Option<&Path>,
        on_progress: OnProgress<'_>,
    ) -> Result<Self, SourceError> {
        let invalid = |what| store.damaged("", Damage::Invalid(what));
        let points: BTreeMap<_, _> = point.keyspaces.iter().map(|it| (&*it.timeline.keyspace, it)).collect();
        let keyspaces = record.keyspaces.moved(record.shards, shards.count, |name| points.contains_key(name));
        let keyspaces = keyspaces.ok_or_else(|| invalid("its list of keyspaces is invalid"))?;
        let mut policy = record.policy.clone();
        policy.tenants.retain(|id, _| keyspaces.all().iter().any(|it| it.id == *id));
        let (mut hash, mut native) = (Context::new(&SHA256), None);
        if let Some(listed) = &point.native {
            let keys = fetch_native(store, point, listed, shards, spool_dir, on_progress).await?;
            hash.update(&keys.backup.summary.hash.0.to_le_bytes());
            for shard in keys.log.iter().flat_map(|it| &it.0) {
                let position = shard.mark.map(|it| it.position).unwrap_or_default();
                hash.update(
                    &[shard.shard.0.into(), position.index.0, position.digest].map(u64::to_le_bytes).concat(),
                );
            }
            native = Some(keys);
        }
        let (values, mut groups) = (spool::create(spool_dir)?, BTreeMap::new());
        let created = keyspaces.restored_groups().into_iter();
        let created = created.map(|(group, it)| (group, Some(it.id), points[&*it.name]));
        for (group, id, point) in [(ShardId(shards.count), None, &point.etcd)].into_iter().chain(created) {
            let (name, file) = (point.timeline.keyspace.clone(), spool::create(spool_dir)?);
            let place = format!("keyspace {name}, {} of {}", groups.len() + 1, keyspaces.all().len() + 1);
            let on_progress: OnProgress<'_> = &mut |line| on_progress(&|| format!("{place}: {}", line()));
            let contents = fetch(store, point, floor_of(point), &file, on_progress).await?;
            let snapshot = Snapshot { file, contents };
            let keys = pack(&snapshot, &values, on_progress)?;
            hash.update(&snapshot.contents.hash);
            let Contents { revision: floor, leases, policy: accounts, is_fenced, .. } = snapshot.contents;
            if is_fenced {
                hash.update(b"fenced");
            }
            adopt_if_newer(&mut policy, id, accounts);
            groups.insert(
                group,
                ArchivedKeyspace { name, revision: Revision(point.revision), floor, is_fenced, leases, keys },
            );
        }
        policy.divide_if_large();
        policy.check().map_err(|_| invalid("its users and roles are invalid"))?;
        hash.update(&keyspaces.encode());
        let hash = seal(hash, &mut policy);
        Ok(Self { time: point.time, keyspaces, groups, values, policy, native, hash })
    }
}

pub(super) fn floor_of(point: &Point) -> u64 {
    (point.newest + 1).next_multiple_of(FLOOR_STEP)
}

/// One keyspace with its users at the point. Its revision is `floor`.
pub(super) async fn fetch_keyspace(
    store: &Store,
    point: &Point,
    recorded: Option<Policy>,
    floor: u64,
    spool_dir: Option<&Path>,
    on_progress: OnProgress<'_>,
) -> Result<Snapshot, ArchiveError> {
    let file = spool::create(spool_dir)?;
    let mut contents = fetch(store, point, floor, &file, on_progress).await?;
    if let Some(accounts) = recorded.filter(|it| it.revision >= contents.policy.revision) {
        let mut hash = Context::new(&SHA256);
        hash.update(&contents.hash);
        contents.policy = accounts;
        contents.hash = seal(hash, &mut contents.policy);
    }
    Ok(Snapshot { file, contents })
}

async fn fetch_native(
    store: &Store,
    point: &ClusterPoint,
    listed: &NativeBackup,
    shards: &NewShards,
    spool_dir: Option<&Path>,
    on_progress: OnProgress<'_>,
) -> Result<NativeKeys, SourceError> {
    let plain =
        PartFilter::new(spool_dir, shards)?.download(store, &listed.path, listed.bytes, on_progress).await?;
    let name = &store.url_of(&listed.path);
    let (file, mut backup) = plain.verified_backup(on_progress).map_err(|it| it.of(name))?;
    let marks = point.log.iter().flat_map(|it| &it.0).filter_map(|it| it.mark);
    let keys = backup.native_keys().max(marks.map(|it| it.position.keys).sum());
    let archived = backup.summary.header.shards;
    if keys > 0 && archived != shards.count && !shards.may_differ {
        return Err(SourceError::Archive(ArchiveError::Settings(format!(
            "{} has {keys} native keys in {archived} shards, but the settings have {}: use --shards \
             {archived}, here and for every start of the nodes. To change the number, pass --redistribute. \
             --without-native-keys would leave all these keys out",
            store.url_of(""),
            shards.count
        ))));
    }
    let (file, objects) = (Arc::new(file), &StoredLog { store, timeline: point.etcd.timeline.id });
    let file = match &point.log {
        Some(log) => {
            let replay =
                LogReplay { objects, name, file, spool_dir, limits: shards.limits, planted: Planted::NONE };
            replay.advance(&mut backup, log, on_progress).await?
        }
        None => JoinedFile::new(file).map_err(ArchiveError::Spool)?,
    };
    Ok(NativeKeys { file, backup, time: listed.time, log: point.log.clone() })
}

fn pack(snapshot: &Snapshot, to: &File, on_progress: OnProgress<'_>) -> Result<Packed, ArchiveError> {
    let (read, unread) = (snapshot.reader(), |error| ArchiveError::Spool(io::Error::other(error)));
    Packed::append(to, snapshot.contents.keys(&read).map(|kv| kv.map_err(unread)), on_progress)
}

/// Takes the users and roles of a keyspace's snapshot, if they are newer. `None` is `etcd`.
fn adopt_if_newer(policy: &mut Policy, keyspace: Option<u64>, accounts: Policy) {
    let mode = accounts.mode;
    if accounts.revision <= policy.accounts_of(keyspace).revision {
        return;
    }
    policy.adopt(keyspace, accounts);
    // Most tenants' snapshots have the mode `Off` in any cluster.
    if keyspace.is_none() || (mode == Mode::On && policy.is_operator(ROOT)) {
        policy.mode = mode;
    }
}

/// Adds the policy to the hash of the restored content, and gives it a new key for tokens.
fn seal(mut hash: Context, policy: &mut Policy) -> [u8; 32] {
    hash.update(&policy.encode());
    let hash = hash.finish().as_ref().try_into().expect("a SHA-256 has 32 bytes");
    policy.derive_secret(&hash);
    hash
}
