//! The records and the daily native backups of one timeline: their names, those of a point, the expired ones.
//!
//! ```text
//! _cluster/KEYSPACE/TIMELINE/record-TIME-VERSION-PREVIOUS        written at each start, change and snapshot
//! _cluster/KEYSPACE/TIMELINE/record-TIME-VERSION-PREVIOUS-all    the same, by a writer of all keyspaces
//! _cluster/etcd/TIMELINE/native-TIME.kvbackup                    a daily backup of the native keys
//! ```
//!
//! Each record names the previous one of its session, and a marker names the last. So a loss is noticed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use crate::error::{ArchiveError, Damage};
use crate::marker::Markers;
use crate::name::TimelineId;
use crate::native_backups::{EXTENSION, NativeBackup};
use crate::record::{BYTES_MAX, Record};
use crate::store::Store;
use crate::time::Time;
use crate::timeline::{Timeline, timelines_in};

/// The longest time for which a session is assumed to store events without a mark.
const UNMARKED_MAX: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordName {
    /// A time after its last change.
    pub time: Time,
    pub version: u64,
    /// The time of the previous one. 0: there is none.
    pub previous: Time,
    pub has_all_keyspaces: bool,
}

impl RecordName {
    /// `None`: no writer uses this name.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.strip_prefix("record-")?.split('-');
        let time = Time::of_name(parts.next()?)?;
        let version = parts.next()?.parse().ok()?;
        let previous = Time(parts.next()?.parse().ok()?);
        let name = Self { time, version, previous, has_all_keyspaces: parts.next().is_some() };
        (name.to_string() == text).then_some(name)
    }
}

impl fmt::Display for RecordName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scope = if self.has_all_keyspaces { "-all" } else { "" };
        write!(f, "record-{}-{}-{}{scope}", self.time.in_name(), self.version, self.previous.0)
    }
}

pub struct ClusterObjects {
    pub folder: String,
    pub(crate) timeline: TimelineId,
    pub records: BTreeSet<RecordName>,
    pub native: BTreeMap<Time, NativeBackup>,
    /// For the start of a retained period, the base on which its entries are replayed.
    pub(crate) earlier_bases: BTreeMap<Time, Time>,
}

pub(crate) fn folder_of(keyspace: &str, timeline: TimelineId) -> String {
    format!("_cluster/{keyspace}/{timeline}")
}

/// # Errors
/// A timeline of the keyspace has records, but no folder of its own. One that began after `until` is ignored:
/// a new timeline has its first record before its first snapshot.
pub async fn refuse_lost_timeline(
    store: &Store,
    keyspace: &str,
    until: Option<Time>,
) -> Result<(), ArchiveError> {
    let recorded = timelines_in(store, &format!("_cluster/{keyspace}")).await?;
    let stored = timelines_in(store, keyspace).await?;
    for lost in recorded.into_iter().filter(|id| !stored.contains(id)) {
        let objects = ClusterObjects::list(store, keyspace, lost).await?;
        let began = objects.records.first().filter(|first| first.previous == Time(0));
        if began.zip(until).is_none_or(|(began, until)| began.time <= until) {
            return Err(ArchiveError::no_point(format!(
                "{}/{lost} is missing. If an archiver has just begun it, try again. To restore another \
                 timeline, pass --timeline or remove {}",
                store.url_of(keyspace),
                store.url_of(&objects.folder)
            )));
        }
    }
    Ok(())
}

impl ClusterObjects {
    pub async fn list(store: &Store, keyspace: &str, timeline: TimelineId) -> Result<Self, ArchiveError> {
        let folder = folder_of(keyspace, timeline);
        let (mut records, mut native) = (BTreeSet::new(), BTreeMap::new());
        let listing = store.list(&folder, |object| {
            records.extend(RecordName::parse(&object.name));
            let time = object.name.strip_prefix("native-").and_then(|it| it.strip_suffix(EXTENSION));
            if let Some(time) = time.and_then(Time::of_name) {
                let path = format!("{folder}/{}", object.name);
                native.insert(
                    time,
                    NativeBackup { path, bytes: object.bytes, time, end: time, revisions: None },
                );
            }
        });
        listing.await?;
        Ok(Self { folder, timeline, records, native, earlier_bases: BTreeMap::new() })
    }

    #[must_use]
    pub fn path_of(&self, name: RecordName) -> String {
        format!("{}/{name}", self.folder)
    }

