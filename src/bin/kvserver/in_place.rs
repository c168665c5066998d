//! The restores that a start does in its own data directory: the conversion of one that `etcdutl snapshot
//! restore` has made, and `--force-new-cluster`. Both found a new cluster, as `kvserver restore` does.

use std::fs::{self, File};
use std::path::Path;

use distribkv::host::cluster_file::{self, has_identity};
use distribkv::host::exit::Exit;
use distribkv::host::restore::BackupFile as _;
use distribkv::host::restore::directory::SourceDirectory;
use distribkv_archive::source::Image;
use distribkv_edge::etcd_snapshot::{HashCheck, LOG_START_BYTES, RestoredLog};
use distribkv_env::os::process;
use distribkv_log::metadata::etcd_guard::data_dir_of;
use distribkv_shard::config::Settings;
use distribkv_shard::members::address_of;
use distribkv_shard::route::place::additional_groups;

use crate::etcd_settings::{Origin, PEER_ADDRESS_DEFAULT};
use crate::replacement::{self, FORCED, ORIGINAL};
use crate::restore_history::History;
use crate::restore_source::read_etcd;
use crate::settings::NodeSettings;
use crate::{data_dir, restore};

/// Returns whether the store was replaced, so that the settings have to be read again. Blocks.
pub fn run(node: &NodeSettings) -> Result<bool, Exit> {
    let store = &node.settings.data_dir();
    let failed = |source| Exit::Io { what: format!("data directory {}", store.display()), source };
    let is_forced = node.etcd.forces_new_cluster().map_err(Exit::Usage)?;
    let (is_due, marker) = (replacement::is_due(store, is_forced), store.join(FORCED));
    if replacement::is_interrupted(store) {
        let _lock = data_dir::lock_unchecked(store)?;
        replacement::finish(store).map_err(failed)?;
        return run(node).map(|_| true);
    }
    if is_due {
        replace(node, is_forced)?;
    } else if is_forced != marker.exists() {
        let _lock = data_dir::lock(store)?;
        let changed = if is_forced { fs::write(&marker, "") } else { fs::remove_file(&marker) };
        changed.and_then(|()| replacement::sync(store)).map_err(failed)?;
    } else if is_forced {
        let marker = marker.display();
        tracing::warn!(
            "ignoring --force-new-cluster, which the last start had too; to repeat it, remove {marker}"
        );
    }
    Ok(is_due)
}

fn replace(node: &NodeSettings, is_forced: bool) -> Result<(), Exit> {
    let store = &node.settings.data_dir();
    let failed = |source| Exit::Io { what: format!("data directory {}", store.display()), source };
    let may_convert = !has_identity(store) && node.topology.origin != Origin::Peers;
    let log = restored_log(node).filter(|_| may_convert);
    let is_snapshot = may_convert && is_forced && is_bare_snapshot(node);
    // The checks refuse any other directory of etcd.
    let _lock =
        if log.is_some() || is_snapshot { data_dir::lock_unchecked(store) } else { data_dir::lock(store) }?;
    if !replacement::is_due(store, is_forced) {
        return Ok(());
    }
    let mut settings = new_cluster(node, log.as_ref(), is_forced)?;
    let dir = replacement::begin(store).map_err(failed)?;
    settings.node.data_dir = Some(dir.clone());
    process::raise_open_files().map_err(failed)?;
    let name = node.topology.own.name.as_deref().unwrap_or_default();
    let restored = match log {
        Some(_) => convert(store, &settings, name, HashCheck::OfEntries),
        None if is_snapshot => convert(store, &settings, name, HashCheck::Required),
        None => force(store, &settings, name),
    };
    // The error of the restore is the one to report.
    restored.inspect_err(|_| drop(replacement::abandon(store)))?;
    cluster_file::write(&dir, &settings.cluster).map_err(failed)?;
    if is_forced {
        fs::write(dir.join(FORCED), "").map_err(failed)?;
    }
    replacement::commit(store).map_err(failed)?;
    tracing::warn!("the previous files are in {}, which may be deleted", store.join(ORIGINAL).display());
    Ok(())
}

/// Whether a saved snapshot, which ends with its SHA-256, was copied into a directory without a log.
fn is_bare_snapshot(node: &NodeSettings) -> bool {
    let has_hash =
        fs::metadata(node.settings.data_dir().join("snap/db")).is_ok_and(|db| db.len() % 512 == 32);
    has_hash && matches!(wal_dir(node).try_exists(), Ok(false))
}

