//! The check of one key: orders its writes by revision and compares each answer with them.

use std::collections::{BTreeMap, BTreeSet};

use crate::audit::check::{
    Index, Violation, ViolationKind, Violations, add_order_violation, order_of, position_of,
};
use crate::audit::event::{Event, FinalRead, NEVER_NS, ObservedValue, Outcome, Position, Request};
use crate::audit::expiry::Expiries;
use crate::audit::order::{OrderedEvent, real_time_violations};

/// Checks a key. Adds the revisions of writes whose outcome was unknown but whose value was read to `pinned`.
pub fn check(
    index: &Index<'_>,
    key: u32,
    pinned: &mut BTreeMap<usize, Position>,
    expiries: &mut Expiries,
    violations: &mut Violations,
) {
    let mut check = KeyCheck { index, key, revisions: BTreeMap::new(), pinned, violations };
    let events = &index.by_key[key as usize];
    check.add_writes(events);
    check.add_observed_values(events);
    check.check_unmarked_values();
    check.check_real_time_order(events);
    check.check_reads(events);
    if index.history.ttl_ns.is_some() {
        check.check_expiry(events, expiries);
    }
    check.check_versions_and_lengths(events);
    check.check_cas(events);
    if let Some(read) = index.final_reads.get(&key) {
        check.check_final(read, events);
    }
}

/// What the answers reveal about one revision of the key.
#[derive(Clone, Copy, Debug, Default)]
struct RevisionInfo {
    /// The write or delete that created it.
    writer: Option<usize>,
    /// The first operation that returned its value.
    observed_by: Option<usize>,
    /// Whether the key does not exist at this revision.
    is_deleted: bool,
    /// Whether a read found the key expired before its next known revision.
    has_expired: bool,
    /// The key's version; 0: unknown.
    version: u64,
    /// Length of the value; 0: unknown.
    length: u64,
}

impl RevisionInfo {
    /// An operation whose answer contains this revision.
    fn witness(&self) -> Option<usize> {
        self.writer.or(self.observed_by)
    }
}

/// Writes and deletes with an unknown outcome that can explain gaps in the key's versions.
struct UnknownWrites {
    /// Times at which the writes were sent, in ascending order.
    writes: Vec<u64>,
    /// Times at which the deletes were sent, in ascending order.
    deletes: Vec<u64>,
    explained_writes: u64,
    explained_deletes: u64,
}

impl UnknownWrites {
    /// Whether unknown operations that were sent before `by_ns` explain a gap of `missing` writes. `None`:
    /// the gap needs a delete, and possibly further writes.
    fn explain(&mut self, missing: Option<u64>, by_ns: u64) -> bool {
        self.explained_writes += missing.unwrap_or(0);
        self.explained_deletes += u64::from(missing.is_none());
        let sent = |times: &[u64]| times.partition_point(|sent_ns| *sent_ns < by_ns) as u64;
        let is_explained =
            self.explained_writes <= sent(&self.writes) && self.explained_deletes <= sent(&self.deletes);
        if !is_explained {
            // Report this gap once: it must not make later gaps unexplained as well.
            self.explained_writes = self.explained_writes.saturating_sub(missing.unwrap_or(0));
            self.explained_deletes = self.explained_deletes.saturating_sub(u64::from(missing.is_none()));
        }
        is_explained
    }
}

struct KeyCheck<'a, 'h> {
    index: &'a Index<'h>,
    key: u32,
    revisions: BTreeMap<u64, RevisionInfo>,
    pinned: &'a mut BTreeMap<usize, Position>,
    violations: &'a mut Violations,
}

impl KeyCheck<'_, '_> {
    fn event(&self, at: usize) -> &Event {
        &self.index.history.events[at]
    }

    fn report(&mut self, kind: ViolationKind, event: usize, conflicts_with: Option<usize>) {
        self.violations.add(Violation { kind, key: self.key, event, conflicts_with });
    }

