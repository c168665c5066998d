//! `kvctl archive verify`: runs the restore of every snapshot and backup without its last step.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs::File;
use std::path::Path;
use std::time::Duration;

use distribkv_archive::ambiguity::selected_object;
use distribkv_archive::cluster::{Accounts, ClusterPoint, Omissions};
use distribkv_archive::cluster_objects::{ClusterObjects, refuse_lost_timeline};
use distribkv_archive::encryption::{Key, decrypt, is_encrypted};
use distribkv_archive::history::History;
use distribkv_archive::log::entries;
use distribkv_archive::log::objects::StoredLog;
use distribkv_archive::marker::Markers;
use distribkv_archive::name::{EventsName, Mark, Name};
use distribkv_archive::native_age::NativePoint;
use distribkv_archive::native_backups::NativeBackups;
use distribkv_archive::point::Target;
use distribkv_archive::progress::Progress;
use distribkv_archive::replay::Replay;
use distribkv_archive::retention::Retentions;
use distribkv_archive::source::backup::Backup;
use distribkv_archive::source::{BackupFault, BackupFile, spool};
use distribkv_archive::store::{Store, is_url};
use distribkv_archive::time::Time;
use distribkv_archive::timeline::Timeline;
use distribkv_archive::{ArchiveError, events};
use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_base::size::Size;
use distribkv_edge::etcd_snapshot::{Contents, HashCheck, MAGIC_END, SnapshotError, is_snapshot};
use serde_json::json;

use super::args::VerifyArgs;
use super::list::contents_of;
use super::native_log::continued_bases;
use crate::shared::failure::Failure;
use crate::shared::print::{Format, note, start_progress};

const UNFOUND: &str = "it was listed, but the store does not find it";

struct Verifier {
    format: Format,
    key: Option<Key>,
    omissions: Omissions,
    /// The URLs of the current timeline that were listed, but not found.
    unfound: BTreeSet<String>,
    /// The reported problems.
    problems: BTreeSet<String>,
    /// Ages count up to the start, because a verification may take hours.
    started: Time,
    /// The point of the native keys in an archive, and the start of the newest intact backup.
    native: Option<NativePoint>,
    newest_backup: Option<Time>,
    progress: Progress,
}

pub async fn verify(args: &VerifyArgs, only: Option<&str>, format: Format) -> Result<(), Failure> {
    let VerifyArgs { url, key, without_keyspace, max_age } = args;
    let mut verifier = Verifier {
        format,
        key: key.load()?,
        omissions: Omissions { without_keyspace: without_keyspace.clone(), ..Omissions::default() },
        unfound: BTreeSet::new(),
        problems: BTreeSet::new(),
        started: Time::now(),
        native: None,
        newest_backup: None,
        progress: start_progress(),
    };
    if is_url(url) || url.is_dir() {
        verifier.store(url, only).await?;
    } else {
        verifier.local_file(url)?;
    }
    verifier.check_age(&url.to_string_lossy(), *max_age)?;
    match verifier.problems.len() {
        0 => Ok(()),
        count => Err(Failure::negative(format!("the verification has failed; problems found: {count}"))),
    }
}