fn wal_dir(node: &NodeSettings) -> std::path::PathBuf {
    node.etcd.wal_dir().unwrap_or_else(|| node.settings.data_dir().join("wal"))
}

/// `None`: the log may hold more than the database.
fn restored_log(node: &NodeSettings) -> Option<RestoredLog> {
    let dir = wal_dir(node);
    let mut files =
        fs::read_dir(dir).ok()?.map(|entry| Some(entry.ok()?.path())).collect::<Option<Vec<_>>>()?;
    files.retain(|file| file.extension().is_some_and(|it| it == "wal"));
    let [file] = &files[..] else { return None };
    RestoredLog::parse(&File::open(file).ok()?.read_at(0, LOG_START_BYTES).ok()?)
}

/// The settings of this node in the new cluster. As in etcd, a restored directory names its members.
fn new_cluster(node: &NodeSettings, log: Option<&RestoredLog>, is_forced: bool) -> Result<Settings, Exit> {
    let (mut settings, store) = (node.settings.clone(), node.settings.data_dir());
    if node.topology.origin == Origin::Peers {
        let text = "--force-new-cluster leaves only this node: use --id 1 and only its address in --peers";
        return if settings.cluster.peers.len() == 1 { Ok(settings) } else { Err(Exit::Usage(text.into())) };
    }
    let (mut peers, mut own) = (Vec::from_iter(stored_address(&store)), 0);
    if let Some(log) = log {
        let addresses = log.members.iter().map(|it| it.peer_urls.iter().find_map(|url| address_of(url)));
        let invalid =
            || Exit::Usage(format!("{}: a restored member has no http or https URL", store.display()));
        (peers, own) = (addresses.collect::<Option<_>>().ok_or_else(invalid)?, log.own);
        settings.cluster.name = format!("etcd-{:x}", log.cluster);
    }
    // A restore without a list of members has the default address, which the settings may replace.
    if is_forced || peers == [PEER_ADDRESS_DEFAULT] {
        let given = &node.topology.own.address;
        let address = peers.get(own).filter(|_| given == PEER_ADDRESS_DEFAULT).unwrap_or(given);
        (peers, own) = (vec![address.clone()], 0);
    }
    (settings.cluster.peers, settings.node.id) = (peers, own as u32 + 1);
    let invalid =
        |reason| Exit::Usage(format!("the members that {} was restored for: {reason}", store.display()));
    settings.validate().map(|()| settings).map_err(invalid)
}

fn stored_address(store: &Path) -> Option<String> {
    match cluster_file::stored_members(store) {
        Ok(Some((catalog, id))) => Some(catalog.node(id)?.address()),
        _ => {
            cluster_file::founded(store).map(|(mut cluster, id)| cluster.peers.swap_remove(id.0 as usize - 1))
        }
    }
}

fn convert(store: &Path, settings: &Settings, name: &str, check: HashCheck) -> Result<(), Exit> {
    let path = store.join("snap/db");
    let from = format!("etcd database {}", path.display());
    tracing::info!(members = settings.cluster.peers.join(","), "converting the restored {from}");
    let snapshot = read_etcd(&path, check)?;
    let history = History::of_member(data_dir_of(store), name, snapshot.contents.revision.0);
    let attempt = history.attempt_of_conversion(settings, &snapshot.contents);
    restore::store_image(settings, Image::Snapshot(snapshot.into()), from, None, attempt, false)?;
    history.record(settings, attempt);
    Ok(())
}

fn force(store: &Path, settings: &Settings, name: &str) -> Result<(), Exit> {
    if data_dir::is_unused(store) {
        let text =
            format!("--force-new-cluster: {} never joined its cluster, and has no data", store.display());
        return Err(Exit::Usage(text));
    }
    tracing::warn!("--force-new-cluster: this node leaves its cluster, and continues alone");
    let history = History::of_survivor(store);
    let attempt = history.default_attempt(settings)?;
    let source = SourceDirectory { path: store.into(), skip_damaged: false };
    let report = restore::store_survivor(settings, source, attempt, false)?;
    history.record(settings, attempt);
    // A later conversion has to start above these revisions too. It has no created keyspaces.
    let converted = additional_groups(settings.cluster.shards);
    let groups = report.groups.iter().filter(|group| converted.contains(&group.shard));
    let revision = groups.map(|group| group.revision.0).max().unwrap_or(0);
    History::of_member(data_dir_of(store), name, revision).record(settings, attempt);
    restore::print_report(&report, settings);
    Ok(())
}
