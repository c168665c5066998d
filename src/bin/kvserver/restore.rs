//! `kvserver restore`: creates the data directory of one node from a backup, an archive, a snapshot of etcd
//! or a survivor, and exits.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::path::Path;

use distribkv::host::cluster_file;
use distribkv::host::exit::Exit;
use distribkv::host::restore::directory::{SourceDirectory, restore_directory};
use distribkv::host::restore::etcd::{EtcdSnapshot, restore_etcd};
use distribkv::host::restore::report::DirectoryReport;
use distribkv::host::restore::{BackupFile, RestoreError, restore, restored_text};
use distribkv_archive::store::{Store, is_url};
use distribkv_base::ids::NodeId;
use distribkv_edge::etcd_snapshot::{Contents, HashCheck, MAGIC_END, SnapshotError, Step, is_snapshot};
use distribkv_env::os::process;
use distribkv_env::ring::RingEnv;
use distribkv_log::metadata::etcd_guard;
use distribkv_shard::config::Settings;
use distribkv_shard::route::place::{GroupKind, system_group};

use crate::args::RestoreArgs;
use crate::data_dir::{LOCK_FILE, lock, refuse_etcd, store_in};
use crate::etcd_settings::Origin;
use crate::event::{self, Event};
use crate::placement::cores_of;
use crate::restore_archive::{download, exit_of};
use crate::restore_history::History;
use crate::restore_input::{Input, SPOOL_FILE};
use crate::restore_progress::Progress;
use crate::serve::follow_parent;
use crate::settings::NodeSettings;
use crate::{executor, inspect, logging, output};
use distribkv_shard::config::CLUSTER_NODES_MAX;

/// Entries that file systems create in the root of a volume: ext4, JFS, quota files, NILFS, and the snapshots
/// of ZFS and of network storage.
const FILE_SYSTEM_ENTRIES: [&str; 9] = [
    "lost+found",
    "aquota.user",
    "aquota.group",
    "quota.user",
    "quota.group",
    ".nilfs",
    ".zfs",
    ".snapshot",
    ".snapshots",
];

pub fn run(args: &RestoreArgs) -> Result<(), Exit> {
    let NodeSettings { settings, topology, .. } = event::settings_of(&args.node)?;
    // The nodes would serve as separate clusters.
    let has_too_many = settings.cluster.peers.len() == 1 && topology.contacts.len() >= CLUSTER_NODES_MAX;
    if topology.origin == Origin::Join || has_too_many {
        return Err(Exit::Usage(format!(
            "a restore founds a cluster: name its nodes, at most {CLUSTER_NODES_MAX}, with --peers or \
             --initial-cluster, and leave out --join"
        )));
    }
    follow_parent(args.node.die_with_parent)?;
    logging::start(&settings)?;
    // All value files of a group are open at once.
    let not_raised = |source| Exit::Io { what: "raising the limit on open files".into(), source };
    process::raise_open_files().map_err(not_raised)?;
    match (&args.from, &args.from_data_dir) {
        (Some(url), _) if is_url(url) || url.is_dir() => from_store(settings, url, args),
        (Some(file), _) => from_file(settings, file, args),
        (None, Some(path)) => {
            let source = SourceDirectory { path: store_in(path, false), skip_damaged: args.skip_damaged };
            from_directory(settings, source, args.attempt)
        }
        (None, None) => Err(Exit::Usage("--from or --from-data-dir is required".into())),
    }
}

fn from_file(settings: Settings, file: &Path, args: &RestoreArgs) -> Result<(), Exit> {
    let input = Input::open(file)?;
    args.point.refuse_for_file().map_err(exit_of)?;
    let name = input.name().display().to_string();
    in_empty_directory(&settings.data_dir(), |dir| from_open(settings, input.into_file(dir)?, &name, args))
}

fn from_store(settings: Settings, url: &Path, args: &RestoreArgs) -> Result<(), Exit> {
    let store = Store::open(url).map_err(exit_of)?;
    let name = store.url_of("");
    in_empty_directory(&settings.data_dir(), |dir| {
        let (file, fetched) = download(&store, &args.point, dir)?;
        let Some(fetched) = fetched else { return from_open(settings, file, &name, args) };
        let notes = fetched.notes(&args.point, settings.cluster.peers.len(), args.attempt);
        let (from, attempt) = (format!("archive {name}"), args.attempt.unwrap_or(1));
        store_etcd(&settings, file, from, fetched.point.revision, fetched.contents, attempt)?;
        for note in notes {
            output::stderr().last_line(Event::warn("archive_note", &format!("kvserver restore: {note}")));
        }
        Ok(())
    })
}

fn from_open(settings: Settings, file: File, name: &str, args: &RestoreArgs) -> Result<(), Exit> {
    if BackupFile::read_at(&file, 0, MAGIC_END).is_ok_and(|start| is_snapshot(&start)) {
        return from_etcd(settings, file, format!("etcd snapshot {name}"), args);
    }
    from_backup(settings, file, format!("backup {name}"), args.attempt)
}