    /// Adds the acknowledged writes and deletes to `revisions`.
    fn add_writes(&mut self, events: &[usize]) {
        for at in events {
            let event = self.event(*at);
            let (revision, info) = match (&event.outcome, event.request.piece()) {
                (Outcome::Wrote { at: position, version, length }, Some(piece)) => {
                    let whole =
                        if matches!(event.request, Request::Append(_)) { *length } else { piece.size.into() };
                    let info = RevisionInfo { version: *version, length: whole, ..RevisionInfo::default() };
                    (position.revision, info)
                }
                (Outcome::Deleted { at: position }, _) => {
                    (position.revision, RevisionInfo { is_deleted: true, ..RevisionInfo::default() })
                }
                (
                    Outcome::Wrote { .. }
                    | Outcome::Observed { .. }
                    | Outcome::Counted { .. }
                    | Outcome::Unknown
                    | Outcome::NotExecuted,
                    _,
                ) => continue,
            };
            match self.revisions.get(&revision).and_then(|info| info.writer) {
                Some(other) => self.report(ViolationKind::DuplicateRevision, *at, Some(other)),
                None => {
                    self.revisions.insert(revision, RevisionInfo { writer: Some(*at), ..info });
                }
            }
        }
    }

    /// Adds the returned values to `revisions`.
    fn add_observed_values(&mut self, events: &[usize]) {
        for at in events {
            if let Outcome::Observed { at: position, value: Some(observed) } = self.event(*at).outcome {
                self.add_observed_value(*at, position, &observed);
            }
        }
    }

    fn add_observed_value(&mut self, at: usize, position: Position, observed: &ObservedValue) {
        let writer = match self.writer_of(position, observed) {
            Ok(writer) => writer,
            Err((kind, conflicts_with)) => return self.report(kind, at, conflicts_with),
        };
        let is_new = (observed.version == 1) == (observed.create_revision == observed.mod_revision);
        if observed.mod_revision > position.revision
            || observed.create_revision > observed.mod_revision
            || !is_new
        {
            return self.report(ViolationKind::WrongCount, at, None);
        }
        let info = *self.revisions.entry(observed.mod_revision).or_default();
        let differs = |a: u64, b: u64| a != 0 && b != 0 && a != b;
        let is_other_writer = info.writer.is_some() && info.writer != writer;
        if is_other_writer || differs(info.length, observed.length.into()) {
            return self.report(ViolationKind::WrongValue, at, info.witness());
        }
        if differs(info.version, observed.version) {
            return self.report(ViolationKind::WrongCount, at, info.witness());
        }
        if let Some(other) = info.observed_by
            && self.observed_at(other).is_some_and(|other| other != *observed)
        {
            return self.report(ViolationKind::WrongValue, at, Some(other));
        }
        let observed_by = info.observed_by.or(Some(at));
        let (version, length) = (observed.version, observed.length.into());
        self.revisions.insert(
            observed.mod_revision,
            RevisionInfo { writer, observed_by, version, length, ..RevisionInfo::default() },
        );
    }

    /// The value that an operation returned.
    fn observed_at(&self, at: usize) -> Option<ObservedValue> {
        match self.event(at).outcome {
            Outcome::Observed { value, .. } => value,
            Outcome::Unknown
            | Outcome::NotExecuted
            | Outcome::Wrote { .. }
            | Outcome::Deleted { .. }
            | Outcome::Counted { .. } => None,
        }
    }

    /// Returns the write of this run that produced a value, or `None` if the value has no mark. Pins the
    /// write to its revision.
    fn writer_of(
        &mut self,
        position: Position,
        observed: &ObservedValue,
    ) -> Result<Option<usize>, (ViolationKind, Option<usize>)> {
        let Some(tail) = observed.last else { return Ok(None) };
        let writer = self.writer_of_mark(tail.mark)?;
        let created_at = match &self.event(writer).outcome {
            Outcome::Wrote { at, .. } => Some(at.revision),
            Outcome::Unknown => self.pinned.get(&writer).map(|at| at.revision),
            Outcome::NotExecuted
            | Outcome::Deleted { .. }
            | Outcome::Counted { .. }
            | Outcome::Observed { .. } => None,
        };
        if created_at.is_some_and(|created_at| created_at != observed.mod_revision) {
            return Err((ViolationKind::ExecutedTwice, Some(writer)));
        }
        let request = self.event(writer).request;
        let Some(piece) = request.piece() else { return Err((ViolationKind::NeverWritten, Some(writer))) };
        let is_at_end = u64::from(tail.offset) + u64::from(piece.size) == u64::from(observed.length);
        let is_whole = tail.offset == 0 || matches!(request, Request::Append(_));
        if !is_at_end || !is_whole || tail.crc != piece.crc {
            return Err((ViolationKind::WrongValue, Some(writer)));
        }
        if self.event(writer).outcome == Outcome::Unknown {
            self.pinned.insert(writer, Position { shard: position.shard, revision: observed.mod_revision });
        }
        Ok(Some(writer))
    }

