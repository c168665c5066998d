//! Batches: independent writes in one entry, or independent reads in one query.
//!
//! The operations run in order, each with its own outcome. A batch stops before the operation with which it
//! would use too many keys or bytes of stored values. That bounds its answer, and what is loaded for it.
//!
//! Invariants:
//! - The first operation always runs.
//! - The stop depends only on lengths, so it is the same on every replica, whatever is in memory.

use bytes::Bytes;
use distribkv_base::ids::Revision;

use super::base::Needed;
use super::command::{Change, Condition, Operation, Previous, Target, Write};
use super::query::{Query, ScanKeys};
use super::store::Keys;
use crate::limits::{ANSWER_ENTRY_OVERHEAD_BYTES, Limits};

/// The most operations of a batch, and so the most revisions of one entry.
pub const BATCH_OPERATIONS_MAX: usize = 512;
/// The most keys that the operations of a batch name together. Each may need a block.
const KEYS_MAX: usize = 2 * BATCH_OPERATIONS_MAX;

/// Whether an operation uses the stored value of a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ValueUse {
    Never,
    Always,
    /// A failed condition returns the value.
    Unless(Revision),
}

impl ValueUse {
    pub(super) fn when(is_used: bool) -> Self {
        if is_used { Self::Always } else { Self::Never }
    }

    /// The part of the entry to look up first.
    pub(super) fn needed(self) -> Needed {
        if self == Self::Always { Needed::Whole } else { Needed::Head }
    }

    pub(super) fn applies_to(self, mod_revision: Revision) -> bool {
        self != Self::Never && self != Self::Unless(mod_revision)
    }
}

/// An operation of a batch.
pub(super) trait Member {
    /// Visits each key that it may use, in either branch.
    fn visit<'a>(&'a self, visit: &mut impl FnMut(&'a Bytes, ValueUse));

    /// The length of the longest value that it may write and then return.
    fn own_bytes(&self) -> usize {
        0
    }
}

impl Member for Write {
    fn visit<'a>(&'a self, visit: &mut impl FnMut(&'a Bytes, ValueUse)) {
        match self {
            Self::Put { key, if_mod_revision, return_previous: Previous::Omit, .. }
            | Self::Delete { key, if_mod_revision, return_previous: Previous::Omit } => {
                visit(key, if_mod_revision.map_or(ValueUse::Never, ValueUse::Unless));
            }
            Self::Put { key, .. } | Self::Delete { key, .. } | Self::Append { key, .. } => {
                visit(key, ValueUse::Always);
            }
            Self::Txn(txn) => {
                visit_conditions(&txn.conditions, visit);
                for operation in txn.then.iter().chain(&txn.otherwise) {
                    visit(operation.key(), ValueUse::when(operation.uses_value()));
                }
            }
        }
    }

    fn own_bytes(&self) -> usize {
        let Self::Txn(txn) = self else { return 0 };
        let length = |operation: &Operation| match operation {
            Operation::Put { value, .. } | Operation::Append { value, .. } => value.len(),
            Operation::Get { .. } | Operation::Delete { .. } => 0,
        };
        txn.then.iter().chain(&txn.otherwise).map(length).max().unwrap_or(0)
    }
}

impl Member for Change {
    fn visit<'a>(&'a self, visit: &mut impl FnMut(&'a Bytes, ValueUse)) {
        match self {
            Self::Write(write) | Self::Expiring { write, .. } => write.visit(visit),
            Self::Increment { key, .. } | Self::SetTtl { key, .. } => visit(key, ValueUse::Always),
        }
    }

    fn own_bytes(&self) -> usize {
        if let Self::Write(write) | Self::Expiring { write, .. } = self { write.own_bytes() } else { 0 }
    }
}

impl Member for Query {
    fn visit<'a>(&'a self, visit: &mut impl FnMut(&'a Bytes, ValueUse)) {
        match self {
            Self::Get { key } => visit(key, ValueUse::Always),
            Self::Ttl { key, part } => visit(key, ValueUse::when(*part == ScanKeys::Whole)),
            Self::Txn(txn) => {
                visit_conditions(&txn.conditions, visit);
                for key in txn.then.iter().chain(&txn.otherwise) {
                    visit(key, ValueUse::Always);
                }
            }
            Self::Scan { .. } | Self::Batch(_) => unreachable!("a batch has neither Scans nor batches"),
        }
    }
}

pub(super) fn visit_conditions<'a>(conditions: &'a [Condition], visit: &mut impl FnMut(&'a Bytes, ValueUse)) {
    for condition in conditions {
        visit(&condition.key, ValueUse::when(matches!(condition.target, Target::Value(_))));
    }
}

/// The bytes of values that a batch has used.
pub(super) struct Meter {
    /// `None` before the first operation.
    used: Option<usize>,
    bytes_max: usize,
}

impl Meter {
    pub(super) fn new(limits: &Limits) -> Self {
        Self { used: None, bytes_max: limits.answer_bytes_max / 4 }
    }

    /// Counts the next operation, and returns whether it may run.
    pub(super) fn admits(&mut self, keys: Keys<'_>, member: &impl Member) -> bool {
        let mut used = 0;
        let overhead = ANSWER_ENTRY_OVERHEAD_BYTES + member.own_bytes();
        member.visit(&mut |key, value_use| {
            if value_use != ValueUse::Never {
                let found = keys.find(key).filter(|view| value_use.applies_to(view.mod_revision));
                used += overhead + key.len() + found.map_or(0, |view| view.value_bytes);
            }
        });
        self.add(used)
    }

    /// The same for a Get whose value has this length.
    pub(super) fn admits_get(&mut self, key: &[u8], value_bytes: usize) -> bool {
        self.add(ANSWER_ENTRY_OVERHEAD_BYTES + key.len() + value_bytes)
    }

    /// The bytes so far.
    pub(super) fn used(&self) -> usize {
        self.used.unwrap_or(0)
    }

    fn add(&mut self, bytes: usize) -> bool {
        let used = self.used() + bytes;
        let is_first = self.used.replace(used).is_none();
        is_first || used <= self.bytes_max
    }
}

/// The first operations, as far as the number of their keys fits.
pub(super) fn within_keys<M: Member>(members: &[M]) -> &[M] {
    let mut keys = 0;
    let beyond = members.iter().position(|member| {
        member.visit(&mut |_, _| keys += 1);
        keys > KEYS_MAX
    });
    &members[..beyond.map_or(members.len(), |at| at.max(1))]
}

/// The first operations, as far as their values fit before any of them has run.
pub(super) fn fitting<'a, M: Member>(members: &'a [M], keys: Keys<'_>, limits: &Limits) -> &'a [M] {
    let mut meter = Meter::new(limits);
    &members[..within_keys(members).iter().take_while(|member| meter.admits(keys, *member)).count()]
}
