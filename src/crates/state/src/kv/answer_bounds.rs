//! An upper bound on the values in the answer to a write, which a leader computes before it proposes it.
//!
//! The write meets the applied state, changed by the entries in flight. So a value is at most as long as the
//! stored one or the longest pending Put, plus all pending Appends.
//!
//! Invariant: no outcome of an entry depends on this module.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use distribkv_base::ids::Index;

use super::batch::{ValueUse, within_keys};
use super::command::{Change, Command, Operation, Previous, Write};
use super::store::Keys;
use crate::engine::digest;
use crate::limits::ANSWER_ENTRY_OVERHEAD_BYTES;

/// Puts up to this length are not tracked, so any key may get such a value. That covers Increments too.
const UNTRACKED_BYTES_MAX: usize = 256;

/// The most that an answer can contain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AnswerBound {
    /// The size of all its keys and values.
    pub bytes: usize,
    /// The length of its longest value.
    pub value_bytes: usize,
}

/// The effect of an operation on the value of its key.
#[derive(Clone, Copy)]
enum Step {
    Returns(ValueUse),
    Grows(Growth),
}

#[derive(Clone, Copy)]
enum Growth {
    Put(usize),
    Append(usize),
}

/// The lengths of the values in a leader's unapplied entries. Keys are represented by their hashes.
#[derive(Default)]
pub struct PendingValues {
    in_order: VecDeque<(Index, u64, Growth)>,
    /// The number of Puts for each key and length.
    puts: BTreeMap<(u64, usize), usize>,
    appended_bytes: BTreeMap<u64, usize>,
}

impl PendingValues {
    /// Records the last entry of the log.
    pub fn proposed(&mut self, index: Index, command: &Command) {
        visit(command, &mut |key, step| {
            if let Step::Grows(growth) = step {
                self.add(index, key, growth);
            }
        });
    }

    /// Forgets the entries up to an index.
    pub fn applied(&mut self, applied: Index) {
        while let Some(&(index, key, growth)) = self.in_order.front()
            && index <= applied
        {
            self.in_order.pop_front();
            self.remove(key, growth);
        }
    }

    /// The bound for a command that follows the pending ones. `keys` has its [`returned_keys`].
    pub(super) fn bound(&mut self, command: &Command, keys: Keys<'_>) -> AnswerBound {
        let (mut bound, pending) = (AnswerBound::default(), self.in_order.len());
        visit(command, &mut |key, step| match step {
            // A later operation of the same command may return this value.
            Step::Grows(growth) => self.add(Index(0), key, growth),
            Step::Returns(value_use) => {
                let length = self.longest(key, value_use, keys);
                bound.bytes += ANSWER_ENTRY_OVERHEAD_BYTES + key.len() + length;
                bound.value_bytes = bound.value_bytes.max(length);
            }
        });
        for (_, key, growth) in self.in_order.split_off(pending) {
            self.remove(key, growth);
        }
        bound
    }

    fn longest(&self, key: &[u8], value_use: ValueUse, keys: Keys<'_>) -> usize {
        let hash = digest::of_value(key);
        let put = self.puts.range((hash, 0)..=(hash, usize::MAX)).next_back();
        let put = put.map_or(UNTRACKED_BYTES_MAX, |((_, length), _)| *length);
        let appended = self.appended_bytes.get(&hash);
        // A condition that holds now fails only after a change, and only an Append keeps the stored bytes.
        let stored =
            keys.find(key).filter(|view| appended.is_some() || value_use.applies_to(view.mod_revision));
        put.max(stored.map_or(0, |view| view.value_bytes)) + appended.unwrap_or(&0)
    }

    fn add(&mut self, index: Index, key: &[u8], growth: Growth) {
        if let Growth::Put(..=UNTRACKED_BYTES_MAX) = growth {
            return;
        }
        let key = digest::of_value(key);
        match growth {
            Growth::Put(length) => *self.puts.entry((key, length)).or_default() += 1,
            // An empty Append changes the revision too.
            Growth::Append(length) => *self.appended_bytes.entry(key).or_default() += length.max(1),
        }
        self.in_order.push_back((index, key, growth));
    }

    fn remove(&mut self, key: u64, growth: Growth) {
        match growth {
            Growth::Put(length) => subtract(&mut self.puts, (key, length), 1),
            Growth::Append(length) => subtract(&mut self.appended_bytes, key, length.max(1)),
        }
    }
}

fn subtract<K: Ord>(sums: &mut BTreeMap<K, usize>, key: K, amount: usize) {
    let rest = sums.remove(&key).expect("it was added") - amount;
    if rest > 0 {
        sums.insert(key, rest);
    }
}

