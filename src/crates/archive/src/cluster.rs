//! Finds all that a cluster had at one point: its settings, each keyspace, and the native keys.
//!
//! Invariant: a part that the archive should have is left out only if the command names it.

use std::time::Duration;

use distribkv_base::ids::ShardId;
use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_state::auth::ROOT;

use crate::cluster_objects::{ClusterObjects, RecordName};
use crate::error::{ArchiveError, NoPoint};
use crate::history::{History, MARK_DISTANCE_MAX};
use crate::log::name::folder_of;
use crate::log::objects::StoredLog;
use crate::log::point::{self, LogPoint};
use crate::marker::Markers;
use crate::name::TimelineId;
use crate::native_age::log_id;
pub use crate::native_backups::NativeBackup;
use crate::native_backups::NativeBackups;
use crate::pin::{self, Pin, PinnedPoint};
use crate::point::{Point, Target, keyspace_name, some_of};
pub use crate::record::Record;
use crate::store::Store;
use crate::time::Time;
use crate::timeline::Listing;

/// The time that selects the newest state.
const END: Time = Time(u64::MAX);
/// With the default interval, the last uploads of two keyspaces are less far apart.
const UPLOAD_DISTANCE_MAX: Duration = Duration::from_secs(20);
/// An archiver that has stored nothing for this time is assumed to have lost its cluster, or to have stopped.
const SILENCE_MAX: Duration = Duration::from_secs(120);
const NO_RECORD: &str = "the archive has no settings for this point, as those of version 0.2. So the users \
                         are those of a snapshot, and the keyspace domain and the native keys are missing";

// The doc comments of the fields are help texts.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct Omissions {
    /// From an archive: leaves out these created keyspaces
    #[arg(long, value_name = "NAME", value_parser = keyspace_name, value_delimiter = ',')]
    pub without_keyspace: Vec<String>,
    /// From an archive: leaves out the keys of the native API
    #[arg(long)]
    pub without_native_keys: bool,
    /// From an archive: takes exactly this backup of the native keys, without later writes, or fails; see
    /// `kvctl archive list --native` [default: the newest that ended before the point, and the writes since]
    #[arg(long, value_name = "NAME", conflicts_with = "without_native_keys")]
    pub native_backup: Option<String>,
    /// From an archive: takes exactly the revisions, users and settings that another node has, or fails. The
    /// restore of that node prints the value
    #[arg(long, value_name = "PIN", value_parser = Pin::parse, requires = "to_revision", hide = true)]
    pub pin: Option<Pin>,
}

pub struct ClusterPoint {
    pub etcd: Point,
    /// `None`: version 0.2 has archived the point, or a created keyspace takes the place of `etcd`.
    pub record: Option<Record>,
    /// The record of a created keyspace that takes the place of `etcd`.
    pub accounts: Option<Record>,
    /// The created keyspaces that are not left out.
    pub keyspaces: Vec<Point>,
    pub native: Option<NativeBackup>,
    /// The entries to replay on that backup.
    pub log: Option<LogPoint>,
    /// Whether the same command may select other objects on another host, because the archive still changes.
    pub is_unstable: bool,
    /// Whether access control may have been turned on in a change that the archive lacks.
    pub may_hide_protection: bool,
    pub time: Time,
    pub warnings: Vec<String>,
    /// Further warnings, which the flags of a restore can avoid. They are no faults of the archive.
    pub advice: Vec<String>,
}

/// The users and roles of one keyspace at a point.
pub struct Accounts {
    /// `None`: only its snapshot has them.
    pub record: Option<Record>,
    /// See [`ClusterPoint::may_hide_protection`].
    pub may_hide_protection: bool,
}

struct Search<'a> {
    store: &'a Store,
    markers: Markers,
    /// `None`: the newest state of each part.
    time: Option<Time>,
}

