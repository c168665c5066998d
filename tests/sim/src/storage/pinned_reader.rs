//! A reader that keeps a pin over many calls, and compares each answer with the model.

use std::sync::Arc;

use bytes::Bytes;
use distribkv_base::ids::{NodeId, Revision};
use distribkv_state::engine::Pin;
use distribkv_state::engine::table::ValueRef;
use distribkv_state::mvcc::{
    Answer, Event, Events, EventsQuery, KeyRange, KeyValue, OpResult, PinnedRead, Position, Range, Refusal,
};

use super::driver::Driver;
use super::etcd::EtcdClient;
use super::{Checked, compare};

/// The size of a page beyond its first value.
const PAGE_BYTES: usize = 600;

/// The part of the edge that a reader imitates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReaderKind {
    /// Reads pages of a Range.
    List,
    /// Reads keys, and their separate values in a later call.
    Snapshot,
    /// Reads all later events with their previous values.
    Feed,
}

impl ReaderKind {
    pub const ALL: [Self; 3] = [Self::List, Self::Snapshot, Self::Feed];
}

/// The result of a call that agrees with the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReaderStep {
    Unanswered,
    HasMore,
    /// A feed has reached the newest revision. Other readers start again at their first key.
    Complete,
    /// The pin is lost.
    Compacted,
}

/// Reads one node's replica.
pub struct PinnedReader {
    pub kind: ReaderKind,
    pub(super) node: NodeId,
    pin: Pin,
    revision: Revision,
    /// All keys at that revision, and the number of those that are read.
    keys: Vec<KeyValue>,
    keys_read: usize,
    /// The references of the last page, and their values in the model.
    references: Vec<ValueRef>,
    values: Vec<Bytes>,
    next_event: Position,
}

impl PinnedReader {
    /// Pins the newest revision. `None`: the node does not answer, or a list has only one page.
    pub fn begin(
        kind: ReaderKind,
        node: NodeId,
        etcd: &EtcdClient,
        driver: &mut Driver,
    ) -> Checked<Option<Self>> {
        let mut reader = Self {
            kind,
            node,
            pin: Pin::default(),
            revision: etcd.revision(),
            keys: etcd.keys().cloned().collect(),
            keys_read: 0,
            references: Vec::new(),
            values: Vec::new(),
            next_event: Position { revision: etcd.revision().next(), sub: 0 },
        };
        let is_pinned = match kind {
            ReaderKind::List => reader.step(etcd, driver)? == ReaderStep::HasMore,
            ReaderKind::Snapshot => etcd.read(driver, node, PinnedRead::Grants.with(&reader.pin))?.is_some(),
            ReaderKind::Feed => etcd.read(driver, node, PinnedRead::Follow.with(&reader.pin))?.is_some(),
        };
        Ok(is_pinned.then_some(reader))
    }

    /// Reads all remaining pages, and returns the last step.
    pub fn finish(&mut self, etcd: &EtcdClient, driver: &mut Driver) -> Checked<ReaderStep> {
        loop {
            match self.step(etcd, driver)? {
                ReaderStep::HasMore => {}
                last => return Ok(last),
            }
        }
    }

    /// The oldest revision that the next call needs.
    pub(super) fn oldest(&self) -> Revision {
        Revision(self.next_event.revision.0 - 1)
    }

    /// Makes one call.
    pub(super) fn step(&mut self, etcd: &EtcdClient, driver: &mut Driver) -> Checked<ReaderStep> {
        let read = self.next_read();
        let checked = match etcd.read(driver, self.node, read.clone().with(&self.pin))? {
            None => Ok(ReaderStep::Unanswered),
            // The references of a snapshot need their pin even without a compaction.
            Some(Err(Refusal::Compacted { .. }))
                if self.oldest() < etcd.compacted() || self.kind == ReaderKind::Snapshot =>
            {
                Ok(ReaderStep::Compacted)
            }
            Some(Err(refusal)) => Err(format!("it is refused: {refusal:?}")),
            Some(Ok(answer)) => self.check(answer, etcd),
        };
        checked.map_err(|how| format!("{read:?} on node {}, pinned at {}: {how}", self.node, self.oldest()))
    }

