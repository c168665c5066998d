//! Finds the timeline, the revision and the snapshot that a restore asks for.

use std::fmt;

use distribkv_base::keyspace::{NAME_RULE, is_name};

use crate::cluster_objects::refuse_lost_timeline;
use crate::error::{ArchiveError, NoPoint};
use crate::history::History;
use crate::marker::Markers;
use crate::name::{Mark, Name, TimelineId};
use crate::store::Store;
use crate::time::Time;
use crate::timeline::{Span, Timeline, keyspaces_in, timelines_in};

/// A restore raises the revisions by more than this.
const RESTORE_STEP_MIN: u64 = 1 << 33;
const NAMES_SHOWN_MAX: usize = 10;

// The doc comments of the fields are help texts.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct Target {
    /// From an archive: the state at this time, such as 2026-03-01T14:30:00Z or "10m ago" [default: the
    /// newest]
    #[arg(long, value_name = "TIME", value_parser = Time::parse)]
    pub to_time: Option<Time>,
    /// From an archive: the state after this revision
    #[arg(long, value_name = "REVISION", conflicts_with = "to_time")]
    pub to_revision: Option<u64>,
    /// The keyspace in the archive, if its name differs from that of the restored one
    #[arg(long, value_name = "NAME", value_parser = keyspace_name)]
    pub from_keyspace: Option<String>,
    /// The timeline in the archive, if several have the point; see `kvctl archive list`
    #[arg(long, value_name = "ID", value_parser = TimelineId::parse)]
    pub timeline: Option<TimelineId>,
}

pub(crate) fn keyspace_name(text: &str) -> Result<String, &'static str> {
    if is_name(text) { Ok(text.into()) } else { Err(NAME_RULE) }
}

/// A state that can be restored.
pub struct Point {
    pub timeline: Timeline,
    pub snapshot: Mark,
    pub revision: u64,
    /// The state has all writes up to about this time. Unknown if a revision was asked for.
    pub time: Option<Time>,
    /// The highest revision of all timelines of the keyspace.
    pub newest: u64,
    pub warning: Option<String>,
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = self.time.map(|time| format!(" ({time})")).unwrap_or_default();
        let Timeline { keyspace, id, .. } = &self.timeline;
        write!(f, "revision {}{time} of keyspace {keyspace}, timeline {id}", self.revision)
    }
}

impl Target {
    /// # Errors
    /// A flag was given, although the source is one file.
    pub fn refuse_for_file(&self) -> Result<(), ArchiveError> {
        const RULE: &str = "--to-time, --to-revision, --from-keyspace and --timeline need the URL of an \
                            archive, not a single backup or snapshot";
        if *self == Self::default() { Ok(()) } else { Err(ArchiveError::Settings(RULE.into())) }
    }

    /// Finds the point for the keyspace `name`. With `takes_only_one`, the archive's only keyspace may have
    /// another name.
    pub async fn find(&self, store: &Store, name: &str, takes_only_one: bool) -> Result<Point, ArchiveError> {
        let keyspace = self.keyspace_in(store, name, takes_only_one).await?;
        let histories = History::list_all(store, &keyspace, &Markers::read(store).await?).await?;
        Ok(self.find_in(store, &keyspace, &histories).await?.0)
    }

