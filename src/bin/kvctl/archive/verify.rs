//! `kvctl archive verify`: runs the restore of every snapshot and backup without its last step.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs::File;
use std::path::Path;

use distribkv::host::restore::{self, BackupFile, RestoreError};
use distribkv_archive::ArchiveError;
use distribkv_archive::name::{EventsName, Mark};
use distribkv_archive::replay::Replay;
use distribkv_archive::store::{Store, is_url};
use distribkv_archive::timeline::Timeline;
use distribkv_edge::etcd_snapshot::{Contents, HashCheck, MAGIC_END, SnapshotError, is_snapshot};
use serde_json::json;

use super::list::contents_of;
use crate::args::Format;
use crate::failure::Failure;
use crate::output::{note, print, print_json};
use crate::progress::Progress;
use crate::spool;

struct Verifier {
    format: Format,
    /// The reported problems.
    problems: BTreeSet<String>,
    progress: Progress,
}

pub async fn verify(url: &Path, only: Option<&str>, format: Format) -> Result<(), Failure> {
    let mut verifier = Verifier { format, problems: BTreeSet::new(), progress: Progress::start() };
    if is_url(url) || url.is_dir() {
        verifier.store(url, only).await?;
    } else {
        verifier.local_file(url)?;
    }
    match verifier.problems.len() {
        0 => Ok(()),
        count => Err(Failure::NotVerified(count)),
    }
}

impl Verifier {
    async fn store(&mut self, url: &Path, only: Option<&str>) -> Result<(), Failure> {
        let store = Store::open(url)?;
        if let Some(length) = store.length_as_object().await? {
            return self.file(&store.url_of(""), &spool::download(&store, "", length).await?);
        }
        let (keyspaces, backups) = contents_of(&store, only).await?;
        let mut is_empty = backups.is_empty();
        for keyspace in keyspaces {
            let timelines = Timeline::list_all(&store, &keyspace).await?;
            is_empty &= timelines.is_empty();
            for timeline in timelines {
                self.timeline(&store, &timeline).await?;
            }
        }
        for backup in backups {
            if is_url(url) {
                self.file(
                    &store.url_of(&backup.name),
                    &spool::download(&store, &backup.name, backup.bytes).await?,
                )?;
            } else {
                self.local_file(&url.join(backup.name))?;
            }
        }
        if is_empty { self.report("gap", &store.url_of(""), "it has no objects") } else { Ok(()) }
    }

    async fn timeline(&mut self, store: &Store, timeline: &Timeline) -> Result<(), Failure> {
        let url = store.url_of(&format!("{}/{}", timeline.keyspace, timeline.id));
        let earlier_problems = self.problems.len();
        let newest = timeline.newest();
        let mut unread: BTreeSet<_> = timeline.events.keys().copied().collect();
        let ends = timeline.snapshots.keys().skip(1).chain([&newest]);
        for (snapshot, end) in timeline.snapshots.keys().zip(ends) {
            match self.replay(store, timeline, *snapshot, end.revision).await {
                Ok(applied) => {
                    for name in applied {
                        unread.remove(&name);
                    }
                }
                Err(error) => self.failed(error)?,
            }
        }
        for name in unread {
            self.progress.show(|| format!("{url}: reading the events of revision {}", name.last));
            match timeline.read(store, name).await {
                Ok(_) | Err(ArchiveError::NotFound(_)) => {}
                Err(error) => self.failed(error)?,
            }
        }
        for gap in timeline.gaps() {
            self.report("gap", &url, format_args!("it has {gap}"))?;
        }
        if self.problems.len() > earlier_problems {
            return Ok(());
        }
        let (snapshots, events) = (timeline.snapshots.len(), timeline.events.len());
        self.report(
            "ok",
            &url,
            format_args!("{snapshots} snapshots and {events} other objects, up to {newest}"),
        )
    }

