//! A `prev_kv` watcher on all objects, with its own connection. It matches events with acknowledged writes.
//!
//! The lag of an event is the time from the response to its write until the event arrives, or 0 if the event
//! arrives first. An event that is skipped, or is missing at the end of a phase, counts with its age. A
//! watcher that ends is counted, and resumes after its last event.

use std::collections::{BTreeMap, BTreeSet};
use std::task::Context;

use distribkv_client::wire::etcdserverpb::watch_request::RequestUnion;
use distribkv_client::wire::etcdserverpb::{WatchCreateRequest, WatchRequest};

use crate::kubernetes::link::{Link, Path};
use crate::kubernetes::objects::{PREFIX, PREFIX_END};
use crate::kubernetes::statistics::WatchCounts;
use crate::output;
use crate::protocol::control::framed;
use crate::protocol::field_extractor::{ETCD_RANGE, FieldExtractor, FieldPaths, Piece};
use crate::protocol::http2::{Event, EventKind, Request};

/// A `WatchResponse`, with the fields of its header and of each event's new key-value pair.
const RESPONSE: FieldPaths = FieldPaths { nested: &[0x01, 0x0b, 0x0b02], row: 0, ..ETCD_RANGE };
const HEADER_REVISION: u32 = 0x0103;
const CREATED: u32 = 0x03;
const CANCELED: u32 = 0x04;
const COMPACT_REVISION: u32 = 0x05;
const EVENT_REVISION: u32 = 0x0b_0203;
/// Limit of the writes that wait for their event, and of the events that wait for their write.
const UNMATCHED_MAX: usize = 1 << 22;
const RESTART_PAUSE_NS: u64 = 200_000_000;

pub struct Watcher {
    link: Link,
    stream: Option<u32>,
    /// The earliest time for opening the next stream.
    restart_ns: u64,
    extractor: FieldExtractor,
    events: Events,
}

/// The state that outlasts a stream.
#[derive(Default)]
struct Events {
    /// The revision after the last event; 0 until the server has created the watcher.
    next_revision: u64,
    /// Why the current stream has ended.
    end: Option<&'static str>,
    /// Acknowledged writes without an event: the time of the response by revision.
    awaited: BTreeMap<u64, u64>,
    /// Events without an acknowledged write.
    early: BTreeSet<u64>,
}

impl Watcher {
    pub fn new(link: Link) -> Self {
        Self {
            link,
            stream: None,
            restart_ns: 0,
            extractor: FieldExtractor::default(),
            events: Events::default(),
        }
    }

    pub fn address(&self) -> &str {
        self.link.address()
    }

    /// The newest revision that the watcher has seen; `None` until it is created.
    pub fn revision(&self) -> Option<u64> {
        self.events.next_revision.checked_sub(1)
    }

    /// Whether an acknowledged write lacks its event.
    pub fn is_behind(&self) -> bool {
        !self.events.awaited.is_empty()
    }

    /// Expects the event of a write that was just acknowledged.
    pub fn expect(&mut self, revision: u64, now_ns: u64, counts: &mut WatchCounts) {
        self.events.expect(revision, now_ns, counts);
    }

    /// Counts the missing events at the end of a phase.
    pub fn end_phase(&mut self, now_ns: u64, counts: &mut WatchCounts) {
        self.events.abandon_before(u64::MAX, now_ns, counts);
        self.events.early.clear();
    }

