//! The names of objects. A listing alone shows what can be restored.
//!
//! ```text
//! KEYSPACE/TIMELINE/snapshot-REVISION-TIME.db     a snapshot of etcd
//! KEYSPACE/TIMELINE/events-FIRST-LAST-TIME        the events of these revisions
//! KEYSPACE/TIMELINE/conflict                      text: a writer has met another history with this id
//! KEYSPACE/TIMELINE/fenced                        text: it is fenced, so a restored cluster fences it too
//! ```
//!
//! Revisions have 19 digits, so that names sort by them.

use std::fmt;

use crate::time::Time;

/// The cluster id that the clients of a keyspace see. Every restore and every new founding changes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TimelineId(pub u64);

impl TimelineId {
    /// # Errors
    /// The text is not in the printed form.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        let id = u64::from_str_radix(text, 16).ok().map(Self).filter(|id| id.to_string() == text);
        id.ok_or("expected 16 hexadecimal digits, as `kvctl archive list` prints them")
    }
}

impl fmt::Display for TimelineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A revision, and a time after its last write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mark {
    pub revision: u64,
    pub time: Time,
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "revision {} ({})", self.revision, self.time)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EventsName {
    /// One more than `last` if the object has only marks.
    pub first: u64,
    pub last: u64,
    /// That of the newest mark in this object, or else in an earlier one.
    pub time: Time,
}

impl EventsName {
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.first > self.last
    }

    pub(crate) fn is_valid(self) -> bool {
        i64::try_from(self.last).is_ok() && (1..=self.last + 1).contains(&self.first)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Name {
    Snapshot(Mark),
    Events(EventsName),
}

impl Name {
    /// `None`: no writer uses this name.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let number = |text: &str| text.parse::<i64>().ok().and_then(|it| u64::try_from(it).ok());
        let name = match text.splitn(4, '-').collect::<Vec<_>>()[..] {
            ["snapshot", revision, time] => Self::Snapshot(Mark {
                revision: number(revision)?,
                time: Time::of_name(time.strip_suffix(".db")?)?,
            }),
            ["events", first, last, time] => {
                let name =
                    EventsName { first: number(first)?, last: number(last)?, time: Time::of_name(time)? };
                Self::Events(name.is_valid().then_some(name)?)
            }
            _ => return None,
        };
        (name.to_string() == text).then_some(name)
    }

    /// Its last revision and its time.
    pub(crate) fn end(self) -> Mark {
        match self {
            Self::Snapshot(mark) => mark,
            Self::Events(name) => Mark { revision: name.last, time: name.time },
        }
    }

    pub(crate) fn with_time(self, time: Time) -> Self {
        match self {
            Self::Snapshot(mark) => Self::Snapshot(Mark { time, ..mark }),
            Self::Events(name) => Self::Events(EventsName { time, ..name }),
        }
    }

    /// The path of the object within its archive.
    #[must_use]
    pub fn path(self, keyspace: &str, timeline: TimelineId) -> String {
        format!("{keyspace}/{timeline}/{self}")
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Snapshot(Mark { revision, time }) => {
                write!(f, "snapshot-{revision:019}-{}.db", time.in_name())
            }
            Self::Events(EventsName { first, last, time }) => {
                write!(f, "events-{first:019}-{last:019}-{}", time.in_name())
            }
        }
    }
}
