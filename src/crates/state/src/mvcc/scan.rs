//! Resumable scans: the keys of a range at a revision, their number, and the keys of a lease.

use std::ops::ControlFlow;

use bytes::Bytes;
use distribkv_base::ids::Revision;

use super::entries::Version;
use super::entries::{
    CURRENT, Change, HISTORY, attached_key, attachment_key, attachments_end, change_key, current_key,
    history_key, set_after,
};
use super::history::History;
use super::key_set::End;
use super::live_cursor::LiveCursor;
use super::meter::Meter;
use super::reader::{Found, Reader, Stop};
use super::request::{KeyRange, LeaseId};
use crate::engine::table::{Data, Tuple, TupleValue};

/// The number of consecutive absent keys that the [`Meter`] records together. They cost about a seek.
const ABSENT_RUN: usize = if cfg!(test) { 2 } else { 8 };

/// The entries after a missing value or older version for which these are requested with it.
const ENTRIES_AHEAD: usize = 64;

/// A visitor's decision: continue after this extra cost, or end the scan.
pub(super) type Visited = Result<ControlFlow<(), usize>, Stop>;

/// A key that a scan visits.
pub(super) struct Visit<'a> {
    pub(super) key: &'a [u8],
    found: &'a Found<'a>,
    /// The value, if it is separate and the scan loads values.
    loaded: Option<Bytes>,
}

impl Visit<'_> {
    pub(super) fn tuple(&self) -> Tuple<'_> {
        let tuple = self.found.tuple();
        self.loaded.as_ref().map_or(tuple, |value| Tuple { value: TupleValue::Inline(value), ..tuple })
    }

    pub(super) fn version(&self) -> Version {
        let version = self.found.version();
        Version { data: self.loaded.clone().map_or(version.data, Data::Inline), ..version }
    }
}

/// The progress of a scan.
#[derive(Clone, Default)]
pub(super) struct Scan {
    /// The lowest key that was not visited. Empty at the start.
    next: Vec<u8>,
    /// The number of absent keys directly before `next` that the meter does not know, and where they start.
    absent: usize,
    absent_from: Vec<u8>,
    /// Whether the visitor gets the versions with their values loaded.
    pub(super) loads_values: bool,
    /// Whether the visitor uses only the keys, so that it may get a later version.
    pub(super) ignores_versions: bool,
}

/// The end of the current entries of a range with several keys.
pub(super) fn current_end(keys: &KeyRange) -> Vec<u8> {
    if keys.end[..] == [0] { vec![CURRENT + 1] } else { current_key(&keys.end) }
}

/// The same for its history.
pub(super) fn history_end(keys: &KeyRange) -> Vec<u8> {
    if keys.end[..] == [0] { vec![HISTORY + 1] } else { history_key(&keys.end, Revision(0)) }
}

/// Requests the values of the next entries together with a missing one.
fn request_values<'a>(reader: &mut Reader<'a>, cursor: &mut LiveCursor<'a, '_>) {
    for _ in 0..ENTRIES_AHEAD {
        let Ok(Some(found)) = cursor.next(reader) else { return };
        drop(found.tuple().value.reference().map(|reference| reader.value(&reference)));
    }
}

/// Whether the key of a current entry had an earlier version at a revision.
fn is_replaced_after(current: &Found<'_>, revision: Revision) -> bool {
    current.modified() > revision && current.tuple().create_revision <= revision
}

/// Requests the older versions of the next entries together with a missing one.
fn request_versions<'a>(reader: &mut Reader<'a>, cursor: &mut LiveCursor<'a, '_>, revision: Revision) {
    for _ in 0..ENTRIES_AHEAD {
        let Ok(Some(found)) = cursor.next(reader) else { return };
        if is_replaced_after(&found, revision) {
            drop(reader.ended_version_at(&found.key()[1..], revision));
        }
    }
}