impl ClusterPoint {
    pub async fn find(store: &Store, target: &Target, omissions: &Omissions) -> Result<Self, ArchiveError> {
        let markers = Markers::read(store).await?;
        let keyspace = target.keyspace_in(store, DEFAULT_NAME, true).await?;
        let histories = History::list_all(store, &keyspace, &markers).await?;
        let (mut etcd, history) = target.find_in(store, &keyspace, &histories).await?;
        let pin = omissions.pin.as_ref();
        let time = match (pin, target.to_revision) {
            (Some(pin), _) => {
                pin.etcd.apply(&mut etcd)?;
                Some(pin.time)
            }
            (None, Some(revision)) => history.time_of(store, revision).await?,
            (None, None) => target.to_time,
        };
        let mut point = Self {
            record: None,
            accounts: None,
            keyspaces: Vec::new(),
            native: None,
            log: None,
            is_unstable: false,
            may_hide_protection: false,
            time: time.unwrap_or(history.dated.newest().time),
            warnings: etcd.warning.iter().cloned().collect(),
            advice: Vec::new(),
            etcd,
        };
        if keyspace == DEFAULT_NAME {
            if let (Some(revision), Some(time), None) = (target.to_revision, time, pin) {
                point.advice.extend(unknown_time(history, revision, time));
            }
            point.complete(&Search { store, markers, time }, history, omissions).await?;
        } else {
            let Accounts { record, may_hide_protection } = Accounts::at(store, &point.etcd, pin).await?;
            (point.accounts, point.may_hide_protection) = (record, may_hide_protection);
            point.warnings.push(format!("keyspace {keyspace} becomes etcd"));
        }
        if let (None, Some(name)) = (&point.native, &omissions.native_backup) {
            let text = format!("--native-backup {name}: this point has no native keys");
            return Err(ArchiveError::no_point(text));
        }
        Ok(point)
    }

    /// The flags that select exactly these objects on another host, whatever the archive gains meanwhile.
    pub(crate) fn flags(&self) -> String {
        let Point { timeline, revision, .. } = &self.etcd;
        let mut flags = format!("--to-revision {revision} --timeline {}", timeline.id);
        if timeline.keyspace != DEFAULT_NAME {
            flags += &format!(" --from-keyspace {}", timeline.keyspace);
        }
        let mut omitted = Vec::from_iter(self.record.iter().flat_map(|it| it.served.keys().cloned()));
        omitted.retain(|name| self.keyspaces.iter().all(|it| it.timeline.keyspace != *name));
        if !omitted.is_empty() {
            flags += &format!(" --without-keyspace {}", omitted.join(","));
        }
        match &self.native {
            Some(backup) => flags += &format!(" --native-backup {}", backup.name()),
            None => flags += " --without-native-keys",
        }
        let pin = Pin {
            time: self.time,
            record: self.record.as_ref().or(self.accounts.as_ref()).map(|it| it.version),
            etcd: PinnedPoint::of(&self.etcd),
            keyspaces: self.keyspaces.iter().map(PinnedPoint::of).collect(),
            offsets: self.log.as_ref().map(LogPoint::offsets).unwrap_or_default(),
        };
        format!("{flags} --pin {pin}")
    }

    async fn complete(
        &mut self,
        search: &Search<'_>,
        history: &History,
        omissions: &Omissions,
    ) -> Result<(), ArchiveError> {
        let (store, time) = (search.store, search.time.unwrap_or(END));
        let objects = ClusterObjects::list(store, DEFAULT_NAME, self.etcd.timeline.id).await?;
        let lost = search.lost_record(&objects, history, self.etcd.revision);
        if let Some(lost) = lost {
            self.warnings.push(format!(
                "the archive has lost the users and settings of {lost}, and perhaps earlier changes. Check \
                 the users and the keyspaces of the result"
            ));
        }
        let name = match &omissions.pin {
            Some(pin) => pin.record_in(&objects)?,
            None => objects.record_at(store, &search.markers, self.etcd.snapshot.time, time)?,
        };
        self.may_hide_protection = lost.is_some() || search.has_unrecorded_protection(&objects, name).await;
        let Some(name) = name else {
            self.warnings.push(NO_RECORD.into());
            return Ok(());
        };
        let record = objects.read(store, name).await?;
        if record.policy.is_enabled() && !record.policy.is_operator(ROOT) {
            return Err(ArchiveError::no_point(format!(
                "access control was turned on, and the archiver had no login to read the users. --to-time {} \
                 restores the earlier state without access control",
                self.time.min(name.time.minus(Duration::from_millis(1)))
            )));
        }
        if let Some((stopped, next)) = search.unrecorded_change(&objects, name) {
            self.warnings.push(format!(
                "an archiver stopped at {stopped}, and the users or settings had changed by {}. The result \
                 has the earlier ones",
                next.time
            ));
        }
        self.add_keyspaces(search, name, &record, omissions).await?;
        if !omissions.without_native_keys {
            self.add_native(search, history, &objects, omissions).await?;
        }
        self.is_unstable |= Time::now().since(self.time) < UPLOAD_DISTANCE_MAX && omissions.pin.is_none();
        self.record = Some(record);
        Ok(())
    }