    /// Returns the write with this mark, if it was a write to this key that may have been executed.
    fn writer_of_mark(&self, mark: u64) -> Result<usize, (ViolationKind, Option<usize>)> {
        let writer = *self.index.by_mark.get(&mark).ok_or((ViolationKind::NeverWritten, None))?;
        let event = self.event(writer);
        if event.key != self.key {
            return Err((ViolationKind::WrongKey, Some(writer)));
        }
        match event.outcome {
            // A compare-and-swap that returned the current value has failed.
            Outcome::NotExecuted | Outcome::Observed { .. } => {
                Err((ViolationKind::RefusedButExecuted, Some(writer)))
            }
            Outcome::Unknown | Outcome::Wrote { .. } | Outcome::Deleted { .. } | Outcome::Counted { .. } => {
                Ok(writer)
            }
        }
    }

    /// A value without a mark must be the one from before the run, so it must have the oldest revision.
    fn check_unmarked_values(&mut self) {
        if self.index.history.has_strays {
            return;
        }
        let mut oldest = true;
        let revisions: Vec<RevisionInfo> = self.revisions.values().copied().collect();
        for info in revisions {
            if let (None, Some(observed_by), false) = (info.writer, info.observed_by, oldest) {
                self.report(ViolationKind::NeverWritten, observed_by, None);
            }
            oldest = false;
        }
    }

    /// Checks that the order of revisions agrees with real time.
    fn check_real_time_order(&mut self, events: &[usize]) {
        let point = |at: &usize| {
            let event = self.event(*at);
            let (position, is_write) = position_of(event, self.pinned.get(at))?;
            let latest = order_of(position.revision, is_write);
            let earliest = match event.outcome {
                Outcome::Observed { value: Some(observed), .. } => order_of(observed.mod_revision, true),
                Outcome::Observed { value: None, .. } => 0,
                Outcome::Unknown
                | Outcome::NotExecuted
                | Outcome::Wrote { .. }
                | Outcome::Deleted { .. }
                | Outcome::Counted { .. } => latest,
            };
            Some(OrderedEvent {
                event: *at,
                sent_ns: event.sent_ns,
                ended_ns: event.ended_ns,
                latest,
                earliest,
            })
        };
        let points: Vec<OrderedEvent> = events.iter().filter_map(point).collect();
        for (before, after) in real_time_violations(&points) {
            add_order_violation(self.index.history, before, after, self.violations);
        }
    }

    /// Checks that each read returns the newest write up to the revision at which the read was served.
    fn check_reads(&mut self, events: &[usize]) {
        let mut deleted_since: BTreeMap<u64, (u64, usize)> = BTreeMap::new();
        let mut reads: Vec<(u64, usize, Option<ObservedValue>)> = Vec::new();
        for at in events {
            if let Outcome::Observed { at: position, value } = self.event(*at).outcome {
                reads.push((position.revision, *at, value));
            }
        }
        reads.sort_unstable_by_key(|(revision, at, value)| (*revision, value.is_some(), *at));
        for (revision, at, value) in reads {
            let newest = self
                .revisions
                .range(..=revision)
                .next_back()
                .map(|(mod_revision, info)| (*mod_revision, *info));
            let Some((mod_revision, info)) = newest else { continue };
            match value {
                Some(observed) if observed.mod_revision < mod_revision => {
                    self.report(ViolationKind::LostWrite, at, info.witness());
                }
                Some(_) => {
                    if let Some((_, gone)) = deleted_since.get(&mod_revision) {
                        self.report(ViolationKind::LostWrite, *gone, Some(at));
                    }
                }
                None if info.is_deleted || self.index.history.ttl_ns.is_some() => {}
                None if self.may_be_deleted(at) => {
                    deleted_since.entry(mod_revision).or_insert((revision, at));
                }
                None => self.report(ViolationKind::LostWrite, at, info.witness()),
            }
        }
    }