    /// The time of the last record up to a snapshot. No point from that snapshot on needs an earlier one.
    fn first_needed(&self, snapshot: Time) -> Time {
        self.records.iter().map(|it| it.time).rfind(|it| *it <= snapshot).unwrap_or_default()
    }

    /// The time of the last settings of a span. Events after its last mark may have further records, which
    /// continue those of their session.
    pub(crate) fn end_of_span(&self, last_mark: Time) -> Time {
        let mut end = last_mark;
        for record in &self.records {
            if (Time(1)..=end).contains(&record.previous) && record.time.since(last_mark) <= UNMARKED_MAX {
                end = end.max(record.time);
            }
        }
        end
    }

    /// The record of a point, given the times of its snapshot and of itself. The highest version counts,
    /// because the clocks of two writers differ.
    ///
    /// # Errors
    /// The record is lost.
    pub(crate) fn record_at(
        &self,
        store: &Store,
        markers: &Markers,
        snapshot: Time,
        time: Time,
    ) -> Result<Option<RecordName>, ArchiveError> {
        let times = self.first_needed(snapshot.min(time))..=time;
        let found = self.records.iter().filter(|it| times.contains(&it.time));
        let found = found.max_by_key(|it| (it.version, it.has_all_keyspaces)).copied();
        let last = self.records.iter().map(|it| it.time).rfind(|it| *it <= time).unwrap_or_default();
        match self.lost_after(markers, last).filter(|lost| *lost <= time) {
            None => Ok(found),
            Some(lost) => Err(ArchiveError::no_point(format!(
                "{} has lost a record with the users and settings of {lost}: pass an earlier --to-time",
                store.url_of(&self.folder)
            ))),
        }
    }

    /// The time of the first lost record after a time.
    #[must_use]
    pub fn lost_after(&self, markers: &Markers, time: Time) -> Option<Time> {
        let listed = BTreeSet::from_iter(self.records.iter().map(|it| it.time));
        let named =
            self.records.iter().map(|it| it.previous).chain(markers.of(self.timeline).map(|it| it.record));
        named.filter(|it| *it > time && !listed.contains(it)).min()
    }

    /// The time of a lost record that follows a time before any listed one. Only that record named its own
    /// predecessor, which may be lost too.
    pub(crate) fn lost_next(&self, markers: &Markers, time: Time) -> Option<Time> {
        let next = self.records.iter().map(|it| it.time).find(|it| *it > time);
        self.lost_after(markers, time).filter(|lost| next.is_none_or(|next| *lost < next))
    }

    /// The time of a lost record before the first listed one, if the last span needs it. The timeline must be
    /// listed after the records, because a snapshot expires before its record.
    #[must_use]
    pub fn lost_first(&self, timeline: &Timeline) -> Option<Time> {
        let first = self.records.first()?;
        let start = timeline.spans().last()?.start;
        (first.time > start.time && first.previous > Time::default()).then_some(first.previous)
    }

    /// Reads and verifies a listed record.
    pub async fn read(&self, store: &Store, name: RecordName) -> Result<Record, ArchiveError> {
        let path = self.path_of(name);
        let record = Record::decode(&store.get(&path, BYTES_MAX).await?);
        let record = record.map_err(|damage| store.damaged(&path, damage))?;
        if (record.timeline, record.version) != (self.timeline, name.version) {
            return Err(store.damaged(&path, Damage::Invalid("it was written with another name or timeline")));
        }
        Ok(record)
    }

    /// The last daily backup up to a time, or else the first one.
    fn native_at(&self, time: Time) -> Option<&NativeBackup> {
        self.native.values().rfind(|it| it.time <= time).or(self.native.values().next())
    }

    /// Whether a point in a period may need the daily backup of this time.
    pub(crate) fn is_native_needed(&self, time: Time, period: &RangeInclusive<Time>) -> bool {
        period.contains(&time)
            || self.native_at(*period.start()).is_some_and(|it| it.time == time)
            || self.earlier_bases.get(period.start()) == Some(&time)
    }

    /// The paths that no point in these periods needs. Each begins at the time of a snapshot.
    pub(crate) fn expired(&self, periods: &[RangeInclusive<Time>]) -> Vec<String> {
        let mut records = Vec::from_iter(&self.records);
        let mut native = Vec::from_iter(self.native.values());
        for period in periods {
            let needed = self.first_needed(*period.start())..=*period.end();
            records.retain(|it| !needed.contains(&it.time));
            native.retain(|it| !self.is_native_needed(it.time, period));
        }
        records.iter().map(|it| self.path_of(**it)).chain(native.iter().map(|it| it.path.clone())).collect()
    }
}