    /// Finds the point among all timelines of a keyspace.
    pub(crate) async fn find_in<'a>(
        &self,
        store: &Store,
        keyspace: &str,
        histories: &'a [History],
    ) -> Result<(Point, &'a History), ArchiveError> {
        let newest = histories.iter().map(|it| it.dated.newest().revision).max().unwrap_or(0);
        let wanted =
            Vec::from_iter(histories.iter().filter(|it| self.timeline.is_none_or(|id| id == it.dated.id)));
        let refused = |NoPoint { cause, advice }| {
            ArchiveError::NoPoint(NoPoint { cause: format!("{}: {cause}", store.url_of(keyspace)), advice })
        };
        let (index, span) =
            self.span_in(&Vec::from_iter(wanted.iter().map(|it| &it.dated))).map_err(refused)?;
        let history = wanted[index];
        let (revision, time, warning) = match (self.to_revision, self.to_time) {
            (Some(revision), _) => (revision, None, None),
            (None, Some(time)) => {
                let (mark, warning) = history.mark_at(store, span, time).await?;
                (mark.revision, Some(mark.time), warning)
            }
            (None, None) => (span.end.revision, Some(span.end.time), None),
        };
        let is_before =
            |it: &&Mark| it.revision <= revision && self.to_time.is_none_or(|time| it.time <= time);
        let snapshot = *history.dated.snapshots.keys().rfind(is_before).unwrap_or(&span.start);
        let snapshot = history.stored_name(Name::Snapshot(snapshot)).end();
        Ok((Point { timeline: history.stored.clone(), snapshot, revision, time, newest, warning }, history))
    }

    pub(crate) async fn keyspace_in(
        &self,
        store: &Store,
        name: &str,
        takes_only_one: bool,
    ) -> Result<String, ArchiveError> {
        let wanted = self.from_keyspace.as_deref().unwrap_or(name);
        if self.timeline.is_none() {
            refuse_lost_timeline(store, wanted, self.to_time).await?;
        }
        if !timelines_in(store, wanted).await?.is_empty() {
            return Ok(wanted.into());
        }
        let url = store.url_of("");
        Err(ArchiveError::no_point(match &keyspaces_in(store).await?[..] {
            [only] if takes_only_one && self.from_keyspace.is_none() => return Ok(only.clone()),
            [] => format!(
                "{url} is no backup, and has no archive: name a file, or the URL of `kvctl archive run`"
            ),
            names => {
                format!("{url} has no keyspace {wanted}: pass --from-keyspace with one of {}", some_of(names))
            }
        }))
    }

    /// The position of the timeline with the point, and the span. The newest timeline is the last.
    fn span_in(&self, timelines: &[&Timeline]) -> Result<(usize, Span), NoPoint> {
        let latest =
            timelines.last().ok_or_else(|| "it has no such timeline; see `kvctl archive list`".to_owned())?;
        if self.to_time.is_none() && self.to_revision.is_none() {
            // Two clusters have written to the archive at the same time.
            let started = latest.started();
            require_one(
                timelines.iter().copied().filter(|it| it.id == latest.id || it.newest().time > started),
            )?;
            let newest = latest.newest().revision;
            // A restore raises the revisions, so this one began empty, perhaps after the loss to be repaired.
            let mut earlier = timelines.iter().rev().skip(1);
            if let Some(older) = earlier.find(|it| it.newest().revision + RESTORE_STEP_MIN > newest) {
                let cause = format!(
                    "its newest timeline {} does not continue timeline {}, as after a wipe",
                    latest.id, older.id
                );
                let advice = "pass --timeline with one of them. The latter has the earlier data; see \
                              `kvctl archive list`";
                return Err(NoPoint { cause, advice: Some(advice.into()) });
            }
            if let Some(span) = latest.spans().pop().filter(|span| span.end.revision == newest) {
                return Ok((timelines.len() - 1, span));
            }
        }
        let mut found = Vec::new();
        for (index, timeline) in timelines.iter().enumerate() {
            let has_point = |span: &Span| self.compare(span.start).is_ge() && self.compare(span.end).is_le();
            found.extend(timeline.spans().into_iter().rfind(has_point).map(|span| (index, span)));
        }
        require_one(found.iter().map(|(index, _)| timelines[*index]))?;
        found.pop().ok_or_else(|| self.refusal(timelines))
    }

    /// The order of the target and a mark.
    fn compare(&self, mark: Mark) -> std::cmp::Ordering {
        match (self.to_revision, self.to_time) {
            (Some(revision), _) => revision.cmp(&mark.revision),
            (None, time) => time.unwrap_or(Time(u64::MAX)).cmp(&mark.time),
        }
    }

    /// Why no span has the point, with the nearest points.
    fn refusal(&self, timelines: &[&Timeline]) -> NoPoint {
        let key = |mark: &Mark| if self.to_revision.is_some() { mark.revision } else { mark.time.0 };
        let spans: Vec<_> = timelines.iter().flat_map(|it| it.spans()).collect();
        let before = spans.iter().map(|it| it.end).filter(|it| self.compare(*it).is_gt()).max_by_key(key);
        let after = spans.iter().map(|it| it.start).filter(|it| self.compare(*it).is_lt()).min_by_key(key);
        let (target, is_beyond) = match (self.to_revision, self.to_time) {
            (None, None) => ("the newest revision".into(), false),
            (revision, time) => (
                revision.map_or_else(|| time.unwrap_or_default().to_string(), |it| format!("revision {it}")),
                timelines.iter().all(|it| self.compare(it.newest()).is_gt()),
            ),
        };
        let cause = match (before, after) {
            (None, None) => "it has no snapshot, so nothing can be restored".into(),
            (None, Some(oldest)) => format!("{target} is before the oldest point, which is {oldest}"),
            (Some(newest), None) if is_beyond => {
                format!("{target} is after the newest point, which is {newest}, and is the default")
            }
            (Some(before), None) => format!(
                "{target} is in a gap, because events or a snapshot are missing. The nearest point is \
                 {before}"
            ),
            (Some(before), Some(after)) => {
                format!("{target} is in a gap. The nearest points are {before} and {after}")
            }
        };
        let is_in_last_gap = after.is_none() && !is_beyond;
        let nearest = if is_in_last_gap { before } else { None };
        NoPoint { cause, advice: nearest.map(|it| format!("pass --to-revision {}", it.revision)) }
    }
}

fn require_one<'a>(timelines: impl Iterator<Item = &'a Timeline>) -> Result<(), NoPoint> {
    match &timelines.map(|it| it.id.to_string()).collect::<Vec<_>>()[..] {
        [] | [_] => Ok(()),
        ids => Err(NoPoint {
            cause: "its timelines overlap".into(),
            advice: Some(format!("pass --timeline with one of {}; see `kvctl archive list`", some_of(ids))),
        }),
    }
}

/// A list for a message.
#[must_use]
pub fn some_of(names: &[String]) -> String {
    match names.split_at_checked(NAMES_SHOWN_MAX) {
        Some((shown, rest @ [_, ..])) => format!("{} and {} more", shown.join(", "), rest.len()),
        _ => names.join(", "),
    }
}
