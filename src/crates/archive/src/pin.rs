//! The value of `kvserver restore --pin`: the parts of an archive that the first host has restored.
//!
//! Neither a time nor a revision selects them again while the archive grows. Each keyspace is uploaded at its
//! own pace, its newest revisions may have no time yet, and a later snapshot may have the same revision.
//!
//! ```text
//! TIME-RECORD-REVISION.SNAPSHOT-REVISION.SNAPSHOT…    in hexadecimal; RECORD is empty if there is none
//! …_ENTRIES.ENTRIES…                                  the replayed entries of each shard of the native keys
//! ```

use std::fmt;

use crate::cluster_objects::{ClusterObjects, RecordName};
use crate::error::ArchiveError;
use crate::point::Point;
use crate::time::Time;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pin {
    pub(crate) time: Time,
    /// The version of the users and settings.
    pub(crate) record: Option<u64>,
    pub(crate) etcd: PinnedPoint,
    /// The restored created keyspaces, in the order of their names.
    pub(crate) keyspaces: Vec<PinnedPoint>,
    /// Empty if the native keys are those of a backup.
    pub(crate) offsets: Vec<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PinnedPoint {
    pub revision: u64,
    snapshot: Time,
}

impl Pin {
    pub(crate) fn parse(text: &str) -> Result<Self, &'static str> {
        let number = |text: &str| u64::from_str_radix(text, 16).ok();
        let point = |text: &str| {
            let (revision, snapshot) = text.split_once('.')?;
            Some(PinnedPoint { revision: number(revision)?, snapshot: Time(number(snapshot)?) })
        };
        let pin = || {
            let (text, offsets) = match text.split_once('_') {
                Some((text, offsets)) => (text, offsets.split('.').map(number).collect::<Option<_>>()?),
                None => (text, Vec::new()),
            };
            let mut parts = text.split('-');
            let time = Time(number(parts.next()?)?);
            let record = match parts.next()? {
                "" => None,
                version => Some(number(version)?),
            };
            let etcd = point(parts.next()?)?;
            Some(Self { time, record, etcd, keyspaces: parts.map(point).collect::<Option<_>>()?, offsets })
        };
        pin().ok_or("expected the value that the restore of the first node has printed")
    }

    pub(crate) fn record_in(&self, objects: &ClusterObjects) -> Result<Option<RecordName>, ArchiveError> {
        let Some(version) = self.record else { return Ok(None) };
        let found = objects.records.iter().find(|it| it.version == version);
        Ok(Some(*found.ok_or_else(|| missing("the users and settings"))?))
    }
}

impl fmt::Display for Pin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{}", self.time.0, self.record.map(|it| format!("{it:x}")).unwrap_or_default())?;
        for point in [&self.etcd].into_iter().chain(&self.keyspaces) {
            write!(f, "-{:x}.{:x}", point.revision, point.snapshot.0)?;
        }
        for (number, offset) in self.offsets.iter().enumerate() {
            write!(f, "{}{offset:x}", if number == 0 { '_' } else { '.' })?;
        }
        Ok(())
    }
}

impl PinnedPoint {
    pub fn of(point: &Point) -> Self {
        Self { revision: point.revision, snapshot: point.snapshot.time }
    }

    /// Makes a point of the pinned revision start from the pinned snapshot.
    pub fn apply(self, point: &mut Point) -> Result<(), ArchiveError> {
        let (timeline, revision) = (&point.timeline, self.revision);
        let reaches = |from| timeline.chain(from, revision).last().map_or(from, |it| it.last) >= revision;
        match timeline.snapshots.keys().rfind(|it| it.time == self.snapshot && it.revision <= revision) {
            Some(snapshot) if point.revision == revision && reaches(snapshot.revision) => {
                point.snapshot = *snapshot;
                Ok(())
            }
            _ => Err(missing(&format!("keyspace {}", timeline.keyspace))),
        }
    }
}

pub(crate) fn missing(part: &str) -> ArchiveError {
    ArchiveError::no_point(format!(
        "--pin: cannot find {part} as restored on the first node. Pass all flags that it has printed. If you \
         did, the objects are gone: restore all nodes again, the first without these flags"
    ))
}
