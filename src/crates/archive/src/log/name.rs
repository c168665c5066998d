//! The names of the objects of the logs. Versions before 0.7.0 ignore this folder.
//!
//! ```text
//! _log/TIMELINE/SHARD/entries-LAST-FIRST-TIME    these entries, which were all committed by that time
//! _log/TIMELINE/SHARD/gap-LAST-FIRST-TIME        text: they were released before a writer had them
//! _log/TIMELINE/base-TIME-SHARD-INDEX            text: the daily backup of that time has a shard up to there
//! ```
//!
//! The last index comes first, with 19 digits, so that a listing can begin at an entry. The first object of
//! a shard is the gap before it was followed.

use std::fmt;

use distribkv_base::ids::ShardId;

use crate::name::TimelineId;
use crate::time::Time;

const FOLDER: &str = "_log";

pub(crate) fn folder_of(timeline: TimelineId) -> String {
    format!("{FOLDER}/{timeline}")
}

/// An object of one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogName {
    pub first: u64,
    pub last: u64,
    pub time: Time,
    pub is_gap: bool,
}

impl LogName {
    /// `None`: no writer uses this name.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let [kind, last, first, time] = text.splitn(4, '-').collect::<Vec<_>>()[..] else { return None };
        let (first, last, time) = (first.parse().ok()?, last.parse().ok()?, Time::of_name(time)?);
        let name = Self { first, last, time, is_gap: kind == "gap" };
        (name.is_valid() && name.to_string() == text).then_some(name)
    }

    pub(super) fn is_valid(self) -> bool {
        i64::try_from(self.last).is_ok() && (1..=self.last).contains(&self.first)
    }
}

impl fmt::Display for LogName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_gap { "gap" } else { "entries" };
        write!(f, "{kind}-{:019}-{:019}-{}", self.last, self.first, self.time.in_name())
    }
}

/// The record of one shard of a base. It is stored before the backup becomes visible.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BaseName {
    pub time: Time,
    pub shard: ShardId,
    pub index: u64,
}

impl BaseName {
    pub fn parse(text: &str) -> Option<Self> {
        let ["base", time, shard, index] = text.splitn(4, '-').collect::<Vec<_>>()[..] else { return None };
        let name = Self {
            time: Time::of_name(time)?,
            shard: ShardId(shard.parse().ok()?),
            index: index.parse().ok()?,
        };
        (i64::try_from(name.index).is_ok() && name.to_string() == text).then_some(name)
    }
}

impl fmt::Display for BaseName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "base-{}-{}-{}", self.time.in_name(), self.shard, self.index)
    }
}