/// Locks the data directory for a restore. If that fails before it writes, a new directory is removed again.
fn in_empty_directory(dir: &Path, restore: impl FnOnce(&Path) -> Result<(), Exit>) -> Result<(), Exit> {
    check_empty(dir)?;
    let created: Vec<_> = dir.ancestors().take(2).take_while(|path| !path.exists()).collect();
    let _lock = lock(dir)?;
    let restored = restore(dir);
    if restored.is_err() && !created.is_empty() && check_empty(dir).is_ok() {
        // The error of the restore is the one to report.
        let _ =
            fs::remove_file(dir.join(LOCK_FILE)).and_then(|()| created.iter().try_for_each(fs::remove_dir));
    }
    restored
}

fn from_etcd(settings: Settings, file: File, from: String, args: &RestoreArgs) -> Result<(), Exit> {
    let check = if args.skip_hash_check { HashCheck::Optional } else { HashCheck::Required };
    let contents = read_etcd(&file, &from, check)?;
    let history = History::of_etcd_snapshot(&file, &contents);
    let attempt = args.attempt.map_or_else(|| history.default_attempt(&settings), Ok)?;
    store_etcd(&settings, file, from, contents.revision.0, contents, attempt)?;
    history.finish(&settings, attempt, args.attempt.is_some(), output::stderr());
    Ok(())
}

/// Verifies a database of etcd, and prints the progress. `from` names it in messages.
pub fn read_etcd(file: &File, from: &str, check: HashCheck) -> Result<Contents, Exit> {
    let length = file.metadata().map_err(|source| Exit::Io { what: from.into(), source })?.len();
    let progress = Progress::start();
    let on_step = |step: Step| progress.report(|| step.describe(length));
    let contents = Contents::read(&|offset, length| file.read_at(offset, length), length, check, on_step);
    contents.map_err(|error| Exit::Message {
        code: if matches!(error, SnapshotError::Read(_)) { 1 } else { 17 },
        text: format!("{from}: {error}. Nothing was restored"),
    })
}

/// Creates a node from a verified database with the keys of `revision`, and prints the progress and the
/// result.
pub fn store_etcd(
    settings: &Settings,
    file: File,
    from: String,
    revision: u64,
    contents: Contents,
    attempt: u64,
) -> Result<(), Exit> {
    let progress = Progress::start();
    let (keys, policy) = (contents.key_count(), &contents.policy);
    let summary = format!(
        "{keys} keys and {} leases of revision {revision}, {} users, {} roles, access control {}",
        contents.leases.len(),
        policy.users.len(),
        policy.roles.len(),
        if policy.is_enabled() { "on" } else { "off" }
    );
    let cluster = restore_on_executor(settings.clone(), from, async move |env, settings, cores| {
        let read = &|offset, length| file.read_at(offset, length);
        let on_progress = &|stored| progress.report(|| format!("stored {stored} of {keys} keys"));
        restore_etcd(env, settings, cores, &EtcdSnapshot { contents: &contents, read, on_progress }, attempt)
            .await
    })?;
    let (node, nodes) = (settings.node.id, settings.cluster.peers.len());
    let text = format!("kvserver restore: node {node} of {nodes} restored: cluster {cluster}, {summary}");
    output::stdout().last_line(Event::info("restored", &text));
    Ok(())
}

fn from_backup(settings: Settings, backup: File, from: String, given: Option<u64>) -> Result<(), Exit> {
    let (node, nodes) = (NodeId(settings.node.id), settings.cluster.peers.len());
    let history = History::of_backup(&backup);
    let attempt = given.map_or_else(|| history.default_attempt(&settings), Ok)?;
    let restored = restore_on_executor(settings.clone(), from, async move |env, settings, cores| {
        restore(env, settings, cores, &backup, attempt).await
    })?;
    history.finish(&settings, attempt, given.is_some(), output::stderr());
    let nodes = u32::try_from(nodes).expect("validated to be few");
    let text = format!("kvserver restore: {}", restored_text(&restored, node, nodes));
    output::stdout().last_line(Event::info("restored", &text));
    Ok(())
}

fn from_directory(settings: Settings, source: SourceDirectory, given: Option<u64>) -> Result<(), Exit> {
    check_outside(&settings.data_dir(), &source.path)?;
    let from = format!("--from-data-dir {}", source.path.display());
    let _source_lock = inspect::lock(&source.path).map_err(|exit| match exit {
        Exit::DirectoryInUse(_) => {
            let text = format!("{from} is in use by a running node: stop it first. Nothing was restored");
            Exit::Message { code: exit.code(), text }
        }
        other => other,
    })?;
    check_empty(&settings.data_dir())?;
    let _lock = lock(&settings.data_dir())?;
    let history = History::of_survivor(&source.path);
    let attempt = given.map_or_else(|| history.default_attempt(&settings), Ok)?;
    let report = store_survivor(&settings, source, attempt)?;
    history.finish(&settings, attempt, given.is_some(), output::stdout());
    print_report(&report, &settings);
    Ok(())
}

