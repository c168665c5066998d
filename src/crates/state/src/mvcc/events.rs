//! Reads a page of events that are older than the window, from the change entries and the history.

use bytes::Bytes;
use distribkv_base::ids::Revision;

use super::answer::{Event, EventKind, Events, KeyValue};
use super::entries::{Change, Effect, change_key, history_key};
use super::ledger::Ledger;
use super::reader::{Cursor, Reader, Stop};
use super::request::{EventsQuery, Position};
use super::window::PAGE_VISITS_MAX;

/// The later changes whose blocks are requested together with a missing one.
const LOOK_AHEAD: usize = 32;

/// The progress of a page.
#[derive(Default)]
pub(super) struct EventsRun {
    page: Events,
    bytes: usize,
    visits: usize,
}

impl EventsRun {
    pub(super) fn run(
        &mut self,
        reader: &mut Reader<'_>,
        query: &EventsQuery,
        ledger: &Ledger,
    ) -> Result<Events, Stop> {
        let from = self.page.next.max(query.from);
        (self.page.next, self.page.compacted) = (from, ledger.compacted());
        let (start, end) = (change_key(from.revision, from.sub), change_key(ledger.revision.next(), 0));
        let mut cursor = reader.cursor(&start, &end, Revision(from.revision.0.saturating_sub(1)));
        while self.visits < PAGE_VISITS_MAX && self.bytes < query.bytes_max.max(1) {
            let Some(found) = cursor.next(reader)? else {
                self.page.next = from.max(Position { revision: ledger.revision.next(), sub: 0 });
                break;
            };
            let Some(change) = Change::decode(&found.entry()) else { continue };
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
        let (kind, kv) = if change.effect == Effect::Deleted {
            (EventKind::Delete, KeyValue { key, mod_revision: revision, ..KeyValue::default() })
        } else {
            // The version is absent only if an index is lost, and then the page is discarded.
            let Some(found) = reader.version_at(change.key, revision)? else { return Ok(None) };
            (EventKind::Put, found.version().into_key_value(key))
        };
        let previous = previous?.map(|found| found.version().into_key_value(kv.key.clone()));
        Ok(Some(Event { kind, sub, kv, previous }))
    }

    /// Requests the blocks of the next events. Their versions are scattered over the tables.
    fn look_ahead<'a>(&self, reader: &mut Reader<'a>, query: &EventsQuery, cursor: &mut Cursor<'a, '_>) {
        for _ in 0..LOOK_AHEAD {
            let Ok(Some(found)) = cursor.next(reader) else { return };
            if let Some(change) = Change::decode(&found.entry()) {
                drop(self.event(reader, query, &change));
            }
        }
    }
}
