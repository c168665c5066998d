//! The events of consecutive whole revisions, encoded once for all watchers.
//!
//! ```text
//! buffer:  events │ events with their previous versions, if any has one │ keys
//! ```
//!
//! Consecutive events are adjacent in the buffer, so a response is usually one slice of it.

use std::cell::{Cell, OnceCell};
use std::ops::Range;

use bytes::Bytes;
use distribkv_base::ids::Revision;
use distribkv_client::wire::mvccpb;
use distribkv_state::mvcc::{Event, EventKind};
use prost::Message;

use super::batch::Batch;
use super::coverage::{Coverage, Scope};
use super::memory::Memory;
use super::span::Span;
use crate::keyspace::key_messages::key_value;

/// The number of the field `events` in a `WatchResponse`.
const EVENTS_FIELD: u32 = 11;

/// The most bytes that a previous version adds to an event beside its own: its tag, its length, and a longer
/// length of the event.
const PREVIOUS_OVERHEAD_BYTES_MAX: usize = 10;
/// The copies of each event that are sent regardless of the throttle, so that a few watchers, such as the API
/// servers of Kubernetes, keep up with any load.
const FREE_COPIES: usize = 4;

/// The events that a watcher gets next.
pub(super) struct Cursor {
    pub(super) scope: Scope,
    pub(super) omits_puts: bool,
    pub(super) omits_deletes: bool,
    /// The compacted revision when the watcher was created. Its events have no previous versions, even if an
    /// older page still holds them.
    pub(super) compacted: Revision,
    /// The first revision that is not sent yet.
    pub(super) next: Revision,
}

/// An event, and its places in the buffer.
struct Slot {
    revision: Revision,
    kind: EventKind,
    plain: Range<usize>,
    with_previous: Range<usize>,
    key: Range<usize>,
}

/// All events of some revisions within a scope.
pub(super) struct Page {
    revisions: Range<Revision>,
    coverage: Coverage,
    buffer: Bytes,
    slots: Vec<Slot>,
    /// The slots with the smallest and the largest key.
    extremes: Option<[usize; 2]>,
    /// The slots in key order. Sorted when a watcher needs only some of the keys.
    by_key: OnceCell<Vec<usize>>,
    /// The number of events that were added to responses.
    sent: Cell<usize>,
}

/// The encoded events of a page that is still being read. They take a fraction of the memory of decoded ones.
#[derive(Default)]
pub(super) struct Draft {
    buffer: Vec<u8>,
    slots: Vec<Slot>,
}

impl Draft {
    pub(super) fn append(&mut self, events: Vec<Event>) {
        let has_previous = events.iter().any(|event| event.previous.is_some());
        let slot = |event: &Event| Slot {
            revision: event.kv.mod_revision,
            kind: event.kind,
            plain: 0..0,
            with_previous: 0..0,
            key: 0..0,
        };
        let first = self.slots.len();
        self.slots.extend(events.iter().map(slot));
        let (slots, buffer) = (&mut self.slots[first..], &mut self.buffer);
        let mut messages: Vec<_> = events.into_iter().map(message_of).collect();
        let previous: Vec<_> = messages.iter_mut().map(|event| event.prev_kv.take()).collect();
        // The buffer grows only once, so each value is copied once for each form of its event.
        let plain_bytes = prost::encoding::message::encoded_len_repeated(EVENTS_FIELD, &messages);
        let previous_bytes =
            previous.iter().flatten().map(|kv| kv.encoded_len() + PREVIOUS_OVERHEAD_BYTES_MAX);
        let second_bytes = if has_previous { plain_bytes + previous_bytes.sum::<usize>() } else { 0 };
        let kvs = || messages.iter().filter_map(|event| event.kv.as_ref());
        buffer.reserve(plain_bytes + second_bytes + kvs().map(|kv| kv.key.len()).sum::<usize>());
        for (slot, event) in slots.iter_mut().zip(&messages) {
            slot.plain = encode(event, buffer);
        }
        for ((slot, event), prev_kv) in slots.iter_mut().zip(&mut messages).zip(previous) {
            event.prev_kv = prev_kv;
            slot.with_previous = if has_previous { encode(event, buffer) } else { slot.plain.clone() };
        }
        for (slot, kv) in slots.iter_mut().zip(messages.iter().filter_map(|event| event.kv.as_ref())) {
            slot.key = buffer.len()..buffer.len() + kv.key.len();
            buffer.extend_from_slice(&kv.key);
        }
    }

    pub(super) fn weight(&self) -> usize {
        self.buffer.len() + size_of_val(&self.slots[..])
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.slots.iter().map(|slot| &self.buffer[slot.key.clone()])
    }
}