impl Scan {
    /// Visits the keys that exist at a revision, in order, each once. Returns whether it reached the end.
    pub(super) fn keys(
        &mut self,
        reader: &mut Reader<'_>,
        keys: &KeyRange,
        revision: Revision,
        meter: &mut Meter,
        mut visit: impl FnMut(&Visit<'_>, &mut Meter) -> Visited,
    ) -> Result<bool, Stop> {
        if keys.end.is_empty() {
            if let Some(found) = reader.version_at(&keys.key, revision)? {
                let loaded = self.load(reader, &found)?;
                let flow = visit(&Visit { key: &keys.key, found: &found, loaded }, meter)?;
                reader.spend(flow.continue_value().unwrap_or(0));
            }
            return Ok(true);
        }
        if self.next.is_empty() {
            self.next = keys.key.to_vec();
        }
        loop {
            if let Some(is_complete) = self.keys_until_skip(reader, keys, revision, meter, &mut visit)? {
                return Ok(is_complete);
            }
        }
    }

    /// Like [`Self::keys`] for a range. `None`: it has skipped absent keys, and needs a new seek.
    fn keys_until_skip(
        &mut self,
        reader: &mut Reader<'_>,
        keys: &KeyRange,
        revision: Revision,
        meter: &mut Meter,
        mut visit: impl FnMut(&Visit<'_>, &mut Meter) -> Visited,
    ) -> Result<Option<bool>, Stop> {
        let (start, end) = (current_key(&self.next), current_end(keys));
        let mut cursor = LiveCursor::new(reader, &start, &end);
        let mut current = cursor.next(reader)?;
        // A key that was deleted after the revision is only in the history.
        let history_end = history_end(keys);
        let mut history = History::new(reader, keys, &self.next, &history_end, revision);
        let mut historic = history.next(reader)?;
        loop {
            let of_current = current.as_ref().and_then(|found| found.key().get(1..));
            let of_history = historic.as_ref().map(|(key, _)| &key[..]).filter(|key| *key >= &self.next[..]);
            let Some(key) = of_current.into_iter().chain(of_history).min() else {
                return Ok(Some(true));
            };
            let (is_current, is_historic) = (of_current == Some(key), of_history == Some(key));
            let ended;
            let found = match (&current, &historic) {
                (Some(found), _) if is_current && found.exists_at(revision) => Some(found),
                (_, Some((_, version))) if is_historic => version.as_ref(),
                (Some(found), _) if !is_replaced_after(found, revision) => None,
                (Some(found), _) if self.ignores_versions => Some(found),
                _ => {
                    let version = reader.ended_version_at(key, revision);
                    if version.is_err() {
                        request_versions(reader, &mut cursor, revision);
                    }
                    ended = version?;
                    ended.as_ref()
                }
            };
            let loaded = found.map_or(Ok(None), |found| self.load(reader, found));
            if loaded.is_err() {
                request_values(reader, &mut cursor);
            }
            let loaded = loaded?;
            self.absent = if found.is_some() { 0 } else { self.absent + 1 };
            if self.absent == 1 {
                self.absent_from.clone_from(&self.next);
            }
            let flow = found
                .map_or(Ok(ControlFlow::Continue(0)), |found| visit(&Visit { key, found, loaded }, meter))?;
            set_after(&mut self.next, key);
            let ControlFlow::Continue(cost) = flow else { return Ok(Some(false)) };
            if self.absent == ABSENT_RUN {
                self.absent = 0;
                let from = std::mem::take(&mut self.absent_from);
                if let Some(End::Before(end)) = meter.skip_absent(revision, from, &self.next) {
                    self.next = end.to_vec();
                    return reader.advanced(key.len()).map(|()| None);
                }
            }
            reader.advanced(key.len() + cost)?;
            if is_current {
                current = cursor.next(reader)?;
            }
            if is_historic {
                historic = history.next(reader)?;
            }
        }
    }

    /// The value of a version, if it is separate and the visitor needs it.
    fn load(&self, reader: &mut Reader<'_>, found: &Found<'_>) -> Result<Option<Bytes>, Stop> {
        let reference = self.loads_values.then(|| found.tuple().value.reference()).flatten();
        reference.map(|reference| reader.value(&reference)).transpose()
    }

    /// Visits the keys of a lease in order. A key whose visit stops is visited again.
    pub(super) fn attached(
        &mut self,
        reader: &mut Reader<'_>,
        lease: LeaseId,
        mut visit: impl FnMut(&mut Reader<'_>, &[u8]) -> Result<(), Stop>,
    ) -> Result<(), Stop> {
        let (start, end) = (attachment_key(lease, &self.next), attachments_end(lease));
        let mut cursor = LiveCursor::new(reader, &start, &end);
        while let Some(found) = cursor.next(reader)? {
            let entry = found.tuple();
            let key = attached_key(entry.key);
            if !entry.is_tombstone() {
                visit(reader, key)?;
            }
            set_after(&mut self.next, key);
            reader.advanced(key.len())?;
        }
        Ok(())
    }
}

/// Counts the keys of a range without visiting them: takes their newest number from the layers' running
/// totals, and takes back the changes after the revision.
pub(super) struct Count {
    keys: i64,
    revision: Revision,
    /// The revision of the running totals.
    newest: Revision,
    /// The number of changes after which a scan is likely to be faster.
    visits_left: i64,
    /// The internal keys of the changes that remain to be taken back.
    changes: std::ops::Range<Vec<u8>>,
}

impl Count {
    /// Starts to count a range with several keys. `None` if it has fewer keys than there are later revisions,
    /// or [`Self::finish`] would give up, so that a scan is likely to be faster.
    pub(super) fn start(
        reader: &mut Reader<'_>,
        range: &KeyRange,
        revision: Revision,
        meter: &Meter,
    ) -> Result<Option<Self>, Stop> {
        let start = reader.keys_below(&current_key(&range.key));
        let end = reader.keys_below(&current_end(range));
        let keys = end?.wrapping_sub(start?).max(0);
        let mut changes = change_key(revision.next(), 0).to_vec()..Vec::new();
        let newest = reader.of.newest.revision;
        set_after(&mut changes.end, &change_key(newest, reader.of.newest.sub));
        let later = newest.0.saturating_sub(revision.0);
        if later > keys.cast_unsigned() {
            return Ok(None);
        }
        let visits_left = keys / 2 + 16;
        if later > 0 && !meter.has_limit() {
            let written = reader.entries_written(newest)?.zip(reader.entries_written(revision)?);
            // Each change writes at most two entries.
            if written.is_some_and(|(now, then)| now.saturating_sub(then) / 2 > visits_left.cast_unsigned()) {
                return Ok(None);
            }
        }
        Ok(Some(Self { keys, revision, newest, visits_left, changes }))
    }

    /// Whether a reader lacks changes that the count has to take back.
    pub(super) fn is_ahead_of(&self, reader: &Reader<'_>) -> bool {
        self.newest > reader.of.newest.revision
    }

    /// Continues the count. `None`: the later revisions are too large. A count with a limit of work never
    /// gives up, because earlier versions do not.
    pub(super) fn finish(
        &mut self,
        reader: &mut Reader<'_>,
        range: &KeyRange,
        meter: &mut Meter,
    ) -> Result<Option<u64>, Stop> {
        let mut cursor = reader.cursor(&self.changes.start, &self.changes.end, self.revision);
        while let Some(found) = cursor.next(reader)? {
            let entry = found.tuple();
            self.visits_left -= 1;
            if self.visits_left < 0 && !meter.has_limit() {
                return Ok(None);
            }
            meter.visit(&[], entry.value.length())?;
            let change = Change::decode(&entry).filter(|change| range.contains(change.key));
            self.keys -= change.map_or(0, |change| i64::from(change.effect.delta()));
            set_after(&mut self.changes.start, entry.key);
            reader.advanced(0)?;
        }
        Ok(Some(self.keys.max(0).cast_unsigned()))
    }
}
