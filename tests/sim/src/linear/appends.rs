//! A linear-time check that every append took effect as often as its outcome allows, for keys that are only
//! appended to and read.
//!
//! Appended values are unique tokens ([`crate::history::token`]), so that a read shows which appends took
//! effect, and in which order. Every linearizable history passes this check, but not the reverse. It is meant
//! for histories that are too long for a search, and its faults are easier to read.

use std::collections::BTreeMap;

use crate::history::{Answer, Call, Condition, History, Operation, OperationId, Outcome};

/// A fault in the appends of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AppendFault {
    /// A read contains a token that no client appended.
    Foreign { read: OperationId, token: Vec<u8> },
    /// A read contains an append twice.
    Twice { read: OperationId, append: OperationId },
    /// A read contains an append whose outcome is "not executed".
    NotExecuted { read: OperationId, append: OperationId },
    /// A read contains an append that was invoked after the read had ended.
    Early { read: OperationId, append: OperationId },
    /// A read lacks an append that was acknowledged before the read was invoked.
    Lost { read: OperationId, append: OperationId },
    /// Of two reads, neither is a prefix of the other.
    Diverged {
        /// One read.
        read: OperationId,
        /// The longest read.
        longest: OperationId,
    },
}

/// Checks every key that is only read and appended to without conditions. Returns the number of these keys.
///
/// # Errors
/// The first fault found.
pub fn check_appends(history: &History) -> Result<usize, AppendFault> {
    let mut checked = 0;
    for operations in history.by_key().into_values() {
        let fits = operations.iter().all(|operation| match &operation.call {
            Call::Get => true,
            Call::Append { value, condition } => *condition == Condition::Always && is_token(value),
            Call::Put { .. } | Call::Delete { .. } => false,
        });
        if fits {
            check_key(&operations)?;
            checked += 1;
        }
    }
    Ok(checked)
}

/// Whether the last byte is the only `;`.
fn is_token(value: &[u8]) -> bool {
    value.iter().position(|&byte| byte == b';') == Some(value.len().saturating_sub(1))
}

/// A read that was answered.
struct Read<'a> {
    operation: &'a Operation,
    value: &'a [u8],
    ended: u64,
}

/// Checks one key. Every read must be a prefix of the longest one, so that is checked first.
fn check_key(operations: &[&Operation]) -> Result<(), AppendFault> {
    let appends: BTreeMap<&[u8], &Operation> =
        operations.iter().filter_map(|operation| Some((token_of(operation)?, *operation))).collect();
    let mut reads: Vec<Read> = operations.iter().filter_map(|operation| read(operation)).collect();
    reads.sort_by_key(|read| read.operation.invoked);
    let Some(longest) = reads.iter().max_by_key(|read| read.value.len()) else {
        return Ok(());
    };
    let places = check_longest(longest, &appends)?;
    for read in &reads {
        if !longest.value.starts_with(read.value) {
            return Err(AppendFault::Diverged { read: read.operation.id, longest: longest.operation.id });
        }
        if read.value.last().is_some_and(|&byte| byte != b';') {
            let token = read.value.split(|&byte| byte == b';').next_back().unwrap_or_default();
            return Err(AppendFault::Foreign { read: read.operation.id, token: token.to_vec() });
        }
    }
    check_early(&reads, &places, &appends)?;
    check_lost(&reads, operations, &places)
}

/// The value that an operation appends.
fn token_of(operation: &Operation) -> Option<&[u8]> {
    match &operation.call {
        Call::Append { value, .. } => Some(value),
        Call::Get | Call::Put { .. } | Call::Delete { .. } => None,
    }
}

/// The operation as a read, if it is one and was answered.
fn read(operation: &Operation) -> Option<Read<'_>> {
    match (&operation.outcome, operation.ended) {
        (Outcome::Answered(Answer::Got(observed)), Some(ended)) => {
            let value = observed.as_ref().map_or(&[][..], |observed| &observed.value);
            Some(Read { operation, value, ended })
        }
        (Outcome::Answered(_) | Outcome::NotExecuted | Outcome::Unknown, _) => None,
    }
}

/// Checks the longest read and returns the offset at which each append ends in it.
fn check_longest(
    longest: &Read,
    appends: &BTreeMap<&[u8], &Operation>,
) -> Result<BTreeMap<OperationId, usize>, AppendFault> {
    let read = longest.operation.id;
    let (mut places, mut end) = (BTreeMap::new(), 0);
    for token in longest.value.split_inclusive(|&byte| byte == b';') {
        end += token.len();
        let Some(append) = appends.get(token) else {
            return Err(AppendFault::Foreign { read, token: token.to_vec() });
        };
        if append.outcome == Outcome::NotExecuted {
            return Err(AppendFault::NotExecuted { read, append: append.id });
        }
        if places.insert(append.id, end).is_some() {
            return Err(AppendFault::Twice { read, append: append.id });
        }
    }
    Ok(places)
}

/// Checks that no read contains an append that was invoked after the read had ended. Reads are visited in
/// order of length, so that each append is visited once.
fn check_early(
    reads: &[Read],
    places: &BTreeMap<OperationId, usize>,
    appends: &BTreeMap<&[u8], &Operation>,
) -> Result<(), AppendFault> {
    let in_value = appends.values().filter_map(|append| Some((*places.get(&append.id)?, *append)));
    let by_place: BTreeMap<usize, &Operation> = in_value.collect();
    let mut by_len: Vec<&Read> = reads.iter().collect();
    by_len.sort_by_key(|read| read.value.len());
    let mut shown = by_place.into_iter().peekable();
    // The append with the latest invocation among those contained in the reads so far.
    let mut newest: Option<(u64, OperationId)> = None;
    for read in by_len {
        while let Some((_, append)) = shown.next_if(|&(place, _)| place <= read.value.len()) {
            newest = newest.max(Some((append.invoked, append.id)));
        }
        match newest {
            Some((invoked, append)) if invoked > read.ended => {
                return Err(AppendFault::Early { read: read.operation.id, append });
            }
            Some(_) | None => {}
        }
    }
    Ok(())
}

/// Checks that every read contains the appends that were acknowledged before it was invoked. Both are visited
/// in real-time order.
fn check_lost(
    reads: &[Read],
    operations: &[&Operation],
    places: &BTreeMap<OperationId, usize>,
) -> Result<(), AppendFault> {
    let mut acknowledged: Vec<(u64, &Operation)> =
        operations.iter().filter_map(|operation| Some((acknowledged_at(operation)?, *operation))).collect();
    acknowledged.sort_by_key(|&(ended, _)| ended);
    let mut next = 0;
    // The append with the highest offset among those acknowledged so far.
    let mut furthest: Option<(usize, OperationId)> = None;
    for read in reads {
        while let Some(&(_, append)) =
            acknowledged.get(next).filter(|&&(ended, _)| ended < read.operation.invoked)
        {
            let place = places.get(&append.id).copied().unwrap_or(usize::MAX);
            furthest = furthest.max(Some((place, append.id)));
            next += 1;
        }
        match furthest {
            Some((place, append)) if place > read.value.len() => {
                return Err(AppendFault::Lost { read: read.operation.id, append });
            }
            Some(_) | None => {}
        }
    }
    Ok(())
}

/// The event at which an append was acknowledged, if it was.
fn acknowledged_at(operation: &Operation) -> Option<u64> {
    match (&operation.outcome, &operation.call) {
        (Outcome::Answered(Answer::Changed { .. }), Call::Append { .. }) => operation.ended,
        (Outcome::Answered(_) | Outcome::NotExecuted | Outcome::Unknown, _) => None,
    }
}
