//! Validation and properties of requests that do not depend on the state.

use super::answer::Refusal;
use super::limits::{ADVANCE_REVISION_MAX, KEY_BYTES_MAX, TXN_OPS_MAX, TXN_PARTS_MAX};
use super::request::{Command, KeyRange, Op, PinnedRead, Query, Txn};

impl Command {
    /// Validates a command before it is proposed.
    pub fn check(&self) -> Result<(), Refusal> {
        self.check_within(TXN_OPS_MAX)
    }

    /// Like [`Self::check`], with another limit of the lists of a Txn.
    #[doc(hidden)]
    pub fn check_within(&self, ops_max: usize) -> Result<(), Refusal> {
        match self {
            Self::Put(put) => check_key(&put.key),
            Self::DeleteRange(delete) => check_range(&delete.keys),
            Self::Txn(txn) => check_txn(txn, ops_max),
            Self::Advance { revision } if revision.0 > ADVANCE_REVISION_MAX => Err(Refusal::FutureRevision),
            Self::Advance { .. } | Self::Close => Ok(()),
            Self::Import(import) => import.check(),
            Self::Mirror(command) => command.check(),
            Self::Limited(limited) => {
                limited.command.check_within(limited.limits.answer.map_or(ops_max, |_| TXN_PARTS_MAX))
            }
            Self::Grant { .. } | Self::Revoke { .. } | Self::Compact { .. } | Self::Alarm { .. } => Ok(()),
        }
    }

    /// Whether the command may add data, so that a full disk refuses it.
    #[must_use]
    pub fn grows(&self) -> bool {
        match self {
            Self::Put(_) | Self::Grant { .. } | Self::Import(_) => true,
            Self::Limited(limited) => limited.command.grows(),
            Self::Mirror(command) => command.grows(),
            Self::Txn(txn) => txn.has_op(|op| matches!(op, Op::Put(_))),
            Self::DeleteRange(_) | Self::Revoke { .. } | Self::Compact { .. } | Self::Alarm { .. } => false,
            Self::Advance { .. } | Self::Close => false,
        }
    }

    /// Whether a mirror accepts it. It refuses the commands of clients.
    #[doc(hidden)]
    #[must_use]
    pub fn is_for_mirrors(&self) -> bool {
        matches!(self.inner(), Self::Mirror(_) | Self::Alarm { .. } | Self::Close)
    }
}

impl Query {
    /// Validates a query before it is run.
    pub fn check(&self) -> Result<(), Refusal> {
        self.check_within(TXN_OPS_MAX)
    }

    /// Like [`Self::check`], with another limit of the lists of a Txn.
    #[doc(hidden)]
    pub fn check_within(&self, ops_max: usize) -> Result<(), Refusal> {
        match self {
            Self::Range { range, .. } => check_range(&range.keys),
            Self::Txn { txn, .. } => check_txn(txn, ops_max),
            Self::Events(_) | Self::LeaseKeys(_) | Self::Leases | Self::Hash(_) | Self::Summary => Ok(()),
            Self::Grants | Self::Pinned(..) | Self::LeasesWithin(_) | Self::CheckLeases { .. } => Ok(()),
            Self::Mirror(_) | Self::LimitedLeaseKeys { .. } => Ok(()),
        }
    }

    /// Whether its answer is right in a mirror, even during a load and if it has to be current.
    #[doc(hidden)]
    #[must_use]
    pub fn is_for_mirrors(&self) -> bool {
        match self {
            Self::Pinned(_, read) => matches!(**read, PinnedRead::Events { .. }),
            _ => matches!(self, Self::Mirror(_) | Self::Summary | Self::Events(_)),
        }
    }
}

impl Txn {
    /// Whether no branch has a Put or a DeleteRange, so that it can run as a query.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        !self.has_op(|op| matches!(op, Op::Put(_) | Op::DeleteRange(_)))
    }

    fn has_op(&self, is_match: fn(&Op) -> bool) -> bool {
        self.then.iter().chain(&self.otherwise).any(|op| match op {
            Op::Txn(nested) => nested.has_op(is_match),
            Op::Range(_) | Op::Put(_) | Op::DeleteRange(_) => is_match(op),
        })
    }
}

