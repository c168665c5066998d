//! Transactions: several operations on one shard, executed atomically.
//!
//! The branch is processed twice. The first pass computes only lengths, to check the limits on values and on
//! the answer. The second pass executes the operations and cannot fail. A refused transaction therefore needs
//! no rollback, and an Append inside a transaction is as cheap as one outside.
//!
//! Invariants:
//! - Conditions are evaluated on the state before the transaction.
//! - Either all operations of the branch are executed, or none.
//! - All writes of a transaction have the same revision.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::Bytes;
use distribkv_base::ids::Revision;
use distribkv_base::planted::PlantedBug;

use super::answer::{Answer, KeyValue, LimitKind, OperationResult, Refusal};
use super::check;
use super::command::{Comparison, Condition, Operation, Previous, Target, Txn};
use super::query::{QueryAnswer, ReadTxn};
use super::store::{Effect, Keys, KeysMut};
use crate::config::Config;
use crate::engine::memtable::EntryView;
use crate::limits::{ANSWER_ENTRY_OVERHEAD_BYTES, Limits};

/// Executes a transaction. If it changes a key, it creates the revision `at`.
pub(super) fn run(
    keys: &mut KeysMut<'_>,
    config: &Config,
    at: Revision,
    txn: &Txn,
    ttl_ms: &[u64],
) -> Result<(Answer, Effect), Refusal> {
    let succeeded = all_hold(keys.read(), &txn.conditions);
    let branch = if succeeded { &txn.then } else { &txn.otherwise };
    let planned = plan(keys.read(), &config.limits, branch);
    if config.planted.is(PlantedBug::TxnNotAtomic) && planned.is_err() {
        // An empty branch is never refused.
        execute(keys, at, &branch[0], 0);
    }
    let answer_bytes = planned?;

    let mut effect = Effect::Nothing;
    let mut results = Vec::with_capacity(branch.len());
    let mut ttl_ms = ttl_ms.iter().copied().skip(if succeeded { 0 } else { txn.then.len() });
    for operation in branch {
        let (result, changed) = execute(keys, at, operation, ttl_ms.next().unwrap_or(0));
        if changed == Effect::Changed {
            effect = Effect::Changed;
        }
        results.push(result);
    }
    let size: usize = results.iter().map(result_size).sum();
    assert!(size == answer_bytes, "an answer of {size} bytes was planned with {answer_bytes}");
    Ok((Answer::Txn { succeeded, results }, effect))
}

/// Checks the limits of a branch without its values. Returns the size of its answer.
pub(super) fn plan(keys: Keys<'_>, limits: &Limits, branch: &[Operation]) -> Result<usize, Refusal> {
    let mut plan = Plan { keys, limits, lengths: BTreeMap::new(), answer_bytes: 0 };
    for operation in branch.iter() {
        plan.step(operation)?;
    }
    Ok(plan.answer_bytes)
}

/// The same for a branch that only reads.
pub(super) fn plan_reads(keys: Keys<'_>, limits: &Limits, branch: &[Bytes]) -> Result<usize, Refusal> {
    let mut plan = Plan { keys, limits, lengths: BTreeMap::new(), answer_bytes: 0 };
    for key in branch.iter() {
        plan.add_entry(key, keys.length(key))?;
    }
    Ok(plan.answer_bytes)
}

/// Executes a read-only transaction.
pub(super) fn read(keys: Keys<'_>, limits: &Limits, txn: &ReadTxn) -> Result<QueryAnswer, Refusal> {
    let succeeded = all_hold(keys, &txn.conditions);
    let branch = if succeeded { &txn.then } else { &txn.otherwise };
    plan_reads(keys, limits, branch)?;
    let results = branch.iter().map(|key| keys.get(key)).collect();
    Ok(QueryAnswer::Txn { succeeded, results })
}

/// The size of a key and its value in an answer, for its limit.
pub(super) fn entry_size(kv: &KeyValue) -> usize {
    ANSWER_ENTRY_OVERHEAD_BYTES + kv.key.len() + kv.value.len()
}

/// Executes one operation. It cannot fail, because the plan has checked the limits.
fn execute(
    keys: &mut KeysMut<'_>,
    at: Revision,
    operation: &Operation,
    ttl_ms: u64,
) -> (OperationResult, Effect) {
    match operation {
        Operation::Get { key } => (OperationResult::Get(keys.read().get(key)), Effect::Nothing),
        Operation::Put { key, value, return_previous } => {
            let previous = match return_previous {
                Previous::Omit => None,
                Previous::Return => keys.read().get(key),
            };
            let version = keys.put(key, value, at, keys.deadline_after(ttl_ms));
            (OperationResult::Put { previous, version }, Effect::Changed)
        }
        Operation::Append { key, value } => {
            let (length, version) = keys.append(key, value, at);
            (OperationResult::Append { length, version }, Effect::Changed)
        }
        Operation::Delete { key, return_previous } => {
            let (existed, previous) = keys.remove(key, *return_previous);
            let effect = if existed { Effect::Changed } else { Effect::Nothing };
            (OperationResult::Delete { existed, previous }, effect)
        }
    }
}

