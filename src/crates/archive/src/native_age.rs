//! How current the native keys of an archive are, and when their next backup is overdue.
//!
//! Unchanged keys get no backup, so the age of the newest one does not show a failure. A writer therefore
//! adds a [`Position`] to its marker. It has the inverted id of the timeline, so earlier versions ignore it.

use std::time::Duration;

use crate::marker::{Markers, Position};
use crate::name::{Mark, TimelineId};
use crate::native_backups::NativeBackups;
use crate::time::Time;
use crate::timeline::CLOCK_ERROR_MAX;

/// From the start of a backup to that of the next, at least this multiple of its duration passes.
const PAUSE_FACTOR: u32 = 10;
/// The highest average rate of the backups.
const BYTES_PER_SECOND_MAX: u64 = 2 << 20;
/// The default of `--native-interval`.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(60);
/// The allowance for the delay of a report, and for a retry.
const GRACE: Duration = Duration::from_secs(30);

/// The shortest time from the start of a backup to that of an additional one.
pub(crate) fn period_for(duration: Duration, bytes: u64) -> Duration {
    let for_bytes = Duration::from_millis(bytes.saturating_mul(1000) / BYTES_PER_SECOND_MAX);
    for_bytes.max(duration.saturating_mul(PAUSE_FACTOR))
}

/// The age above which a backup of this size is overdue. Archivers before 0.6.0 report no interval.
#[must_use]
pub fn age_max(interval: Option<Duration>, bytes: u64) -> Duration {
    let interval = interval.unwrap_or(period_for(Duration::ZERO, bytes).max(DEFAULT_INTERVAL));
    interval.saturating_mul(2).saturating_add(GRACE)
}

/// The newest backup that a writer knows, and the time between its backups.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    pub timeline: TimelineId,
    pub newest: Time,
    pub interval: Duration,
}

impl Schedule {
    /// States that the newest backup has all writes up to `time`.
    pub(crate) fn position(self, time: Time) -> Position {
        let mark = Mark { revision: self.interval.as_millis() as u64, time };
        Position { timeline: TimelineId(!self.timeline.0), mark, record: self.newest }
    }
}

/// The newest point of the native keys in one timeline.
#[derive(Clone, Copy, Debug)]
pub struct NativePoint {
    /// The archive has all writes up to this time.
    pub time: Time,
    pub age_max: Duration,
}

impl NativePoint {
    /// `None`: there is no backup.
    #[must_use]
    pub fn find(timeline: TimelineId, backups: &NativeBackups, markers: &Markers, now: Time) -> Option<Self> {
        let newest = backups.plausible(now).next_back()?;
        // A marker does not count if its backup was lost.
        let is_valid =
            |it: &&Position| it.record <= newest.time && it.mark.time.since(now) <= CLOCK_ERROR_MAX;
        let mark =
            markers.of(TimelineId(!timeline.0)).filter(is_valid).map(|it| it.mark).max_by_key(|it| it.time);
        Some(Self {
            time: mark.map_or(newest.time, |it| it.time.max(newest.time)),
            age_max: age_max(mark.map(|it| Duration::from_millis(it.revision)), newest.bytes),
        })
    }
}