    /// Checks that no read misses the key within its time to live, and adds the reads to `expiries`.
    fn check_expiry(&mut self, events: &[usize], expiries: &mut Expiries) {
        for at in events {
            let event = &self.index.history.events[*at];
            let Outcome::Observed { at: position, value } = event.outcome else { continue };
            let read_at = value.map_or(position.revision, |observed| observed.mod_revision);
            let Some((&revision, info)) = self.revisions.range_mut(..=read_at).next_back() else { continue };
            info.has_expired |= value.is_none();
            let info = *info;
            if value.is_none() && self.must_live(&info, event.ended_ns) {
                self.report(ViolationKind::ExpiredEarly, *at, info.writer);
            } else if info.writer.is_some() {
                expiries.add(*at, event, Position { revision, ..position });
            }
        }
    }

    /// Whether a revision cannot have expired at this time. Later puts with an unknown outcome only extend
    /// the life of the key. A value from before the run may expire at any time.
    fn must_live(&self, info: &RevisionInfo, at_ns: u64) -> bool {
        let Some(ttl_ns) = self.index.history.ttl_ns else { return true };
        info.writer.is_some_and(|writer| at_ns < self.event(writer).sent_ns + ttl_ns)
    }

    /// Whether a delete with an unknown outcome can explain that an operation found no key.
    fn may_be_deleted(&self, at: usize) -> bool {
        let ended_ns = self.event(at).ended_ns;
        let may_explain = |at: &usize| {
            let event = self.event(*at);
            event.request == Request::Delete && event.outcome == Outcome::Unknown && event.sent_ns < ended_ns
        };
        self.index.by_key[self.key as usize].iter().any(may_explain)
    }

    /// Checks versions and lengths. Each write increments the version, a delete resets it, and an append adds
    /// its own length. A gap must be explained by writes with an unknown outcome that no read returned, and
    /// that were sent before the answer that shows the gap was received.
    fn check_versions_and_lengths(&mut self, events: &[usize]) {
        if self.index.history.has_strays {
            return;
        }
        let (writes, deletes) = self.unknown(events);
        let mut unknown = UnknownWrites { writes, deletes, explained_writes: 0, explained_deletes: 0 };
        // Version and state of the key after the previous revision.
        let mut known: Option<(u64, RevisionInfo)> = None;
        let revisions: Vec<RevisionInfo> = self.revisions.values().copied().collect();
        for info in revisions {
            let Some(at) = info.witness() else { continue };
            let before = known.replace((info.version, info));
            if info.is_deleted {
                continue;
            }
            let Some((version, before)) = before else {
                if info.version == 0 {
                    known = None;
                }
                continue;
            };
            if info.version == 0 {
                known = Some((version + 1, info));
                continue;
            }
            let restarts = self.index.history.ttl_ns.is_some() && info.version <= version;
            if restarts && self.must_live(&before, self.observed_ns(&info)) {
                self.report(ViolationKind::ExpiredEarly, at, before.writer);
            }
            let version = if restarts || before.has_expired { 0 } else { version };
            let missing = info.version.checked_sub(version + 1);
            let is_explained = unknown.explain(missing, self.observed_ns(&info));
            // An unknown delete followed by a write can produce the expected next version by chance.
            let is_length_comparable = missing == Some(0) && unknown.deletes.is_empty();
            if !is_explained || (is_length_comparable && self.is_wrong_length(&before, &info)) {
                self.report(ViolationKind::WrongCount, at, before.witness());
            }
        }
    }

    /// The time at which the first answer that contains a revision was received.
    fn observed_ns(&self, info: &RevisionInfo) -> u64 {
        let answers = [info.writer, info.observed_by].into_iter().flatten();
        answers.map(|at| self.event(at).ended_ns).min().unwrap_or(NEVER_NS)
    }

    /// Whether `info` is an append that does not extend the directly preceding revision by its own length.
    fn is_wrong_length(&self, before: &RevisionInfo, info: &RevisionInfo) -> bool {
        let Some(Request::Append(piece)) = info.writer.map(|at| self.event(at).request) else { return false };
        let is_known = info.length > 0 && (before.is_deleted || before.length > 0);
        is_known && info.length != before.length + u64::from(piece.size)
    }

