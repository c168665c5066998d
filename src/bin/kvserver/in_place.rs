//! The restores that a start does in its own data directory: the conversion of one that `etcdutl snapshot
//! restore` has made, and `--force-new-cluster`. Both found a new cluster, as `kvserver restore` does.

use std::path::Path;

use distribkv::host::exit::Exit;
use distribkv::host::restore::directory::{Changes, SourceDirectories};
use distribkv::host::restore::guards::{ClientAddresses, UNRECORDED, unprotected};
use distribkv::host::start::directory::{Content, Convertible, Directory};
use distribkv::host::start::setup::Setup;
use distribkv::host::start::stored::failure;
use distribkv::host::start::{founding, replacement};
use distribkv_archive::source::Image;
use distribkv_cluster::config::Settings;
use distribkv_cluster::place::additional_groups;
use distribkv_edge::etcd_snapshot::HashCheck;
use distribkv_log::metadata::etcd_guard::data_dir_of;

use crate::restore_history::History;
use crate::restore_source::read_etcd;
use crate::{executor, restore};

/// Replaces the content of a locked store by a node of the cluster in `setup`. Blocks.
pub fn restore(setup: &Setup, content: &Content) -> Result<(), Exit> {
    let (store, mut settings) = (&setup.settings.data_dir(), setup.settings.clone());
    let (failed, name) = (failure(store), setup.own.name.as_deref().unwrap_or_default());
    let dir = replacement::begin(store).map_err(failed)?;
    settings.node.data_dir = Some(dir.clone());
    let restored = match content {
        Content::Etcd(_, Some(Convertible::Snapshot)) => {
            convert(store, &settings, name, HashCheck::Required, setup)
        }
        Content::Etcd(..) => convert(store, &settings, name, HashCheck::OfEntries, setup),
        _ => force(store, &settings, name, ClientAddresses::of(setup)),
    };
    if restored.is_err() {
        // The error of the restore is the one to report.
        drop(replacement::abandon(store));
    }
    restored?;
    founding::write(&dir, &settings.cluster).map_err(failed)?;
    if setup.is_forced {
        replacement::set_forced(&dir, true).map_err(failed)?;
    }
    replacement::commit(store).map_err(failed)?;
    let original = store.join(replacement::ORIGINAL);
    tracing::warn!("the previous files are in {}, which may be deleted", original.display());
    Ok(())
}

/// Refuses the first start of a restored node while the original has the port of a keyspace. Blocks.
pub fn check_ports(setup: &Setup, directory: &Directory) -> Result<(), Exit> {
    let (Some(node), Some(catalog)) = (directory.node(), directory.catalog()) else { return Ok(()) };
    let identity = &node.identity;
    let is_new_copy = identity.start_id == 0 && identity.cluster != identity.origin;
    if !is_new_copy {
        return Ok(());
    }
    let checked = ClientAddresses::of(setup).check_free(catalog.keyspaces());
    checked.map_err(|error| Exit::Usage(format!("{error}. Nothing was changed")))
}

/// Refuses a node that `--force-new-cluster` would refuse for a lacking shard. Changes nothing. Blocks.
pub fn check_shards(setup: &Setup) -> Result<(), Exit> {
    let (dir, settings) = (setup.settings.data_dir(), setup.settings.clone());
    executor::run("kv-restore", async move |env| {
        let checked = SourceDirectories::check_shards(env, &settings, &dir).await;
        let from = format!("--force-new-cluster in {}", dir.display());
        // `Exit::Restore` may advise to remove the directory, which here is the source.
        checked.map_err(|error| Exit::Message { code: error.code(), text: format!("{from}: {error}") })
    })
}

fn convert(
    store: &Path,
    settings: &Settings,
    name: &str,
    check: HashCheck,
    setup: &Setup,
) -> Result<(), Exit> {
    let path = store.join("snap/db");
    let from = format!("etcd database {}", path.display());
    tracing::info!(members = settings.cluster.peers.join(","), "converting the restored {from}");
    let snapshot = read_etcd(&path, check)?;
    if snapshot.contents.may_have_lost_protection() && !setup.has_root_password {
        return Err(Exit::Usage(format!("{from}: {}", unprotected(UNRECORDED))));
    }
    let history = History::of_member(data_dir_of(store), name, snapshot.contents.revision.0);
    let attempt = history.attempt_of_conversion(settings, &snapshot.contents);
    restore::store_image(
        settings,
        Image::Snapshot(snapshot.into()),
        from,
        None,
        attempt,
        Changes::default(),
    )?;
    history.record(settings, attempt);
    Ok(())
}

fn force(store: &Path, settings: &Settings, name: &str, addresses: ClientAddresses) -> Result<(), Exit> {
    tracing::warn!("--force-new-cluster: this node leaves its cluster, and continues alone");
    let history = History::of_survivor(store);
    let attempt = history.default_attempt(settings)?;
    let source = SourceDirectories::one(store);
    let changes = Changes { addresses, ..Changes::default() };
    let restored = restore::store_survivor(settings, source, attempt, changes)?;
    history.record(settings, attempt);
    // A later conversion has to start above these revisions too. It has no created keyspaces.
    let converted = additional_groups(settings.cluster.shards);
    let groups = restored.report.groups.iter().filter(|group| converted.contains(&group.shard));
    let revision = groups.map(|group| group.revision.0).max().unwrap_or(0);
    History::of_member(data_dir_of(store), name, revision).record(settings, attempt);
    restore::print_report(&restored, settings);
    Ok(())
}