impl Verifier {
    async fn store(&mut self, url: &Path, only: Option<&str>) -> Result<(), Failure> {
        let store = Store::open(url)?.with_key(self.key.clone()).with_retries(note);
        if let Some(length) = selected_object(&store).await? {
            return self.backup(&store, "", length).await;
        }
        let (keyspaces, backups) = contents_of(&store, only).await?;
        let mut is_empty = backups.is_empty();
        let mut markers = Markers::read(&store).await?;
        for error in std::mem::take(&mut markers.damaged) {
            self.failed(error)?;
        }
        match refuse_lost_timeline(&store, only.unwrap_or(DEFAULT_NAME), None).await {
            Err(ArchiveError::NoPoint(reason)) => self.report("gap", &store.url_of(""), reason)?,
            result => result?,
        }
        let retentions = Retentions::read(&store).await?;
        for keyspace in keyspaces {
            let histories = History::list_all(&store, &keyspace, &markers).await?;
            is_empty &= histories.is_empty();
            if let Some(newest) = histories.last().filter(|_| keyspace == DEFAULT_NAME) {
                let backups = NativeBackups::list(&store, &keyspace, newest.stored.id).await?;
                self.native = NativePoint::find(newest.stored.id, &backups, &markers, Time::now());
            }
            let earlier_problems = self.problems.len();
            for history in &histories {
                self.timeline(&store, history, &retentions).await?;
            }
            if let Some(newest) = histories.last()
                && self.problems.len() == earlier_problems
            {
                self.point(&store, &newest.stored, None, only.is_none()).await?;
            }
        }
        for backup in backups {
            if is_url(url) {
                self.backup(&store, &backup.name, backup.bytes).await?;
            } else {
                self.local_file(&url.join(backup.name))?;
            }
        }
        if is_empty { self.report("gap", &store.url_of(""), "it has no objects") } else { Ok(()) }
    }

    /// Reports a backup of the native keys that is overdue. Only `max_age` makes that a problem.
    fn check_age(&mut self, url: &str, max_age: Option<Duration>) -> Result<(), Failure> {
        let Some(limit) = max_age.or(self.native.map(|it| it.age_max)) else { return Ok(()) };
        let detail = match self.native.map(|it| it.time).or(self.newest_backup) {
            Some(time) if self.started.since(time) <= limit => return Ok(()),
            Some(time) => {
                format!("it may lack the native writes after {time}, more than {}s ago", limit.as_secs())
            }
            None => "it has no backup of the native keys".into(),
        };
        if max_age.is_some() {
            return self.report("overdue", url, detail);
        }
        note(format_args!(
            "warning: {url}: the backup of the native keys is overdue: {detail}. Check the log and the \
             version of the archiver"
        ));
        Ok(())
    }