/// Creates a node from the locked store of a survivor.
pub fn store_survivor(
    settings: &Settings,
    source: SourceDirectory,
    attempt: u64,
) -> Result<DirectoryReport, Exit> {
    let from = format!("--from-data-dir {}", source.path.display());
    restore_on_executor(settings.clone(), from, async move |env, settings, cores| {
        restore_directory(env, settings, cores, &source, attempt).await
    })
}

pub fn print_report(report: &DirectoryReport, settings: &Settings) {
    let (node, nodes) = (settings.node.id, settings.cluster.peers.len());
    let DirectoryReport { cluster, old_cluster, survivor, damages, shards, groups } = report;
    let out = output::stdout();
    for damage in damages {
        out.last_line(Event::warn("damage", &format!("kvserver restore: warning: {damage}")));
    }
    for shard in shards {
        let (id, text) = (u64::from(shard.shard.0), format!("kvserver restore: {shard}"));
        out.last_line(Event::info("shard_restored", &text).with("shard", id));
        for loss in &shard.losses {
            let text = format!("kvserver restore: warning: shard {id}: {loss}");
            out.last_line(Event::warn("data_missing", &text).with("shard", id));
        }
    }
    let stored = cluster_file::stored_members(&settings.data_dir()).ok().flatten();
    let created =
        stored.as_ref().map(|(catalog, _)| catalog.keyspaces().restored_groups()).unwrap_or_default();
    for group in groups {
        let id = u64::from(group.shard.0);
        let name = match GroupKind::find(group.shard, shards.len() as u32) {
            Ok(kind) => format!("{kind} group"),
            Err(_) => format!("keyspace {}", created.get(&group.shard).map_or("unknown", |it| &it.name)),
        };
        let text = format!("kvserver restore: {name}: {group}");
        out.last_line(Event::info("group_restored", &text).with("shard", id));
        for loss in &group.losses {
            let text = format!("kvserver restore: warning: {name}: {loss}");
            out.last_line(Event::warn("data_missing", &text).with("shard", id));
        }
    }
    let text = format!(
        "kvserver restore: warning: later acknowledged writes may be missing, if node {survivor} had not \
         received them. Do not start the nodes of the old cluster again"
    );
    out.last_line(Event::warn("writes_may_be_missing", &text));
    let keyspaces = groups.iter().filter(|group| group.shard != system_group(shards.len() as u32));
    let keys: u64 = shards.iter().chain(keyspaces).map(|shard| shard.keys).sum();
    let text = format!(
        "kvserver restore: node {node} of {nodes} restored: cluster {cluster}, {} shards, {keys} keys, from \
         node {survivor} of cluster {old_cluster}",
        shards.len()
    );
    out.last_line(Event::info("restored", &text));
}

/// Refuses a new directory that is the source or lies within it, because the source must not change.
fn check_outside(dir: &Path, source: &Path) -> Result<(), Exit> {
    let what = format!("--from-data-dir {}", source.display());
    let failed = |source| Exit::Io { what: what.clone(), source };
    let source = source.canonicalize().map_err(failed)?;
    let absolute = std::path::absolute(dir).map_err(failed)?;
    let existing = absolute.ancestors().find_map(|path| path.canonicalize().ok());
    if existing.is_some_and(|path| path.starts_with(source)) {
        let dir = dir.display();
        return Err(Exit::Usage(format!("--data-dir {dir} must be outside of {what}. Nothing was changed")));
    }
    Ok(())
}

/// Refuses a directory with files that could be taken for files of the restored node.
fn check_empty(dir: &Path) -> Result<(), Exit> {
    refuse_etcd(dir)?;
    let failed = |source| Exit::Io { what: format!("data directory {}", dir.display()), source };
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(failed)?,
    };
    for entry in entries {
        let name = entry.map_err(failed)?.file_name();
        let is_guard = [etcd_guard::MEMBER_DIR, "snap", "wal"].iter().any(|guard| name == *guard)
            && etcd_guard::is_written(etcd_guard::data_dir_of(dir));
        if !is_ignored(&name) && !is_guard {
            return Err(Exit::Usage(format!(
                "--data-dir {} is not empty, it contains {}: a node is restored into an empty directory. Use \
                 another one, or empty it if an interrupted restore left this. Nothing was changed",
                dir.display(),
                name.display()
            )));
        }
    }
    Ok(())
}

/// Whether an empty data directory may have an entry of this name.
fn is_ignored(name: &OsStr) -> bool {
    name == LOCK_FILE || name == SPOOL_FILE || FILE_SYSTEM_ENTRIES.iter().any(|entry| name == *entry)
}

/// Runs a restore, which gets the settings and the number of cores. `from` names its source in messages.
fn restore_on_executor<T: Send + 'static>(
    settings: Settings,
    from: String,
    restore: impl AsyncFnOnce(&RingEnv, &Settings, u32) -> Result<T, RestoreError> + Send + 'static,
) -> Result<T, Exit> {
    let cores = cores_of(&settings)?;
    executor::run("kv-restore", async move |env| {
        let dir = settings.data_dir();
        restore(env, &settings, cores)
            .await
            .inspect(|_| cluster_file::write_or_warn(&dir, &settings.cluster))
            .map_err(|source| Exit::Restore { from, dir, source })
    })
}
