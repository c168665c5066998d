//! Combines the directories of survivors into the source of a restore.
//!
//! Each has a catalog in the file `members` and in the system group, and any may be behind the others. The
//! newest one decides. Otherwise a deleted keyspace could return without its users, a replaced one with its
//! old keys, or a shard from a former holder.
//!
//! Invariant: the result depends neither on the order of the directories, nor on their paths.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use distribkv_base::ids::{Index, NodeId, ShardId};
use distribkv_base::level::Level;
use distribkv_base::planted::Planted;
use distribkv_cluster::config::Settings;
use distribkv_cluster::members::placement::CopyRules;
use distribkv_cluster::members::{Catalog, Keyspaces};
use distribkv_cluster::place::system_group;
use distribkv_env::Env;
use distribkv_log::Identity;
use distribkv_log::metadata::identity::FORMAT_WITH_KEYSPACES;
use distribkv_state::auth::{Head, POLICY_KEY};

use super::error::RestoreError;
use super::progress::WorkCounter;
use super::replay::NewShard;
use super::survivor::{Scan, ShardSource, Survivor};
use super::survivor_shards::{Candidates, rank, refusal};

/// The data directories of stopped nodes of one cluster.
#[derive(Clone, Debug)]
pub struct SourceDirectories {
    pub paths: Vec<PathBuf>,
    /// Whether to continue without the keys of damaged tables and of lanes without a manifest.
    pub skip_damaged: bool,
    /// Whether the copy of a former holder, or an older copy in place of a damaged one, may be used.
    pub allow_outdated: bool,
}

/// The verified copies that a restore takes.
pub(super) struct Survivors {
    /// By ascending node. Never empty.
    pub(super) identities: Vec<Identity>,
    pub(super) level: Level,
    pub(super) keyspaces: Keyspaces,
    pub(super) shards: BTreeMap<ShardId, ShardSource>,
    /// The node whose copy each group has.
    pub(super) origins: BTreeMap<ShardId, NodeId>,
    pub(super) damages: Vec<String>,
}

impl SourceDirectories {
    /// One directory, from which no loss is accepted.
    #[must_use]
    pub fn one(path: &Path) -> Self {
        Self { paths: vec![path.into()], skip_damaged: false, allow_outdated: false }
    }

    /// Fails if a restore from one directory would lack a shard. Writes nothing, and verifies only the tables
    /// of the system group.
    pub async fn check_shards<E: Env>(env: &E, settings: &Settings, dir: &Path) -> Result<(), RestoreError> {
        // Only a full memtable or skipped damage lets a replay write.
        let (mut settings, from) = (settings.clone(), Self::one(dir));
        (settings.node.snapshot_bytes_max, settings.node.data_dir) = (u64::MAX, Some(dir.into()));
        let all = from.open(env).await?;
        let (scan, catalog) = from.scan(env, &settings, &all, &WorkCounter::new(&drop)).await?;
        rank(&scan, from.rules(&settings, catalog.as_ref())).map(drop)
    }

    /// Whether access control is on after all entries of a directory. Writes nothing, and its node may run.
    pub async fn has_access_control<E: Env>(
        env: &E,
        settings: &Settings,
        dir: &Path,
    ) -> Result<bool, RestoreError> {
        let (mut settings, from) = (settings.clone(), Self::one(dir));
        (settings.node.snapshot_bytes_max, settings.node.data_dir) = (u64::MAX, Some(dir.into()));
        let (all, counter) = (from.open(env).await?, WorkCounter::new(&drop));
        let (scan, catalog) = from.scan(env, &settings, &all, &counter).await?;
        let group = system_group(settings.cluster.shards);
        let system = Candidates::of(&scan, group, from.rules(&settings, catalog.as_ref()));
        let system = system.ok_or_else(|| refusal("the directory has no copy of the system group".into()))?;
        let (_, source) = system.take(env, &counter, &mut Vec::new()).await?;
        let Some(head) = logged_value(env, &settings, &source, &counter, POLICY_KEY).await? else {
            return Ok(false);
        };
        Ok(Head::decode(&head).map_err(|error| RestoreError::Damaged(error.to_string()))?.is_enabled())
    }

    /// Chooses and verifies a copy of each group. Fails if a shard has none.
    pub(super) async fn read<E: Env>(
        &self,
        env: &E,
        settings: &Settings,
        counter: &WorkCounter<'_>,
    ) -> Result<Survivors, RestoreError> {
        let all = self.open(env).await?;
        let (scan, catalog) = self.scan(env, settings, &all, counter).await?;
        let keyspaces = keyspaces_of(catalog.as_ref());
        let (mut shards, mut origins, mut damages) = (BTreeMap::new(), BTreeMap::new(), scan.damages.clone());
        for (group, candidates) in rank(&scan, self.rules(settings, catalog.as_ref()))? {
            let taken = candidates.take(env, counter, &mut damages).await;
            let (node, source) = taken.map_err(|error| error.named(group, &keyspaces))?;
            origins.insert(group, node);
            shards.insert(group, source);
        }
        damages.extend(keyspaces.omissions());
        let level = all.iter().map(|it| it.level).fold(Level::UNFINALIZED, Level::max);
        let identities = all.into_iter().map(|it| it.identity).collect();
        Ok(Survivors { identities, level, keyspaces, shards, origins, damages })
    }

