//! The times of a timeline: its listing, corrected by the store's clock and extended by the markers.
//!
//! Events have no time. A time selects the last mark up to it, so the result has nothing written later.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use crate::cluster_objects::ClusterObjects;
use crate::error::ArchiveError;
use crate::marker::Markers;
use crate::name::{EventsName, Mark, Name};
use crate::retention::Retentions;
use crate::store::Store;
use crate::time::Time;
use crate::timeline::{CLOCK_ERROR_MAX, Listing, Span, Timeline};

/// A running writer leaves less time between two marks with different revisions.
pub(crate) const MARK_DISTANCE_MAX: Duration = Duration::from_secs(3);

pub struct History {
    /// The objects with their own names.
    pub stored: Timeline,
    /// The same with corrected times. The position in each marker counts as an object without events.
    pub dated: Timeline,
    /// The stored name of each corrected one.
    corrected: BTreeMap<Name, Name>,
}

impl History {
    /// A time is corrected if two of three sources contradict it: the store, the present, and the time of a
    /// later revision. Each alone may be wrong, as the store is in a copy whose files have other times.
    #[must_use]
    pub fn new(Listing { timeline: stored, ahead }: Listing, markers: &Markers, now: Time) -> Self {
        let (mut dated, mut corrected) = (stored.clone(), BTreeMap::new());
        let events = stored.events.keys().copied().map(Name::Events);
        let mut names = Vec::from_iter(stored.snapshots.keys().copied().map(Name::Snapshot).chain(events));
        names.sort_by_key(|name| Reverse(name.end().revision));
        let mut later = stored.events.keys().rev().peekable();
        let mut next = Time(u64::MAX);
        for name in names {
            while let Some(events) = later.next_if(|it| it.first > name.end().revision + 1) {
                next = next.min(events.time);
            }
            let (bound, time) =
                ahead.get(&name).map_or((now.max(next), next), |it| (now.min(next), next.min(*it)));
            if name.end().time.since(bound) > CLOCK_ERROR_MAX {
                let bytes = dated.remove(name).unwrap_or(0);
                dated.insert(name.with_time(time), bytes);
                corrected.insert(name.with_time(time), name);
            }
        }
        let oldest = stored.snapshots.keys().next().map_or(0, |it| it.revision);
        for Mark { revision, time } in markers.of(stored.id).map(|it| it.mark) {
            if revision >= oldest && time.since(now) <= CLOCK_ERROR_MAX {
                dated.events.entry(EventsName { first: revision + 1, last: revision, time }).or_insert(0);
            }
        }
        Self { stored, dated, corrected }
    }

    /// The timelines of a keyspace that have objects. The one that was written last is last.
    pub async fn list_all(
        store: &Store,
        keyspace: &str,
        markers: &Markers,
    ) -> Result<Vec<Self>, ArchiveError> {
        let listings = Listing::all(store, keyspace).await?;
        let mut all = Vec::from_iter(listings.into_iter().map(|it| Self::new(it, markers, Time::now())));
        all.sort_by_cached_key(|it| (it.dated.newest().time, it.dated.id));
        Ok(all)
    }

    /// The name of an object of `dated` in the store.
    pub(crate) fn stored_name(&self, name: Name) -> Name {
        *self.corrected.get(&name).unwrap_or(&name)
    }

    async fn marks_in(&self, store: &Store, name: EventsName) -> Result<Vec<Mark>, ArchiveError> {
        let end = Name::Events(name).end();
        // A corrected object was complete when the store received it. Its own marks are wrong.
        if !self.stored.events.contains_key(&name) {
            return Ok(vec![end]);
        }
        match self.stored.read(store, name).await {
            // Version 0.2 replaces the last object of an idle keyspace.
            Err(ArchiveError::NotFound(_)) if name.is_empty() => Ok(vec![end]),
            events => Ok(events?.marks),
        }
    }

