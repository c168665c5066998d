//! `kvserver restore`: creates the data directory of one node from a backup, an archive, a snapshot of etcd
//! or a survivor, and exits.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fmt::Display;
use std::fs;
use std::io;
use std::path::Path;

use distribkv::host::cluster_file;
use distribkv::host::exit::Exit;
use distribkv::host::restore::directory::{Changes, SourceDirectories, SurvivorReport, restore_survivor};
use distribkv::host::restore::guards::{ClientAddresses, UNRECORDED, unprotected};
use distribkv::host::restore::progress::WorkCounter;
use distribkv::host::restore::report::{DirectoryReport, ShardReport};
use distribkv::host::restore::{Plan, RestoreError};
use distribkv::host::start::directory::{Directory, LOCK_FILE, Lock, refuse_etcd, refuse_two_stores};
use distribkv::host::start::setup::Origin;
use distribkv_archive::source::spool::SPOOL_FILE;
use distribkv_archive::source::{Chosen, Image, MISSING_RECORD, Source};
use distribkv_base::ids::ClusterId;
use distribkv_cluster::config::Settings;
use distribkv_cluster::members::placement::FirstRows;
use distribkv_cluster::place::{GroupKind, system_group};
use distribkv_env::os::process;
use distribkv_env::ring::RingEnv;
use distribkv_log::LANE_DIR_PREFIX;
use distribkv_log::metadata::etcd_guard;

use crate::args::{NodeArgs, RestoreArgs, setup_of};
use crate::event::{self, Event};
use crate::placement::cores_of;
use crate::restore_history::History;
use crate::restore_progress::{start_progress, text_of_work};
use crate::serve::follow_parent;
use crate::{executor, inspect, logging, output, restore_expiry, restore_rows, restore_source, restore_text};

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

fn changes_of(args: &RestoreArgs, addresses: ClientAddresses, rows: Option<FirstRows>) -> Changes {
    Changes {
        without_ports: args.without_ports,
        addresses,
        allow_public: args.allow_public,
        redistribute: args.redistribute,
        elapsed_ms: args.elapsed,
        rows,
        cluster: args.expect_cluster_id.map(ClusterId),
    }
}

fn check_cluster(changes: &Changes, found: ClusterId) -> Result<(), Exit> {
    let Some(expected) = changes.cluster.filter(|it| *it != found) else { return Ok(()) };
    Err(Exit::Usage(format!(
        "this node would get the cluster id {found} instead of {expected}. Either its source, settings or \
         flags differ from those of the first node, or the source has changed, as an archive does when it \
         gets a new timeline, and a survivor when it runs. In that case restore all nodes again, or start \
         this one with --recover if the others serve already. Nothing was restored"
    )))
}

pub fn run(args: &RestoreArgs, node: &NodeArgs) -> Result<(), Exit> {
    if args.redistribute && !args.from_data_dir.is_empty() {
        return Err(Exit::Usage(
            "--redistribute needs a backup or an archive: restore from --from-data-dir without it, with the \
             old --shards. Then start the nodes, run `kvctl backup FILE`, and restore with --from FILE \
             --shards N --redistribute. Nothing was changed"
                .into(),
        ));
    }
    let (sources, mut given) = event::settings_of(node)?;
    // A joiner takes itself for the only founder, so the nodes would serve as separate clusters.
    if given.origin == Origin::Join {
        let text = "a restore founds a cluster: name its nodes with --peers or --initial-cluster, and leave \
                    out --join";
        return Err(Exit::Usage(text.into()));
    }
    if given.origin == Origin::Existing {
        given.origin = Origin::InitialCluster;
    }
    let setup = setup_of(&given)?;
    let (addresses, settings) = (ClientAddresses::of(&setup), setup.settings);
    // With etcd's flags, a used directory replaces the listed nodes. Its refusal is the one to report.
    let refusal = |text| check_empty(&settings.data_dir()).err().unwrap_or(Exit::Usage(text));
    let changes =
        changes_of(args, addresses, restore_rows::first_rows(args, &sources, &settings).map_err(refusal)?);
    follow_parent(&sources)?;
    logging::start(&settings)?;
    // All value files of a group are open at once.
    let not_raised = |source| Exit::Io { what: "raising the limit on open files".into(), source };
    process::raise_open_files().map_err(not_raised)?;
    let Some(from) = &args.from else { return from_directories(&settings, args, changes) };
    let source = restore_source::open(from, &settings, args)?;
    let restore = || from_source(&settings, &source, args, changes);
    if args.dry_run { restore() } else { in_empty_directory(&settings.data_dir(), restore) }
}

