//! The record of earlier restores, from which `kvserver restore` chooses the attempt if `--attempt` is
//! missing.
//!
//! Two restores with the same attempt issue the same revisions for different writes. The first restored
//! directory is usually gone by then, so the record is stored next to the source, with one JSON object per
//! line.
//!
//! | an earlier restore may have had clients | result |
//! |---|---|
//! | none is recorded | attempt 1, and a note: the record lacks restores from other copies of the source |
//! | the new cluster has one node | the next attempt |
//! | it has several nodes; this one or another cluster was restored | refused: the records may differ |
//!
//! Invariants:
//! - In a cluster of several nodes the record never changes the attempt, so all nodes get the same state.
//! - A record that is missing, damaged or not writable never fails a restore.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use distribkv::host::exit::Exit;
use distribkv::host::open::stable_hash;
use distribkv::host::restore::{AHEAD, ATTEMPTS_MAX, BackupFile};
use distribkv_cluster::config::Settings;
use distribkv_edge::etcd_snapshot::Contents;
use distribkv_log::metadata::etcd_guard::data_dir_of;
use distribkv_log::metadata::two_copy_file::TwoCopyKind;
use distribkv_state::engine::backup::BackupReader;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::event::Event;
use crate::output::Output;

const FILE_NAME: &str = ".kvserver-restores";
/// The oldest entries beyond this number are dropped.
const ENTRIES_MAX: usize = 200;
/// The most bytes that are read from a file.
const READ_BYTES_MAX: u64 = 1 << 20;
/// The start of a backup that identifies it. It includes the header and the position of the first shard.
const START_BYTES: usize = 4096;

/// The restore of one node.
#[derive(Deserialize, Serialize)]
struct Entry {
    at_ms: u64,
    /// See [`History::source`].
    source: u64,
    /// A hash of the new cluster's name, addresses and shards.
    cluster: u64,
    node: u32,
    /// The attempt plus the source's [level](History::level).
    level: u64,
    dir: PathBuf,
    /// The hash of the directory's identity, which every start changes.
    identity: u64,
}

impl Entry {
    fn was_never_started(&self) -> bool {
        identity_hash(&self.dir) == Some(self.identity)
    }
}

/// The earlier restores that matter for one source.
#[derive(Default)]
pub struct History {
    /// The record. A pipe has none.
    file: Option<PathBuf>,
    /// A hash that identifies the backup or the survivor.
    source: u64,
    /// When a backup was made. Later restores of other backups matter too.
    made_ms: Option<u64>,
    /// How many times earlier restores have moved the numbers of a backup ahead.
    level: u64,
}

impl History {
    /// The history of a backup. `stored` is the file that the operator has named, which may be encrypted.
    pub fn of_backup(backup: &File, stored: Option<&File>) -> Self {
        let start = BackupFile::read_at(backup, 0, START_BYTES).unwrap_or_default();
        let mut reader = BackupReader::default();
        let Some((header, part)) = reader.feed(&start).ok().and_then(|()| reader.first_part()) else {
            return Self::default();
        };
        let file = stored.and_then(record_beside_open);
        Self { file, source: xxh3_64(&start), made_ms: Some(header.made_ms), level: part.index.0 / AHEAD }
    }

    /// The history of a snapshot of etcd. Only its file tells when it was made.
    pub fn of_etcd_snapshot(contents: &Contents, stored: Option<&File>) -> Self {
        let made = stored.and_then(|file| file.metadata().ok()?.modified().ok());
        let made_ms = made.and_then(|made| made.duration_since(UNIX_EPOCH).ok()?.as_millis().try_into().ok());
        let (source, level) = (xxh3_64(&contents.hash), contents.revision.0 / AHEAD);
        Self { file: stored.and_then(record_beside_open), source, made_ms, level }
    }

    /// The history of a survivor's data directory.
    pub fn of_survivor(dir: &Path) -> Self {
        Self {
            file: record_beside(data_dir_of(dir)),
            source: identity_hash(dir).unwrap_or(0),
            ..Self::default()
        }
    }

    /// The history with the highest attempt, and then the most restores.
    pub fn most_used(all: &[Self]) -> Option<&Self> {
        all.iter().max_by_key(|history| {
            let (earlier, highest) = history.earlier();
            (highest, earlier.len())
        })
    }

    /// The history of a member's restores in place. Nothing tells when the source of this revision was made.
    pub fn of_member(data_dir: &Path, name: &str, revision: u64) -> Self {
        let (source, level) = (stable_hash(name), revision / AHEAD);
        Self { file: record_beside(data_dir), source, made_ms: None, level }
    }

    /// The attempt for a start, which has no `--attempt`. Logs whether revisions may go back.
    pub fn attempt_of_conversion(&self, settings: &Settings, contents: &Contents) -> u64 {
        let (_, highest) = self.earlier();
        let attempt =
            if settings.cluster.peers.len() == 1 { highest.saturating_add(1).min(ATTEMPTS_MAX) } else { 1 };
        let revision = contents.revision.0.saturating_add(attempt * AHEAD);
        let bump = highest.max(attempt).saturating_mul(AHEAD);
        let remedy =
            format!("restore every member with --mark-compacted, and raise --bump-revision by {bump}");
        if attempt <= highest {
            tracing::error!(revision, "this member was restored before, so revisions may go back: {remedy}");
        } else {
            tracing::warn!(
                revision,
                "revisions continue ahead of the snapshot. If clients have used another restore since it was \
                 saved, theirs may go back: then {remedy}"
            );
        }
        attempt
    }