    async fn add_native(
        &mut self,
        search: &Search<'_>,
        history: &History,
        objects: &ClusterObjects,
        omissions: &Omissions,
    ) -> Result<(), ArchiveError> {
        let backups = NativeBackups::beside(search.store, objects).await?;
        let log = StoredLog { store: search.store, timeline: objects.timeline };
        if let Some(name) = &omissions.native_backup {
            return self.add_named_native(search, log, &backups, name, omissions.pin.as_ref()).await;
        }
        let now = self.time.max(Time::now());
        let Some(backup) = backups.select(search.time, now) else {
            return Err(ArchiveError::no_point(format!(
                "{} has no backup of the native keys: pass --without-native-keys",
                search.store.url_of(&objects.folder)
            )));
        };
        let until = search.time.unwrap_or(END);
        if (backup.time..backup.end).contains(&until) {
            let end = backup.end;
            self.warnings.push(format!("the first backup of the native keys may have writes up to {end}"));
        }
        let missing = backups.orphans.iter().map(|it| it.end).filter(|it| backup.end < *it && *it <= until);
        let missing = missing.max();
        if let Some(end) = missing {
            self.warnings.push(format!(
                "a newer backup of the native keys, of {end}, is missing: its upload has not ended, or it \
                 was removed"
            ));
        }
        // A running archiver adds backups after the recent past, and thins the additional ones.
        let is_recent = |time| Time::now().since(time) < SILENCE_MAX;
        let is_running = is_recent(history.dated.newest().time)
            || backups.plausible(now).next_back().is_some_and(|it| is_recent(it.end));
        self.is_unstable = missing.is_some() || (is_running && (is_recent(until) || backup.is_additional()));
        self.native = Some(backup.clone());
        self.add_log(search, log, &backups, backup).await
    }

    async fn add_named_native(
        &mut self,
        search: &Search<'_>,
        log: StoredLog<'_>,
        backups: &NativeBackups,
        name: &str,
        pin: Option<&Pin>,
    ) -> Result<(), ArchiveError> {
        let Some(backup) = backups.all.iter().find(|it| it.name() == name) else {
            return Err(ArchiveError::no_point(format!(
                "--native-backup {name}: timeline {} has no such backup; it may have been thinned. Restore \
                 all nodes again with one that `kvctl archive list --native` shows",
                log.timeline
            )));
        };
        if let Some(pin) = pin.filter(|it| !it.offsets.is_empty()) {
            let indexes =
                &backup.indexes_in(&log.bases().await?).ok_or_else(|| pin::missing("the native keys"))?;
            let search =
                point::Search { objects: &log, markers: &search.markers, time: backup.time, indexes };
            self.log = Some(search.pinned(&pin.offsets).await?);
        }
        self.native = Some(backup.clone());
        Ok(())
    }

    /// Takes a base and its entries, unless the `newest` backup has later writes.
    async fn add_log(
        &mut self,
        search: &Search<'_>,
        log: StoredLog<'_>,
        backups: &NativeBackups,
        newest: &NativeBackup,
    ) -> Result<(), ArchiveError> {
        let (bases, now) = (log.bases().await?, self.time.max(Time::now()));
        let (until, base) = (search.time.unwrap_or(END), backups.newest_base(&bases, search.time, now));
        let had_base =
            search.markers.of(log_id(log.timeline, ShardId(0))).any(|it| it.mark.time > newest.end);
        let mut found = None;
        if let Some((base, indexes)) = &base {
            let shards = point::Search { objects: &log, markers: &search.markers, time: base.time, indexes };
            found = Some((*base, shards.at(until).await?));
        }
        let covered = found.as_ref().map(|(_, point)| point.covered()[0]).filter(|it| *it >= newest.time);
        let reached = covered.unwrap_or(newest.time);
        let lag_max = if search.time.is_some() { MARK_DISTANCE_MAX } else { UPLOAD_DISTANCE_MAX };
        let is_late = self.time.since(reached) > lag_max;
        let mut skipped = backups.plausible(now).filter(|it| it.end <= until);
        let skipped = skipped.rfind(|it| it.is_broken_base(&bases)).filter(|it| {
            base.as_ref().is_none_or(|(base, _)| base.time < it.time) && (is_late || covered.is_none())
        });
        if skipped.is_some()
            || (had_base && base.is_none() && !backups.all.iter().any(|it| bases.has_any(it.time)))
        {
            return Err(ArchiveError::no_point(format!(
                "{} has lost a record or the seal with which entries continue a backup of the native keys. \
                 Pass --native-backup {} to restore only that backup",
                search.store.url_of(&folder_of(log.timeline)),
                newest.name()
            )));
        }
        if is_late && (had_base || base.is_some()) {
            let shards = found.iter().filter(|_| covered.is_some()).flat_map(|(_, point)| &point.0);
            let cause = match shards.filter(|it| it.ends_in_gap).min_by_key(|it| it.covered) {
                Some(it) => {
                    format!("the entries of shard {} have a gap; other shards may have them", it.shard)
                }
                None => "no archiver has recorded them for this point".into(),
            };
            self.warnings
                .push(format!("the native keys may lack the writes after {reached}, because {cause}"));
        }
        if let Some((base, point)) = found.filter(|_| covered.is_some()) {
            (self.native, self.log) = (Some(base.clone()), Some(point));
        }
        Ok(())
    }