impl Page {
    /// The page with the events of the draft, followed by `events`.
    pub(super) fn new(
        revisions: Range<Revision>,
        coverage: Coverage,
        mut draft: Draft,
        events: Vec<Event>,
        memory: &Memory,
    ) -> Self {
        let has_grown = !draft.slots.is_empty();
        draft.append(events);
        let Draft { mut buffer, mut slots } = draft;
        if has_grown {
            buffer.shrink_to_fit();
            slots.shrink_to_fit();
        }
        let key_of = |index: &usize| &buffer[slots[*index].key.clone()];
        let extremes = (0..slots.len()).min_by_key(key_of).zip((0..slots.len()).max_by_key(key_of));
        let (buffer, extremes) = (memory.share(buffer), extremes.map(<[usize; 2]>::from));
        Self { revisions, coverage, buffer, slots, extremes, by_key: OnceCell::new(), sent: Cell::new(0) }
    }

    pub(super) fn revisions(&self) -> Range<Revision> {
        self.revisions.clone()
    }

    pub(super) fn coverage(&self) -> &Coverage {
        &self.coverage
    }

    /// The memory that the page uses.
    pub(super) fn weight(&self) -> usize {
        let slots = self.slots.len() * (size_of::<Slot>() + size_of::<usize>());
        size_of::<Self>() + self.coverage.weight() + self.buffer.len() + slots
    }

    /// The revision and the key of each event.
    pub(super) fn changes(&self) -> impl ExactSizeIterator<Item = (Revision, &[u8])> {
        self.slots.iter().map(|slot| (slot.revision, &self.buffer[slot.key.clone()]))
    }

    /// Whether its free copies are sent: it is being fanned out.
    pub(super) fn is_resent(&self) -> bool {
        self.sent.get() > FREE_COPIES * self.slots.len()
    }

    /// Whether the page has everything that the cursor needs next.
    pub(super) fn serves(&self, cursor: &Cursor) -> bool {
        self.revisions.contains(&cursor.next) && self.coverage.covers(&cursor.scope)
    }

    /// Whether any event has a key in the span.
    pub(super) fn touches(&self, span: &Span) -> bool {
        self.is_within(span) || !self.slots_in(span).is_empty()
    }

    /// Adds whole revisions to the batch until it has `bytes_max`, and advances the cursor.
    pub(super) fn read(&self, cursor: &mut Cursor, batch: &mut Batch<'_>, bytes_max: usize) {
        let first = self.slots.partition_point(|slot| slot.revision < cursor.next);
        let (mut all, mut some) = (first..self.slots.len(), Vec::new());
        if !self.is_within(&cursor.scope.span) {
            all = 0..0;
            some.extend(self.slots_in(&cursor.scope.span).iter().filter(|index| **index >= first));
            some.sort_unstable();
        }
        let mut last = None;
        cursor.next = self.revisions.end;
        for slot in all.chain(some).map(|index| &self.slots[index]) {
            if batch.bytes() >= bytes_max && last != Some(slot.revision) {
                cursor.next = slot.revision;
                break;
            }
            last = Some(slot.revision);
            let event = match slot.kind {
                EventKind::Put if cursor.omits_puts => continue,
                EventKind::Delete if cursor.omits_deletes => continue,
                _ if cursor.scope.has_previous && slot.revision > cursor.compacted => &slot.with_previous,
                _ => &slot.plain,
            };
            batch.push(&self.buffer, event.clone());
            self.sent.set(self.sent.get() + 1);
        }
        batch.end_run(&self.buffer);
    }

    fn key(&self, index: usize) -> &[u8] {
        &self.buffer[self.slots[index].key.clone()]
    }

    fn is_within(&self, span: &Span) -> bool {
        self.extremes.is_some_and(|extremes| extremes.iter().all(|index| span.contains(self.key(*index))))
    }

    /// The slots with a key in the span, in key order.
    fn slots_in(&self, span: &Span) -> &[usize] {
        let sorted = self.by_key.get_or_init(|| {
            let mut sorted: Vec<usize> = (0..self.slots.len()).collect();
            sorted.sort_unstable_by_key(|index| self.key(*index));
            sorted
        });
        let rest = &sorted[sorted.partition_point(|index| span.start > self.key(*index))..];
        &rest[..rest.partition_point(|index| span.end.is_above(self.key(*index)))]
    }
}

/// Appends an event, and returns its place.
fn encode(event: &mvccpb::Event, buffer: &mut Vec<u8>) -> Range<usize> {
    let start = buffer.len();
    prost::encoding::message::encode(EVENTS_FIELD, event, buffer);
    start..buffer.len()
}

fn message_of(event: Event) -> mvccpb::Event {
    let kind = match event.kind {
        EventKind::Put => mvccpb::event::EventType::Put,
        EventKind::Delete => mvccpb::event::EventType::Delete,
    };
    mvccpb::Event {
        r#type: kind as i32,
        kv: Some(key_value(event.kv)),
        prev_kv: event.previous.map(key_value),
    }
}
