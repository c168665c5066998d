//! The objects of one timeline, and what follows from their names: spans, gaps and expired objects.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use distribkv_base::keyspace::is_name;

use crate::error::{ArchiveError, Damage};
use crate::events::{BYTES_MAX, Events};
use crate::name::{EventsName, Mark, Name, TimelineId};
use crate::store::{Listed, Reading, Store};
use crate::time::Time;

/// The most further listings that confirm a gap.
const REPEATS_MAX: usize = 2;
/// The first listing of a tail covers this many revisions, whose objects fit into one page of S3.
const TAIL_REVISIONS_MIN: u64 = 400;
const TAIL_GROWTH: u64 = 64;
/// The most spans whose ends outlast the retention. A store that is too slow causes one gap after another.
pub(crate) const HELD_SPANS_MAX: usize = 8;
/// A larger difference between two times of one moment shows a wrong clock.
pub(crate) const CLOCK_ERROR_MAX: Duration = Duration::from_secs(60);

#[derive(Clone, Debug)]
pub struct Timeline {
    pub keyspace: String,
    pub id: TimelineId,
    /// The objects with their lengths.
    pub snapshots: BTreeMap<Mark, u64>,
    pub events: BTreeMap<EventsName, u64>,
}

/// Every revision and time in it can be restored. It starts with a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    pub start: Mark,
    /// Its revision may be newer than its time.
    pub end: Mark,
}

/// Revisions that cannot be restored, because events or a snapshot before them are missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    pub first: u64,
    pub last: u64,
    pub from: Time,
    pub to: Time,
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a gap from revision {} to {} ({} to {})", self.first, self.last, self.from, self.to)
    }
}

/// The keyspaces that have a timeline, in order.
pub async fn keyspaces_in(store: &Store) -> Result<Vec<String>, ArchiveError> {
    let mut names = Vec::new();
    for folder in store.children("").await?.0 {
        if is_name(&folder) && !timelines_in(store, &folder).await?.is_empty() {
            names.push(folder);
        }
    }
    names.sort();
    Ok(names)
}

pub async fn timelines_in(store: &Store, keyspace: &str) -> Result<Vec<TimelineId>, ArchiveError> {
    Ok(store.children(keyspace).await?.0.iter().filter_map(|it| TimelineId::parse(it).ok()).collect())
}

/// A timeline as its store lists it.
pub struct Listing {
    pub timeline: Timeline,
    /// The objects whose time is later than their upload, each with a time after that upload.
    pub ahead: BTreeMap<Name, Time>,
}

impl Listing {
    /// All snapshots, and the objects whose events begin at revision `first` or later.
    pub async fn read(
        store: &Store,
        keyspace: &str,
        id: TimelineId,
        first: u64,
    ) -> Result<Self, ArchiveError> {
        let (snapshots, events) = Default::default();
        let mut timeline = Timeline { keyspace: keyspace.into(), id, snapshots, events };
        let mut ahead = BTreeMap::new();
        let visit = |object: Listed| {
            let Some(name) = Name::parse(&object.name) else { return };
            timeline.insert(name, object.bytes);
            if name.end().time.since(object.written) > CLOCK_ERROR_MAX {
                // S3 rounds down to a second.
                ahead.insert(name, Time(object.written.0 + 1000));
            }
        };
        let folder = format!("{keyspace}/{id}");
        match first {
            0 => store.list(&folder, visit).await?,
            _ => store.list_after(&folder, &format!("events-{first:019}"), visit).await?,
        }
        Ok(Self { timeline, ahead })
    }

    /// All snapshots, and at least the events from a revision on. If the events end earlier, it has the last.
    pub(crate) async fn tail(
        store: &Store,
        keyspace: &str,
        id: TimelineId,
        revision: u64,
    ) -> Result<Self, ArchiveError> {
        let mut distance = TAIL_REVISIONS_MIN;
        loop {
            let first = revision.saturating_sub(distance);
            let listing = Self::read(store, keyspace, id, first).await?;
            let Timeline { snapshots, events, .. } = &listing.timeline;
            if first == 0 || events.keys().any(|it| it.first <= revision && !it.is_empty()) {
                return Ok(listing);
            }
            // Few objects precede the first snapshot.
            let has_earlier = snapshots.keys().any(|it| it.revision < first);
            distance = if has_earlier { distance.saturating_mul(TAIL_GROWTH) } else { u64::MAX };
        }
    }