fn from_source(
    settings: &Settings,
    source: &Source,
    args: &RestoreArgs,
    changes: Changes,
) -> Result<(), Exit> {
    let (image, chosen) = restore_source::load(source, settings, args, changes.rows.as_ref())?;
    let (kind, history) = match (&image, &chosen) {
        (Image::Backup(file, _), None) => ("backup", History::of_backup(file, source.file())),
        (Image::Snapshot(it), None) => {
            ("etcd snapshot", History::of_etcd_snapshot(&it.contents, source.file()))
        }
        _ => ("archive", History::default()),
    };
    let (from, dir) = (format!("{kind} {}", source.name()), settings.data_dir());
    if !args.allow_public
        && let Some(reason) = lost_protection(&image, chosen.as_ref())
    {
        return Err(Exit::Restore { from, dir, source: unprotected(reason) });
    }
    let attempt = args.attempt.map_or_else(|| history.default_attempt(settings), Ok)?;
    let revision = chosen.as_ref().map(|it| it.revision);
    if args.dry_run || chosen.is_some() {
        let details = restore_text::details(&image, args.without_ports);
        for line in details.map_err(|fault| fault.of(source.name()))? {
            output::stdout().last_line(Event::info("content", &format!("kvserver restore: {line}")));
        }
    }
    let cluster = if args.dry_run {
        cores_of(settings)?;
        // Operators try a source before they remove the old node.
        if let Err(exit) = check_empty(&dir) {
            warn("not_empty", &exit);
        }
        let plan = plan(&image, settings, attempt, &changes).map_err(|source| Exit::Restore {
            from,
            dir,
            source,
        })?;
        if let Err(error) = changes.addresses.check_free(plan.keyspaces()) {
            warn("ports", &error);
        }
        check_cluster(&changes, plan.cluster())?;
        let result = restore_text::result(&image, revision, settings, plan.cluster());
        let result = result.replacen("restored", "would be restored", 1);
        let text = format!("kvserver restore: dry run of attempt {attempt}: {result}. Nothing was changed");
        output::stdout().last_line(Event::info("dry_run", &text).with("attempt", attempt));
        plan.cluster()
    } else {
        store_image(settings, image, from, revision, attempt, changes)?
    };
    if settings.cluster.peers.len() > 1 {
        restore_source::print_flags(chosen.as_ref(), cluster, settings, args);
    }
    match chosen {
        Some(chosen) => restore_source::print_notes(&chosen, args),
        None if args.dry_run => {}
        None => history.finish(settings, attempt, args.attempt.is_some(), output::stderr()),
    }
    Ok(())
}

/// Why the source may have had access control, which the restored cluster would lack.
fn lost_protection(image: &Image, chosen: Option<&Chosen>) -> Option<&'static str> {
    match image {
        Image::Snapshot(snapshot) if snapshot.contents.may_have_lost_protection() => Some(UNRECORDED),
        _ => chosen?.may_have_lost_protection.then_some(MISSING_RECORD),
    }
}

fn warn(event: &'static str, text: &dyn Display) {
    output::stderr().last_line(Event::warn(event, &format!("kvserver restore: warning: {text}")));
}

/// Plans a restore, and prints its redistribution, its shards and its expiring keys.
fn plan<'a>(
    image: &'a Image,
    settings: &'a Settings,
    attempt: u64,
    changes: &Changes,
) -> Result<Plan<'a>, RestoreError> {
    let mut plan = Plan::of(image, settings, attempt, changes.redistribute)?;
    if let Some(text) = restore_text::redistribution(image, settings.cluster.shards) {
        output::stdout().last_line(Event::info("redistribution", &format!("kvserver restore: {text}")));
    }
    if changes.without_ports {
        plan.remove_ports();
    }
    if let Some(elapsed_ms) = changes.elapsed_ms {
        plan.subtract(elapsed_ms);
    }
    if let Some(rows) = &changes.rows {
        plan.spread(rows.clone());
        restore_rows::print(settings, rows);
    }
    restore_expiry::print(restore_expiry::count(image)?, changes);
    Ok(plan)
}