    /// The last mark up to a time within a span, and a warning if it may not be the state of that time.
    pub(crate) async fn mark_at(
        &self,
        store: &Store,
        span: Span,
        time: Time,
    ) -> Result<(Mark, Option<String>), ArchiveError> {
        let revisions = span.start.revision..=span.end.revision;
        let names = self.dated.events.keys().filter(|it| revisions.contains(&it.last));
        let is_position = |it: &&EventsName| it.is_empty() && !self.stored.events.contains_key(it);
        let positions = names.clone().filter(is_position).map(|it| Name::Events(*it).end());
        let mut marks: Vec<_> = self.dated.snapshots.keys().copied().chain(positions).collect();
        let mut names = names.filter(|it| !is_position(it));
        // Of the objects with one time, the first has the mark.
        let before =
            names.clone().filter(|it| it.time <= time).min_by_key(|it| (time.since(it.time), it.last));
        let after = names.clone().filter(|it| it.time > time).min_by_key(|it| (it.time, it.last));
        for name in before.into_iter().chain(after) {
            marks.extend(self.marks_in(store, *name).await?);
        }
        marks.retain(|it| revisions.contains(&it.revision));
        // A writer repeats its last time after the clock is set back. Only the first such mark is true.
        marks.sort_by_key(|it| (it.time, it.revision));
        marks.dedup_by_key(|it| it.time);
        let mark = marks.iter().copied().filter(|it| it.time <= time).max().unwrap_or(span.start);
        let following = names.clone().find(|it| it.last > mark.revision);
        if following.is_some_and(|it| self.corrected.contains_key(&Name::Events(*it))) {
            let warning = format!(
                "the archiver's clock was wrong after {mark}, so the result may lack writes. Check it, or \
                 select it with --to-revision"
            );
            return Ok((mark, Some(warning)));
        }
        if let Some(earlier) =
            names.find(|it| it.last < mark.revision && it.time.since(time) > CLOCK_ERROR_MAX)
        {
            let warning = format!(
                "a clock of the archiver was wrong, because {mark} follows {}. Check the result, or select \
                 it with --to-revision",
                Name::Events(*earlier).end()
            );
            return Ok((mark, Some(warning)));
        }
        Ok(match marks.into_iter().filter(|it| it.time > time && it.revision >= mark.revision).min() {
            Some(next) if next.revision == mark.revision => (Mark { time, ..mark }, None),
            Some(next) if time.since(mark.time) > MARK_DISTANCE_MAX => {
                let warning = format!(
                    "the archiver recorded no times between {mark} and {next}, so the result lacks all \
                     writes after the former. --to-revision selects any revision between them"
                );
                (mark, Some(warning))
            }
            _ => (mark, None),
        })
    }

    /// The last time at which a revision is known as the current one, or else the first time after it.
    /// `None`: no later revision has a time.
    pub(crate) async fn time_of(&self, store: &Store, revision: u64) -> Result<Option<Time>, ArchiveError> {
        let mut marks: Vec<_> = self.dated.snapshots.keys().copied().collect();
        let mut previous = None;
        for name in self.dated.events.keys().filter(|it| it.last >= revision) {
            // An object without marks repeats the time of the previous one.
            if previous.replace(name.time) == Some(name.time) {
                continue;
            }
            let found = match self.marks_in(store, *name).await {
                // Damage after a point must not prevent its restore.
                Err(ArchiveError::Object { .. }) => vec![Name::Events(*name).end()],
                found => found?,
            };
            marks.extend(&found);
            if found.iter().any(|it| it.revision > revision) {
                break;
            }
        }
        let last = marks.iter().filter(|it| it.revision == revision).map(|it| it.time).max();
        let next = marks.iter().filter(|it| it.revision > revision).map(|it| it.time).min();
        let Some(time) = next.map(|next| last.unwrap_or(next)) else { return Ok(None) };
        let Timeline { keyspace, id, .. } = &self.dated;
        let held = self.dated.held(Retentions::read(store).await?.limit_of(keyspace));
        // The first remaining time after a held span may be months later, and of another history.
        match held.iter().find(|it| (it.start.revision..=it.end.revision).contains(&revision)) {
            Some(span) if time > span.end.time => {
                Ok(Some(ClusterObjects::list(store, keyspace, *id).await?.end_of_span(span.end.time)))
            }
            _ => Ok(Some(time)),
        }
    }
}