    /// The timelines of a keyspace that have objects.
    pub(crate) async fn all(store: &Store, keyspace: &str) -> Result<Vec<Self>, ArchiveError> {
        let mut listings = Vec::new();
        for id in timelines_in(store, keyspace).await? {
            let mut listing = Self::read(store, keyspace, id, 0).await?;
            // A listing is not atomic, so beside a writer it may show a gap that never existed.
            let mut gaps = Vec::new();
            for _ in 0..REPEATS_MAX {
                let found: Vec<_> = listing.timeline.gaps().iter().map(|gap| gap.first).collect();
                if found == gaps {
                    break;
                }
                gaps = found;
                listing = Self::read(store, keyspace, id, 0).await?;
            }
            listings.push(listing);
        }
        listings.retain(|it| it.timeline.ends().next().is_some());
        Ok(listings)
    }
}

impl Timeline {
    pub async fn list(store: &Store, keyspace: &str, id: TimelineId) -> Result<Self, ArchiveError> {
        Ok(Listing::read(store, keyspace, id, 0).await?.timeline)
    }

    /// The timelines of a keyspace that have objects. The one that was written last is last.
    pub async fn list_all(store: &Store, keyspace: &str) -> Result<Vec<Self>, ArchiveError> {
        let mut timelines =
            Vec::from_iter(Listing::all(store, keyspace).await?.into_iter().map(|it| it.timeline));
        timelines.sort_by_cached_key(|it| (it.newest().time, it.id));
        Ok(timelines)
    }

    pub(crate) fn insert(&mut self, name: Name, bytes: u64) {
        match name {
            Name::Snapshot(mark) => self.snapshots.insert(mark, bytes),
            Name::Events(name) => self.events.insert(name, bytes),
        };
    }

    pub(crate) fn remove(&mut self, name: Name) -> Option<u64> {
        match name {
            Name::Snapshot(mark) => self.snapshots.remove(&mark),
            Name::Events(name) => self.events.remove(&name),
        }
    }

    #[must_use]
    pub fn path_of(&self, name: Name) -> String {
        name.path(&self.keyspace, self.id)
    }

    /// The last revision and the time of each object.
    fn ends(&self) -> impl Iterator<Item = Mark> {
        let events = self.events.keys().map(|it| Mark { revision: it.last, time: it.time });
        self.snapshots.keys().copied().chain(events)
    }

    /// The highest revision and time, whether or not they can be restored.
    #[must_use]
    pub fn newest(&self) -> Mark {
        self.ends().fold(Mark::default(), later)
    }

    /// The time of the oldest object.
    #[must_use]
    pub fn started(&self) -> Time {
        self.ends().map(|it| it.time).min().unwrap_or_default()
    }

    #[must_use]
    pub fn spans(&self) -> Vec<Span> {
        let mut spans: Vec<Span> = Vec::new();
        let mut events = self.events.keys().peekable();
        for snapshot in self.snapshots.keys().copied() {
            if let Some(span) = spans.last_mut().filter(|span| snapshot.revision <= span.end.revision) {
                // A node may take long to start a snapshot, so later revisions may precede its time.
                if snapshot.revision == span.end.revision {
                    span.end = later(span.end, snapshot);
                }
                continue;
            }
            let mut end = snapshot;
            while let Some(name) = events.next_if(|it| it.first <= end.revision + 1) {
                if name.last >= snapshot.revision {
                    end = later(end, Mark { revision: name.last, time: name.time });
                }
            }
            spans.push(Span { start: snapshot, end });
        }
        spans
    }

    /// Events before the first snapshot are no gap: they were written beside it, or will soon expire.
    #[must_use]
    pub fn gaps(&self) -> Vec<Gap> {
        let (spans, newest) = (self.spans(), self.newest());
        if spans.is_empty() {
            let gap = |name: &EventsName| Gap {
                first: name.first.min(name.last),
                last: newest.revision,
                from: name.time,
                to: newest.time,
            };
            return self.events.keys().take(1).map(gap).collect();
        }
        let beyond = Mark { revision: newest.revision + 1, ..newest };
        let next_starts = spans.iter().skip(1).map(|it| it.start).chain([beyond]);
        let gaps = spans.iter().zip(next_starts).map(|(Span { end, .. }, next)| Gap {
            first: end.revision + 1,
            last: next.revision - 1,
            from: end.time,
            to: next.time,
        });
        gaps.filter(|gap| gap.first <= gap.last).collect()
    }

