//! `kvctl backup`: writes a backup to a file or an object, and verifies it while it arrives.
//!
//! Invariants:
//! - A file gets its name only when it is complete, verified and durable. Until then it is `NAME.partial`,
//!   and an older file of that name is untouched.
//! - An error and a signal remove the `.partial` file, see [`Partial`]. A `kill -9` leaves it, and the next
//!   backup overwrites it.
//! - A `.partial` file has one writer, which holds its lock.
//! - Only the owner can read the file: it holds every key of the cluster.
//! - With a key, no plain byte is written. The summary describes the decrypted backup.
//! - If a node fails, the next endpoint starts from the beginning. This is impossible on standard output once
//!   a byte is written: the backup fails.

use std::ffi::OsString;
use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, IsTerminal as _, Seek as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use distribkv_archive::encryption::{Encryptor, Key, KeyArgs};
use distribkv_archive::source::backup::mirror_warning;
use distribkv_archive::upload::{Upload, expected_backup_bytes};
use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_client::Clerk;
use distribkv_client::wire::v1;
use distribkv_env::os::signal;
use distribkv_shard::members::Keyspaces;
use distribkv_shard::route::place::GROUP_NAMES;
use distribkv_state::engine::backup::{BackupPart, BackupReader, BackupSummary};
use distribkv_state::mvcc::Stage;
use serde_json::{Value, json};

use crate::backup_target::Target;
use crate::failure::{Failure, USAGE};
use crate::groups::Groups;
use crate::output::note;
use crate::progress::Progress;
use crate::tables::Table;

/// The end of the names that the command chooses.
pub const EXTENSION: &str = ".kvbackup";

/// The permissions of a backup, regardless of the umask.
const MODE: u32 = 0o600;

/// How long a node may go without sending data, if `--timeout` is not given. It sends none while it writes a
/// table, which takes minutes if the table is large.
pub const DATA_TIMEOUT_DEFAULT: Duration = Duration::from_secs(300);

/// The nodes that may send a backup, and their time limits.
pub struct Source<'a> {
    /// Its endpoints are tried in turn. Its timeout limits the time between two messages.
    pub clerk: &'a Clerk,
    /// The limit on the time between two messages with data.
    pub data_timeout: Duration,
}

/// The content of a verified backup.
pub struct Saved {
    summary: BackupSummary,
    /// The names of its created keyspaces, in the order of their parts.
    keyspaces: Vec<String>,
}

/// Writes a backup to a file, an object, or standard output for `-`. Also returns where it is.
pub async fn backup(source: &Source<'_>, target: &Path, key: &KeyArgs) -> Result<(Saved, PathBuf), Failure> {
    let Target { path, key, object } = Target::of(target, key, "backup", EXTENSION).await?;
    let saved = if let Some(object) = object {
        let attempt = async |address: &str| {
            let length = estimate_length(source.clerk, address).await;
            let mut upload = Upload::with_length(&object.store, &object.name, length);
            // The store encrypts.
            let saved = from_one(source, address, None, async |bytes| Ok(upload.write(bytes).await?)).await?;
            upload.finish().await?;
            Ok(saved)
        };
        object.upload(from_any(source, attempt)).await?
    } else if path == Path::new("-") {
        to_stdout(source, key.as_ref()).await?
    } else {
        to_file(source, &path, key.as_ref()).await?
    };
    Ok((saved, path))
}

/// A generous estimate of the length of a node's backup, which has the overwritten data of its tables too.
/// A failed call counts as no data: an older node lacks it, and the backup reports any other cause.
async fn estimate_length(clerk: &Clerk, address: &str) -> u64 {
    let (admin, request) =
        (clerk.keyspaces(), v1::ListKeyspacesRequest { replicas: true, ..Default::default() });
    let (status, groups, list) =
        tokio::join!(clerk.status_at(address), clerk.groups(address), admin.list_at(address, request));
    let groups = groups.unwrap_or_default().into_iter().filter_map(|it| it.replica);
    let replicas = status.unwrap_or_default().replicas.into_iter().chain(groups);
    let keyspaces = list.unwrap_or_default().keyspaces.into_iter().filter_map(|it| it.replica);
    let sizes = replicas.map(|it| (it.keys, it.bytes)).chain(keyspaces.map(|it| (it.keys, it.bytes)));
    expected_backup_bytes(sizes)
}

