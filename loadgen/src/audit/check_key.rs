//! The check of one key: takes its operations in the order of their revisions, and compares each answer with
//! the state that the earlier ones have left.
//!
//! No time limit for an expiry is sound: a shard's clock stops without a leader. But all puts have the
//! same time to live, so those of a shard expire in the order of their revisions. Once a read has found a put
//! expired, no later read may return that put or an earlier one.

use std::collections::BTreeSet;

use crate::audit::check_counter;
use crate::audit::event::{Event, ObservedValue, Outcome, Request, order_of};
use crate::audit::frontier::Frontier;
use crate::audit::mark::Placed;
use crate::audit::pieces::Pieces;
use crate::audit::rules::Rules;
use crate::audit::unknown::Unknown;
use crate::audit::violation::{ViolationKind, Violations};

/// An answered operation, and the surroundings of its key.
pub struct Step<'a> {
    pub event: &'a Event,
    /// The revision that it created, or at which it was served.
    pub revision: u64,
    pub rules: &'a Rules,
    /// The positions that the key's shard has reached.
    pub reached: &'a Frontier,
    /// The revisions up to which the shard's puts have expired.
    pub expired: &'a mut Frontier,
    pub expired_reads: &'a mut u64,
    pub violations: &'a mut Violations,
}

impl Step<'_> {
    fn report(&mut self, kind: ViolationKind, conflicts_with: Option<&Event>) {
        self.violations.add(kind, self.event, conflicts_with);
    }
}

/// Everything that the audit keeps about a key.
#[derive(Default)]
pub struct Key {
    /// The last operation that showed the state; `None`: the state is unknown.
    last: Option<Event>,
    /// `None`: the key is absent, a counter, or unknown.
    value: Option<Value>,
    /// The last reported version, plus the known writes since then. etcd's puts report none.
    version: u64,
    /// Whether `version` includes the writes before the run.
    is_version_known: bool,
    /// The first revision at which a read missed a key with a time to live. That leaves the other fields
    /// unchanged, because a concurrent read at the same revision may still return the value.
    expired_at: Option<u64>,
    pieces: Pieces,
    /// Whether a write with an unknown outcome may have replaced the pieces.
    may_be_replaced: bool,
    unknown_writes: Unknown,
    unknown_deletes: Unknown,
}

/// The newest known value of a key.
struct Value {
    revision: u64,
    /// 0: not reported.
    version: u64,
    length: u64,
    /// `None`: a write from before the run, or one whose details are forgotten.
    writer: Option<Event>,
    /// The value as a read has returned it.
    observed: Option<ObservedValue>,
}

impl Key {
    /// Adds a write with an unknown outcome.
    pub fn add_unknown(&mut self, write: Event) {
        self.may_be_replaced |= !matches!(write.request, Request::Append(_));
        self.unknown_like(&write).add(write);
    }

    /// Undoes [`Self::add_unknown`] for a write whose answer has arrived late. A write before the current
    /// state stays, because it explains a gap.
    pub fn remove_unknown(&mut self, write: &Event) {
        if write.is_read() || !self.is_past(write) {
            let unknown = self.unknown_like(write);
            if unknown.take(|it| it.request == write.request && it.sent_ns == write.sent_ns).is_none() {
                unknown.take_forgotten();
            }
        }
    }

    fn unknown_like(&mut self, write: &Event) -> &mut Unknown {
        if write.request == Request::Delete { &mut self.unknown_deletes } else { &mut self.unknown_writes }
    }

    /// Number of unknown writes with details.
    pub fn kept_unknown(&self) -> usize {
        self.unknown_writes.kept_events() + self.unknown_deletes.kept_events()
    }

    pub fn truncate_unknown(&mut self, kept_max: usize) {
        self.unknown_writes.truncate(kept_max);
        self.unknown_deletes.truncate(kept_max - self.unknown_writes.kept_events());
    }

    /// When the write of the current value was sent.
    pub fn written_ns(&self) -> Option<u64> {
        self.writer().map(|writer| writer.sent_ns)
    }

    /// Whether the value cannot have expired at this time. Later puts with an unknown outcome only extend its
    /// life. A value from before the run may expire at any time.
    pub fn must_live(&self, ttl_ns: u64, at_ns: u64) -> bool {
        self.written_ns().is_some_and(|written_ns| at_ns < written_ns.saturating_add(ttl_ns))
    }

    fn writer(&self) -> Option<&Event> {
        self.value.as_ref()?.writer.as_ref()
    }

    /// An operation that shows the current state.
    fn witness(&self) -> Option<&Event> {
        self.writer().or(self.last.as_ref())
    }

    /// Whether the state is known up to this revision.
    fn has_reached(&self, revision: u64) -> bool {
        self.last.as_ref().and_then(Event::position).is_some_and(|at| revision <= at.revision)
    }

    /// Whether the state already includes everything up to this operation, and more.
    fn is_past(&self, event: &Event) -> bool {
        event
            .position()
            .is_some_and(|at| self.has_reached(at.revision.saturating_add(event.is_read().into())))
    }

