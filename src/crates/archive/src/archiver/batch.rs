//! The events and marks that wait for their upload.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::mem::take;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;

use super::clock::TOLERANCE;
use crate::events::Events;
use crate::name::{EventsName, Mark, TimelineId};
use crate::time::Time;

const BYTES_MAX: usize = 16 << 20;
/// If all keyspaces hold this much, a batch is full at [`BYTES_MIN`].
const TOTAL_BYTES_MAX: usize = 48 << 20;
const BYTES_MIN: usize = 16 << 10;
/// While uploads fail for longer than this many seconds, every second mark is dropped.
const MARKS_MAX: usize = 1024;
/// If the last time is further ahead, it counts as wrong. A restore warns of the times that are repeated.
const STANDSTILL_MAX: Duration = Duration::from_secs(86_400);

pub struct Batch {
    /// One more than `last` if there are no events.
    first: u64,
    last: u64,
    expected: u64,
    changes: Vec<u8>,
    leases: BTreeMap<i64, u64>,
    /// Of those with one revision, only the first and the last. Some may be ahead of the events.
    marks: Vec<Mark>,
    /// The time of the previous object.
    time: Time,
    memory: Memory,
}

/// A part of the bytes that all keyspaces hold.
pub struct Memory {
    total: Rc<Cell<usize>>,
    bytes: usize,
}

impl Drop for Memory {
    fn drop(&mut self) {
        self.total.update(|it| it - self.bytes);
    }
}

impl Batch {
    pub fn after(end: Mark, total: Rc<Cell<usize>>) -> Self {
        let memory = Memory { total, bytes: 0 };
        Self {
            first: end.revision + 1,
            last: end.revision,
            expected: 0,
            changes: Vec::new(),
            leases: BTreeMap::new(),
            marks: Vec::new(),
            time: end.time,
            memory,
        }
    }

    /// The newest revision of this batch or an earlier one.
    pub fn last(&self) -> u64 {
        self.last
    }

    pub fn is_full(&self) -> bool {
        self.changes.len() >= if self.memory.total.get() >= TOTAL_BYTES_MAX { BYTES_MIN } else { BYTES_MAX }
    }

    pub fn ttl_of(&self, lease: i64) -> Option<u64> {
        self.leases.get(&lease).copied()
    }

    /// Adds whole revisions from the next one on. An empty batch also takes the one before.
    pub fn push(&mut self, revisions: RangeInclusive<u64>, mut changes: Vec<u8>, leases: BTreeMap<i64, u64>) {
        self.first = self.first.min(*revisions.start());
        self.last = *revisions.end();
        if changes.len() > BYTES_MAX {
            // The delete of millions of keys is not held twice.
            changes.splice(..0, take(&mut self.changes));
            self.changes = changes;
        } else {
            self.changes.append(&mut changes);
        }
        self.leases.extend(leases);
        self.memory.total.update(|it| it + self.changes.len() - self.memory.bytes);
        self.memory.bytes = self.changes.len();
    }

    /// The time to record. After the clock is set back it stands still, and so selects no later write.
    pub fn time_at(&self, now: Time) -> Time {
        let last = self.marks.last().map_or(self.time, |it| it.time);
        if last.since(now) > STANDSTILL_MAX { now } else { last.max(now) }
    }

    /// Notes a revision that the keyspace has reached, without a time.
    pub fn expect(&mut self, revision: u64) {
        self.expected = revision;
    }

    pub fn mark(&mut self, mut mark: Mark) {
        let time = self.time_at(mark.time);
        if time.since(mark.time) > TOLERANCE {
            return;
        }
        mark.time = time;
        if self.marks.iter().nth_back(1).is_some_and(|it| it.revision == mark.revision) {
            self.marks.pop();
        }
        if self.marks.len() >= MARKS_MAX {
            self.marks = self.marks.iter().copied().step_by(2).collect();
        }
        self.marks.push(mark);
    }

    /// Whether the keyspace has a revision whose events have not arrived.
    pub fn is_behind(&self) -> bool {
        self.last < self.expected
    }

    pub fn has_events(&self) -> bool {
        self.first <= self.last
    }

    /// The marks whose events have arrived.
    pub fn reached_marks(&self) -> &[Mark] {
        &self.marks[..self.marks.partition_point(|it| it.revision <= self.last)]
    }

    pub fn take(&mut self, timeline: TimelineId) -> (Events, Memory) {
        let marks: Vec<_> = self.marks.drain(..self.reached_marks().len()).collect();
        self.time = marks.last().map_or(self.time, |it| it.time);
        let name = EventsName { first: self.first, last: self.last, time: self.time };
        self.first = self.last + 1;
        let leases = take(&mut self.leases);
        let changes = take(&mut self.changes).into();
        let memory = Memory { total: Rc::clone(&self.memory.total), bytes: take(&mut self.memory.bytes) };
        (Events { timeline, name, marks, leases, changes }, memory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mark(revision: u64, time: u64) -> Mark {
        Mark { revision, time: Time(time) }
    }

    #[test]
    fn a_mark_waits_for_its_events_and_never_goes_back() {
        let mut batch = Batch::after(mark(5, 10), Rc::default());
        for (revision, time) in [(5, 11), (5, 12), (5, 13), (7, 2)] {
            batch.mark(mark(revision, time));
        }
        batch.push(6..=6, vec![0], BTreeMap::new());
        assert_eq!(batch.take(TimelineId(1)).0.marks, [mark(5, 11), mark(5, 13)]);
        batch.push(7..=7, vec![0], BTreeMap::new());
        assert_eq!(batch.take(TimelineId(1)).0.name, EventsName { first: 7, last: 7, time: Time(13) });
    }

    #[test]
    fn the_keyspaces_share_one_limit() {
        let total = Rc::new(Cell::new(TOTAL_BYTES_MAX - 2 * BYTES_MIN));
        let [mut one, mut other] = [(); 2].map(|()| Batch::after(mark(1, 0), Rc::clone(&total)));
        one.push(2..=2, vec![0; BYTES_MIN], BTreeMap::new());
        other.push(2..=2, vec![0; BYTES_MIN], BTreeMap::new());
        let uploading = other.take(TimelineId(1));
        assert!(one.is_full() && !other.is_full());
        drop(uploading);
        assert!(!one.is_full());
    }
}