/// The size of a result in an answer.
fn result_size(result: &OperationResult) -> usize {
    match result {
        OperationResult::Get(kv)
        | OperationResult::Put { previous: kv, .. }
        | OperationResult::Delete { previous: kv, .. } => kv.as_ref().map_or(0, entry_size),
        OperationResult::Append { .. } => 0,
    }
}

/// Computes the sizes that a branch will produce, without executing it.
struct Plan<'a> {
    keys: Keys<'a>,
    limits: &'a Limits,
    /// The lengths of the values written by the branch so far; `None` if the key was deleted.
    lengths: BTreeMap<&'a [u8], Option<usize>>,
    answer_bytes: usize,
}

impl<'a> Plan<'a> {
    /// Plans the next operation. Fails if it would exceed a limit.
    fn step(&mut self, operation: &'a Operation) -> Result<(), Refusal> {
        let key = operation.key();
        let before = self.lengths.get(&key[..]).copied().unwrap_or_else(|| self.keys.length(key));
        match operation {
            Operation::Get { .. } => self.add_entry(key, before),
            Operation::Put { value, return_previous, .. } => {
                self.lengths.insert(key, Some(value.len()));
                self.add_previous(key, before, *return_previous)
            }
            Operation::Append { value, .. } => {
                let wanted = before.unwrap_or(0).saturating_add(value.len());
                check::at_most(LimitKind::AppendedBytes, wanted, self.limits.value_bytes_max)?;
                self.lengths.insert(key, Some(wanted));
                Ok(())
            }
            Operation::Delete { return_previous, .. } => {
                self.lengths.insert(key, None);
                self.add_previous(key, before, *return_previous)
            }
        }
    }

    fn add_previous(&mut self, key: &[u8], length: Option<usize>, wanted: Previous) -> Result<(), Refusal> {
        match wanted {
            Previous::Omit => Ok(()),
            Previous::Return => self.add_entry(key, length),
        }
    }

    /// Adds a key with a value of this length to the size of the answer.
    fn add_entry(&mut self, key: &[u8], length: Option<usize>) -> Result<(), Refusal> {
        self.answer_bytes += length.map_or(0, |length| ANSWER_ENTRY_OVERHEAD_BYTES + key.len() + length);
        check::at_most(LimitKind::AnswerBytes, self.answer_bytes, self.limits.answer_bytes_max)
    }
}

/// Whether all conditions hold.
pub(super) fn all_hold(keys: Keys<'_>, conditions: &[Condition]) -> bool {
    keys.decided().unwrap_or_else(|| conditions.iter().all(|it| holds(keys.find(&it.key), it)))
}

/// The key and the piece of an Append.
pub(super) fn append_of(operation: &Operation) -> Option<(&Bytes, &Bytes)> {
    if let Operation::Append { key, value } = operation { Some((key, value)) } else { None }
}

/// The most bytes of stored values that these Appends copy into the memtable.
pub(super) fn copied_bytes<'a>(
    keys: Keys<'_>,
    appends: impl Iterator<Item = (&'a Bytes, &'a Bytes)>,
) -> usize {
    let mut appended: Vec<_> = appends.map(|(key, _)| key).collect();
    appended.sort_unstable();
    // The base shares the result of a key's first Append, so the second one copies it again.
    appended.chunk_by(|a, b| a == b).map(|same| keys.copied_bytes(same[0]) * same.len().min(2)).sum()
}

/// Whether a condition needs a stored value of this length. Values of different lengths are not equal.
pub(super) fn compares_bytes(condition: &Condition, length: usize) -> bool {
    let Target::Value(value) = &condition.target else { return false };
    value.len() == length || matches!(condition.comparison, Comparison::Less | Comparison::Greater)
}

/// Whether a condition holds for the entry of its key.
pub(super) fn holds(found: Option<EntryView<'_>>, condition: &Condition) -> bool {
    let number = |of: fn(&EntryView<'_>) -> u64| found.as_ref().map_or(0, of);
    let ordering = match &condition.target {
        Target::Version(version) => number(|view| view.version).cmp(version),
        Target::CreateRevision(revision) => number(|view| view.create_revision.0).cmp(&revision.0),
        Target::ModRevision(revision) => number(|view| view.mod_revision.0).cmp(&revision.0),
        Target::Value(value) => match &found {
            Some(view) if !compares_bytes(condition, view.value_bytes) => view.value_bytes.cmp(&value.len()),
            Some(view) => view.value().cmp(value),
            None => return false,
        },
    };
    match condition.comparison {
        Comparison::Equal => ordering == Ordering::Equal,
        Comparison::NotEqual => ordering != Ordering::Equal,
        Comparison::Less => ordering == Ordering::Less,
        Comparison::Greater => ordering == Ordering::Greater,
    }
}