    /// The times at which writes and deletes with an unknown outcome were sent, without the writes whose
    /// value was read.
    fn unknown(&self, events: &[usize]) -> (Vec<u64>, Vec<u64>) {
        let (mut writes, mut deletes) = (Vec::new(), Vec::new());
        for at in events.iter().filter(|at| self.event(**at).outcome == Outcome::Unknown) {
            let event = self.event(*at);
            match event.request {
                Request::Delete => deletes.push(event.sent_ns),
                Request::Put(_) | Request::Append(_) | Request::Cas(..) => {
                    writes.extend((!self.pinned.contains_key(at)).then_some(event.sent_ns));
                }
                Request::Get | Request::Increment => {}
            }
        }
        writes.sort_unstable();
        deletes.sort_unstable();
        (writes, deletes)
    }

    /// Checks that each compare-and-swap succeeded if and only if its condition held.
    fn check_cas(&mut self, events: &[usize]) {
        let may_be_gone = !self.unknown(events).1.is_empty();
        for at in events {
            let Request::Cas(_, expected) = self.event(*at).request else { continue };
            let position = self.pinned.get(at).copied();
            let outcome = self.event(*at).outcome.clone();
            let mod_revision = match (outcome, position) {
                (Outcome::Wrote { at, .. }, _) | (Outcome::Unknown, Some(at)) => at.revision,
                (Outcome::Observed { value, .. }, _) => {
                    if value.map_or(0, |observed| observed.mod_revision) == expected {
                        self.report(ViolationKind::WrongCas, *at, None);
                    }
                    continue;
                }
                (
                    Outcome::Unknown
                    | Outcome::NotExecuted
                    | Outcome::Deleted { .. }
                    | Outcome::Counted { .. },
                    _,
                ) => continue,
            };
            let newest = self
                .revisions
                .range(..mod_revision)
                .next_back()
                .map(|(mod_revision, info)| (*mod_revision, *info));
            let Some((there, info)) = newest else { continue };
            let is_as_expected = match expected {
                0 => info.is_deleted || may_be_gone,
                expected => there <= expected,
            };
            if !is_as_expected {
                self.report(ViolationKind::WrongCas, *at, info.witness());
            }
        }
    }

    /// Checks the final value: it must contain each acknowledged append since the last put or delete exactly
    /// once, in the order of the revisions, and nothing else.
    fn check_final(&mut self, read: &FinalRead, events: &[usize]) {
        let mut found = BTreeSet::new();
        let mut newest: Option<(u64, usize)> = None;
        for mark in &read.marks {
            let writer = match self.writer_of_mark(*mark) {
                Ok(writer) => writer,
                Err((kind, conflicts_with)) => {
                    self.report(kind, read.event, conflicts_with);
                    continue;
                }
            };
            if !found.insert(writer) {
                self.report(ViolationKind::ExecutedTwice, read.event, Some(writer));
            }
            let position = position_of(self.event(writer), self.pinned.get(&writer));
            let Some((position, true)) = position else { continue };
            if let Some((_, other)) = newest.filter(|(revision, _)| *revision > position.revision) {
                self.report(ViolationKind::AppendsReordered, other, Some(writer));
            }
            newest = Some((position.revision, writer));
        }
        self.check_appends(read, &found, events);
    }

    fn check_appends(&mut self, read: &FinalRead, found: &BTreeSet<usize>, events: &[usize]) {
        let Some(observed) = self.observed_at(read.event) else { return };
        let may_be_reset = events.iter().any(|at| {
            let event = self.event(*at);
            event.outcome == Outcome::Unknown && !matches!(event.request, Request::Append(_) | Request::Get)
        });
        if may_be_reset || self.index.history.has_strays {
            return;
        }
        let writers: Vec<usize> =
            self.revisions.range(..=observed.mod_revision).filter_map(|(_, info)| info.writer).collect();
        let is_append = |at: &usize| matches!(self.event(*at).request, Request::Append(_));
        let since = writers.iter().rposition(|at| !is_append(at)).map_or(0, |base| base + 1);
        for at in &writers[since..] {
            if !found.contains(at) {
                self.report(ViolationKind::LostWrite, read.event, Some(*at));
            }
        }
    }
}
