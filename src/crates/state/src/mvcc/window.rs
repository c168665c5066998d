//! The most recent events, in memory. They share their values with the memtables, and serve the watchers
//! that keep up without any lookup.
//!
//! Invariant: the window has every event from `start` on.

use std::collections::VecDeque;

use distribkv_base::ids::Revision;

use super::answer::{Event, Events};
use super::ledger::Ledger;
use super::request::{EventsQuery, Position};

/// The memory of the window.
pub(super) const WINDOW_BYTES_MAX: usize = 16 << 20;
/// The most events that one page visits, including those of other keys.
pub(super) const PAGE_VISITS_MAX: usize = 8192;

/// The most recent events.
pub(super) struct Window {
    events: VecDeque<Event>,
    start: Position,
    bytes: usize,
    bytes_max: usize,
}

impl Window {
    /// A window for the events after a revision.
    pub(super) fn after(revision: Revision, bytes_max: usize) -> Self {
        let start = Position { revision: Revision(revision.0.saturating_add(1)), sub: 0 };
        Self { events: VecDeque::new(), start, bytes: 0, bytes_max }
    }

    /// Drops all events, so that no live watcher continues across a gap in the revisions.
    pub(super) fn restart_after(&mut self, revision: Revision) {
        *self = Self::after(revision, self.bytes_max);
    }

    pub(super) fn push(&mut self, event: Event) {
        self.bytes += memory_bytes(&event);
        self.events.push_back(event);
        while self.bytes > self.bytes_max
            && let Some(oldest) = self.events.pop_front()
        {
            self.bytes -= memory_bytes(&oldest);
            self.start = Position { sub: oldest.sub + 1, ..position(&oldest) };
        }
    }

    pub(super) fn covers(&self, from: Position) -> bool {
        from >= self.start
    }

    /// Reads a page that the window covers. Events of an unfinished revision are left out.
    pub(super) fn page(&self, query: &EventsQuery, ledger: &Ledger) -> Events {
        let end = Position { revision: ledger.revision.next(), sub: 0 };
        let mut page =
            Events { events: Vec::new(), next: end.max(query.from), compacted: ledger.compacted() };
        let first = self.events.partition_point(|event| position(event) < query.from);
        let mut bytes = 0;
        for (visits, event) in
            self.events.range(first..).take_while(|event| position(event) < end).enumerate()
        {
            if visits >= PAGE_VISITS_MAX || bytes >= query.bytes_max.max(1) {
                page.next = position(event);
                break;
            }
            if query.keys.contains(&event.kv.key) {
                let is_kept = query.is_live || event.kv.mod_revision > page.compacted;
                let previous = event.previous.as_ref().filter(|_| query.wants_previous && is_kept).cloned();
                let event = Event { kind: event.kind, sub: event.sub, kv: event.kv.clone(), previous };
                bytes += event.weight();
                page.events.push(event);
            }
        }
        page
    }
}

fn position(event: &Event) -> Position {
    Position { revision: event.kv.mod_revision, sub: event.sub }
}

fn memory_bytes(event: &Event) -> usize {
    size_of::<Event>() + event.weight()
}
