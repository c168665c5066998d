//! Reads the source of `kvserver restore --from`, with progress lines.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use distribkv::host::exit::Exit;
use distribkv::host::restore::replay_limits;
use distribkv_archive::cluster::ClusterPoint;
use distribkv_archive::point::some_of;
use distribkv_archive::source::keys::Snapshot;
use distribkv_archive::source::{Chosen, Image, NewShards, Options, Source, SourceError};
use distribkv_base::ids::ClusterId;
use distribkv_cluster::config::Settings;
use distribkv_cluster::members::placement::FirstRows;
use distribkv_state::etcd_snapshot::{HashCheck, SnapshotError};

use crate::args::RestoreArgs;
use crate::event::Event;
use crate::restore_progress::start_progress;
use crate::{output, restore_rows};

pub fn open(from: &Path, settings: &Settings, args: &RestoreArgs) -> Result<Source, Exit> {
    let key = args.key.load().map_err(SourceError::from)?;
    let spool_dir = (!args.dry_run).then(|| settings.data_dir());
    Source::open(from, Options { key, skip_hash_check: args.skip_hash_check, spool_dir, note })
        .map_err(Exit::from)
}

/// Downloads and verifies everything.
pub fn load(
    source: &Source,
    settings: &Settings,
    args: &RestoreArgs,
    rows: Option<&FirstRows>,
) -> Result<(Image, Option<Chosen>), Exit> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|source| Exit::Io { what: "starting the download".into(), source })?;
    let progress = start_progress();
    let on_progress = &mut |line: &dyn Fn() -> String| progress.show(line);
    let on_point = |point: &ClusterPoint| {
        let text = format!("kvserver restore: restoring {}", point.etcd);
        output::stdout().last_line(Event::info("point_chosen", &text).with("revision", point.etcd.revision));
        for warning in point.warnings.iter().chain(&point.advice) {
            note(format!("warning: {warning}"));
        }
        if point.is_unstable && settings.cluster.peers.len() > 1 {
            let text = "warning: if the archiver still reaches its cluster, this may select other keys \
                        on another host, and the nodes then refuse each other. Pass the flags below there";
            note(text.into());
        }
    };
    let held = restore_rows::held_shards(settings, rows).collect();
    let shards = &NewShards {
        count: settings.cluster.shards,
        may_differ: args.redistribute,
        held,
        limits: replay_limits(settings),
    };
    let loaded =
        runtime.block_on(source.cluster(&args.point, &args.omissions, shards, on_point, on_progress));
    // A pending name lookup would delay the exit.
    runtime.shutdown_background();
    loaded.map_err(Exit::from)
}

/// Verifies a database of etcd.
pub fn read_etcd(path: &Path, check: HashCheck) -> Result<Snapshot, Exit> {
    let progress = start_progress();
    File::open(path)
        .map_err(SnapshotError::Read)
        .and_then(|file| Snapshot::verify(file, check, &mut |line| progress.show(line)))
        .map_err(|error| SourceError::Snapshot(path.display().to_string(), error).into())
}

/// Prints the flags with which any other node either joins this cluster, or is not restored.
pub fn print_flags(chosen: Option<&Chosen>, cluster: ClusterId, settings: &Settings, args: &RestoreArgs) {
    let mut flags = Vec::from_iter(chosen.map(|it| it.flags.clone()));
    flags.extend(args.attempt.map(|it| format!("--attempt {it}")));
    flags.extend(args.without_ports.then(|| "--without-ports".into()));
    flags.extend(args.allow_public.then(|| "--allow-public".into()));
    flags.extend(args.redistribute.then(|| format!("--shards {} --redistribute", settings.cluster.shards)));
    flags.extend(args.replicas.map(|it| format!("--replicas {it}")));
    flags.extend((!args.zones.is_empty()).then(|| format!("--zones {}", args.zones.join(","))));
    flags.extend(args.skip_damaged.then(|| "--skip-damaged".into()));
    flags.extend(args.allow_outdated_shards.then(|| "--allow-outdated-shards".into()));
    flags.extend(args.elapsed.map(|ms| format!("--elapsed {:?}", Duration::from_millis(ms))));
    flags.push(format!("--expect-cluster-id {cluster}"));
    note(format!("note: restore every node with {}, before any of them starts", flags.join(" ")));
}

/// Prints what the operator has to check after a restore from an archive.
pub fn print_notes(chosen: &Chosen, args: &RestoreArgs) {
    if !chosen.others.is_empty() {
        note(format!(
            "note: when the cluster serves, `kvctl keyspace restore` restores the archive's further \
             keyspaces: {}",
            some_of(&chosen.others)
        ));
    }
    if args.attempt.is_none() {
        let text = "note: if clients have used an earlier restore that the archive has no timeline of, their \
                    revisions go back: then restore every node with --attempt 2 or higher";
        note(text.into());
    }
}

fn note(text: String) {
    output::stderr().last_line(Event::warn("archive_note", &format!("kvserver restore: {text}")));
}