    async fn open<E: Env>(&self, env: &E) -> Result<Vec<Survivor>, RestoreError> {
        assert!(!self.paths.is_empty(), "a restore needs a directory");
        let mut all: Vec<Survivor> = Vec::new();
        let key = |it: &Survivor| (it.identity.node, it.identity.directory.0);
        for path in &self.paths {
            let new = match Survivor::open(env, path).await {
                Err(error @ RestoreError::NoIdentity) if self.paths.len() > 1 => {
                    return Err(refusal(format!("{}: {error}", path.display())));
                }
                opened => opened?,
            };
            for old in &all {
                let both = format!("{} and {}", old.dir.display(), path.display());
                if !old.is_same_cluster(&new) {
                    return Err(refusal(format!("{both} belong to different clusters")));
                }
                if key(old) == key(&new) {
                    let node = new.identity.node;
                    return Err(refusal(format!(
                        "{both} are both the directory of node {node}: pass the newer one"
                    )));
                }
            }
            all.push(new);
        }
        all.sort_by_key(key);
        Ok(all)
    }

    /// Finds the newest catalog, and scans the logs of its groups.
    async fn scan<E: Env>(
        &self,
        env: &E,
        settings: &Settings,
        all: &[Survivor],
        counter: &WorkCounter<'_>,
    ) -> Result<(Scan, Option<Catalog>), RestoreError> {
        let scan_with = async |keyspaces: &Keyspaces| {
            let mut scan = Scan::default();
            for survivor in all {
                survivor.scan(env, settings, keyspaces, &mut scan).await?;
            }
            Ok::<_, RestoreError>(scan)
        };
        let stored = newest(all.iter().filter_map(|it| it.catalog.as_ref()));
        let mut scan = scan_with(&keyspaces_of(stored)).await?;
        let group = system_group(settings.cluster.shards);
        let mut logged = None;
        if let Some(system) = Candidates::of(&scan, group, self.rules(settings, stored)) {
            let (_, source) = system.take(env, counter, &mut Vec::new()).await?;
            let key = Catalog::key(all[0].identity.cluster).into();
            logged =
                logged_value(env, settings, &source, counter, key).await?.and_then(|it| Catalog::decode(&it));
        }
        let catalog = newest(stored.into_iter().chain(&logged));
        if keyspaces_of(catalog) != keyspaces_of(stored) {
            scan = scan_with(&keyspaces_of(catalog)).await?;
        }
        // Without a catalog, a shard of other nodes may look like an empty one.
        let mut shards = scan.groups.range(..ShardId(settings.cluster.shards));
        let has_empty = shards.any(|(_, copies)| copies.iter().all(|it| it.summary.end.1 == Index(0)));
        if catalog.is_none() && has_empty && all.iter().any(|it| it.identity.has_members()) {
            self.accept_lost_catalog("shards and keyspaces", &mut scan)?;
        } else if stored.is_none() && all.iter().any(|it| it.identity.format >= FORMAT_WITH_KEYSPACES) {
            self.accept_lost_catalog("keyspaces", &mut scan)?;
        }
        Ok((scan, catalog.cloned()))
    }

    fn accept_lost_catalog(&self, missing: &str, scan: &mut Scan) -> Result<(), RestoreError> {
        let text = format!("neither members-a nor members-b can be read, so {missing} may be missing");
        if !self.skip_damaged {
            return Err(RestoreError::Damaged(text));
        }
        scan.damages.push(text);
        Ok(())
    }

    fn rules<'a>(&self, settings: &Settings, catalog: Option<&'a Catalog>) -> CopyRules<'a> {
        CopyRules {
            catalog,
            shards: settings.cluster.shards,
            allows_outdated: self.allow_outdated,
            allows_damaged: self.skip_damaged,
            planted: Planted::NONE,
        }
    }
}

fn newest<'a>(catalogs: impl Iterator<Item = &'a Catalog>) -> Option<&'a Catalog> {
    catalogs.reduce(|old, new| if old.is_replaced_by(new) { new } else { old })
}

fn keyspaces_of(catalog: Option<&Catalog>) -> Keyspaces {
    catalog.map(|it| it.keyspaces().clone()).unwrap_or_default()
}

/// A value in a copy of the system group, after all its entries.
async fn logged_value<E: Env>(
    env: &E,
    settings: &Settings,
    source: &ShardSource,
    counter: &WorkCounter<'_>,
    key: Bytes,
) -> Result<Option<Bytes>, RestoreError> {
    let dir = settings.data_dir();
    env.create_dir(&dir).await.map_err(|source| RestoreError::Write { path: dir.clone(), source })?;
    let shard = system_group(settings.cluster.shards);
    let (replay, _) = NewShard { env, settings, dir: &dir, shard, counter }.replay(source).await?;
    replay.0.get(key).await
}