    /// The fewest objects that lead from one revision to another, or as far as they can.
    #[must_use]
    pub fn chain(&self, mut revision: u64, to: u64) -> Vec<EventsName> {
        let mut chain = Vec::new();
        let mut events = self.events.keys().peekable();
        while revision < to {
            let joining = std::iter::from_fn(|| events.next_if(|it| it.first <= revision + 1));
            let Some(next) = joining.max_by_key(|it| it.last).filter(|it| it.last > revision) else { break };
            chain.push(*next);
            revision = next.last;
        }
        chain
    }

    /// The oldest snapshot that a restore from `limit` on needs.
    #[must_use]
    pub fn base_at(&self, limit: Time) -> Option<&Mark> {
        // A later snapshot with an old time has had a wrong clock, and proves no age of those before it.
        self.snapshots.keys().take_while(|it| it.time <= limit).last().or(self.snapshots.keys().next())
    }

    /// The ends of the spans before `limit`, each from its last snapshot on. Nothing shows that a span
    /// continues the previous one: the cluster may have started from old copies of its disks in the gap.
    #[must_use]
    pub fn held(&self, limit: Time) -> Vec<Span> {
        let base = self.base_at(limit).map_or(0, |it| it.revision);
        let mut spans = self.spans();
        spans.retain(|span| span.end.revision < base);
        spans.drain(..spans.len().saturating_sub(HELD_SPANS_MAX));
        for Span { start, end } in &mut spans {
            *start = *self.snapshots.keys().rfind(|it| it.revision <= end.revision).unwrap_or(start);
        }
        spans
    }

    /// The snapshots and the events that are not [held](Self::held), and that no restore from `limit` on
    /// needs. The last snapshot never expires, nor do the events of its revision, with which a writer
    /// recognizes its history.
    #[must_use]
    pub fn expired(&self, limit: Time) -> [Vec<Name>; 2] {
        let (kept, held) = (self.base_at(limit), self.held(limit));
        let snapshots = self.snapshots.keys().filter(|it| held.iter().all(|span| span.start != **it));
        let is_held = |last| held.iter().any(|it| (it.start.revision..=it.end.revision).contains(&last));
        let is_unused = |name: &EventsName| {
            kept.is_none_or(|kept| {
                name.last < kept.revision
                    || (name.is_empty() && name.time < kept.time && name.last == kept.revision)
            })
        };
        let events = self.events.keys().filter(|it| it.time <= limit && is_unused(it) && !is_held(it.last));
        [
            snapshots.filter(|it| Some(*it) < kept).copied().map(Name::Snapshot).collect(),
            events.copied().map(Name::Events).collect(),
        ]
    }

    /// Reads and verifies a listed object.
    pub async fn read(&self, store: &Store, name: EventsName) -> Result<Events, ArchiveError> {
        self.finish_read(store, name, self.start_read(store, name)).await
    }

    pub(crate) fn start_read(&self, store: &Store, name: EventsName) -> Reading {
        // A longer object fails the check of its hash without being read.
        let length = Some(self.events[&name]).filter(|it| *it <= BYTES_MAX).unwrap_or(0);
        store.read(&self.path_of(Name::Events(name)), 0..length)
    }

    pub(crate) async fn finish_read(
        &self,
        store: &Store,
        name: EventsName,
        reading: Reading,
    ) -> Result<Events, ArchiveError> {
        let damaged = |damage| store.damaged(&self.path_of(Name::Events(name)), damage);
        let events = Events::decode(&reading.finish().await?).map_err(damaged)?;
        if (events.timeline, events.name) != (self.id, name) {
            return Err(damaged(Damage::Invalid("it was written with another name or timeline")));
        }
        Ok(events)
    }
}

fn later(one: Mark, other: Mark) -> Mark {
    Mark { revision: one.revision.max(other.revision), time: one.time.max(other.time) }
}
