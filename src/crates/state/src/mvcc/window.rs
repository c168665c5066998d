//! The most recent events, in memory. They share their values with the memtables, and serve the watchers that
//! keep up without any lookup. A previous value in a value file is only referred to, and has to be
//! [marked](Window::mark): a compaction may have dropped all entries that refer to it.
//!
//! Invariant: the window has every event from `start` on.

use std::collections::VecDeque;

use distribkv_base::ids::Revision;

use super::answer::Event;
use super::loading::Item;
use super::request::Position;
use crate::engine::Released;
use crate::engine::memtable::WARM_KEYS;
use crate::engine::prefetch::prefetch_for_drop;
use crate::engine::table::ValueRef;
use crate::engine::values::LiveValues;

/// The most events that one write removes, so that a smaller limit takes effect gradually.
const REMOVED_MAX: usize = 64;

/// The most recent events.
pub(super) struct Window {
    events: VecDeque<Recent>,
    start: Position,
    /// The weight of the events. It includes the previous values, which they keep from being collected.
    bytes: usize,
    bytes_max: usize,
    /// The weight of all events so far.
    total_bytes: u64,
    /// The number of removed events.
    removed: usize,
    /// The previous values of the events that have left the window.
    pub(super) released: Released,
}

/// An event in the window.
pub(super) struct Recent {
    /// It has no previous version.
    pub(super) event: Event,
    pub(super) previous: Option<Item>,
}

impl Recent {
    pub(super) fn position(&self) -> Position {
        Position { revision: self.event.kv.mod_revision, sub: self.event.sub }
    }

    pub(super) fn reference(&self) -> Option<&ValueRef> {
        self.previous.as_ref()?.pending.as_ref()
    }

    fn weight(&self) -> usize {
        size_of::<Self>() + self.event.weight() + self.previous.as_ref().map_or(0, Item::weight)
    }
}

impl Window {
    /// A window for the events after a revision.
    pub(super) fn after(revision: Revision, bytes_max: usize) -> Self {
        let start = Position { revision: Revision(revision.0.saturating_add(1)), sub: 0 };
        Self {
            events: VecDeque::new(),
            start,
            bytes: 0,
            bytes_max,
            total_bytes: 0,
            removed: 0,
            released: Released::default(),
        }
    }

    /// Drops all events, so that no live watcher continues across a gap in the revisions.
    pub(super) fn restart_after(&mut self, revision: Revision) {
        *self = Self::after(revision, self.bytes_max);
    }

    pub(super) fn push(&mut self, event: Event, previous: Option<Item>) {
        let recent = Recent { event, previous };
        let weight = recent.weight();
        (self.bytes, self.total_bytes) = (self.bytes + weight, self.total_bytes + weight as u64);
        self.events.push_back(recent);
        // A large event makes room for itself at once.
        self.trim(REMOVED_MAX + weight / size_of::<Recent>());
    }

    /// Sets the size, and removes up to `count` events that exceed it.
    pub(super) fn resize(&mut self, bytes_max: usize, count: usize) {
        self.bytes_max = bytes_max;
        self.trim(count);
    }

    fn trim(&mut self, count: usize) {
        for _ in 0..count {
            let Some(oldest) = self.events.pop_front_if(|_| self.bytes > self.bytes_max) else { return };
            self.bytes -= oldest.weight();
            self.start = Position { sub: oldest.event.sub + 1, ..oldest.position() };
            if let Some(reference) = oldest.reference() {
                self.released.push(reference.handle());
            }
            self.removed += 1;
            if self.removed.is_multiple_of(WARM_KEYS) {
                self.warm_oldest();
            }
        }
    }

    /// Prefetches the buffers of the events that are removed next.
    fn warm_oldest(&self) {
        for Recent { event, previous } in self.events.iter().take(WARM_KEYS) {
            prefetch_for_drop(&event.kv.key);
            prefetch_for_drop(&event.kv.value);
            if let Some(previous) = previous {
                prefetch_for_drop(&previous.kv.value);
            }
        }
    }

    /// The weight of the events in the window, and that of all events so far.
    pub(super) fn bytes(&self) -> (usize, u64) {
        (self.bytes, self.total_bytes)
    }

    pub(super) fn covers(&self, from: Position) -> bool {
        from >= self.start
    }

    /// The events from a position on.
    pub(super) fn iter_from(&self, from: Position) -> impl Iterator<Item = &Recent> + Clone {
        self.events.range(self.events.partition_point(|recent| recent.position() < from)..)
    }

    /// Marks the values that the events refer to.
    pub(super) fn mark(&self, live_values: &mut LiveValues) {
        for reference in self.events.iter().filter_map(Recent::reference) {
            live_values.mark(reference);
        }
    }
}
