//! Wrong answers: their kinds, and the first examples of each.

use std::collections::{BTreeMap, VecDeque};

use crate::audit::event::{Event, Outcome};

/// Violations of one kind that are kept; further ones are only counted.
const KEPT_OF_KIND_MAX: usize = 64;
/// Recent writes that are kept to name the origin of a wrong value.
const RECENT_MAX: usize = 1 << 14;
/// Searches among them. They are slow, and change only the words of a report.
const SEARCHES_MAX: usize = 256;

/// A wrong answer, or two answers that contradict each other.
#[derive(Clone, Debug)]
pub struct Violation {
    pub kind: ViolationKind,
    /// The operation whose answer shows the violation.
    pub event: Event,
    /// The operation that contradicts it, if there is one.
    pub conflicts_with: Option<Event>,
}

/// Kinds of violations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ViolationKind {
    /// A read returned a state that was already outdated when the read was sent.
    StaleRead,
    /// A write is ordered before an operation that ended before the write was sent.
    WriteOutOfOrder,
    /// An acknowledged write is missing.
    LostWrite,
    /// A write took effect twice.
    ExecutedTwice,
    /// A write took effect although the server reported it as not executed.
    RefusedButExecuted,
    /// A value that no client wrote.
    NeverWritten,
    /// A value that was written to another key.
    WrongKey,
    /// A value differs from the written one, or two reads of one revision differ.
    WrongValue,
    /// Two writes returned the same revision.
    DuplicateRevision,
    /// Versions or lengths do not match the number of writes.
    WrongCount,
    /// A compare-and-swap succeeded or failed contrary to its condition.
    WrongCas,
    /// The appends in a value are not in the order of their revisions.
    AppendsReordered,
    /// A key was absent before the end of its time to live.
    ExpiredEarly,
    /// A value was read after its own expiry, or after that of a later put of its shard.
    ExpiredValueRead,
    /// A counter has grown by more than its increments, or is not an integer.
    WrongSum,
}

/// The violations of a run.
#[derive(Default)]
pub struct Violations {
    kept: BTreeMap<ViolationKind, Vec<Violation>>,
    count: u64,
    recent_writes: VecDeque<Event>,
    searches: usize,
}

impl Violations {
    pub fn add(&mut self, kind: ViolationKind, event: &Event, conflicts_with: Option<&Event>) {
        self.count += 1;
        let kept = self.kept.entry(kind).or_default();
        if kept.len() < KEPT_OF_KIND_MAX {
            kept.push(Violation { kind, event: event.clone(), conflicts_with: conflicts_with.cloned() });
        }
    }

    /// Keeps a write for [`Self::add_unexpected_mark`].
    pub fn remember(&mut self, write: &Event) {
        if self.recent_writes.len() == RECENT_MAX {
            self.recent_writes.pop_front();
        }
        self.recent_writes.push_back(write.clone());
    }

    /// Adds a read whose value has a mark that it cannot have. The kind depends on the write of that mark.
    pub fn add_unexpected_mark(&mut self, read: &Event, mark: u64, otherwise: ViolationKind) {
        if self.searches == SEARCHES_MAX {
            self.count += 1;
            return;
        }
        self.searches += 1;
        let write = self.recent_writes.iter().rfind(|write| write.mark() == Some(mark)).cloned();
        let kind = match &write {
            None => otherwise,
            Some(write) if write.key != read.key => ViolationKind::WrongKey,
            // A compare-and-swap that returned the current value has failed.
            Some(write) if write.outcome == Outcome::NotExecuted || write.is_read() => {
                ViolationKind::RefusedButExecuted
            }
            Some(_) => ViolationKind::ExecutedTwice,
        };
        self.add(kind, read, write.as_ref());
    }

    pub fn count(&self) -> u64 {
        self.count
    }

    /// The first violations of each kind, ordered by kind.
    pub fn kept(&self) -> impl Iterator<Item = &Violation> {
        self.kept.values().flatten()
    }
}