    /// Checks the next answer.
    pub fn check(&mut self, step: &mut Step<'_>) {
        let event = step.event;
        if let (Request::Cas(_, expected), Outcome::Observed { value, .. }) = (event.request, &event.outcome)
            && value.map_or(0, |observed| observed.mod_revision) == expected
        {
            step.report(ViolationKind::WrongCas, None);
        }
        if self.is_past(event) {
            return self.check_past(step);
        }
        match (&event.outcome, step.rules.ttl_ns) {
            (&Outcome::Wrote { version, length, .. }, _) => {
                let length = match event.request {
                    Request::Put(piece) | Request::Cas(piece, _) => piece.size.into(),
                    _ => length,
                };
                let (revision, writer) = (step.revision, Some(event.clone()));
                self.replace(Value { revision, version, length, writer, observed: None }, step);
            }
            (Outcome::Observed { value: Some(observed), .. }, _) => self.check_value(observed, step),
            (Outcome::Observed { value: None, .. }, Some(ttl_ns)) => return self.check_expiry(ttl_ns, step),
            (Outcome::Observed { value: None, .. } | Outcome::Deleted { .. }, _) => self.remove(step),
            (Outcome::Counted { .. }, _) => {
                if let Some(last) = &self.last
                    && let Err(kind) = check_counter::check(last, event, &mut self.unknown_writes)
                {
                    step.report(kind, Some(last));
                }
            }
            (Outcome::Unknown | Outcome::NotExecuted, _) => return,
        }
        self.last = Some(event.clone());
    }

    /// Checks an answer that arrived after the check of later operations: they must not show an older state.
    fn check_past(&self, step: &mut Step<'_>) {
        let Some(last) = &self.last else { return };
        let is_lost = match step.event.outcome {
            Outcome::Counted { .. } => check_counter::surplus(step.event, last).is_err(),
            _ => !step.event.is_read() && self.value.as_ref().is_some_and(|it| it.revision < step.revision),
        };
        if is_lost {
            step.violations.add(ViolationKind::LostWrite, last, Some(step.event));
        }
    }

    /// Checks a delete, or a read that found no key.
    fn remove(&mut self, step: &mut Step<'_>) {
        let is_explained = match (step.event.is_read(), &self.value) {
            (true, Some(_)) => self.unknown_deletes.explain(1, step.event.ended_ns),
            (false, None) => self.explain_writes(1, step),
            (true, None) | (false, Some(_)) => true,
        };
        if !is_explained {
            step.report(ViolationKind::LostWrite, self.witness());
        }
        self.clear();
    }

    fn clear(&mut self) {
        self.value = None;
        self.version = 0;
        self.is_version_known = true;
        self.pieces = Pieces::default();
    }

    /// Whether this many writes without an answer can have preceded the operation.
    fn explain_writes(&mut self, count: u64, step: &Step<'_>) -> bool {
        !self.is_version_known
            || step.rules.has_strays
            || self.unknown_writes.explain(count, step.event.ended_ns)
    }

    /// Checks a read that missed a key with a time to live.
    fn check_expiry(&mut self, ttl_ns: u64, step: &mut Step<'_>) {
        self.expired_at.get_or_insert(step.revision);
        if self.must_live(ttl_ns, step.event.ended_ns) {
            step.report(ViolationKind::ExpiredEarly, self.writer());
        } else if let Some(Value { revision, writer: Some(_), .. }) = self.value {
            step.expired.raise(revision, step.event);
            *step.expired_reads += 1;
        }
    }

    /// Checks a read that returned a value.
    fn check_value(&mut self, observed: &ObservedValue, step: &mut Step<'_>) {
        let ObservedValue { mod_revision, create_revision, version, .. } = *observed;
        if mod_revision > step.revision
            || create_revision > mod_revision
            || (version == 1) != (create_revision == mod_revision)
        {
            return step.report(ViolationKind::WrongCount, None);
        }
        match &mut self.value {
            Some(value) if value.revision == mod_revision => {
                if value.version == 0 {
                    value.version = version;
                    self.check_version(version, step);
                }
            }
            _ => {
                if self.has_reached(mod_revision) {
                    return step.report(ViolationKind::LostWrite, self.witness());
                }
                let writer = self.find_writer(observed, step);
                let length = observed.length.into();
                self.replace(Value { revision: mod_revision, version, length, writer, observed: None }, step);
            }
        }
        if let Some(Err(kind)) = self.value.as_mut().map(|value| value.compare(observed)) {
            step.report(kind, self.witness());
        }
        if let Some((expired, read)) = step.expired.before(step.event.sent_ns)
            && mod_revision <= expired
            && observed.last.is_some()
        {
            step.violations.add(ViolationKind::ExpiredValueRead, step.event, Some(read));
        }
    }