    /// Records a restore, and only logs a failure.
    pub fn record(&self, settings: &Settings, attempt: u64) {
        if let Some(path) = &self.file
            && let Err(error) = self.add(path, settings, attempt)
        {
            tracing::warn!(%error, "cannot record this restore in {}", path.display());
        }
    }

    /// The recorded restores that may have had clients, and the highest of their attempts.
    fn earlier(&self) -> (Vec<Entry>, u64) {
        let file = self.file.as_ref().and_then(|path| options().open(path).ok());
        let mut earlier = file.and_then(|file| lock_and_read(&file).ok()).unwrap_or_default();
        earlier.retain(|entry| {
            let is_later =
                entry.source == self.source || self.made_ms.is_some_and(|made| entry.at_ms >= made);
            is_later && entry.level > self.level && !entry.was_never_started()
        });
        let highest = earlier.iter().map(|entry| entry.level - self.level).max().unwrap_or(0);
        (earlier, highest)
    }

    /// The attempt of a restore without `--attempt`.
    pub fn default_attempt(&self, settings: &Settings) -> Result<u64, Exit> {
        let Some(path) = &self.file else { return Ok(1) };
        let (earlier, highest) = self.earlier();
        let next = highest.saturating_add(1).min(ATTEMPTS_MAX);
        if settings.cluster.peers.len() == 1 {
            return Ok(next);
        }
        let (cluster, node) = (cluster_hash(settings), settings.node.id);
        // The other nodes of this cluster may belong to the restore that is in progress.
        let Some(own) = earlier.iter().rfind(|entry| entry.cluster != cluster || entry.node == node) else {
            return Ok(1);
        };
        Err(Exit::Usage(format!(
            "node {} was restored before, into {}, according to {}. Restore every node with --attempt \
             {next}, so that revisions do not go back for the clients of that cluster. If you only repeat \
             this node's part of a restore, pass the --attempt of the other nodes, which is 1 if they had \
             none. Nothing was restored",
            own.node,
            own.dir.display(),
            path.display()
        )))
    }

    /// Records a finished restore. Prints what the operator has to check.
    pub fn finish(&self, settings: &Settings, attempt: u64, is_given: bool, out: &Output) {
        let (_, highest) = self.earlier();
        // In a larger cluster, the same attempt may belong to another node of this restore.
        if is_given && (attempt < highest || (attempt == highest && settings.cluster.peers.len() == 1)) {
            let text = format!(
                "kvserver restore: warning: attempt {highest} was restored before. If clients have used it, \
                 their revisions go back: then do not start this node, and restore with a higher --attempt"
            );
            out.last_line(Event::warn("attempt_used", &text).with("attempt", attempt));
        }
        let known = match self.file.as_deref().map(|path| (path.display(), self.add(path, settings, attempt)))
        {
            Some((path, Ok(()))) => format!("This node knows only the restores in {path}"),
            Some((path, Err(error))) => format!("This node cannot record its restores in {path}: {error}"),
            None => "Restores from S3 or from a pipe are not recorded".to_owned(),
        };
        let advice = match attempt {
            ATTEMPTS_MAX => "There is no higher one: if it was used before, restart all clients".to_owned(),
            _ => format!(
                "If clients have used an unrecorded restore of this source or a newer one, their \
                 revisions go back: then do not start this node, and restore every node with --attempt {} or \
                 higher",
                attempt + 1
            ),
        };
        if !is_given {
            let text = format!("kvserver restore: note: this is attempt {attempt}. {known}. {advice}");
            out.last_line(Event::warn("attempt_chosen", &text).with("attempt", attempt));
        }
    }

    fn add(&self, path: &Path, settings: &Settings, attempt: u64) -> io::Result<()> {
        let dir = settings.data_dir().canonicalize()?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let file = options().write(true).create(true).truncate(false).open(path)?;
        let mut entries = lock_and_read(&file)?;
        entries.push(Entry {
            at_ms: now.as_millis().try_into().unwrap_or(u64::MAX),
            source: self.source,
            cluster: cluster_hash(settings),
            node: settings.node.id,
            level: self.level + attempt,
            identity: identity_hash(&dir).unwrap_or(0),
            dir: dir.to_string_lossy().into_owned().into(),
        });
        let mut text = String::new();
        for entry in &entries[entries.len().saturating_sub(ENTRIES_MAX)..] {
            text += &(serde_json::to_string(entry)? + "\n");
        }
        file.write_all_at(text.as_bytes(), 0)?;
        file.set_len(text.len() as u64)?;
        file.sync_all()?;
        path.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())
    }
}

/// Also finds the file behind a link or a redirected standard input.
fn record_beside_open(source: &File) -> Option<PathBuf> {
    record_beside(Path::new(&format!("/proc/self/fd/{}", source.as_raw_fd())))
}

fn record_beside(source: &Path) -> Option<PathBuf> {
    Some(source.canonicalize().ok()?.parent()?.join(FILE_NAME))
}

/// Options for reading. In a shared directory, another user may have put a link or a named pipe there.
fn options() -> fs::OpenOptions {
    let mut options = File::options();
    options.read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK);
    options
}

/// The valid entries. The file stays locked until it is closed, because several nodes may share it.
fn lock_and_read(file: &File) -> io::Result<Vec<Entry>> {
    // Some network file systems have no locks.
    let _ = file.lock();
    let bytes = read(file)?;
    Ok(bytes.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok()).collect())
}

fn read(file: &File) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.take(READ_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn identity_hash(dir: &Path) -> Option<u64> {
    let hash = |name: &str| Some(xxh3_64(&read(&options().open(dir.join(name)).ok()?).ok()?));
    TwoCopyKind::Identity.names().into_iter().find_map(hash)
}

fn cluster_hash(settings: &Settings) -> u64 {
    stable_hash(&settings.cluster.origin())
}