/// Whether the answer to a command can contain a value.
#[must_use]
pub fn returns_values(command: &Command) -> bool {
    let mut returns = false;
    visit(command, &mut |_, step| returns |= matches!(step, Step::Returns(_)));
    returns
}

/// The keys whose values the answer to a command can contain.
pub(super) fn returned_keys(command: &Command) -> Vec<Bytes> {
    let mut keys = Vec::new();
    visit(command, &mut |key, step| {
        if let Step::Returns(_) = step {
            keys.push(key.clone());
        }
    });
    keys
}

/// Visits the steps of a command in order, with both branches of each Txn.
fn visit(command: &Command, step: &mut impl FnMut(&Bytes, Step)) {
    match command {
        Command::Write { write, .. } => visit_write(write, step),
        Command::Batch { writes, .. } => {
            for change in within_keys(&writes.0) {
                if let Change::Write(write) | Change::Expiring { write, .. } = change {
                    visit_write(write, step);
                }
            }
        }
        _ => {}
    }
}

fn visit_write(write: &Write, step: &mut impl FnMut(&Bytes, Step)) {
    match write {
        Write::Put { key, if_mod_revision, return_previous, .. }
        | Write::Delete { key, if_mod_revision, return_previous } => {
            if *return_previous == Previous::Return {
                step(key, Step::Returns(ValueUse::Always));
            } else if let Some(revision) = if_mod_revision {
                step(key, Step::Returns(ValueUse::Unless(*revision)));
            }
            if let Write::Put { value, .. } = write {
                step(key, Step::Grows(Growth::Put(value.len())));
            }
        }
        Write::Append { key, value, .. } => step(key, Step::Grows(Growth::Append(value.len()))),
        Write::Txn(txn) => {
            for operation in txn.then.iter().chain(&txn.otherwise) {
                if let Operation::Append { key, value } = operation {
                    step(key, Step::Grows(Growth::Append(value.len())));
                } else if operation.uses_value() {
                    step(operation.key(), Step::Returns(ValueUse::Always));
                }
                if let Operation::Put { key, value, .. } = operation {
                    step(key, Step::Grows(Growth::Put(value.len())));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use distribkv_base::ids::{Revision, ShardId};
    use proptest::prelude::*;

    use super::*;
    use crate::kv::{Base, Config, KvState, Limits, Txn};

    fn write() -> impl Strategy<Value = Write> {
        let length = prop_oneof![Just(0), 0..600_usize, 5000..20_000_usize];
        let revision = prop::option::of((0..12_u64).prop_map(Revision));
        let previous = prop_oneof![Just(Previous::Omit), Just(Previous::Return)];
        (0..6, 0..2_u8, length, revision, previous).prop_map(
            |(kind, key, length, if_mod_revision, return_previous)| {
                let (key, value) = (Bytes::from(vec![key]), Bytes::from(vec![0; length]));
                let get = Operation::Get { key: key.clone() };
                let txn = |first| Write::Txn(Txn { then: vec![first, get], ..Txn::default() });
                match kind {
                    0 => txn(Operation::Put { key, value, return_previous }),
                    1 => txn(Operation::Append { key, value }),
                    2 => Write::Append { key, value, if_mod_revision },
                    3 => Write::Delete { key, if_mod_revision, return_previous },
                    _ => Write::Put { key, value, if_mod_revision, return_previous },
                }
            },
        )
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn no_answer_exceeds_its_bound(
            batches in prop::collection::vec(prop::collection::vec(write(), 1..4), 1..12),
            in_flight in 0..5_usize,
        ) {
            const WITHOUT_VALUES: usize = 200;
            let mut state = KvState::new(Config::new(ShardId(0), Limits::DEFAULT));
            let (mut pending, mut log, base) = (PendingValues::default(), Vec::new(), Base::default());
            for at in 0..batches.len() + in_flight {
                if let Some(writes) = batches.get(at) {
                    let command = Command::Batch { id: None, writes: writes.iter().cloned().collect() };
                    let bound = state.answer_bound(&command, &base, &mut pending);
                    pending.proposed(Index(at as u64 + 1), &command);
                    log.push((command, bound));
                }
                let Some((command, bound)) = at.checked_sub(in_flight).map(|at| &log[at]) else { continue };
                let applied = state.apply(state.applied().next(), command, &base).expect("it is a batch");
                prop_assert!(applied.answer.weight() <= bound.bytes + WITHOUT_VALUES);
                pending.applied(state.applied());
            }
            prop_assert!(pending.puts.is_empty() && pending.appended_bytes.is_empty());
        }
    }
}