    /// Finds the write of a value that no answer has announced. It must have an unknown outcome.
    fn find_writer(&mut self, observed: &ObservedValue, step: &mut Step<'_>) -> Option<Event> {
        let Some(tail) = observed.last else {
            // A value without a mark is the one from before the run.
            if self.last.is_some() && !step.rules.has_strays {
                step.report(ViolationKind::NeverWritten, None);
            }
            return None;
        };
        let Some(writer) = self.unknown_writes.take(|write| write.mark() == Some(tail.mark)) else {
            if !self.unknown_writes.take_forgotten() {
                step.violations.add_unexpected_mark(step.event, tail.mark, ViolationKind::NeverWritten);
            }
            return None;
        };
        if let Some((reached, earlier)) = step.reached.before(writer.sent_ns)
            && reached >= order_of(observed.mod_revision, true)
        {
            step.violations.add(ViolationKind::WriteOutOfOrder, &writer, Some(earlier));
        }
        Some(writer)
    }

    /// Checks that a value can follow the current state, and makes it the current one.
    fn replace(&mut self, next: Value, step: &mut Step<'_>) {
        if self.expired_at.is_some_and(|expired_at| expired_at < next.revision) {
            self.expired_at = None;
            self.clear();
        }
        let request = next.writer.as_ref().map(|writer| writer.request);
        if let Some(Request::Cas(_, expected)) = request
            && !self.may_have_revision(expected)
        {
            step.report(ViolationKind::WrongCas, self.witness());
        }
        self.version = self.version.saturating_add(1);
        // An unknown delete followed by writes can produce the next version by chance.
        let is_adjacent = next.version == self.version && !self.unknown_deletes.has_unused();
        if let (Some(Request::Append(piece)), true) = (request, is_adjacent)
            && next.length.checked_sub(piece.size.into())
                != Some(self.value.as_ref().map_or(0, |it| it.length))
        {
            step.report(ViolationKind::WrongCount, self.witness());
        }
        if next.version > 0 {
            self.check_version(next.version, step);
        }
        if let Some(piece) = request.as_ref().and_then(Request::piece) {
            self.pieces.add(piece, next.length);
        }
        self.value = Some(next);
    }

    /// Whether the condition of a compare-and-swap can hold. An unknown write may have made a newer revision.
    fn may_have_revision(&self, expected: u64) -> bool {
        match expected {
            0 => self.value.is_none() || self.unknown_deletes.has_unused(),
            _ => self.value.as_ref().is_some_and(|it| it.revision == expected) || !self.has_reached(expected),
        }
    }

    /// Compares a reported version with the counted one. Unknown writes explain a higher one, and an unknown
    /// delete or an expiry a lower one.
    fn check_version(&mut self, reported: u64, step: &mut Step<'_>) {
        let ended_ns = step.event.ended_ns;
        let is_explained = match (reported.checked_sub(self.version), step.rules.ttl_ns) {
            (Some(missing), _) => self.explain_writes(missing, step),
            (None, None) => self.unknown_deletes.explain(1, ended_ns),
            (None, Some(ttl_ns)) => {
                if self.must_live(ttl_ns, ended_ns) {
                    step.report(ViolationKind::ExpiredEarly, self.writer());
                }
                self.explain_writes(reported.saturating_sub(1), step)
            }
        };
        if !is_explained {
            step.report(ViolationKind::WrongCount, self.witness());
        }
        self.version = reported;
        self.is_version_known = true;
    }

    /// Checks all marks of a value, after its read: it must contain each acknowledged append since the last
    /// put or delete exactly once, at the offset that its answer has reported.
    pub fn check_marks(&self, read: &Event, marks: &[Placed], rules: &Rules, violations: &mut Violations) {
        let mut seen = BTreeSet::new();
        for Placed { mark, .. } in marks {
            if !seen.insert(mark) {
                return violations.add_unexpected_mark(read, *mark, ViolationKind::ExecutedTwice);
            }
        }
        let Outcome::Observed { value: Some(observed), .. } = read.outcome else { return };
        let is_current = self.value.as_ref().is_some_and(|value| value.revision == observed.mod_revision);
        if is_current
            && !self.may_be_replaced
            && !rules.has_strays
            && let Err(kind) = self.pieces.check(marks)
        {
            violations.add(kind, read, None);
        }
    }
}

impl Value {
    /// Compares a read of this revision with its write and with the earlier reads.
    fn compare(&mut self, observed: &ObservedValue) -> Result<(), ViolationKind> {
        let length = u64::from(observed.length);
        if let Some(Event { request, .. }) = &self.writer
            && let Some(piece) = request.piece()
        {
            let tail = observed.last.ok_or(ViolationKind::WrongValue)?;
            let is_at_end = u64::from(tail.offset) + u64::from(piece.size) == length;
            let is_whole = tail.offset == 0 || matches!(request, Request::Append(_));
            if !is_at_end || !is_whole || tail.mark != piece.mark || tail.crc != piece.crc {
                return Err(ViolationKind::WrongValue);
            }
        }
        if self.version != observed.version {
            return Err(ViolationKind::WrongCount);
        }
        if self.length != length || self.observed.get_or_insert(*observed) != observed {
            return Err(ViolationKind::WrongValue);
        }
        Ok(())
    }
}
