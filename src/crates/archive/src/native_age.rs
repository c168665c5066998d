//! How current the native keys of an archive are, and when their next backup is overdue.
//!
//! Unchanged keys get no backup, so the age of the newest one does not show a failure. A writer therefore
//! adds a [`Position`] to its marker. It has the inverted id of the timeline, so earlier versions ignore it.
//! While the logs continue a base, it adds one for each shard: the stored index, the time up to which that
//! has all writes, and the interval in milliseconds.

use std::time::Duration;

use distribkv_base::ids::ShardId;

use crate::marker::{Markers, Position};
use crate::name::{Mark, TimelineId};
use crate::native_backups::NativeBackups;
use crate::time::Time;
use crate::timeline::CLOCK_ERROR_MAX;

/// The default of `--native-interval`.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(60);
/// The allowance for the delay of a report, and for a retry.
const GRACE: Duration = Duration::from_secs(30);

/// The limits of the backups between the daily ones.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// The percentage of the time in which one runs. At least 1.
    pub time_share: u8,
    /// Their highest average rate. At least 1.
    pub bytes_per_second: u64,
}

impl Pace {
    pub const DEFAULT: Self = Self { time_share: 10, bytes_per_second: 2 << 20 };

    /// The shortest time from the start of a backup to that of the next.
    pub(crate) fn period_for(self, duration: Duration, bytes: u64) -> Duration {
        let for_bytes = Duration::from_millis(bytes.saturating_mul(1000) / self.bytes_per_second);
        for_bytes.max(duration.saturating_mul(100) / u32::from(self.time_share))
    }
}

/// The id of a shard's position in a marker.
pub(crate) fn log_id(timeline: TimelineId, shard: ShardId) -> TimelineId {
    TimelineId((!timeline.0).wrapping_add(1 + u64::from(shard.0)))
}

/// The age above which a backup of this size is overdue. Archivers before 0.6.0 report no interval.
#[must_use]
pub fn age_max(interval: Option<Duration>, bytes: u64) -> Duration {
    let interval = interval.unwrap_or(Pace::DEFAULT.period_for(Duration::ZERO, bytes).max(DEFAULT_INTERVAL));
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
        let of_backup = Self {
            time: mark.map_or(newest.time, |it| it.time.max(newest.time)),
            age_max: age_max(mark.map(|it| Duration::from_millis(it.revision)), newest.bytes),
        };
        let of_shard = |shard| {
            let plausible =
                markers.of(log_id(timeline, shard)).filter(|it| it.mark.time.since(now) <= CLOCK_ERROR_MAX);
            plausible.max_by_key(|it| it.mark.time)
        };
        let of_logs = (0..).map(ShardId).map_while(of_shard).min_by_key(|it| it.mark.time).map(|it| Self {
            time: it.mark.time,
            age_max: age_max(Some(Duration::from_millis(it.record.0)), 0),
        });
        Some(of_logs.filter(|it| it.time >= of_backup.time).unwrap_or(of_backup))
    }
}