    async fn add_keyspaces(
        &mut self,
        search: &Search<'_>,
        name: RecordName,
        record: &Record,
        omissions: &Omissions,
    ) -> Result<(), ArchiveError> {
        if let Some(unknown) = omissions.without_keyspace.iter().find(|it| !record.served.contains_key(*it)) {
            let text = format!("--without-keyspace {unknown}: the cluster had no such created keyspace then");
            return Err(ArchiveError::no_point(text));
        }
        let wanted = record.served.iter().filter(|(it, _)| !omissions.without_keyspace.contains(it));
        if let Some(pin) = &omissions.pin {
            if wanted.clone().count() != pin.keyspaces.len() {
                return Err(pin::missing("the keyspaces"));
            }
            for ((keyspace, id), pinned) in wanted.zip(&pin.keyspaces) {
                self.keyspaces.push(search.pinned_point(keyspace, *id, *pinned).await?);
            }
            return Ok(());
        }
        let (mut unarchived, mut refused, mut reason) = (Vec::new(), Vec::new(), None);
        for (keyspace, _) in wanted {
            match search.point_of(record, keyspace, self.time).await {
                Ok(Some(point)) => {
                    self.warnings.extend(point.warning.iter().map(|it| format!("keyspace {keyspace}: {it}")));
                    self.keyspaces.push(point);
                }
                Ok(None) if !name.has_all_keyspaces => unarchived.push(keyspace.clone()),
                Ok(None) => {
                    refused.push(keyspace.as_str());
                    reason.get_or_insert(format!(
                        "{} has no objects of this time; the keyspace may have been a mirror",
                        search.store.url_of(keyspace)
                    ));
                }
                Err(ArchiveError::NoPoint(NoPoint { cause, .. })) => {
                    refused.push(keyspace);
                    // Its advice on flags applies to the restore of one keyspace.
                    reason.get_or_insert(cause);
                }
                Err(error) => return Err(error),
            }
        }
        if let Some(reason) = reason {
            return Err(ArchiveError::no_point(format!(
                "{reason}. Choose another time, or pass --without-keyspace {} and use \
                 `kvctl keyspace restore` afterwards",
                refused.join(",")
            )));
        }
        if !unarchived.is_empty() {
            let names = some_of(&unarchived);
            self.warnings
                .push(format!("the archiver ran without --all-keyspaces, so these are missing: {names}"));
        }
        Ok(())
    }
}