async fn to_file(source: &Source<'_>, file: &Path, key: Option<&Key>) -> Result<Saved, Failure> {
    if fs::metadata(file).is_ok_and(|found| !found.is_file()) {
        let reason = "it exists and is no regular file; `-` writes to standard output";
        return Err(Failure::Create(file.to_owned(), io::Error::other(reason)));
    }
    let partial = Partial::create(partial_of(file))?;
    let attempt = async |address: &str| {
        let mut out = &partial.out;
        out.set_len(0).and_then(|()| out.rewind()).map_err(|error| partial.failure(error))?;
        from_one(source, address, key, async |bytes| {
            out.write_all(bytes).map_err(|error| partial.failure(error))
        })
        .await
    };
    let summary = from_any(source, attempt).await?;
    partial.rename_to(file)?;
    Ok(summary)
}

/// The file of a backup that is not complete. It is removed when this is dropped and when a signal ends the
/// process.
pub struct Partial {
    pub out: File,
    pub path: PathBuf,
    /// The file to remove at a signal. Held while the file is created or renamed, so that a signal sees
    /// either the `.partial` file or the complete one.
    removal: Arc<Mutex<Option<PathBuf>>>,
}

impl Partial {
    /// Creates the file, or overwrites one that a killed process left.
    pub fn create(path: PathBuf) -> Result<Self, Failure> {
        let failed = |error| Failure::Create(path.clone(), error);
        let removal = Arc::new(Mutex::new(None::<PathBuf>));
        let at_signal = Arc::clone(&removal);
        let watched = signal::watch(move |signal| {
            // Stays locked: the process ends, and must not create or rename the file any more.
            let file = at_signal.lock().unwrap_or_else(PoisonError::into_inner);
            // A file that cannot be removed is recognized by its name.
            if let Some(file) = file.as_ref() {
                _ = fs::remove_file(file);
            }
            signal::end_by(signal);
        });
        watched.map_err(failed)?;
        let mut created = removal.lock().unwrap_or_else(PoisonError::into_inner);
        let out = create_alone(&path).map_err(failed)?;
        *created = Some(path.clone());
        drop(created);
        Ok(Self { out, path, removal })
    }

    /// Makes the file durable and gives it its name.
    pub fn rename_to(self, file: &Path) -> Result<(), Failure> {
        let failed = |error| Failure::Save(file.to_owned(), error);
        self.out.sync_all().map_err(failed)?;
        let mut created = self.removal.lock().unwrap_or_else(PoisonError::into_inner);
        fs::rename(&self.path, file).map_err(failed)?;
        *created = None;
        drop(created);
        let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        File::open(dir).and_then(|dir| dir.sync_all()).map_err(failed)
    }

    pub fn failure(&self, error: io::Error) -> Failure {
        Failure::Save(self.path.clone(), error)
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        if let Some(file) = self.removal.lock().unwrap_or_else(PoisonError::into_inner).take() {
            // The failure of the backup is reported; a file that stays is recognized by its name.
            let _ = fs::remove_file(file);
        }
    }
}

