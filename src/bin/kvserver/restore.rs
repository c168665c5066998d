//! `kvserver restore`: creates the data directory of one node from a backup, and exits.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc;

use distribkv::config::Settings;
use distribkv::env::executor::{CorePlacement, ExecutorOptions, start_executor};
use distribkv::env::ring::RingEnv;
use distribkv::host::cluster_file;
use distribkv::host::exit::Exit;
use distribkv::host::restore::{Restored, restore, restored_text};
use distribkv::ids::NodeId;

use crate::args::RestoreArgs;
use crate::event::{self, Event};
use crate::logging;
use crate::output;
use crate::placement::cores_of;
use crate::restore_input::{Input, SPOOL_FILE};
use crate::serve::{LOCK_FILE, follow_parent, lock};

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
    let settings = event::settings_of(&args.node)?;
    follow_parent(args.node.die_with_parent)?;
    logging::start(&settings)?;
    let input = Input::open(&args.from)?;
    let dir = settings.data_dir();
    check_empty(&dir)?;
    let _lock = lock(&settings)?;
    let (node, nodes) = (NodeId(settings.node.id), settings.cluster.peers.len());
    let from = input.name().to_owned();
    let backup = input.into_file(&dir)?;
    let restored = restore_on_executor(settings, backup, args.attempt, &from)?;
    let nodes = u32::try_from(nodes).expect("validated to be few");
    let text = format!("kvserver restore: {}", restored_text(&restored, node, nodes));
    output::stdout().last_line(Event::info("restored", &text));
    Ok(())
}

/// Refuses a directory with files that could be taken for files of the restored node.
fn check_empty(dir: &Path) -> Result<(), Exit> {
    let failed = |source| Exit::Io { what: format!("data directory {}", dir.display()), source };
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(failed)?,
    };
    for entry in entries {
        let name = entry.map_err(failed)?.file_name();
        if !is_ignored(&name) {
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

fn restore_on_executor(
    settings: Settings,
    backup: File,
    attempt: u64,
    from: &Path,
) -> Result<Restored, Exit> {
    let (cores, from) = (cores_of(&settings)?, from.to_path_buf());
    let (sender, outcome) = mpsc::channel();
    let options = ExecutorOptions::new("kv-restore", CorePlacement::Anywhere);
    let thread = start_executor(options, move || async move {
        let restored = restore_here(&settings, cores, &backup, attempt, from).await;
        // `Exit` contains values that are not `Send`, so only its code and text are sent.
        let restored = restored.map_err(|exit| (exit.code(), exit.to_string()));
        // Cannot fail: the caller waits for the result.
        let _ = sender.send(restored);
    });
    let _thread = thread.map_err(Exit::Executor)?;
    let gone = |_| Exit::Message { code: 1, text: "the executor ended without a result".into() };
    outcome.recv().map_err(gone)?.map_err(|(code, text)| Exit::Message { code, text })
}

async fn restore_here(
    settings: &Settings,
    cores: u32,
    backup: &File,
    attempt: u64,
    from: PathBuf,
) -> Result<Restored, Exit> {
    let env = RingEnv::new().map_err(|source| Exit::Io { what: "starting an executor".into(), source })?;
    let restored = restore(&env, settings, cores, backup, attempt).await;
    let restored = restored.map_err(|source| Exit::Restore { from, dir: settings.data_dir(), source })?;
    cluster_file::write_or_warn(&settings.data_dir(), &settings.cluster);
    Ok(restored)
}