    fn next_read(&self) -> PinnedRead {
        let (read, unread) = self.keys.split_at(self.keys_read);
        let bytes_max = PAGE_BYTES + unread.first().map_or(0, |kv| kv.value.len());
        let mut keys = KeyRange::all();
        if let Some(last) = read.last() {
            keys.key = [&last.key[..], &[0]].concat().into();
        }
        match self.kind {
            ReaderKind::List => {
                let range = Range { keys, revision: Some(self.revision), ..Range::default() };
                PinnedRead::Page { range, bytes_max }
            }
            ReaderKind::Snapshot if self.references.is_empty() => {
                PinnedRead::Stored { start: keys.key, bytes_max }
            }
            ReaderKind::Snapshot => PinnedRead::Values(self.references.clone()),
            ReaderKind::Feed => PinnedRead::Events {
                keys: Arc::new([&keys].into_iter().collect()),
                query: EventsQuery {
                    from: self.next_event,
                    keys,
                    wants_previous: true,
                    is_live: true,
                    bytes_max,
                },
            },
        }
    }

    fn check(&mut self, answer: Answer, etcd: &EtcdClient) -> Checked<ReaderStep> {
        match answer {
            Answer::Op(OpResult::Range(page)) => {
                compare(&"the count", &page.count, &(page.kvs.len() as u64))?;
                self.check_keys(&page.kvs, page.has_more)
            }
            Answer::Stored(mut stored) => {
                for ((kv, reference), wanted) in stored.iter_mut().zip(&self.keys[self.keys_read..]) {
                    if let Some(reference) = reference {
                        kv.value = wanted.value.clone();
                        self.references.push(*reference);
                        self.values.push(wanted.value.clone());
                    }
                }
                let kvs: Vec<_> = stored.into_iter().map(|(kv, _)| kv).collect();
                self.check_keys(&kvs, !kvs.is_empty())
            }
            Answer::Values(values) => {
                self.references.clear();
                compare(&"the values", &values, &std::mem::take(&mut self.values))?;
                Ok(ReaderStep::HasMore)
            }
            Answer::Events(page) => self.check_events(&page, etcd),
            other => Err(format!("unexpected answer {other:?}")),
        }
    }

    fn check_keys(&mut self, got: &[KeyValue], has_more: bool) -> Checked<ReaderStep> {
        let unread = &self.keys[self.keys_read..];
        if !has_more {
            compare(&"the last page", &got, &unread)?;
            self.keys_read = 0;
            return Ok(ReaderStep::Complete);
        }
        if got.is_empty() || !unread.starts_with(got) {
            return Err(format!("wrong page:\n{got:?}\nis not the start of\n{unread:?}"));
        }
        self.keys_read += got.len();
        Ok(ReaderStep::HasMore)
    }

    fn check_events(&mut self, page: &Events, etcd: &EtcdClient) -> Checked<ReaderStep> {
        let positions = self.next_event..page.next;
        let is_within =
            |it: &&Event| positions.contains(&Position { revision: it.kv.mod_revision, sub: it.sub });
        let mut wanted: Vec<_> = etcd.events().iter().filter(is_within).cloned().collect();
        let mut step =
            if page.next.revision > etcd.revision() { ReaderStep::Complete } else { ReaderStep::HasMore };
        if step == ReaderStep::HasMore && positions.is_empty() {
            return Err(format!("the page does not advance: {page:?}"));
        }
        for (wanted, got) in wanted.iter_mut().zip(&page.events) {
            // Without the pin, the events of the compacted revision have no previous values.
            if got.kv.mod_revision == etcd.compacted() && got.previous.is_none() && wanted.previous.is_some()
            {
                wanted.previous = None;
                step = ReaderStep::Compacted;
            }
        }
        compare(&"the events", &page.events, &wanted)?;
        self.next_event = page.next;
        Ok(step)
    }
}
