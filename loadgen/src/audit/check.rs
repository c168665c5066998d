//! Checks a history: first each key, then the revisions of each shard.

use std::collections::{BTreeMap, BTreeSet};

use crate::audit::event::{Event, FinalRead, History, NEVER_NS, Outcome, Position, Request};
use crate::audit::expiry::Expiries;
use crate::audit::order::{OrderedEvent, real_time_violations};
use crate::audit::{check_counter, check_key};

/// Maximum number of violations that are kept; further ones are only counted.
const VIOLATIONS_MAX: usize = 1000;

/// A wrong answer, or two answers that contradict each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The kind of error.
    pub kind: ViolationKind,
    /// The affected key.
    pub key: u32,
    /// The operation whose answer shows the violation.
    pub event: usize,
    /// The operation that contradicts it, if there is one.
    pub conflicts_with: Option<usize>,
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

/// The violations in a history.
#[derive(Clone, Debug, Default)]
pub struct Violations {
    /// The first violations.
    pub kept: Vec<Violation>,
    /// Number of violations. Several of one kind with the same event count once.
    pub count: u64,
    /// Number of reads that found a put expired. Without any, a key that never expires is not detected.
    pub expired_reads: u64,
    shown: BTreeSet<(ViolationKind, usize)>,
}

impl Violations {
    /// Adds a violation.
    pub fn add(&mut self, violation: Violation) {
        if !self.shown.insert((violation.kind, violation.event)) {
            return;
        }
        self.count += 1;
        if self.kept.len() < VIOLATIONS_MAX {
            self.kept.push(violation);
        }
    }
}

/// Indexes of a history for the checks.
pub struct Index<'a> {
    pub history: &'a History,
    /// The events of each key.
    pub by_key: Vec<Vec<usize>>,
    /// The write event of each mark.
    pub by_mark: BTreeMap<u64, usize>,
    /// The final read of each key.
    pub final_reads: BTreeMap<u32, &'a FinalRead>,
}

/// Checks a history that [`truncate`] has prepared.
pub fn check(history: &History) -> Violations {
    let mut index = Index {
        history,
        by_key: vec![Vec::new(); history.keys.len()],
        by_mark: BTreeMap::new(),
        final_reads: history.final_reads.iter().map(|read| (read.key, read)).collect(),
    };
    for (at, event) in history.events.iter().enumerate() {
        index.by_key[event.key as usize].push(at);
        if let Some(piece) = event.request.piece() {
            index.by_mark.insert(piece.mark, at);
        }
    }
    let mut violations = Violations::default();
    let mut pinned = BTreeMap::new();
    let mut expiries = Expiries::default();
    for (key, events) in index.by_key.iter().enumerate() {
        if history.has_counters {
            check_counter::check(history, events, &mut violations);
        } else {
            check_key::check(&index, key as u32, &mut pinned, &mut expiries, &mut violations);
        }
    }
    expiries.check(history, &mut violations);
    check_shards(history, &pinned, &mut violations);
    violations
}

/// Truncates a history to the recorded time. Operations that were in flight when recording stopped get an
/// unknown outcome, because their answers may depend on operations that were not recorded.
pub fn truncate(history: &mut History) {
    let Some(recorded_until_ns) = history.recorded_until_ns else { return };
    history.events.retain(|event| {
        event.sent_ns <= recorded_until_ns
            && (event.ended_ns <= recorded_until_ns || event.request != Request::Get)
    });
    for event in history.events.iter_mut().filter(|event| event.ended_ns > recorded_until_ns) {
        (event.ended_ns, event.outcome) = (NEVER_NS, Outcome::Unknown);
    }
    history.final_reads.clear();
}

/// Checks that each shard's revisions agree with real time, and that no two writes have the same revision.
fn check_shards(history: &History, pinned: &BTreeMap<usize, Position>, violations: &mut Violations) {
    let mut shards: BTreeMap<u32, Vec<OrderedEvent>> = BTreeMap::new();
    let mut makers: BTreeMap<Position, usize> = BTreeMap::new();
    for (at, event) in history.events.iter().enumerate() {
        let Some((position, is_write)) = position_of(event, pinned.get(&at)) else { continue };
        let order = order_of(position.revision, is_write);
        let Event { sent_ns, ended_ns, .. } = *event;
        let point = OrderedEvent { event: at, sent_ns, ended_ns, latest: order, earliest: order };
        shards.entry(position.shard).or_default().push(point);
        if !is_write {
            continue;
        }
        let other = makers.insert(position, at);
        // The check of a key has reported duplicates within the key.
        if let Some(other) = other.filter(|other| history.events[*other].key != event.key) {
            let kind = ViolationKind::DuplicateRevision;
            violations.add(Violation { kind, key: event.key, event: at, conflicts_with: Some(other) });
        }
    }
    for points in shards.values() {
        for (before, after) in real_time_violations(points) {
            add_order_violation(history, before, after, violations);
        }
    }
}

/// Adds a violation of the real-time order.
pub fn add_order_violation(history: &History, before: usize, after: usize, violations: &mut Violations) {
    let event = &history.events[after];
    let is_read = event.is_read();
    let kind = if is_read { ViolationKind::StaleRead } else { ViolationKind::WriteOutOfOrder };
    violations.add(Violation { kind, key: event.key, event: after, conflicts_with: Some(before) });
}

/// The position of an event in its shard's order, and whether the event created that revision.
pub fn position_of(event: &Event, pinned: Option<&Position>) -> Option<(Position, bool)> {
    match &event.outcome {
        Outcome::Wrote { at, .. } | Outcome::Deleted { at } => Some((*at, true)),
        Outcome::Observed { at, .. } => Some((*at, false)),
        Outcome::Counted { at, .. } => Some((*at, !event.is_read())),
        Outcome::Unknown => pinned.map(|at| (*at, true)),
        Outcome::NotExecuted => None,
    }
}

/// The sort key of an event in its shard's order: reads at a revision come after the write that created it.
pub fn order_of(revision: u64, is_write: bool) -> u64 {
    revision.saturating_mul(2).saturating_add(u64::from(!is_write))
}
