//! Reads a page of events: from the window, or else from the change entries and the history.

use std::sync::Arc;

use bytes::Bytes;
use distribkv_base::ids::Revision;

use super::answer::{Event, EventKind, Events, KeyValue};
use super::changed_revisions::ChangedRevisions;
use super::entries::{Change, Effect, change_key, history_key};
use super::key_set::KeySet;
use super::ledger::Ledger;
use super::reader::{Cursor, Reader, Stop};
use super::request::{EventsQuery, Position};
use super::window::{Recent, Window};

/// The later changes whose blocks are requested together with a missing one.
const LOOK_AHEAD: usize = 64;

/// The same for the previous values of events in the window.
const WINDOW_LOOK_AHEAD: usize = 512;
/// The most events that one page visits, including those of other keys.
const PAGE_VISITS_MAX: usize = 8192;

/// After this number of consecutive changes of other keys, a page searches for the revisions of its own.
const MISSES_MAX: usize = if cfg!(test) { 2 } else { 256 };

/// The progress of a page.
pub(super) struct EventsRun {
    keys: Arc<KeySet>,
    page: Events,
    bytes: usize,
    visits: usize,
    misses: usize,
    changed: Option<ChangedRevisions>,
    /// The oldest readable revision. Its events have no previous versions.
    oldest: Revision,
}

impl EventsRun {
    pub(super) fn new(keys: Arc<KeySet>) -> Self {
        let (page, oldest) = Default::default();
        Self { keys, page, bytes: 0, visits: 0, misses: 0, changed: None, oldest }
    }

    /// Whether the page continues in the window. A reader of quiet keys leaves it for a search.
    pub(super) fn is_recent(&self, query: &EventsQuery, window: &Window) -> bool {
        window.covers(self.next(query)) && (query.is_live || (self.changed.is_none() && !self.is_quiet()))
    }

    fn is_quiet(&self) -> bool {
        self.misses >= MISSES_MAX
    }

    fn is_full(&self, query: &EventsQuery) -> bool {
        self.visits >= PAGE_VISITS_MAX || self.bytes >= query.bytes_max.max(1)
    }

    /// The position at which the page continues.
    fn next(&self, query: &EventsQuery) -> Position {
        self.page.next.max(query.from)
    }

    /// Continues a page that the window covers. Events of an unfinished revision are left out.
    pub(super) fn run_recent(
        &mut self,
        reader: &mut Reader<'_>,
        query: &EventsQuery,
        window: &Window,
        ledger: &Ledger,
    ) -> Result<Events, Stop> {
        let (from, end) = (self.next(query), Position { revision: ledger.revision.next(), sub: 0 });
        let compacted = ledger.compacted();
        self.page.compacted = compacted;
        let is_wanted = |recent: &Recent| self.keys.contains(&recent.event.kv.key);
        let has_previous = |recent: &Recent| {
            query.wants_previous && (query.is_live || recent.position().revision > compacted)
        };
        let mut events = window.iter_from(from).take_while(|recent| recent.position() < end);
        while let Some(recent) = events.next() {
            self.page.next = recent.position();
            if self.is_full(query) {
                return Ok(std::mem::take(&mut self.page));
            }
            if self.is_quiet() && !query.is_live {
                return Err(Stop::Budget);
            }
            self.misses += 1;
            if is_wanted(recent) {
                self.misses = 0;
                let previous = if has_previous(recent) { recent.previous.clone() } else { None };
                let previous = previous.map(|previous| previous.into_answer(reader)).transpose();
                if previous.is_err() {
                    // Requests the values of the next events together with the missing one.
                    let later = events.clone().take(WINDOW_LOOK_AHEAD).filter(|later| is_wanted(later));
                    request_previous_values(reader, later);
                }
                let event = Event { previous: previous?, ..recent.event.clone() };
                self.bytes += event.weight();
                self.page.events.push(event);
            }
            self.visits += 1;
        }
        self.page.next = end.max(from);
        Ok(std::mem::take(&mut self.page))
    }