/// Opens the file and locks it for this process. Its old content stays until the first byte arrives.
fn create_alone(partial: &Path) -> io::Result<File> {
    loop {
        let out = File::options().write(true).create(true).truncate(false).mode(MODE).open(partial)?;
        match out.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(io::Error::new(
                    io::ErrorKind::ResourceBusy,
                    "another export or another backup is written there",
                ));
            }
            // Some network file systems have no locks.
            Err(TryLockError::Error(error)) => {
                note(format_args!(
                    "cannot lock {} ({error}): make sure that no other backup is written there",
                    partial.display()
                ));
                out.set_permissions(Permissions::from_mode(MODE))?;
                return Ok(out);
            }
        }
        // The previous owner of the lock may have renamed or removed the file since it was opened.
        let locked = out.metadata()?;
        if fs::metadata(partial).is_ok_and(|file| (file.dev(), file.ino()) == (locked.dev(), locked.ino())) {
            // The umask may be stricter, and an old file may have other permissions.
            out.set_permissions(Permissions::from_mode(MODE))?;
            return Ok(out);
        }
    }
}

/// The name of the file while the backup is incomplete.
pub fn partial_of(file: &Path) -> PathBuf {
    let mut name: OsString = file.into();
    name.push(".partial");
    name.into()
}

/// Tries the endpoints in turn until one has sent a complete backup.
async fn from_any(
    source: &Source<'_>,
    attempt: impl AsyncFn(&str) -> Result<Saved, Failure>,
) -> Result<Saved, Failure> {
    let mut failures = Vec::new();
    for address in source.clerk.endpoints() {
        report_next(failures.last(), address);
        match attempt(address).await {
            Err(failure) if failure.is_of_node() => failures.push(failure),
            ended => return ended,
        }
    }
    Err(main_cause(failures))
}

/// Tries the endpoints in turn until one has sent data. A failure after that is final, because standard
/// output cannot be rewound.
async fn to_stdout(source: &Source<'_>, key: Option<&Key>) -> Result<Saved, Failure> {
    let (mut out, mut has_written) = (io::stdout().lock(), false);
    // A reader that closes the pipe early has no complete backup: this is a failure.
    let unwritten = |error| Failure::Save("standard output".into(), error);
    let mut failures = Vec::new();
    for address in source.clerk.endpoints() {
        report_next(failures.last(), address);
        let write = async |bytes: &[u8]| {
            has_written = true;
            out.write_all(bytes).map_err(unwritten)
        };
        match from_one(source, address, key, write).await {
            Err(failure) if failure.is_of_node() && !has_written => failures.push(failure),
            Ok(summary) => return out.flush().map_err(unwritten).map(|()| summary),
            Err(failure) => return Err(failure),
        }
    }
    Err(main_cause(failures))
}

/// The last refusal, or else the last failure. A node that is down must not hide a missing login.
fn main_cause(failures: Vec<Failure>) -> Failure {
    failures.into_iter().max_by_key(|failure| failure.code() == USAGE).unwrap_or(Failure::Unreachable)
}

/// Prints why the previous endpoint failed, and which one is tried next.
fn report_next(failure: Option<&Failure>, next: &str) {
    if let Some(failure) = failure {
        note(format_args!("{failure}; trying {next}"));
    }
}

/// Whether a node is not upgraded yet, although others already have data in the additional groups. The node
/// cannot know that its backup is incomplete.
async fn lacks_used_groups(clerk: &Clerk, address: &str) -> bool {
    clerk.groups(address).await.is_ok_and(|groups| groups.is_empty())
        && Groups::read(clerk, &clerk.status().await).await.are_used()
}