/// Locks the data directory for a restore. If that fails before it writes, a new directory is removed again.
fn in_empty_directory(dir: &Path, restore: impl FnOnce() -> Result<(), Exit>) -> Result<(), Exit> {
    let created: Vec<_> = dir.ancestors().take(2).take_while(|path| !path.exists()).collect();
    let _lock = lock_empty(dir)?;
    let restored = restore();
    if restored.is_err() && !created.is_empty() && check_empty(dir).is_ok() {
        // The error of the restore is the one to report.
        let _ =
            fs::remove_file(dir.join(LOCK_FILE)).and_then(|()| created.iter().try_for_each(fs::remove_dir));
    }
    restored
}

/// Creates a node, and prints the progress and the result. `revision` is that of the point, if the image is
/// from an archive.
pub fn store_image(
    settings: &Settings,
    image: Image,
    from: String,
    revision: Option<u64>,
    attempt: u64,
    changes: Changes,
) -> Result<ClusterId, Exit> {
    let (result, cluster) =
        restore_on_executor(settings.clone(), from, async move |env, settings, cores, failed| {
            let (progress, keys) = (start_progress(), restore_text::key_count(&image));
            let plan = plan(&image, settings, attempt, &changes).map_err(failed)?;
            changes.addresses.check_free(plan.keyspaces()).map_err(failed)?;
            check_cluster(&changes, plan.cluster())?;
            let total = if changes.rows.is_some() { String::new() } else { format!(" of {keys}") };
            let on_keys = |stored| progress.show(|| format!("stored {stored}{total} keys"));
            let on_work = |work| progress.show(|| text_of_work(work));
            plan.write(env, cores, &on_keys, &WorkCounter::new(&on_work)).await.map_err(failed)?;
            Ok((restore_text::result(&image, revision, settings, plan.cluster()), plan.cluster()))
        })?;
    output::stdout().last_line(Event::info("restored", &format!("kvserver restore: {result}")));
    Ok(cluster)
}

fn from_directories(settings: &Settings, args: &RestoreArgs, changes: Changes) -> Result<(), Exit> {
    let paths: Vec<_> = args.from_data_dir.iter().map(|path| Directory::store_in(path, false)).collect();
    let _locks = paths.iter().map(|path| lock_source(settings, path)).collect::<Result<Vec<_>, _>>()?;
    let histories: Vec<_> = paths.iter().map(|path| History::of_survivor(path)).collect();
    let source = SourceDirectories {
        paths,
        skip_damaged: args.skip_damaged,
        allow_outdated: args.allow_outdated_shards,
    };
    in_empty_directory(&settings.data_dir(), || {
        // An earlier restore may have used any one of the directories.
        let history = History::most_used(&histories).expect("--from or --from-data-dir is required");
        let attempt = args.attempt.map_or_else(|| history.default_attempt(settings), Ok)?;
        let restored = store_survivor(settings, source, attempt, changes)?;
        if settings.cluster.peers.len() > 1 {
            restore_source::print_flags(None, restored.report.cluster, settings, args);
        }
        history.finish(settings, attempt, args.attempt.is_some(), output::stdout());
        for other in histories.iter().filter(|other| !std::ptr::eq(*other, history)) {
            other.record(settings, attempt);
        }
        print_report(&restored, settings);
        Ok(())
    })
}

/// Keeps a node from starting in the store of a survivor.
fn lock_source(settings: &Settings, path: &Path) -> Result<Option<fs::File>, Exit> {
    check_outside(&settings.data_dir(), path)?;
    inspect::lock(path).map_err(|exit| match exit {
        Exit::DirectoryInUse(_) => {
            let from = format!("--from-data-dir {}", path.display());
            let text = format!("{from} is in use by a running node: stop it first. Nothing was restored");
            Exit::Message { code: exit.code(), text }
        }
        other => other,
    })
}

