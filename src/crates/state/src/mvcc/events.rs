//! Reads a page of events: from the window, or else from the change entries and the history.

use bytes::Bytes;
use distribkv_base::ids::Revision;

use super::answer::{Event, EventKind, Events, KeyValue};
use super::entries::{Change, Effect, change_key, history_key};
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

/// The progress of a page.
#[derive(Default)]
pub(super) struct EventsRun {
    page: Events,
    bytes: usize,
    visits: usize,
}

impl EventsRun {
    /// The position at which the page continues.
    pub(super) fn next(&self, query: &EventsQuery) -> Position {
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
        let is_wanted = |recent: &Recent| query.keys.contains(&recent.event.kv.key);
        let has_previous = |recent: &Recent| {
            query.wants_previous && (query.is_live || recent.position().revision > compacted)
        };
        let mut events = window.iter_from(from).take_while(|recent| recent.position() < end);
        while let Some(recent) = events.next() {
            self.page.next = recent.position();
            if self.visits >= PAGE_VISITS_MAX || self.bytes >= query.bytes_max.max(1) {
                return Ok(std::mem::take(&mut self.page));
            }
            if is_wanted(recent) {
                let previous = recent.previous.as_ref().filter(|_| has_previous(recent)).cloned();
                let previous = previous.map(|previous| previous.into_answer(reader)).transpose();
                let later = events.clone().take(WINDOW_LOOK_AHEAD).filter(|later| is_wanted(later));
                let previous = previous.inspect_err(|_| {
                    later.filter_map(Recent::reference).for_each(|value| drop(reader.value(value)))
                })?;
                let event = Event { previous, ..recent.event.clone() };
                self.bytes += event.weight();
                self.page.events.push(event);
            }
            self.visits += 1;
        }
        self.page.next = end.max(from);
        Ok(std::mem::take(&mut self.page))
    }

    /// Continues a page that is older than the window.
    pub(super) fn run(
        &mut self,
        reader: &mut Reader<'_>,
        query: &EventsQuery,
        ledger: &Ledger,
    ) -> Result<Events, Stop> {
        let from = self.next(query);
        (self.page.next, self.page.compacted) = (from, ledger.compacted());
        let (start, end) = (change_key(from.revision, from.sub), change_key(ledger.revision.next(), 0));
        let mut cursor = reader.cursor(&start, &end, Revision(from.revision.0.saturating_sub(1)));
        while self.visits < PAGE_VISITS_MAX && self.bytes < query.bytes_max.max(1) {
            let Some(found) = cursor.next(reader)? else {
                self.page.next = from.max(Position { revision: ledger.revision.next(), sub: 0 });
                break;
            };
            let Some(change) = Change::decode(&found.row()) else { continue };
            let event = self.event(reader, query, &change);
            let event = event.inspect_err(|_| self.look_ahead(reader, query, &mut cursor))?;
            let bytes = event.as_ref().map_or(0, Event::weight);
            self.page.events.extend(event);
            self.page.next = change.next();
            self.bytes += bytes;
            self.visits += 1;
            reader.advanced(bytes)?;
        }
        Ok(std::mem::take(&mut self.page))
    }

    /// The event of a change, if the query asks for it.
    fn event(
        &self,
        reader: &mut Reader<'_>,
        query: &EventsQuery,
        change: &Change<'_>,
    ) -> Result<Option<Event>, Stop> {
        if change.at < query.from || !query.keys.contains(change.key) {
            return Ok(None);
        }
        let Position { revision, sub } = change.at;
        let has_previous =
            query.wants_previous && change.effect != Effect::Created && revision > self.page.compacted;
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
            if let Some(change) = Change::decode(&found.row()) {
                drop(self.event(reader, query, &change));
            }
        }
    }
}
