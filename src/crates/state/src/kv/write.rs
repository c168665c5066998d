//! Executes one write: condition, limit, change, answer.
//!
//! Invariants:
//! - A refused write changes nothing: all checks precede the first change.
//! - [`Effect::Changed`] is returned exactly if a key was written or deleted. Only then does the revision
//!   increase.

use bytes::Bytes;
use distribkv_base::ids::Revision;
use distribkv_base::planted::PlantedBug;

use super::answer::{Answer, Incremented, LimitKind, Refusal};
use super::command::{Change, Previous, Write};
use super::store::{Effect, Keys, KeysMut};
use super::{check, txn};
use crate::config::Config;

/// The length of the lowest 64-bit integer in decimal.
const INTEGER_BYTES_MAX: usize = 20;

/// Executes a write of a batch. If it changes a key, it creates the revision `at`.
pub(super) fn change(
    keys: &mut KeysMut<'_>,
    config: &Config,
    at: Revision,
    change: &Change,
) -> Result<(Answer, Effect), Refusal> {
    match change {
        Change::Write(plain) => write(keys, config, at, plain, &[]),
        Change::Expiring { write: expiring, ttl_ms } => write(keys, config, at, expiring, ttl_ms),
        Change::Increment { key, amount, ttl_ms } => Ok(match increment(keys, at, key, *amount, *ttl_ms) {
            sum @ Incremented::Sum { .. } => (Answer::Increment(sum), Effect::Changed),
            refused => (Answer::Increment(refused), Effect::Nothing),
        }),
        Change::SetTtl { key, ttl_ms, if_mod_revision } => {
            if keys.read().find(key).is_none() || !holds(keys.read(), key, *if_mod_revision) {
                return Ok((Answer::Changed(false), Effect::Nothing));
            }
            keys.set_deadline(key, keys.deadline_after(*ttl_ms));
            Ok((Answer::Changed(true), Effect::Changed))
        }
    }
}

fn increment(keys: &mut KeysMut<'_>, at: Revision, key: &[u8], amount: i64, ttl_ms: u64) -> Incremented {
    let found = keys.read().find(key);
    let Some(before) = found.map_or(Some(0), |view| integer_of(view.value())) else {
        return Incremented::NotAnInteger;
    };
    let Some(value) = before.checked_add(amount) else { return Incremented::Overflow };
    let deadline = found.map_or(keys.deadline_after(ttl_ms), |view| view.deadline);
    Incremented::Sum { value, version: keys.put(key, value.to_string().as_bytes(), at, deadline) }
}

fn integer_of(value: &[u8]) -> Option<i64> {
    if value.len() > INTEGER_BYTES_MAX {
        return None;
    }
    str::from_utf8(value).ok()?.parse().ok()
}

/// Like [`change`]. `ttl_ms` is that of [`Change::Expiring`], or empty.
pub(super) fn write(
    keys: &mut KeysMut<'_>,
    config: &Config,
    at: Revision,
    write: &Write,
    ttl_ms: &[u64],
) -> Result<(Answer, Effect), Refusal> {
    match write {
        Write::Put { key, value, if_mod_revision, return_previous } => {
            let mut if_mod_revision = *if_mod_revision;
            if config.planted.is(PlantedBug::ComparisonIgnored) {
                if_mod_revision = None;
            }
            if !holds(keys.read(), key, if_mod_revision) {
                let (previous, version) = (keys.read().get(key), keys.read().version(key));
                return Ok((Answer::Put { succeeded: false, previous, version }, Effect::Nothing));
            }
            let previous = if *return_previous == Previous::Return { keys.read().get(key) } else { None };
            let version = keys.put(key, value, at, keys.deadline_after(ttl_ms.first().copied().unwrap_or(0)));
            Ok((Answer::Put { succeeded: true, previous, version }, Effect::Changed))
        }
        Write::Append { key, value, if_mod_revision } => {
            append(keys, config, at, key, value, *if_mod_revision)
        }
        Write::Delete { key, if_mod_revision, return_previous } => {
            Ok(delete(keys, key, *if_mod_revision, *return_previous))
        }
        Write::Txn(txn) => txn::run(keys, config, at, txn, ttl_ms),
    }
}

fn append(
    keys: &mut KeysMut<'_>,
    config: &Config,
    at: Revision,
    key: &Bytes,
    piece: &Bytes,
    if_mod_revision: Option<Revision>,
) -> Result<(Answer, Effect), Refusal> {
    let before = keys.read().length(key).unwrap_or(0);
    if !holds(keys.read(), key, if_mod_revision) {
        let (length, version) = (before as u64, keys.read().version(key));
        return Ok((Answer::Append { succeeded: false, length, version }, Effect::Nothing));
    }
    let wanted = before.saturating_add(piece.len());
    check::at_most(LimitKind::AppendedBytes, wanted, config.limits.value_bytes_max)?;
    let (length, version) = keys.append(key, piece, at);
    Ok((Answer::Append { succeeded: true, length, version }, Effect::Changed))
}

fn delete(
    keys: &mut KeysMut<'_>,
    key: &Bytes,
    if_mod_revision: Option<Revision>,
    return_previous: Previous,
) -> (Answer, Effect) {
    if !holds(keys.read(), key, if_mod_revision) {
        let previous = keys.read().get(key);
        let answer = Answer::Delete { succeeded: false, existed: previous.is_some(), previous };
        return (answer, Effect::Nothing);
    }
    let (existed, previous) = keys.remove(key, return_previous);
    let effect = if existed { Effect::Changed } else { Effect::Nothing };
    (Answer::Delete { succeeded: true, existed, previous }, effect)
}

/// Whether a key has the required mod revision. A missing key has 0.
fn holds(keys: Keys<'_>, key: &Bytes, if_mod_revision: Option<Revision>) -> bool {
    if_mod_revision.is_none_or(|revision| keys.mod_revision(key) == revision)
}
