//! Checks the answers of the keyspace for linearizability, and the lifetimes of leases.

use std::collections::BTreeMap;

use distribkv_base::ids::Revision;
use distribkv_state::mvcc::{Event, EventKind, LeaseId, Op, OpResult, Range, Refusal};

use super::model::{Execution, History, Keys};
use super::record::{Operation, Outcome, Record};
use crate::marks::{Mark, Marks};

/// Checks that the requests explain the archive, and the archive every answer.
pub(super) fn operations(record: &Record, marks: &Marks) -> Result<(), String> {
    let history = History { first: record.first, keys: &replay(record, marks)? };
    let is_unchecked =
        |it: &Operation| matches!(it.outcome, Outcome::Answered(at, _) if record.has_missed(at));
    let is_wrong = |it: &Operation| !is_correct(it, history) || has_skipped_revision(it, record);
    let wrong = record.operations.iter().find(|it| !is_unchecked(it) && is_wrong(it));
    wrong.map_or(Ok(()), |operation| Err(format!("wrong answer: {operation:?}")))
}

/// Checks that no key of a lease was deleted before the time that a leader promised.
pub(super) fn lease_times(record: &Record) -> Result<(), String> {
    if let Some(lost) = record.pair.lost_leases.first() {
        return Err(lost.clone());
    }
    // A forced promotion may revive a lease that has ended, and its holder then gets new promises.
    for (_, archived) in record.archive.range(record.pair.jumped_to()..) {
        let Some(lease) = expired_lease(&archived.events) else { continue };
        let (at, promised) = (archived.at, record.promises[&lease]);
        if at < promised {
            return Err(format!("{lease:?} had expired at {at:?}, but was promised until {promised:?}"));
        }
    }
    Ok(())
}

/// The lease whose keys these events delete. Clients never delete or overwrite such keys.
fn expired_lease(events: &[Event]) -> Option<LeaseId> {
    Some(events.first()?.previous.as_ref()?.lease).filter(|lease| *lease != LeaseId::NONE)
}

/// Whether an answer uses a revision that a forced promotion has skipped.
fn has_skipped_revision(operation: &Operation, record: &Record) -> bool {
    let Outcome::Answered(revision, result) = &operation.outcome else { return false };
    let before = Revision(revision.0 - u64::from(has_changed(result)));
    let read_at = if let Op::Range(range) = &operation.op { range.revision } else { None };
    record.pair.skips(before, *revision) || read_at.is_some_and(|at| record.pair.skips(at, at))
}

fn has_changed(result: &OpResult) -> bool {
    match result {
        OpResult::Range(_) => false,
        OpResult::Put { .. } => true,
        OpResult::DeleteRange { deleted, .. } => *deleted > 0,
        OpResult::Txn(txn) => txn.results.iter().any(has_changed),
    }
}

/// Returns the keys at each revision. Every revision must be the effect of the change that was answered with
/// it, of a change with an unknown outcome, or of an expired lease.
fn replay(record: &Record, marks: &Marks) -> Result<Vec<Keys>, String> {
    let (mut answered, mut unknown) = (BTreeMap::new(), Vec::new());
    for operation in &record.operations {
        match &operation.outcome {
            Outcome::Answered(revision, result) if has_changed(result) => {
                if let Some(other) = answered.insert(*revision, operation) {
                    return Err(format!("two changes have revision {revision}: {other:?}, {operation:?}"));
                }
            }
            Outcome::Unknown if !matches!(operation.op, Op::Range(_)) => unknown.push(operation),
            _ => {}
        }
    }
    let mut keys = vec![record.restored.clone()];
    for revision in (record.first.0 + 1..=record.archived.0).map(Revision) {
        if let Some(jump) = record.pair.jumps.iter().find(|it| it.lost < revision && revision <= it.to) {
            keys.push(keys[(jump.kept.0 - record.first.0) as usize].clone());
            continue;
        }
        let history = History { first: record.first, keys: &keys };
        let events =
            &record.archive.get(&revision).ok_or(format!("revision {revision} has no events"))?.events;
        let mut execution = Execution::after(history);
        if let Some(operation) = answered.get(&revision) {
            execution.run(&operation.op);
        } else if let Some(lease) = expired_lease(events) {
            marks.set(Mark::LeaseEnded);
            execution.delete(|kv| kv.lease == lease);
        } else if let Some(operation) = take_cause(&mut unknown, history, events) {
            marks.set(Mark::UnansweredChangeApplied);
            execution.run(&operation.op);
        }
        if execution.events != *events {
            return Err(format!("revision {revision} has {events:?}, the model has {:?}", execution.events));
        }
        keys.push(execution.keys);
    }
    Ok(keys)
}

/// Finds a change with an unknown outcome that has these events as the next revision.
fn take_cause<'a>(
    unknown: &mut Vec<&'a Operation>,
    history: History<'_>,
    events: &[Event],
) -> Option<&'a Operation> {
    let at = unknown.iter().position(|operation| {
        let mut execution = Execution::after(history);
        execution.run(&operation.op);
        operation.revision_min < history.next_revision() && execution.events == events
    })?;
    // A value identifies its change, which must not apply twice. Several deletes may have the same events.
    let is_unique = events.iter().any(|event| event.kind == EventKind::Put);
    Some(if is_unique { unknown.remove(at) } else { unknown[at] })
}

fn is_correct(operation: &Operation, history: History<'_>) -> bool {
    let Operation { op, revision_min, compacted_min, compacted_max, outcome } = operation;
    let read_at = if let Op::Range(Range { revision, .. }) = op { *revision } else { None };
    match outcome {
        Outcome::Answered(revision, result) => {
            let before = Revision(revision.0 - u64::from(has_changed(result)));
            let Some(history) = history.until(before) else { return false };
            let is_readable =
                read_at.is_none_or(|at| history.first.max(*compacted_min) <= at && at <= before);
            before >= *revision_min && is_readable && Execution::after(history).run(op) == *result
        }
        Outcome::Refused(Refusal::Compacted { compacted }) => {
            read_at.is_some_and(|at| at < *compacted) && compacted <= compacted_max
        }
        Outcome::Refused(Refusal::FutureRevision) => read_at > Some(*revision_min),
        // Only the Txn that attaches keys to a lease has no condition.
        Outcome::Refused(Refusal::LeaseNotFound | Refusal::NotPermitted) => {
            matches!(op, Op::Txn(txn) if txn.compares.is_empty())
        }
        Outcome::Refused(_) => false,
        Outcome::NotExecuted | Outcome::Unknown => true,
    }
}