pub(super) fn check_key(key: &[u8]) -> Result<(), Refusal> {
    match key.len() {
        0 => Err(Refusal::EmptyKey),
        1..=KEY_BYTES_MAX => Ok(()),
        _ => Err(Refusal::KeyTooLong),
    }
}

/// The bounds of a range may exceed the longest key: the next page of a list starts at a key plus one byte.
fn check_range(keys: &KeyRange) -> Result<(), Refusal> {
    if keys.key.is_empty() { Err(Refusal::EmptyKey) } else { Ok(()) }
}

fn check_txn(txn: &Txn, ops_max: usize) -> Result<(), Refusal> {
    if check_parts(txn, ops_max)? > TXN_PARTS_MAX {
        return Err(Refusal::TooManyOps);
    }
    check_duplicates(&txn.then)?;
    check_duplicates(&txn.otherwise)
}

/// Checks the lengths of the lists and the keys. Returns the number of all conditions and operations.
fn check_parts(txn: &Txn, ops_max: usize) -> Result<usize, Refusal> {
    let lengths = [txn.compares.len(), txn.then.len(), txn.otherwise.len()];
    let left = ops_max.checked_sub(lengths.into_iter().fold(0, usize::max)).ok_or(Refusal::TooManyOps)?;
    for compare in &txn.compares {
        check_range(&compare.keys)?;
    }
    let mut parts = lengths.into_iter().sum();
    for op in txn.then.iter().chain(&txn.otherwise) {
        match op {
            Op::Range(range) => check_range(&range.keys)?,
            Op::Put(put) => check_key(&put.key)?,
            Op::DeleteRange(delete) => check_range(&delete.keys)?,
            Op::Txn(nested) => parts += check_parts(nested, left)?,
        }
    }
    Ok(parts)
}

fn check_duplicates(branch: &[Op]) -> Result<(), Refusal> {
    match branch {
        [] | [Op::Range(_) | Op::Put(_) | Op::DeleteRange(_)] => Ok(()),
        _ => Writes::of(branch).map(drop),
    }
}

/// The possible writes of a branch, each with the number of the branch's operation that contains it.
#[derive(Default)]
struct Writes<'a> {
    puts: Vec<(&'a [u8], usize)>,
    deletes: Vec<(&'a KeyRange, usize)>,
}

impl<'a> Writes<'a> {
    /// Collects the writes. Fails if two different operations conflict, here or in a nested branch.
    fn of(branch: &'a [Op]) -> Result<Self, Refusal> {
        let mut writes = Self::default();
        for (number, op) in branch.iter().enumerate() {
            match op {
                Op::Range(_) => {}
                Op::Put(put) => writes.puts.push((&put.key, number)),
                Op::DeleteRange(delete) => writes.deletes.push((&delete.keys, number)),
                Op::Txn(txn) => {
                    for nested in [Self::of(&txn.then)?, Self::of(&txn.otherwise)?] {
                        writes.puts.extend(nested.puts.into_iter().map(|(key, _)| (key, number)));
                        writes.deletes.extend(nested.deletes.into_iter().map(|(keys, _)| (keys, number)));
                    }
                }
            }
        }
        writes.puts.sort();
        if branch.len() > 1 && writes.has_conflict() { Err(Refusal::DuplicateKey) } else { Ok(writes) }
    }

    fn has_conflict(&self) -> bool {
        let puts = &self.puts;
        // The places in the sorted puts at which the operation changes.
        let borders: Vec<usize> = (1..puts.len()).filter(|at| puts[at - 1].1 != puts[*at].1).collect();
        let hits_other_put = |(keys, number): &(&KeyRange, usize)| {
            let first = puts.partition_point(|(key, _)| *key < &keys.key[..]);
            let is_own = puts.get(first).is_some_and(|(_, owner)| owner == number);
            let next_border = borders.get(borders.partition_point(|border| *border <= first));
            let other = if is_own { next_border.map(|at| &puts[*at]) } else { puts.get(first) };
            other.is_some_and(|(key, _)| keys.contains(key))
        };
        borders.iter().any(|at| puts[at - 1].0 == puts[*at].0) || self.deletes.iter().any(hits_other_put)
    }
}