    /// Reads events, and opens a stream if there is none.
    pub fn poll(&mut self, clock: impl Fn() -> u64, counts: &mut WatchCounts, context: &mut Context<'_>) {
        let Self { link, extractor, events, .. } = self;
        let now_ns = clock();
        link.poll(now_ns, context, &mut |event: Event<'_>| match event.kind {
            EventKind::Data(bytes) => {
                let now_ns = clock();
                extractor.visit(&RESPONSE, bytes, &mut |piece| events.visit(piece, now_ns, counts));
                events.end = events.end.or(extractor.is_malformed().then_some("malformed response"));
            }
            EventKind::Fields(_) => {}
            EventKind::End | EventKind::Reset(_) => events.end = events.end.or(Some("the stream ended")),
            EventKind::Lost => events.end = events.end.or(Some("connection lost")),
        });
        if let Some(reason) = self.events.end.take() {
            output::log(format!("the watcher at {} ended ({reason}), restarting it", self.address()));
            counts.restarts += 1;
            self.restart_ns = now_ns + RESTART_PAUSE_NS;
            if let (Some(stream), Some(session)) = (self.stream.take(), self.link.session()) {
                session.cancel(stream);
            }
        }
        if self.stream.is_none() && now_ns >= self.restart_ns {
            self.open();
        }
        self.link.flush(context);
    }

    fn open(&mut self) {
        let Some(session) = self.link.session().filter(|session| session.has_room()) else { return };
        let create = WatchCreateRequest {
            key: PREFIX.into(),
            range_end: PREFIX_END.into(),
            start_revision: self.events.next_revision as i64,
            prev_kv: true,
            ..Default::default()
        };
        let request = framed(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
        let stream = session.open_streaming(Request { token: 0, path: Path::Watch as usize });
        session.write(stream, |out| out.extend_from_slice(&request));
        self.stream = Some(stream);
        self.extractor.clear();
    }
}

impl Events {
    fn visit(&mut self, piece: Piece<'_>, now_ns: u64, counts: &mut WatchCounts) {
        let Piece::Field(path, number) = piece else { return };
        match path {
            HEADER_REVISION if self.next_revision == 0 => self.next_revision = number.saturating_add(1),
            // The header omits revision 0.
            CREATED => self.next_revision = self.next_revision.max(1),
            CANCELED if number != 0 => self.end = Some("cancelled by the server"),
            COMPACT_REVISION if number != 0 => {
                self.end = Some("overtaken by a compaction");
                self.next_revision = self.next_revision.max(number);
            }
            EVENT_REVISION => self.arrive(number, now_ns, counts),
            _ => {}
        }
    }

    fn expect(&mut self, revision: u64, now_ns: u64, counts: &mut WatchCounts) {
        counts.expected += 1;
        if self.early.remove(&revision) {
            counts.deliver(0);
        } else if revision >= self.next_revision && self.awaited.len() < UNMATCHED_MAX {
            self.awaited.insert(revision, now_ns);
        }
    }

    fn arrive(&mut self, revision: u64, now_ns: u64, counts: &mut WatchCounts) {
        self.next_revision = revision.saturating_add(1);
        self.abandon_before(revision, now_ns, counts);
        if let Some(acknowledged_ns) = self.awaited.remove(&revision) {
            return counts.deliver(now_ns.saturating_sub(acknowledged_ns));
        }
        if self.early.len() == UNMATCHED_MAX {
            self.early.pop_first();
        }
        self.early.insert(revision);
    }

    /// Stops waiting for the events below a revision.
    fn abandon_before(&mut self, revision: u64, now_ns: u64, counts: &mut WatchCounts) {
        while let Some(oldest) = self.awaited.first_entry().filter(|oldest| *oldest.key() < revision) {
            counts.record_lag(now_ns.saturating_sub(oldest.remove()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_counts_from_the_response_and_a_missing_event_counts_with_its_age() {
        let (mut events, mut counts) = (Events::default(), WatchCounts::default());
        events.arrive(1, 10, &mut counts);
        for revision in [1, 3, 2, 4] {
            events.expect(revision, 20, &mut counts);
        }
        events.arrive(3, 25, &mut counts);
        events.abandon_before(u64::MAX, 90, &mut counts);
        let lags: Vec<_> =
            counts.lag_ns.iter_recorded().map(|at| (at.value_iterated_to(), at.count_at_value())).collect();
        assert_eq!(lags, [(0, 1), (5, 2), (70, 1)]);
        assert_eq!((counts.delivered, counts.expected), (2, 4));
    }
}