/// Writes and verifies the backup of one node.
async fn from_one(
    source: &Source<'_>,
    address: &str,
    key: Option<&Key>,
    mut write: impl AsyncFnMut(&[u8]) -> Result<(), Failure>,
) -> Result<Saved, Failure> {
    let damaged = |error| Failure::Backup(address.to_owned(), error);
    let mut stream = source.clerk.backup(address).await.map_err(Failure::BackupCall)?;
    if lacks_used_groups(source.clerk, address).await {
        return Err(Failure::NotUpgraded(address.to_owned()));
    }
    // Scripts read the summary of `backup -` from standard error, and cron mails all that is written there.
    let shows_progress = io::stderr().is_terminal();
    let mut reader = BackupReader::default();
    let mut encryptor = Encryptor::new(key);
    let (mut held, mut data_at) = (None, Instant::now());
    let (mut progress, mut received) = (Progress::start(), 0);
    while let Some(bytes) = stream.next().await.map_err(Failure::BackupCall)? {
        if bytes.is_empty() {
            // A keepalive: the node is writing a table, or waits for one.
            if data_at.elapsed() >= source.data_timeout {
                return Err(Failure::NoData(address.to_owned(), source.data_timeout));
            }
            continue;
        }
        reader.feed(&bytes).map_err(damaged)?;
        received += bytes.len();
        if shows_progress {
            progress.show(|| format!("received {} MiB", received >> 20));
        }
        // Each chunk is written when the next one arrives: a node that sends the header and then has no table
        // leaves standard output empty for the next node.
        if let Some(before) = held.replace(bytes) {
            write(&encryptor.update(&before)).await?;
        }
        // The time of a slow write is not the node's.
        data_at = Instant::now();
    }
    let (summary, list) = reader.finish_with_list(Keyspaces::decode).map_err(damaged)?;
    write(&encryptor.update(&held.unwrap_or_default())).await?;
    write(&encryptor.finish()).await?;
    let keyspaces: Vec<_> = list.restored_groups().values().map(|keyspace| keyspace.name.clone()).collect();
    let created = keyspaces.iter().map(String::as_str).zip(summary.keyspaces());
    let parts = [DEFAULT_NAME].into_iter().zip(summary.groups()).chain(created);
    let loading = parts.filter(|(_, part)| part.is_omitted());
    let loading = loading.filter_map(|(name, _)| mirror_warning(name, Stage::Loading));
    for omission in list.omissions().chain(loading) {
        note(format_args!("warning: {omission}"));
    }
    Ok(Saved { summary, keyspaces })
}

/// The summary of a backup as a table.
pub fn text_of(Saved { summary, keyspaces }: &Saved) -> String {
    let mut table = Table::new(&["SHARD", "REVISION", "INDEX", "TERM", "KEYS", "BYTES"]);
    let names = summary.shards().map(|part| part.shard.to_string()).chain(GROUP_NAMES.map(str::to_owned));
    for (name, (part, _)) in names.chain(keyspaces.iter().cloned()).zip(&summary.parts) {
        let numbers = [part.revision.0, part.index.0, part.term.0, part.keys, part.bytes];
        table.row([name].into_iter().chain(numbers.iter().map(u64::to_string)).collect());
    }
    let header = &summary.header;
    format!(
        "{}ok bytes={} hash={} cluster={:016x} node={}\n",
        table.render(),
        summary.length,
        summary.hash,
        header.cluster.0,
        header.node
    )
}

/// The summary of a backup as a JSON object. The hash and the cluster id are strings, because JSON numbers
/// have only 53 bits.
pub fn json_of(Saved { summary, keyspaces }: &Saved, file: &Path) -> Value {
    let header = &summary.header;
    let json_of_part = |part: &BackupPart| {
        json!({
            "shard": part.shard.0, "revision": part.revision.0, "index": part.index.0, "term": part.term.0,
            "keys": part.keys, "bytes": part.bytes,
        })
    };
    json!({
        "file": file.display().to_string(), "bytes": summary.length, "hash": summary.hash.to_string(),
        "cluster_id": format!("{:016x}", header.cluster.0), "node": header.node.0, "made_ms": header.made_ms,
        "shards": summary.shards().map(json_of_part).collect::<Vec<_>>(),
        "groups": Value::from_iter(GROUP_NAMES.into_iter().zip(summary.groups().map(json_of_part))),
        "keyspaces": Value::from_iter(keyspaces.iter().zip(summary.keyspaces().map(json_of_part))),
    })
}