    async fn timeline(
        &mut self,
        store: &Store,
        history: &History,
        retentions: &Retentions,
    ) -> Result<(), Failure> {
        let timeline = &history.stored;
        let url = store.url_of(&format!("{}/{}", timeline.keyspace, timeline.id));
        let earlier_problems = self.problems.len();
        let newest = history.dated.newest();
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
            if let Err(error) = timeline.read(store, name).await {
                self.failed(error)?;
            }
        }
        // The replays may have taken hours, during which further objects have expired.
        let limit = retentions.limit_of(&timeline.keyspace);
        let held = history.dated.held(limit);
        for span in &held {
            note(format_args!("{url}: {} is kept beyond the retention, because a gap follows it", span.end));
            self.point(store, timeline, Some(span.end.revision), false).await?;
        }
        let held_to = held.last().map_or(0, |it| it.end.revision);
        let resumed = history.dated.snapshots.keys().find(|it| held_to > 0 && it.revision > held_to);
        let resumed = resumed.copied().unwrap_or_default();
        let base = if held.is_empty() { None } else { history.dated.base_at(limit) };
        self.cluster_objects(store, timeline, base.map(|it| it.time).unwrap_or_default()).await?;
        self.explain_unfound(store, timeline, held_to).await?;
        for gap in history.dated.gaps().iter().filter(|gap| gap.last >= resumed.revision) {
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

    /// Records before `from` may have expired.
    async fn cluster_objects(
        &mut self,
        store: &Store,
        timeline: &Timeline,
        from: Time,
    ) -> Result<(), Failure> {
        let objects = ClusterObjects::list(store, &timeline.keyspace, timeline.id).await?;
        let mut lost =
            objects.records.first().and_then(|it| objects.lost_after(&Markers::default(), it.time.max(from)));
        if lost.is_none() && objects.lost_first(timeline).is_some() {
            lost = objects.lost_first(&Timeline::list(store, &timeline.keyspace, timeline.id).await?);
        }
        if let Some(lost) = lost {
            self.report(
                "gap",
                &store.url_of(&objects.folder),
                format_args!("it has lost a record of {lost}"),
            )?;
        }
        for name in &objects.records {
            if let Err(error) = objects.read(store, *name).await {
                self.failed(error)?;
            }
        }
        self.native_keys(store, timeline, from).await
    }

    /// Verifies each backup, and replays its entries. Those before `from` may have expired.
    async fn native_keys(&mut self, store: &Store, timeline: &Timeline, from: Time) -> Result<(), Failure> {
        let markers = Markers::read(store).await?;
        let backups = NativeBackups::list(store, &timeline.keyspace, timeline.id).await?;
        let continued = continued_bases(store, timeline.id, &backups, &markers).await?;
        let first_whole = continued.iter().rposition(|it| it.backup.time <= from).unwrap_or(0);
        let log = StoredLog { store, timeline: timeline.id };
        // The markers may be an interval behind the objects.
        if let Some((point, last)) = self.native.as_mut().zip(continued.last()) {
            point.time = point.time.max(last.time().min(self.started));
        }
        let bases = log.bases().await?;
        for backup in &backups.all {
            if backup.is_broken_base(&bases) {
                self.report("damaged", &store.url_of(&backup.path), "its seal or a record in _log is lost")?;
            }
            let earlier_problems = self.problems.len();
            let file = match download(store, &backup.path, backup.bytes).await {
                Ok(file) => file,
                Err(error) => {
                    self.failed(error)?;
                    continue;
                }
            };
            self.file(&store.url_of(&backup.path), &file)?;
            let position = continued.iter().position(|it| it.backup.path == backup.path);
            let Some(position) = position.filter(|_| self.problems.len() == earlier_problems) else {
                continue;
            };
            let on_progress = &mut |line: &dyn Fn() -> String| self.progress.show(line);
            for (result, url, detail) in
                continued[position].verify(log, file, position >= first_whole, on_progress).await?
            {
                self.report(result, &url, detail)?;
            }
        }
        Ok(())
    }

    /// An object has only expired if a second listing lacks it too, and no remaining point needs it.
    async fn explain_unfound(
        &mut self,
        store: &Store,
        before: &Timeline,
        held_to: u64,
    ) -> Result<(), Failure> {
        let unfound = std::mem::take(&mut self.unfound);
        if unfound.is_empty() {
            return Ok(());
        }
        let after = Timeline::list(store, &before.keyspace, before.id).await?;
        let objects = ClusterObjects::list(store, &before.keyspace, before.id).await?;
        let oldest = after.snapshots.keys().find(|it| it.revision > held_to).copied().unwrap_or_default();
        let snapshots =
            before.snapshots.keys().filter(|it| **it >= oldest || after.snapshots.contains_key(it));
        let snapshots = snapshots.copied().map(Name::Snapshot);
        let is_kept =
            |it: &&EventsName| after.events.contains_key(it) || (!it.is_empty() && it.last > oldest.revision);
        let events = before.events.keys().filter(is_kept).copied().map(Name::Events);
        let paths = snapshots.chain(events).map(|name| before.path_of(name));
        let paths = paths.chain(objects.records.iter().map(|name| objects.path_of(*name)));
        let native = NativeBackups::list(store, &before.keyspace, before.id).await?.all;
        for url in paths.chain(native.into_iter().map(|it| it.path)).map(|it| store.url_of(&it)) {
            if unfound.contains(&url) {
                self.report("damaged", &url, UNFOUND)?;
            }
        }
        Ok(())
    }

    /// Checks that a point has its users, and a whole one of `etcd` all keyspaces. The default is the newest.
    async fn point(
        &mut self,
        store: &Store,
        timeline: &Timeline,
        to_revision: Option<u64>,
        is_whole: bool,
    ) -> Result<(), Failure> {
        let target = Target { to_revision, timeline: Some(timeline.id), ..Target::default() };
        let find = async || {
            if is_whole && timeline.keyspace == DEFAULT_NAME {
                return Ok(ClusterPoint::find(store, &target, &self.omissions).await?.warnings);
            }
            Accounts::at(store, &target.find(store, &timeline.keyspace, false).await?, None)
                .await
                .map(|_| Vec::new())
        };
        match find().await {
            Ok(warnings) => {
                for warning in warnings {
                    note(format_args!("warning: {warning}"));
                }
                Ok(())
            }
            Err(ArchiveError::NoPoint(reason)) => self.report("gap", &store.url_of(""), reason),
            Err(error) => self.failed(error),
        }
    }

    async fn backup(&mut self, store: &Store, path: &str, length: u64) -> Result<(), Failure> {
        match download(store, path, length).await {
            Ok(file) => self.file(&store.url_of(path), &file),
            Err(ArchiveError::NotFound(url)) => self.report("damaged", &url, UNFOUND),
            Err(error) => self.failed(error),
        }
    }

    /// Returns the applied objects.
    async fn replay(
        &mut self,
        store: &Store,
        timeline: &Timeline,
        snapshot: Mark,
        to: u64,
    ) -> Result<Vec<EventsName>, ArchiveError> {
        let file = spool::create(None)?;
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
                self.unfound.insert(object);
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
        let (name, file) = (path.display().to_string(), File::open(path).map_err(unread)?);
        if !is_encrypted(&file.read_at(0, MAGIC_END).map_err(unread)?) {
            return self.file(&name, &file);
        }
        let plain = spool::create(None)?;
        match decrypt(&name, self.key.as_ref(), &file, &plain) {
            Ok(()) => self.file(&name, &plain),
            Err(error) => self.failed(error),
        }
    }

    /// Verifies a backup of a cluster, or a snapshot of etcd.
    fn file(&mut self, url: &str, file: &File) -> Result<(), Failure> {
        let unread = |error| Failure::Read(url.into(), error);
        let length = file.metadata().map_err(unread)?.len();
        let start = file.read_at(0, MAGIC_END).map_err(unread)?;
        if start.starts_with(events::MAGIC) || start.starts_with(entries::MAGIC) {
            return Err(unread(std::io::Error::other("it is a part of an archive: name the whole archive")));
        }
        if !is_snapshot(&start) {
            return match Backup::verify(&Observed { file, length, progress: start_progress() }, &mut |_| {}) {
                Ok(Backup { summary: backup, .. }) => {
                    self.newest_backup = self.newest_backup.max(Some(Time(backup.header.made_ms)));
                    self.report(
                        "ok",
                        url,
                        format_args!(
                            "backup {} of cluster {:016x}, {length} bytes",
                            backup.hash, backup.header.cluster.0
                        ),
                    )
                }
                Err(BackupFault::Read(error)) => Err(unread(error)),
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
        let json = json!({"result": result, "url": url, "detail": detail.to_string()});
        let printed = self.format.print(|| line, || json);
        // A closed pipe must not end the command with success.
        printed.or_else(|failure| if failure.code() == 0 { Ok(()) } else { Err(failure) })
    }
}

/// A backup that shows how far it is read.
struct Observed<'a> {
    file: &'a File,
    length: u64,
    progress: Progress,
}

impl BackupFile for Observed<'_> {
    fn read_at(&self, offset: u64, length: usize) -> std::io::Result<Vec<u8>> {
        self.progress.show(|| format!("reading {:#} of {:#}", Size(offset), Size(self.length)));
        self.file.read_at(offset, length)
    }
}

async fn download(store: &Store, path: &str, length: u64) -> Result<File, ArchiveError> {
    let (file, progress) = (spool::create(None)?, start_progress());
    store.download(path, length, &file, &mut |line| progress.show(line)).await?;
    Ok(file)
}