    /// Returns the applied objects.
    async fn replay(
        &mut self,
        store: &Store,
        timeline: &Timeline,
        snapshot: Mark,
        to: u64,
    ) -> Result<Vec<EventsName>, ArchiveError> {
        let file = spool::create()?;
        let on_progress = &mut |line: &dyn Fn() -> String| {
            self.progress
                .show(|| format!("keyspace {}, snapshot of {snapshot}: {}", timeline.keyspace, line()));
        };
        let mut replay = Replay::start(store, timeline, snapshot, &file, on_progress).await?;
        replay.advance(to, on_progress).await?;
        replay.finish().map(|_| timeline.chain(snapshot.revision, to))
    }

    /// Reports damage. Returns any error that says nothing about the archive.
    fn failed(&mut self, error: ArchiveError) -> Result<(), Failure> {
        match error {
            ArchiveError::Object { object, damage } => self.report("damaged", &object, damage),
            ArchiveError::NotFound(object) => {
                note(format_args!("warning: {object} has expired or was removed since it was listed"));
                Ok(())
            }
            _ => Err(error.into()),
        }
    }

    fn local_file(&mut self, path: &Path) -> Result<(), Failure> {
        let unread = |error| Failure::Read(path.into(), error);
        if path == Path::new("-") || !path.metadata().map_err(unread)?.is_file() {
            return Err(unread(std::io::Error::other("it must be a regular file, because it is read twice")));
        }
        self.file(&path.display().to_string(), &File::open(path).map_err(unread)?)
    }

    /// Verifies a backup of a cluster, or a snapshot of etcd.
    fn file(&mut self, url: &str, file: &File) -> Result<(), Failure> {
        let unread = |error| Failure::Read(url.into(), error);
        let length = file.metadata().map_err(unread)?.len();
        let start = file.read_at(0, MAGIC_END).map_err(unread)?;
        if start.starts_with(distribkv_archive::events::MAGIC) {
            return Err(unread(std::io::Error::other("it is a part of an archive: name the whole archive")));
        }
        if !is_snapshot(&start) {
            return match restore::verify(&Observed { file, length, progress: Progress::start().into() }) {
                Ok(backup) => self.report(
                    "ok",
                    url,
                    format_args!(
                        "backup {} of cluster {:016x}, {length} bytes",
                        backup.hash, backup.header.cluster.0
                    ),
                ),
                Err(RestoreError::Read(error)) => Err(unread(error)),
                Err(error) => self.report("damaged", url, error),
            };
        }
        let read = |offset, length| file.read_at(offset, length);
        match Contents::read(&read, length, HashCheck::Required, |it| {
            self.progress.show(|| it.describe(length))
        }) {
            Ok(it) => self.report(
                "ok",
                url,
                format_args!("snapshot of revision {}, {} keys", it.revision, it.key_count()),
            ),
            Err(SnapshotError::Read(error)) => Err(unread(error)),
            Err(SnapshotError::NoHash) => self.report(
                "damaged",
                url,
                "it ends without a SHA-256: it is truncated, or etcd's member/snap/db",
            ),
            Err(error) => self.report("damaged", url, error),
        }
    }

    fn report(&mut self, result: &str, url: &str, detail: impl Display) -> Result<(), Failure> {
        let line = format!("{result} {url}: {detail}\n");
        if result != "ok" && !self.problems.insert(line.clone()) {
            return Ok(());
        }
        let printed = match self.format {
            Format::Text => print(&line),
            Format::Json => print_json(&json!({"result": result, "url": url, "detail": detail.to_string()})),
        };
        // A closed pipe must not end the command with success.
        printed.or_else(|failure| if failure.code() == 0 { Ok(()) } else { Err(failure) })
    }
}

/// A backup that shows how far it is read.
struct Observed<'a> {
    file: &'a File,
    length: u64,
    progress: std::cell::RefCell<Progress>,
}

impl BackupFile for Observed<'_> {
    fn read_at(&self, offset: u64, length: usize) -> std::io::Result<Vec<u8>> {
        self.progress.borrow_mut().show(|| format!("reading MiB {} of {}", offset >> 20, self.length >> 20));
        self.file.read_at(offset, length)
    }
}