    /// Continues a page from the layers, which have the revisions from `oldest` on.
    pub(super) fn run(
        &mut self,
        reader: &mut Reader<'_>,
        query: &EventsQuery,
        ledger: &Ledger,
        oldest: Revision,
    ) -> Result<Events, Stop> {
        (self.page.next, self.page.compacted, self.oldest) = (self.next(query), ledger.compacted(), oldest);
        let end = ledger.revision.min(reader.of.newest.revision).next();
        while !self.is_full(query) && self.page.next.revision < end {
            if self.changed.is_none() && self.is_quiet() {
                self.changed = Some(ChangedRevisions::new(&self.keys, self.page.next.revision..end));
            }
            if let Some(changed) = &mut self.changed {
                changed.search(reader)?;
                let revision = changed.next_from(self.page.next.revision);
                self.page.next = self.page.next.max(Position { revision, sub: 0 });
            }
            self.read_changes(reader, query, end)?;
        }
        Ok(std::mem::take(&mut self.page))
    }

    /// Whether the next changes can be skipped, or a search should find that out.
    fn may_skip(&self) -> bool {
        let next = self.page.next.revision;
        self.changed.as_ref().map_or(self.is_quiet(), |changed| changed.next_from(next) > next)
    }

    /// Reads consecutive changes before the revision `end`.
    fn read_changes(
        &mut self,
        reader: &mut Reader<'_>,
        query: &EventsQuery,
        end: Revision,
    ) -> Result<(), Stop> {
        let from = self.page.next;
        let (start_key, end_key) = (change_key(from.revision, from.sub), change_key(end, 0));
        let mut cursor = reader.cursor(&start_key, &end_key, Revision(from.revision.0.saturating_sub(1)));
        while !self.is_full(query) && !self.may_skip() {
            let Some(found) = cursor.next(reader)? else {
                self.page.next = from.max(Position { revision: end, sub: 0 });
                break;
            };
            let Some(change) = Change::decode(&found.tuple()) else { continue };
            let event = self.event(reader, query, &change);
            if event.is_err() {
                self.look_ahead(reader, query, &mut cursor);
            }
            let event = event?;
            let bytes = event.as_ref().map_or(0, Event::weight);
            self.misses = if event.is_some() { 0 } else { self.misses + 1 };
            self.page.events.extend(event);
            self.page.next = change.next();
            self.bytes += bytes;
            self.visits += 1;
            reader.advanced(bytes)?;
        }
        Ok(())
    }

    /// The event of a change, if the query asks for it.
    fn event(
        &self,
        reader: &mut Reader<'_>,
        query: &EventsQuery,
        change: &Change<'_>,
    ) -> Result<Option<Event>, Stop> {
        if change.at < query.from || !self.keys.contains(change.key) {
            return Ok(None);
        }
        let Position { revision, sub } = change.at;
        let has_previous = query.wants_previous && change.effect != Effect::Created && revision > self.oldest;
        let previous = if has_previous { reader.get(&history_key(change.key, revision)) } else { Ok(None) };
        let key = Bytes::copy_from_slice(change.key);
        // Both versions are looked up before an error is returned, so that their blocks are loaded together.
        let previous = previous.and_then(|found| {
            found.map(|found| found.version().into_item(key.clone()).into_answer(reader)).transpose()
        });
        let (kind, kv) = if change.effect == Effect::Deleted {
            (EventKind::Delete, KeyValue { key, mod_revision: revision, ..KeyValue::default() })
        } else {
            // The version is absent only if an index is lost, and then the page is discarded.
            let Some(found) = reader.version_at(change.key, revision)? else { return Ok(None) };
            (EventKind::Put, found.version().into_item(key).into_answer(reader)?)
        };
        Ok(Some(Event { kind, sub, kv, previous: previous? }))
    }

    /// Requests the blocks of the next events. Their versions are scattered over the tables.
    fn look_ahead<'a>(&self, reader: &mut Reader<'a>, query: &EventsQuery, cursor: &mut Cursor<'a, '_>) {
        for _ in 0..LOOK_AHEAD {
            let Ok(Some(found)) = cursor.next(reader) else { return };
            if let Some(change) = Change::decode(&found.tuple()) {
                drop(self.event(reader, query, &change));
            }
        }
    }
}

fn request_previous_values<'a>(reader: &mut Reader<'_>, events: impl Iterator<Item = &'a Recent>) {
    for value in events.filter_map(Recent::reference) {
        drop(reader.value(value));
    }
}