impl Search<'_> {
    /// `None`: the archive lacks the timeline.
    async fn point_of(
        &self,
        record: &Record,
        name: &str,
        wanted: Time,
    ) -> Result<Option<Point>, ArchiveError> {
        let id = record.served[name];
        let histories = History::list_all(self.store, name, &self.markers).await?;
        let Some(History { dated, .. }) = histories.iter().find(|it| it.dated.id == id) else {
            return Ok(None);
        };
        let end = dated.newest().time;
        let mut to_time = self.time.map(|time| time.min(end));
        // A keyspace that had no write before its first snapshot has had that state since its creation.
        let start = record.keyspaces.named(name).and_then(|it| Some(it.group.as_ref()?.start));
        if let Some(first) = dated.snapshots.keys().next().filter(|it| Some(it.revision) == start) {
            to_time = to_time.map(|time| time.max(first.time));
        }
        let target = Target { to_time, timeline: Some(id), ..Target::default() };
        let (mut point, _) = target.find_in(self.store, name, &histories).await?;
        if wanted.since(end) > if self.time.is_some() { MARK_DISTANCE_MAX } else { UPLOAD_DISTANCE_MAX } {
            point.warning = Some(format!("its archive ends at {end}, so it lacks any later writes"));
        }
        Ok(Some(without_unused_events(point)))
    }

    async fn pinned_point(
        &self,
        name: &str,
        id: TimelineId,
        pinned: PinnedPoint,
    ) -> Result<Point, ArchiveError> {
        let histories = History::list_all(self.store, name, &self.markers).await?;
        let target = Target { to_revision: Some(pinned.revision), timeline: Some(id), ..Target::default() };
        let (mut point, _) = match target.find_in(self.store, name, &histories).await {
            Err(ArchiveError::NoPoint(_)) => return Err(pin::missing(&format!("keyspace {name}"))),
            found => found?,
        };
        pinned.apply(&mut point)?;
        Ok(without_unused_events(point))
    }

    /// The time of the next record if it is lost, which hides the loss of earlier ones.
    fn lost_record(&self, objects: &ClusterObjects, history: &History, revision: u64) -> Option<Time> {
        let lost = objects.lost_next(&self.markers, self.time?)?;
        // The records after a held span have expired.
        let span = history.dated.spans().into_iter().find(|it| it.end.revision >= revision)?;
        (lost <= span.end.time).then_some(lost)
    }

    /// The time at which a writer stopped before the point, and the next record, if that has other settings.
    fn unrecorded_change(&self, objects: &ClusterObjects, used: RecordName) -> Option<(Time, RecordName)> {
        let time = self.time?;
        let next = objects.records.iter().find(|it| it.time > time).filter(|it| it.version > used.version)?;
        let previous = objects.records.iter().rfind(|it| it.time <= time)?;
        let ends = self.markers.of(objects.timeline).map(|it| it.mark.time);
        let stopped = ends.filter(|it| (previous.time..next.time).contains(it)).max()?;
        (time.since(stopped) > MARK_DISTANCE_MAX).then_some((stopped, *next))
    }

    /// Whether the record after an unrecorded change has access control on, or cannot be read.
    async fn has_unrecorded_protection(&self, objects: &ClusterObjects, used: Option<RecordName>) -> bool {
        let Some((_, next)) = used.and_then(|used| self.unrecorded_change(objects, used)) else {
            return false;
        };
        !objects.read(self.store, next).await.is_ok_and(|record| !record.policy.is_enabled())
    }
}

/// A warning if the time that is used for a revision may be much later, as after an outage of the archiver.
fn unknown_time(history: &History, revision: u64, time: Time) -> Option<String> {
    let events = &history.dated.events;
    let previous = events.keys().filter(|it| it.last <= revision).map(|it| it.time).max()?;
    (time.since(previous) > UPLOAD_DISTANCE_MAX).then(|| {
        format!(
            "the users, settings and other keyspaces are those of {time}, but revision {revision} may be \
             much older. --to-time selects one time for all"
        )
    })
}

/// The listings of a thousand keyspaces would take gigabytes.
fn without_unused_events(mut point: Point) -> Point {
    point.timeline.events.retain(|it, _| it.last > point.snapshot.revision && it.first <= point.revision);
    point
}

impl Accounts {
    pub async fn at(store: &Store, point: &Point, pin: Option<&Pin>) -> Result<Self, ArchiveError> {
        let markers = Markers::read(store).await?;
        let listing = Listing { timeline: point.timeline.clone(), ahead: Default::default() };
        let history = History::new(listing, &markers, Time::now());
        let time = match point.time {
            Some(time) => Some(time).filter(|it| *it < history.dated.newest().time),
            None => history.time_of(store, point.revision).await?,
        };
        let objects = ClusterObjects::list(store, &point.timeline.keyspace, point.timeline.id).await?;
        let name = match pin {
            Some(pin) => pin.record_in(&objects)?,
            None => objects.record_at(store, &markers, point.snapshot.time, time.unwrap_or(END))?,
        };
        let search = Search { store, markers, time };
        let may_hide_protection = search.lost_record(&objects, &history, point.revision).is_some()
            || search.has_unrecorded_protection(&objects, name).await;
        let record = match name {
            Some(name) => Some(objects.read(store, name).await?),
            None => None,
        };
        Ok(Self { record, may_hide_protection })
    }
}
