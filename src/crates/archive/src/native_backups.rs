//! All backups of the native keys in one timeline: the daily ones, and the additional ones between them.
//!
//! ```text
//! _cluster/etcd/TIMELINE/native-TIME.kvbackup     a daily backup
//! _native/TIMELINE/extra-TIME-WRITER.kvbackup     an additional one. Version 0.3 ignores this folder
//! _native/TIMELINE/NAME.end-TIME-REVISIONS        the seal of either; NAME is without `.kvbackup`
//! ```
//!
//! An upload needs its name before its first byte, so the *seal* has the facts that are known only later.
//! It is stored before its backup becomes visible, and deleted after it. Version 0.3 writes no seals.

use std::collections::BTreeMap;

use distribkv_base::keyspace::DEFAULT_NAME;

use crate::cluster_objects::ClusterObjects;
use crate::error::ArchiveError;
use crate::log::objects::Bases;
use crate::name::TimelineId;
use crate::store::Store;
use crate::time::Time;
use crate::timeline::CLOCK_ERROR_MAX;

pub(crate) const FOLDER: &str = "_native";
pub(crate) const EXTENSION: &str = ".kvbackup";
const ADDITIONAL: &str = "extra-";

/// A backup of format 1.
#[derive(Clone, Debug)]
pub struct NativeBackup {
    pub path: String,
    pub bytes: u64,
    /// It has every write that was acknowledged before this time.
    pub time: Time,
    /// It has no write that began after this time. For a backup of version 0.3, it is `time`.
    pub end: Time,
    /// The sum of the revisions of all shards just before the backup. Only a change of a key raises it.
    pub revisions: Option<u64>,
}

impl NativeBackup {
    pub(crate) fn daily(folder: &str, time: Time) -> Self {
        Self::unsealed(format!("{folder}/native-{}{EXTENSION}", time.in_name()), time)
    }

    pub(crate) fn additional(timeline: TimelineId, time: Time, writer: u64) -> Self {
        let folder = folder_of(timeline);
        Self::unsealed(format!("{folder}/{ADDITIONAL}{}-{writer:016x}{EXTENSION}", time.in_name()), time)
    }

    fn unsealed(path: String, time: Time) -> Self {
        Self { path, bytes: 0, time, end: time, revisions: None }
    }

    /// The name that `--native-backup` takes.
    #[must_use]
    pub fn name(&self) -> &str {
        self.path.rsplit('/').next().unwrap_or_default().trim_end_matches(EXTENSION)
    }

    #[must_use]
    pub fn is_additional(&self) -> bool {
        self.name().starts_with(ADDITIONAL)
    }

    /// Its index of each shard, if it is a base.
    #[must_use]
    pub fn indexes_in(&self, bases: &Bases) -> Option<Vec<u64>> {
        bases.of(self.time).filter(|_| !self.is_additional())
    }

    /// Whether it was a base, and has lost its seal or one of its records.
    #[must_use]
    pub fn is_broken_base(&self, bases: &Bases) -> bool {
        let is_whole = self.revisions.is_some() && bases.of(self.time).is_some();
        !self.is_additional() && bases.has_any(self.time) && !is_whole
    }

    pub(crate) fn seal_path(&self, timeline: TimelineId) -> Option<String> {
        let revisions = self.revisions?;
        Some(format!("{}/{}.end-{}-{revisions}", folder_of(timeline), self.name(), self.end.in_name()))
    }
}

pub(crate) struct Seal {
    pub path: String,
    pub end: Time,
    revisions: u64,
}

#[derive(Default)]
pub struct NativeBackups {
    /// In the order of their starts.
    pub all: Vec<NativeBackup>,
    /// The seals without a backup. Its upload is ending or has failed, or it was deleted.
    pub(crate) orphans: Vec<Seal>,
}

pub(crate) fn folder_of(timeline: TimelineId) -> String {
    format!("{FOLDER}/{timeline}")
}

fn parse_additional(timeline: TimelineId, name: &str) -> Option<NativeBackup> {
    let (time, writer) = name.strip_prefix(ADDITIONAL)?.strip_suffix(EXTENSION)?.split_once('-')?;
    let backup =
        NativeBackup::additional(timeline, Time::of_name(time)?, u64::from_str_radix(writer, 16).ok()?);
    backup.path.ends_with(name).then_some(backup)
}

/// Returns the name of its backup too.
fn parse_seal(folder: &str, name: &str) -> Option<(String, Seal)> {
    let (backup, facts) = name.split_once(".end-")?;
    let (end, revisions) = facts.split_once('-')?;
    let end = Time::of_name(end)?;
    let revisions = revisions.parse().ok()?;
    Some((backup.into(), Seal { path: format!("{folder}/{name}"), end, revisions }))
}

impl NativeBackups {
    /// Only the timelines of `etcd` have any.
    pub async fn list(store: &Store, keyspace: &str, timeline: TimelineId) -> Result<Self, ArchiveError> {
        if keyspace != DEFAULT_NAME {
            return Ok(Self::default());
        }
        Self::beside(store, &ClusterObjects::list(store, keyspace, timeline).await?).await
    }

    /// Completes a listing of the daily backups.
    pub(crate) async fn beside(store: &Store, objects: &ClusterObjects) -> Result<Self, ArchiveError> {
        let folder = folder_of(objects.timeline);
        let (mut all, mut seals) = (Vec::from_iter(objects.native.values().cloned()), BTreeMap::new());
        let listing = store.list(&folder, |object| {
            seals.extend(parse_seal(&folder, &object.name));
            if let Some(backup) = parse_additional(objects.timeline, &object.name) {
                // If its seal is lost, the store's time is the best bound.
                let end = backup.time.max(object.written);
                all.push(NativeBackup { bytes: object.bytes, end, ..backup });
            }
        });
        listing.await?;
        for backup in &mut all {
            if let Some(seal) = seals.remove(backup.name()) {
                backup.end = seal.end;
                backup.revisions = Some(seal.revisions);
            }
        }
        all.sort_by(|a, b| (a.time, &a.path).cmp(&(b.time, &b.path)));
        Ok(Self { all, orphans: seals.into_values().collect() })
    }

    /// The backups in their order, without those from the future, which may be older than all others.
    pub(crate) fn plausible(&self, now: Time) -> impl DoubleEndedIterator<Item = &NativeBackup> {
        self.all.iter().filter(move |it| it.time.since(now) <= CLOCK_ERROR_MAX)
    }

    /// The newest base that has no write from after `until`, with its index of each shard.
    #[must_use]
    pub fn newest_base(
        &self,
        bases: &Bases,
        until: Option<Time>,
        now: Time,
    ) -> Option<(&NativeBackup, Vec<u64>)> {
        // Without a seal, the end is unknown.
        let has_ended =
            |it: &&NativeBackup| until.is_none_or(|time| it.revisions.is_some() && it.end <= time);
        let earlier = self.plausible(now).filter(has_ended);
        earlier.rev().find_map(|it| Some((it, it.indexes_in(bases)?)))
    }

    /// The newest backup that has no write from after `until`, or else the first one.
    #[must_use]
    pub fn select(&self, until: Option<Time>, now: Time) -> Option<&NativeBackup> {
        self.plausible(now).rfind(|it| until.is_none_or(|time| it.end <= time)).or(self.all.first())
    }
}
