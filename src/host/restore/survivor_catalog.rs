//! Finds the keyspaces and the shards of a survivor.
//!
//! Its catalog is in the file `members` and in the system group, and either may be behind the other. The
//! newer one decides. Otherwise a deleted keyspace could return without its users, or a replaced one with its
//! old keys.

use std::path::Path;

use distribkv_env::Env;
use distribkv_log::OpenError;
use distribkv_log::metadata::identity::FORMAT_WITH_KEYSPACES;
use distribkv_log::read::read_only::{read_identity, read_members};
use distribkv_shard::config::Settings;
use distribkv_shard::members::Catalog;
use distribkv_shard::route::place::system_group;
use distribkv_state::machine::Kind;

use super::error::RestoreError;
use super::progress::WorkCounter;
use super::replay::Replay;
use super::survivor::Survivor;
use super::survivor_shards::check_shards;

/// Reads a survivor with the keyspaces of its newest catalog. Fails if it lacks a shard.
pub(super) async fn read_survivor<E: Env>(
    env: &E,
    settings: &Settings,
    dir: &Path,
    skip_damaged: bool,
    counter: &WorkCounter<'_>,
) -> Result<Survivor, RestoreError> {
    let identity = read_identity(env, dir).await.map_err(|error| RestoreError::Source(error.into()))?;
    let identity = identity.ok_or(RestoreError::NoIdentity)?;
    let stored = if identity.has_members() { stored_catalog(env, dir).await? } else { None };
    let mut damages = Vec::new();
    if stored.is_none() && identity.format >= FORMAT_WITH_KEYSPACES {
        let text = "neither members-a nor members-b can be read, so keyspaces may be missing".to_owned();
        if !skip_damaged {
            return Err(RestoreError::Damaged(text));
        }
        damages.push(text);
    }
    let read = async |catalog: Option<&Catalog>| {
        let keyspaces = catalog.map(|it| it.keyspaces().clone()).unwrap_or_default();
        Survivor::new(identity.clone(), keyspaces).read(env, settings, dir, skip_damaged, counter).await
    };
    let mut survivor = read(stored.as_ref()).await?;
    let logged = logged_catalog(env, settings, &survivor, counter).await?;
    let newer = logged.filter(|logged| stored.as_ref().is_none_or(|stored| stored.is_replaced_by(logged)));
    check_shards(&survivor, newer.as_ref().or(stored.as_ref()), skip_damaged)?;
    if let Some(newer) = newer.filter(|newer| *newer.keyspaces() != survivor.keyspaces) {
        survivor = read(Some(&newer)).await?;
    }
    survivor.damages.extend(damages.into_iter().chain(survivor.keyspaces.omissions()));
    Ok(survivor)
}

/// `None`: the file is damaged.
async fn stored_catalog<E: Env>(env: &E, dir: &Path) -> Result<Option<Catalog>, RestoreError> {
    match read_members(env, dir).await {
        Ok(payload) => Ok(Catalog::decode(&payload)),
        Err(OpenError::Damaged(_)) => Ok(None),
        Err(error) => Err(RestoreError::Source(error.into())),
    }
}

/// The catalog in the system group, after all its entries.
async fn logged_catalog<E: Env>(
    env: &E,
    settings: &Settings,
    survivor: &Survivor,
    counter: &WorkCounter<'_>,
) -> Result<Option<Catalog>, RestoreError> {
    let (group, dir) = (system_group(survivor.identity.shards), settings.data_dir());
    let Some(source) = survivor.shards.get(&group) else { return Ok(None) };
    env.create_dir(&dir).await.map_err(|source| RestoreError::Write { path: dir.clone(), source })?;
    let mut replay = Replay::new(env, settings, &dir, group, Kind::Kv, counter);
    replay.run(source).await?;
    let value = replay.get(Catalog::key(survivor.identity.cluster).into()).await?;
    replay.remove_intermediate().await?;
    Ok(value.as_deref().and_then(Catalog::decode))
}