/// Creates a node from the locked stores of survivors.
pub fn store_survivor(
    settings: &Settings,
    source: SourceDirectories,
    attempt: u64,
    changes: Changes,
) -> Result<SurvivorReport, Exit> {
    let paths: Vec<_> = source.paths.iter().map(|path| path.display().to_string()).collect();
    let from = format!("--from-data-dir {}", paths.join(", "));
    restore_on_executor(settings.clone(), from, async move |env, settings, cores, failed| {
        let progress = start_progress();
        let on_work = |work| progress.show(|| text_of_work(work));
        let counter = WorkCounter::new(&on_work);
        let restored =
            restore_survivor(env, settings, cores, &source, attempt, changes.clone(), &counter).await;
        let restored = restored.map_err(failed)?;
        if let Err(exit) = check_cluster(&changes, restored.report.cluster) {
            let path = settings.data_dir();
            remove_lanes(&path).map_err(|source| failed(RestoreError::Write { path, source }))?;
            return Err(exit);
        }
        if let Some(rows) = &changes.rows {
            restore_rows::print(settings, rows);
        }
        restore_expiry::print(restored.expiring, &changes);
        Ok(restored)
    })
}

/// Removes the output of a refused restore from its directory, which was empty and is still locked.
fn remove_lanes(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(LANE_DIR_PREFIX) {
            fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}

pub fn print_report(SurvivorReport { report, origins, .. }: &SurvivorReport, settings: &Settings) {
    let (node, nodes) = (settings.node.id, settings.cluster.peers.len());
    let DirectoryReport { cluster, old_cluster, damages, shards, groups, .. } = report;
    let used: Vec<_> = origins.values().collect::<BTreeSet<_>>().iter().map(ToString::to_string).collect();
    let survivors = format!("{} {}", if used.len() > 1 { "nodes" } else { "node" }, used.join(", "));
    let line = |it: &ShardReport| {
        if used.len() > 1 { format!("{it}, from node {}", origins[&it.shard]) } else { it.to_string() }
    };
    let out = output::stdout();
    for damage in damages {
        out.last_line(Event::warn("damage", &format!("kvserver restore: warning: {damage}")));
    }
    for shard in shards {
        let (id, text) = (u64::from(shard.shard.0), format!("kvserver restore: {}", line(shard)));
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
        let name = match GroupKind::find(group.shard, settings.cluster.shards) {
            Ok(kind) => format!("{kind} group"),
            Err(_) => format!("keyspace {}", created.get(&group.shard).map_or("unknown", |it| &it.name)),
        };
        let text = format!("kvserver restore: {name}: {}", line(group));
        out.last_line(Event::info("group_restored", &text).with("shard", id));
        for loss in &group.losses {
            let text = format!("kvserver restore: warning: {name}: {loss}");
            out.last_line(Event::warn("data_missing", &text).with("shard", id));
        }
    }
    let text = format!(
        "kvserver restore: warning: later acknowledged writes may be missing, if {survivors} had not \
         received them. Do not start the nodes of the old cluster again"
    );
    out.last_line(Event::warn("writes_may_be_missing", &text));
    let keyspaces = groups.iter().filter(|group| group.shard != system_group(settings.cluster.shards));
    let keys: u64 = shards.iter().chain(keyspaces).map(|shard| shard.keys).sum();
    let part = if shards.len() < settings.cluster.shards as usize { " on this node" } else { "" };
    let text = format!(
        "kvserver restore: node {node} of {nodes} restored: cluster {cluster}, {} shards, {keys} keys{part}, \
         from {survivors} of cluster {old_cluster}",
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

fn lock_empty(dir: &Path) -> Result<Lock, Exit> {
    check_empty(dir)?;
    refuse_two_stores(dir)?;
    let mut lock = Lock::open(dir)?;
    lock.claim()?;
    // A node may have started and stopped before the lock.
    check_empty(dir).map(|()| lock)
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

/// Runs a restore, which gets the settings, the number of cores, and a function that adds `from` to errors.
fn restore_on_executor<T: Send + 'static>(
    settings: Settings,
    from: String,
    restore: impl AsyncFnOnce(&RingEnv, &Settings, u32, &dyn Fn(RestoreError) -> Exit) -> Result<T, Exit>
    + Send
    + 'static,
) -> Result<T, Exit> {
    let cores = cores_of(&settings)?;
    executor::run("kv-restore", async move |env| {
        let dir = settings.data_dir();
        let failed = |source| Exit::Restore { from: from.clone(), dir: dir.clone(), source };
        let restored = restore(env, &settings, cores, &failed).await?;
        cluster_file::write_or_warn(&dir, &settings.cluster);
        Ok(restored)
    })
}
